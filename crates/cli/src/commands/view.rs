//! Fetches the view of a cluster that `status`, `health`, `top` and others show.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_admin::rebalance::RunExt;
use evenkeel_client::Client;
use evenkeel_cluster::health::Assessment;
use evenkeel_cluster::health::assessment::assess;
use evenkeel_cluster::health::queries::{lags_are_known, misplaced};
use evenkeel_cluster::health::summary::Intent;
use evenkeel_protocol::v1::{Role, TopologyResponse};

/// Timeout for the [`Intent`] while a partition has no leader. The system group, which stores it, may have
/// none either, and a user is watching the brokers come back.
const INTENT_TIMEOUT_IN_OUTAGE: Duration = Duration::from_millis(500);
/// Finding the API takes several round trips, which that timeout does not allow for.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower's lag may be unknown, and how often to poll for it.
const LAG_TIMEOUT: Duration = Duration::from_secs(2);
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster as a gateway sees it, and what operators have requested.
pub struct ClusterView {
    pub topology: TopologyResponse,
    pub intent: Intent,
    pub health: Assessment,
}

impl ClusterView {
    /// Judges the cluster here, from what any gateway reports.
    pub fn new(topology: TopologyResponse, intent: Intent) -> Self {
        Self { health: assess(&topology, &intent), topology, intent }
    }
}

/// Fetches the view.
pub async fn fetch_view(connection: &Connection) -> Result<ClusterView, Failure> {
    Ok(fetch_view_with(connection, std::future::ready(())).await?.0)
}

/// Fetches the view, and awaits `other` concurrently.
pub async fn fetch_view_with<T>(
    connection: &Connection,
    other: impl Future<Output = T>,
) -> Result<(ClusterView, T), Failure> {
    let client = connection.client().await?;
    let gateways = connection.gateway.len();
    let topology = widest_topology(&client, gateways).await?;
    // The intent comes from the API port. The topology is worth showing without it.
    let api = connection.cluster_api()?;
    let last_run = async {
        match misplaced(&topology).is_empty() {
            true => Ok(None),
            false => api.active_or_last().await,
        }
    };
    let is_led = topology.partitions_count > 0 && topology.partitions.iter().all(|of| of.leader.is_some());
    let timeout = if is_led { EXTRAS_TIMEOUT } else { INTENT_TIMEOUT_IN_OUTAGE };
    if !is_led {
        // The calls below report a failure.
        let _ = with_timeout(LOCATE_TIMEOUT, Box::pin(api.locate())).await;
    }
    let joint = async {
        let mut replicas = topology.brokers.iter().flat_map(|broker| &broker.replicas);
        let is_any_inactive = replicas.any(|replica| replica.role() == Role::Inactive)
            || topology
                .system_group
                .as_ref()
                .is_some_and(|group| group.active_replicas.len() < group.replicas.len());
        if is_any_inactive { api.joint_quorums().await } else { Ok(Default::default()) }
    };
    let (paused, last_run, joint, other) = tokio::join!(
        with_timeout(timeout, api.is_paused()),
        with_timeout(timeout, last_run),
        with_timeout(timeout, joint),
        other
    );
    // That may have taken seconds, so refresh the topology.
    let topology = with_timeout(EXTRAS_TIMEOUT, widest_topology(&client, gateways)).await.unwrap_or(topology);
    let running = last_run.ok().flatten().map(|(run, _)| run).filter(|run| !run.is_finished());
    let running = running.map(|run| run.rebalance_id);
    let unknown = paused.as_ref().err().map(ToString::to_string);
    let paused = paused.unwrap_or(false);
    let mut view = ClusterView::new(
        topology,
        Intent { paused, running, unknown, joint: joint.unwrap_or_default(), ..Intent::default() },
    );
    // The gateway's own verdict counts, unless another gateway sees more.
    if let Ok(health) = with_timeout(timeout, api.health()).await
        && health.brokers_reachable >= view.health.brokers_reachable
    {
        view.health = health;
    }
    Ok((view, other))
}

/// The topology from the gateway that reaches the most brokers: another one may miss some that run.
async fn widest_topology(client: &Client, gateways: usize) -> Result<TopologyResponse, Failure> {
    let mut widest = client.topology().await?;
    // The client rotates through the gateways.
    for _ in 1..gateways {
        if reached(&widest).len() == widest.brokers.len() {
            break;
        }
        let Ok(next) = client.topology().await else { break };
        if reached(&next).len() > reached(&widest).len() {
            widest = next;
        }
    }
    Ok(widest)
}

/// Node ids of the brokers that the gateway reaches.
pub fn reached(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.reachable).map(|broker| broker.node_id).collect()
}

/// Fetches the view, and polls briefly until every follower's lag is known: a new leader does not know it
/// yet, and lag is reported once a second.
pub async fn fetch_settled_view(connection: &Connection) -> Result<ClusterView, Failure> {
    let deadline = Instant::now() + LAG_TIMEOUT;
    loop {
        let view = fetch_view(connection).await?;
        if lags_are_known(&view.topology) || Instant::now() >= deadline {
            return Ok(view);
        }
        tokio::time::sleep(LAG_POLL_INTERVAL).await;
    }
}

/// Such as `cluster prod, context prod`. Without a name, it gives the gateway.
pub fn cluster_label(name: Option<&str>, connection: &Connection) -> String {
    evenkeel_admin::output::target::label(name, &connection.gateway, connection.context.as_deref())
}
