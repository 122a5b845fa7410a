//! `evenkeel bench growth`: how reads and writes hold up once the data no longer fits the caches.
//!
//! It fills a temporary cluster in steps. After each it reads and overwrites records at random, so that the
//! measurement leaves their number unchanged. It does so twice: during the compactions that the fill has left, and after.
//! At last it restarts the brokers in turn, and reads right after the rebalance, when the new leaders' caches are cold.

use std::time::{Duration, Instant};

use bytes::Bytes;
use bytesize::ByteSize;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_client::Client;
use evenkeel_protocol::v1::Consistency;
use serde::Serialize;
use serde_json::json;

use crate::bench::own_cluster::{
    LoadedCluster, balance_leaders, brokers_cpu_seconds, fill, filled_key, on_own_cluster, resident_bytes,
    restart_in_turn,
};
use crate::bench::sampler::{Sampled, sample, sample_after};
use crate::bench::settling::{bytes_in, settle};
use crate::load::random_value;
use crate::local_cluster::LocalCluster;

/// For how long reads are measured after the rebalance.
const AFTER_REBALANCE: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct GrowthBenchArgs {
    /// Numbers of records to measure with
    #[arg(long, value_delimiter = ',', default_value = "1000000,10000000", value_name = "N,…", value_parser = clap::value_parser!(u64).range(1..))]
    records: Vec<u64>,
    /// Seconds to measure reads, and then writes, at each size
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    on: LoadedCluster,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The figures for one size. The field names are published.
#[derive(Serialize)]
struct Step {
    records: u64,
    /// While filling up to this size.
    streamed_writes_per_s: f64,
    fill_longest_wait_ms: f64,
    /// The rate of its worst 5 s, divided by that of the minute around them.
    fill_worst_share: Option<f64>,
    reads: Sampled,
    overwrites: Sampled,
    /// How much longer compactions went on. Then the next two were measured.
    settled_after_s: f64,
    settled_reads: Sampled,
    settled_overwrites: Sampled,
    /// The CPU time of all brokers for each of those. It tells a higher cost from a mere wait for the disk.
    settled_overwrite_cpu_us: f64,
    /// Right after a rolling restart and a rebalance.
    rebalanced_reads: Sampled,
    /// Of broker 0, as are the next.
    resident_bytes: u64,
    wal_bytes: u64,
    state_bytes: u64,
}

pub async fn run(mut args: GrowthBenchArgs) -> Result<(), Failure> {
    args.records.sort_unstable();
    args.records.dedup();
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let steps = on_own_cluster(args.on.brokers, args.on.partitions, LocalCluster::start, measure).await?;
    args.output.show(|| to_text(&steps), || json!({ "steps": steps }))?;
    let mut all = steps.iter().flat_map(|step| {
        [&step.reads, &step.overwrites, &step.settled_reads, &step.settled_overwrites, &step.rebalanced_reads]
    });
    match all.find_map(|sampled| sampled.last_failure.as_ref()) {
        None => Ok(()),
        Some(failure) => Err(Failure::new(1, format!("client requests failed, such as: {failure}"))),
    }
}

async fn measure(args: &GrowthBenchArgs, cluster: &mut LocalCluster) -> Result<Vec<Step>, Failure> {
    let client = cluster.client(1)?;
    balance_leaders(cluster, &client).await?;
    let (mut steps, mut filled) = (Vec::new(), 0);
    for &records in &args.records {
        note(format_args!("filling the cluster to {records} records"));
        let began = Instant::now();
        let steadiness = fill(&client, filled..records, args.on.value_bytes).await?;
        let streamed_writes_per_s = (records - filled) as f64 / began.elapsed().as_secs_f64();
        filled = records;

        let (reads, overwrites, _) = read_and_overwrite(args, cluster, &client, records).await?;
        let settled_after_s = settle(cluster).await?.as_secs_f64();
        let (settled_reads, settled_overwrites, settled_overwrite_cpu_us) =
            read_and_overwrite(args, cluster, &client, records).await?;

        let resident_bytes = resident_bytes(cluster).await?;
        let directory = cluster.plan.broker_directory(0);
        let wal_bytes = bytes_in(&directory.join("log"));
        let state_bytes = bytes_in(&directory.join("state"));

        restart_in_turn(cluster, &client).await?;
        // Only the brokers that lead now get warm caches.
        let callers = args.on.clients as usize;
        let read = move |client| read_any(client, records);
        sample(&client, callers, Duration::from_secs(args.seconds), read).await?;
        balance_leaders(cluster, &client).await?;
        let rebalanced_reads = sample_after(Duration::ZERO, &client, callers, AFTER_REBALANCE, read).await?;

        steps.push(Step {
            records,
            streamed_writes_per_s,
            fill_longest_wait_ms: steadiness.longest_wait.as_secs_f64() * 1e3,
            fill_worst_share: steadiness.worst_share(),
            reads,
            overwrites,
            settled_after_s,
            settled_reads,
            settled_overwrites,
            settled_overwrite_cpu_us,
            rebalanced_reads,
            resident_bytes,
            wal_bytes,
            state_bytes,
        });
    }
    Ok(steps)
}

/// Also returns the brokers' CPU time for each overwrite, in microseconds.
async fn read_and_overwrite(
    args: &GrowthBenchArgs,
    cluster: &LocalCluster,
    client: &Client,
    records: u64,
) -> Result<(Sampled, Sampled, f64), Failure> {
    let duration = Duration::from_secs(args.seconds);
    let callers = args.on.clients as usize;
    let reads = sample(client, callers, duration, move |client| read_any(client, records)).await?;
    let value_bytes = args.on.value_bytes;
    let (began, cpu_before) = (Instant::now(), brokers_cpu_seconds(cluster).await?);
    let overwrites = sample(client, callers, duration, move |client| async move {
        let put = client.put(any_key(records), random_value(value_bytes), None).await;
        put.map(drop).map_err(|error| error.to_string())
    })
    .await?;
    let cores = (brokers_cpu_seconds(cluster).await? - cpu_before) / began.elapsed().as_secs_f64();
    let cpu_us = cores * 1e6 / overwrites.per_s.max(1) as f64;
    Ok((reads, overwrites, cpu_us))
}

async fn read_any(client: Client, records: u64) -> Result<(), String> {
    let found =
        client.get(any_key(records), Consistency::Linearizable).await.map_err(|error| error.to_string())?;
    found.map(drop).ok_or_else(|| "a record that was written is missing".to_owned())
}

fn any_key(records: u64) -> Bytes {
    filled_key(rand::random_range(0..records))
}

/// A heading, and the cell of a step.
type Column = (&'static str, fn(&Step) -> String);

const COLUMNS: [Column; 17] = [
    ("RECORDS", |step| step.records.to_string()),
    ("FILL/S", |step| format!("{:.0}", step.streamed_writes_per_s)),
    ("MAX MS", |step| format!("{:.0}", step.fill_longest_wait_ms)),
    ("WORST 5 S", |step| step.fill_worst_share.map_or("-".into(), |share| format!("{:.0} %", share * 100.0))),
    ("READS/S", |step| step.reads.per_s.to_string()),
    ("P99 MS", |step| format!("{:.1}", step.reads.p99_ms)),
    ("OVERWRITES/S", |step| step.overwrites.per_s.to_string()),
    ("P99 MS", |step| format!("{:.1}", step.overwrites.p99_ms)),
    ("SETTLED AFTER", |step| format!("{:.0} s", step.settled_after_s)),
    ("READS/S", |step| step.settled_reads.per_s.to_string()),
    ("P99 MS", |step| format!("{:.1}", step.settled_reads.p99_ms)),
    ("OVERWRITES/S", |step| step.settled_overwrites.per_s.to_string()),
    ("CPU µS", |step| format!("{:.0}", step.settled_overwrite_cpu_us)),
    ("REBALANCED P99 MS", |step| format!("{:.1}", step.rebalanced_reads.p99_ms)),
    ("MEMORY", |step| ByteSize(step.resident_bytes).to_string()),
    ("WAL", |step| ByteSize(step.wal_bytes).to_string()),
    ("STATE", |step| ByteSize(step.state_bytes).to_string()),
];

fn to_text(steps: &[Step]) -> String {
    let mut table = table(COLUMNS.map(|(heading, _)| heading));
    for step in steps {
        table.add_row(COLUMNS.map(|(_, cell)| cell(step)));
    }
    right_align(&mut table, &Vec::from_iter(0..COLUMNS.len()));
    format!(
        "{}\nThe worst 5 s are compared with the minute around them. Reads and overwrites are measured right after the fill,\nand again once compactions have settled. The CPU time is that of all brokers for one overwrite.\nThe last p99 is that of reads in the 2 s after a rolling restart and a rebalance. Memory, WAL and state are those of one broker.",
        table.unwrapped()
    )
}
