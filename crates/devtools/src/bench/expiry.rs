//! `evenkeel bench expiry`: what TTLs cost, how fast many records expire, and whether sessions outlast restarts.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError, Operation};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use super::own_cluster::{LoadedCluster, on_own_cluster, ready_client, resident_bytes, restart_in_turn};
use super::sampler::{Sampled, sample};
use crate::load::random_value;
use crate::local_cluster::LocalCluster;

const HOT_KEYS: u64 = 1_000;
const BATCH_RECORDS: u64 = 250;
const BATCHES_IN_FLIGHT: usize = 16;
const SESSION_TTL: Duration = Duration::from_secs(10);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub struct ExpiryBenchArgs {
    /// Records that fall due together
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Seconds after which they do; writing them must take less
    #[arg(long, default_value_t = 40, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    due_after: u64,
    /// Sessions, each with one record and a TTL of 10 s
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    sessions: u64,
    /// Seconds to measure each kind of write
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    #[command(flatten)]
    on: LoadedCluster,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The field names are published.
#[derive(Serialize)]
struct Measured {
    plain_writes: Sampled,
    ttl_writes: Sampled,
    /// Plain writes from the moment at which the records fall due.
    writes_during_expiry: Sampled,
    expiry_seconds: f64,
    /// Of one broker, before and after the expiry.
    resident_bytes: [u64; 2],
    false_expiries: usize,
}

pub async fn run(args: ExpiryBenchArgs) -> Result<(), Failure> {
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let measured = on_own_cluster(args.on.brokers, args.on.partitions, LocalCluster::start, measure).await?;
    let Measured {
        plain_writes: plain, ttl_writes: ttl, writes_during_expiry: during, false_expiries, ..
    } = &measured;
    let [before, after] = measured.resident_bytes.map(ByteSize);
    let text = || {
        format!(
            "writes:               plain {}/s   with a TTL {}/s\n\
             {} records that fell due together:  gone after {:.1} s   a broker's memory {before}, then {after}\n\
             p99 of other writes:  {:.1} ms, against {:.1} ms\n\
             {} sessions, through a rolling restart:  {false_expiries} false expiries",
            plain.per_s,
            ttl.per_s,
            args.records,
            measured.expiry_seconds,
            during.p99_ms,
            plain.p99_ms,
            args.sessions
        )
    };
    args.output.show(text, || json!(measured))?;
    match [plain, ttl, during].iter().find_map(|sampled| sampled.last_failure.as_ref()) {
        Some(failure) => Err(Failure::new(1, format!("client requests failed, such as: {failure}"))),
        None if *false_expiries > 0 => {
            Err(Failure::new(1, format!("{false_expiries} running sessions were lost")))
        }
        None => Ok(()),
    }
}

async fn measure(args: &ExpiryBenchArgs, cluster: &mut LocalCluster) -> Result<Measured, Failure> {
    let client = &ready_client(cluster, 1).await?;
    let value_bytes = args.on.value_bytes;
    let writes = |ttl| {
        sample(client, args.on.clients as usize, Duration::from_secs(args.seconds), move |client| {
            let put = Operation::put(
                format!("hot/{}", rand::random_range(0..HOT_KEYS)),
                random_value(value_bytes),
                ttl,
            );
            async move { client.write([put]).await.map(drop).map_err(|error| error.to_string()) }
        })
    };
    let plain_writes = writes(None).await?;
    let ttl_writes = writes(Some(EXPIRY_TIMEOUT)).await?;

    note(format_args!("writing {} records that fall due in {} s", args.records, args.due_after));
    client.colocate("due/", 1).await?;
    let due = Instant::now() + Duration::from_secs(args.due_after);
    fill(client, args.records, value_bytes, due).await?;
    let left = due.checked_duration_since(Instant::now());
    sleep(left.ok_or_else(|| Failure::new(1, "the records were not written in time; raise --due-after"))?)
        .await;
    let before = resident_bytes(cluster).await?;
    let (writes_during_expiry, expiry_seconds) = tokio::try_join!(writes(None), until_gone(cluster, due))?;
    let resident_bytes = [before, resident_bytes(cluster).await?];

    note(format_args!("{} sessions open, and then every process is restarted", args.sessions));
    let open = async |number| {
        let session = client.session(SESSION_TTL);
        session.put(format!("session/{number}"), "", None).await.map(|_| session)
    };
    let sessions: Vec<_> =
        stream::iter(0..args.sessions).map(open).buffered(BATCHES_IN_FLIGHT).try_collect().await?;
    restart_in_turn(cluster, client).await?;
    // A session is lost at its next touch if its record has gone.
    sleep(SESSION_TTL).await;
    let false_expiries = sessions.iter().filter(|session| session.lease_left().is_zero()).count();
    Ok(Measured {
        plain_writes,
        ttl_writes,
        writes_during_expiry,
        expiry_seconds,
        resident_bytes,
        false_expiries,
    })
}

async fn fill(client: &Client, records: u64, value_bytes: usize, due: Instant) -> Result<(), ClientError> {
    let write = async |first: u64| {
        let ttl = due.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
        let put =
            |number| Operation::put(format!("due/{first}/{number}"), random_value(value_bytes), Some(ttl));
        client.write((first..records.min(first + BATCH_RECORDS)).map(put)).await.map(drop)
    };
    stream::iter((0..records).step_by(BATCH_RECORDS as usize))
        .map(Ok)
        .try_for_each_concurrent(BATCHES_IN_FLIGHT, write)
        .await
}

/// Returns the seconds after `due` at which no more records were left than there are hot keys.
async fn until_gone(cluster: &LocalCluster, due: Instant) -> Result<f64, Failure> {
    while due.elapsed() < EXPIRY_TIMEOUT {
        let partitions = cluster.api().partitions().await?;
        if partitions
            .iter()
            .map(|partition| partition.leader.map(|_| partition.records))
            .sum::<Option<u64>>()
            .is_some_and(|records| records <= HOT_KEYS)
        {
            return Ok(due.elapsed().as_secs_f64());
        }
        sleep(Duration::from_millis(100)).await;
    }
    Err(Failure::new(1, format!("records are left after {EXPIRY_TIMEOUT:?}")))
}
