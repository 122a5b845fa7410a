//! Temporary clusters for benchmarks.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::changes;
use evenkeel_admin::changes::follow::Watcher;
use evenkeel_admin::changes::report::progress_sentence;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::client::metrics_text::samples;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::bar;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus};
use evenkeel_api::rebalance::RebalanceRequest;
use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::health::queries::{all_led, all_preferred_lead, lags_are_known};
use evenkeel_protocol::v1::TopologyResponse;
use futures::future::select_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use crate::bench::steadiness::Steadiness;
use crate::load::{LoadPlan, random_value};
use crate::local_cluster::{LocalCluster, Member, Plan, automatic_ports, log_tail};

/// How long to keep rebalancing: on a busy machine, new elections may undo a rebalance.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(120);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3_600);
const REBALANCE_PAUSE: Duration = Duration::from_millis(100);
/// Writes in flight while a cluster is prefilled.
const FILLING_IN_FLIGHT: usize = 2_048;

/// The cluster and its load.
#[derive(Args, Debug)]
pub struct LoadedCluster {
    /// Brokers of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=20))]
    pub brokers: u32,
    /// Partitions of the cluster
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub partitions: u32,
    /// Writers, each with one write in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,
    /// Size of each value
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
}

impl LoadedCluster {
    /// The load that these options ask for, as fast as the cluster responds.
    pub fn load_plan(&self, key_prefix: &str) -> LoadPlan {
        LoadPlan {
            clients: self.clients as usize,
            value_bytes: self.value_bytes,
            partitions: self.partitions,
            key_prefix: key_prefix.into(),
            ..LoadPlan::default()
        }
    }
}

/// Starts a new cluster, measures it, and stops it however that ended.
pub async fn on_own_cluster<T>(
    brokers: u32,
    partitions: u32,
    start: impl FnOnce(Plan) -> anyhow::Result<LocalCluster>,
    measure: impl AsyncFnOnce(&mut LocalCluster) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let directory = tempfile::Builder::new().prefix("evenkeel-bench-").tempdir()?;
    let plan = Plan::new(partitions, brokers.min(3), directory.path().to_owned(), automatic_ports(brokers)?);
    let stopped_early = stopped_early()?;
    let mut cluster = start(plan)?;
    let measured = tokio::select! {
        measured = Box::pin(measure(&mut cluster)) => measured,
        failure = stopped_early => Err(failure),
    };
    let stopped = cluster.stop().await;
    let measured = measured?;
    stopped?;
    Ok(measured)
}

/// Rebalances until every partition is led by its preferred leader. A new cluster needs this too: if a primary is slow
/// to start, another replica is elected. Returns the pause of each transfer, in milliseconds.
pub async fn balance_leaders(cluster: &LocalCluster, client: &Client) -> Result<Vec<f64>, Failure> {
    let mut pauses_ms = Vec::new();
    let api = cluster.api();
    let settled = |topology: &TopologyResponse| all_led(topology) && lags_are_known(topology);
    let deadline = Instant::now() + BALANCE_TIMEOUT;
    loop {
        let (topology, _) = cluster.wait_for(client, "leaders", |_| true, settled).await?;
        if all_preferred_lead(&topology) {
            return Ok(pauses_ms);
        }
        // The system group, which keeps the runs, may have no leader yet.
        let asked = match api.start(&RebalanceRequest::default()).await {
            Ok(Some(id)) => follow(&api, id, &mut ())
                .await
                .map(|(run, _)| pauses_ms.extend(run.partitions.iter().filter_map(|moved| moved.gap_ms))),
            asked => asked.map(drop),
        };
        if Instant::now() > deadline {
            asked?;
            return Err(Failure::new(
                1,
                format!("still not balanced after {BALANCE_TIMEOUT:?} of rebalances"),
            ));
        }
        tokio::time::sleep(REBALANCE_PAUSE).await;
    }
}

/// Returns a client once the leaders are balanced and the cluster has stored its map.
pub async fn ready_client(cluster: &LocalCluster, connections: usize) -> Result<Client, Failure> {
    let client = cluster.client(connections)?;
    balance_leaders(cluster, &client).await?;
    cluster.until_mapped().await?;
    Ok(client)
}

/// Changes the cluster, and waits until that is complete. Fails if a process ends meanwhile.
pub async fn change_cluster(
    cluster: &LocalCluster,
    request: &ChangeRequest,
    watcher: &mut impl Watcher,
) -> Result<Change, Failure> {
    let api = cluster.api();
    let id = changes::follow::start(&api, request).await?.id;
    let exits = cluster.members().map(|member| member.process.ended().map(move |_| member).boxed());
    let change = tokio::select! {
        change = changes::follow::follow(&api, id, watcher) => change?,
        () = tokio::time::sleep(CHANGE_TIMEOUT) => api.change(id).await?,
        (member, ..) = select_all(exits) => {
            return Err(Failure::new(1, format!("{} ended during the change: {}", member.name, log_tail(&member.log))));
        }
    };
    match change.status == ChangeStatus::Completed {
        true => Ok(change),
        false => Err(Failure::new(1, progress_sentence(&change))),
    }
}

