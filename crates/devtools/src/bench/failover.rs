//! `evenkeel bench failover`: how long writes wait when the broker that leads their partition is killed.
//!
//! It starts a cluster of its own in a temporary directory and writes to it all the time. Each round kills a
//! single broker with SIGKILL, the next one each time, and at once sends a write to each partition that it
//! led: if there are many partitions, the load may not reach every one in time. Once others lead them and
//! those writes are acknowledged, it restarts the broker, waits until it has caught up, and rebalances. A
//! partition's gap is the longest time that writes to it were in flight without any being acknowledged. If
//! one of those extra writes fails, the gap is at least as long as that write waited.

use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::health::queries::lags_are_known;
use evenkeel_protocol::v1::TopologyResponse;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::bench::own_cluster::{
    LoadedCluster, balance_leaders, kill_broker, on_own_cluster, until_replaced,
};
use crate::bench::spread::Spread;
use crate::load::{Load, LoadPlan, keys_by_partition};
use crate::local_cluster::{LocalCluster, Plan};

/// A replica that lags by up to this many entries counts as caught up: under load something is always being
/// replicated.
const CAUGHT_UP_ENTRIES_MAX: u64 = 200;

#[derive(Args, Debug)]
pub struct FailoverBenchArgs {
    /// Number of kills, one broker after the other
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: u32,
    #[command(flatten)]
    on: LoadedCluster,
    /// Total writes per second [default: as fast as the cluster responds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    per_second: Option<u32>,
    /// Round trip to add between the last broker and the others, in milliseconds
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=200))]
    round_trip_ms: u64,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: FailoverBenchArgs) -> Result<(), Failure> {
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let start = |mut plan: Plan| {
        let way = Duration::from_millis(args.round_trip_ms) / 2;
        for (port, _) in plan.ports.brokers.iter().filter(|_| !way.is_zero()) {
            plan.relays.push(crate::slow_link::relay_to(*port, way, f64::INFINITY)?);
        }
        LocalCluster::start(plan)
    };
    let measured = on_own_cluster(args.on.brokers, args.on.partitions, start, measure).await?;
    args.output.show(|| measured.to_text(), || json!(measured))?;
    match measured.failed {
        0 => Ok(()),
        failed => Err(Failure::new(1, format!("{failed} client requests failed"))),
    }
}

/// The field names are published.
#[derive(Serialize)]
struct Measured {
    kills: u32,
    /// The gaps of all partitions that a killed broker led, in milliseconds.
    gap_ms: Spread,
    /// The gap of the worst partition of each kill.
    worst_gap_ms: Spread,
    /// How long each transfer back to a restarted broker paused writes.
    transfer_pause_ms: Option<Spread>,
    acknowledged: u64,
    failed: u64,
    retried: u64,
}

impl Measured {
    fn to_text(&self) -> String {
        let line = |name: &str, spread: &Spread| {
            format!(
                "{name}   p50 {:6.0} ms   p99 {:6.0} ms   max {:6.0} ms",
                spread.p50, spread.p99, spread.max
            )
        };
        format!(
            "{} kills; gap: from a write being sent to a partition until one is acknowledged\n{}\n{}\n{}\
             {} writes acknowledged, {} failed; retries: {}",
            self.kills,
            line("each partition", &self.gap_ms),
            line("worst of a kill", &self.worst_gap_ms),
            self.transfer_pause_ms.map_or_else(String::new, |pauses| line("transfer back", &pauses) + "\n"),
            self.acknowledged,
            self.failed,
            self.retried
        )
    }
}

