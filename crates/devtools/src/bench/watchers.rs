//! `evenkeel bench watchers`: the memory that idle watchers take in the gateway and the brokers.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_client::{ClientError, Watch, WatchQuery};
use futures::future::try_join_all;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::own_cluster::{on_own_cluster, ready_client, resident_bytes_at};
use crate::local_cluster::LocalCluster;

const WATCHERS_PER_CONNECTION: usize = 100;
const CALLS_IN_FLIGHT: usize = 16;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub struct WatchersBenchArgs {
    /// Watchers, each of its own prefix in all partitions; 100 share a connection
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    watchers: u32,
    /// Brokers of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=20))]
    brokers: u32,
    /// Partitions of the cluster
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    partitions: u32,
    /// Seconds to idle before each of the two measurements
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Resident memory. The field names are published.
#[derive(Serialize)]
struct Resident {
    gateway_bytes: u64,
    /// Of all brokers together.
    brokers_bytes: u64,
}

impl Resident {
    async fn of(cluster: &LocalCluster) -> Result<Self, Failure> {
        let ports = &cluster.plan.ports;
        let brokers = ports.brokers.iter().map(|(_, monitoring)| resident_bytes_at(*monitoring));
        let brokers_bytes = try_join_all(brokers).await?.iter().sum();
        Ok(Self { gateway_bytes: resident_bytes_at(ports.monitoring).await?, brokers_bytes })
    }

    fn total(&self) -> u64 {
        self.gateway_bytes + self.brokers_bytes
    }

    fn text(&self) -> String {
        format!("gateway {}   brokers {}", ByteSize(self.gateway_bytes), ByteSize(self.brokers_bytes))
    }
}

pub async fn run(args: WatchersBenchArgs) -> Result<(), Failure> {
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let (before, watched) =
        on_own_cluster(args.brokers, args.partitions, LocalCluster::start, measure).await?;
    let added = watched.total().saturating_sub(before.total());
    let text = || {
        format!(
            "without watchers:  {}\nwith watchers:     {}\n{} idle watchers of {} partitions take {}",
            before.text(),
            watched.text(),
            args.watchers,
            args.partitions,
            ByteSize(added)
        )
    };
    args.output.show(text, || json!({"before": before, "watched": watched, "added_bytes": added}))?;
    Ok(())
}

async fn measure(args: &WatchersBenchArgs, cluster: &LocalCluster) -> Result<(Resident, Resident), Failure> {
    let client = &ready_client(cluster, (args.watchers as usize).div_ceil(WATCHERS_PER_CONNECTION)).await?;
    let idle = Duration::from_secs(args.seconds);
    sleep(idle).await;
    let before = Resident::of(cluster).await?;

    let prefixes = || stream::iter(0..args.watchers).map(|number| format!("watched/{number}/"));
    let open = |prefix: String| client.watch(WatchQuery { prefix: prefix.into(), ..WatchQuery::default() });
    let mut watches: Vec<_> = prefixes().map(open).buffered(CALLS_IN_FLIGHT).try_collect().await?;
    // A change for each watcher then shows that all of them were alive.
    let received = try_join_all(watches.iter_mut().map(Watch::next_change)).err_into::<Failure>();
    let measured = async {
        sleep(idle).await;
        let watched = Resident::of(cluster).await?;
        let put = |key: String| client.put(key, "", None).map_ok(drop);
        prefixes().map(Ok::<_, ClientError>).try_for_each_concurrent(CALLS_IN_FLIGHT, put).await?;
        Ok(watched)
    };
    let both = timeout(idle + DELIVERY_TIMEOUT, async { tokio::try_join!(measured, received) }).await;
    let (watched, _) = both.map_err(|_| Failure::new(1, "some watchers did not get their change"))??;
    Ok((before, watched))
}