/// The key of a record that [`fill`] writes. Successive numbers land far apart, as real keys do.
pub fn filled_key(number: u64) -> Bytes {
    // Multiplying by an odd number permutes all integers.
    format!("bench-record-{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15)).into()
}

/// Writes the records with these numbers, which the load leaves alone.
pub async fn fill(
    client: &Client,
    records: Range<u64>,
    value_bytes: usize,
) -> Result<Steadiness, ClientError> {
    let pipeline = client.pipeline(FILLING_IN_FLIGHT);
    let bar = bar("{bar:30} {pos}/{len} records  {elapsed}");
    bar.set_length(records.end - records.start);
    let (began, mut steadiness) = (Instant::now(), Steadiness::default());
    let put = async |number| {
        let sent = Instant::now();
        pipeline.put(filled_key(number), random_value(value_bytes), None).await.map(|_| sent)
    };
    let filled = stream::iter(records)
        .map(put)
        .buffer_unordered(FILLING_IN_FLIGHT)
        .try_for_each(|sent| {
            steadiness.record(sent - began, began.elapsed());
            bar.inc(1);
            std::future::ready(Ok(()))
        })
        .await;
    bar.finish_and_clear();
    filled.map(|()| steadiness)
}

/// Kills a broker with SIGKILL. Returns the partitions that it led.
pub async fn kill_broker(
    cluster: &LocalCluster,
    client: &Client,
    victim: usize,
) -> Result<Vec<u32>, Failure> {
    let node = victim as u64;
    let topology = client.topology().await?;
    let led = topology.partitions.iter().filter(|p| p.leader == Some(node)).map(|p| p.partition_id).collect();
    cluster.brokers[victim].process.kill().await?;
    Ok(led)
}

/// Waits until other brokers lead a killed broker's partitions. Returns how long that took.
pub async fn until_replaced(
    cluster: &LocalCluster,
    client: &Client,
    victim: usize,
) -> Result<Duration, Failure> {
    let node = victim as u64;
    let name = format!("broker {victim}");
    let survives = |member: &Member| member.name != name;
    let abandoned = |topology: &TopologyResponse| {
        all_led(topology) && topology.partitions.iter().all(|p| p.leader != Some(node))
    };
    Ok(cluster.wait_for(client, "leaders on the other brokers", survives, abandoned).await?.1)
}

/// Stops and starts each broker, and then the gateway, each once the cluster is whole again.
pub async fn restart_in_turn(cluster: &mut LocalCluster, client: &Client) -> Result<(), Failure> {
    let is_whole = |topology: &TopologyResponse| {
        all_led(topology)
            && lags_are_known(topology)
            && topology.brokers.iter().all(|broker| broker.reachable)
    };
    for node in 0..cluster.brokers.len() {
        cluster.brokers[node].process.stop().await?;
        let is_missed = |topology: &TopologyResponse| topology.brokers.iter().any(|broker| !broker.reachable);
        cluster.wait_for(client, "the gateway to miss the broker", |_| false, is_missed).await?;
        cluster.restart_broker(node)?;
        cluster.wait_for(client, "the broker to return", |_| true, is_whole).await?;
    }
    cluster.gateway.process.stop().await?;
    cluster.gateway.restart()?;
    cluster.wait_for(client, "the gateway to return", |_| true, is_whole).await?;
    Ok(())
}

/// Of broker 0.
pub async fn resident_bytes(cluster: &LocalCluster) -> Result<u64, Failure> {
    resident_bytes_at(cluster.plan.ports.brokers[0].1).await
}

/// Of the process with this monitoring port.
pub async fn resident_bytes_at(monitoring: u16) -> Result<u64, Failure> {
    Ok(metric_at(monitoring, "process_resident_memory_bytes").await? as u64)
}

/// The CPU time that all brokers have used so far.
pub async fn brokers_cpu_seconds(cluster: &LocalCluster) -> Result<f64, Failure> {
    let each =
        cluster.plan.ports.brokers.iter().map(|(_, port)| metric_at(*port, "process_cpu_seconds_total"));
    Ok(futures::future::try_join_all(each).await?.iter().sum())
}

async fn metric_at(monitoring: u16, name: &str) -> Result<f64, Failure> {
    let response = Http::default().get(&format!("http://127.0.0.1:{monitoring}/metrics")).await?;
    let value = samples(&response.text(), name).first().map(|sample| sample.value);
    value.ok_or_else(|| Failure::new(1, format!("port {monitoring} does not report {name}")))
}