async fn measure(args: &FailoverBenchArgs, cluster: &mut LocalCluster) -> Result<Measured, Failure> {
    let client = cluster.client(1)?;
    balance_leaders(cluster, &client).await?;
    let per_second = args.per_second.map(f64::from);
    let plan = LoadPlan { per_second, ..args.on.load_plan("bench-failover-") };
    let keys = keys_by_partition("bench-failover-each-", args.on.partitions);
    let load = Load::warmed_up(&client, &plan).await?;
    let (mut gaps_ms, mut worst_ms, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    let mut pauses_ms = Vec::new();
    // With fewer partitions than brokers, the last brokers lead nothing.
    let leading = args.on.brokers.min(args.on.partitions);
    for kill in 0..args.kills {
        let victim = (kill % leading) as usize;
        let (gaps, failed) = one_kill(cluster, &client, &load, &keys, victim).await?;
        let worst = gaps.iter().copied().fold(0.0, f64::max);
        note(format_args!(
            "kill {}/{}: broker {victim}, worst partition {worst:.0} ms",
            kill + 1,
            args.kills
        ));
        gaps_ms.extend(gaps);
        failures.extend(failed);
        worst_ms.push(worst);
        pauses_ms.extend(balance_leaders(cluster, &client).await?);
    }
    let report = load.stop().await?;
    let last_failure = report.last_failure.or_else(|| failures.last().map(ClientError::to_string));
    if let Some(failure) = last_failure {
        note(format_args!("the last failed request: {failure}"));
    }
    let spread = |values: &[f64]| Spread::of(values).ok_or_else(|| anyhow!("no broker led anything"));
    Ok(Measured {
        kills: args.kills,
        gap_ms: spread(&gaps_ms)?,
        worst_gap_ms: spread(&worst_ms)?,
        transfer_pause_ms: Spread::of(&pauses_ms),
        acknowledged: report.acknowledged,
        failed: report.failed + failures.len() as u64,
        retried: client.retries(),
    })
}

/// Kills a broker and restarts it. Returns the gaps of the partitions that it led, and the errors of
/// failed writes to them.
async fn one_kill(
    cluster: &mut LocalCluster,
    client: &Client,
    load: &Load,
    keys: &[Vec<Bytes>],
    victim: usize,
) -> Result<(Vec<f64>, Vec<ClientError>), Failure> {
    load.take_gaps();
    let led = kill_broker(cluster, client, victim).await?;
    let keys = led.iter().map(|id| keys[*id as usize - 1][0].clone());
    let ((waits_ms, failures), replaced) =
        tokio::join!(write_to_each(client, keys), until_replaced(cluster, client, victim));
    replaced?;
    let gaps = load.take_gaps();
    let gap_ms = |id: &u32| gaps.partitions_us.get(id).map_or(0.0, |us| *us as f64 / 1e3);
    let gaps = led.iter().zip(waits_ms).map(|(id, wait_ms)| gap_ms(id).max(wait_ms)).collect();

    cluster.restart_broker(victim)?;
    let node = victim as u64;
    let caught_up = |topology: &TopologyResponse| {
        let back = topology.brokers.iter().filter(|broker| broker.node_id == node && broker.reachable);
        let replicas = back.flat_map(|broker| &broker.replicas);
        let lags: Vec<Option<u64>> = replicas.map(|replica| replica.lag_entries).collect();
        lags_are_known(topology)
            && !lags.is_empty()
            && lags.iter().all(|lag| lag.is_some_and(|lag| lag <= CAUGHT_UP_ENTRIES_MAX))
    };
    cluster.wait_for(client, "the broker to catch up", |_| true, caught_up).await?;
    Ok((gaps, failures))
}

/// Sends a write for each key at once. Returns how long each took, in milliseconds, and the errors of those
/// that failed.
async fn write_to_each(client: &Client, keys: impl Iterator<Item = Bytes>) -> (Vec<f64>, Vec<ClientError>) {
    let began = Instant::now();
    let writes = keys.map(async |key| {
        let failure = client.put(key, Bytes::new(), None).await.err();
        (began.elapsed().as_secs_f64() * 1e3, failure)
    });
    let (waits_ms, failures): (Vec<_>, Vec<_>) = futures::future::join_all(writes).await.into_iter().unzip();
    (waits_ms, failures.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test]
    async fn failed_writes_are_timed_too() {
        let gateway = FakeGateway::default();
        gateway.break_at.store(50, Relaxed);
        let keys = keys_by_partition("k-", 25);
        let keys = keys.into_iter().flatten();
        let (waits_ms, failures) = write_to_each(&gateway.client().await, keys).await;
        assert_eq!((waits_ms.len(), failures.len(), gateway.puts.load(Relaxed)), (100, 1, 100));
        assert!(waits_ms.iter().all(|wait_ms| *wait_ms > 0.0), "{waits_ms:?}");
    }
}
