//! The topology: in Zeebe's format, and as server-sent events.
//!
//! ```text
//! event: snapshot    the whole cluster: first, and whenever its shape changes
//! event: changed     the brokers and partitions that changed, each in full, and the verdict if it did
//! ```
//!
//! Lag and record counts change with every write. Changes within [`EVENT_INTERVAL`] are coalesced, so a
//! stream costs the same under any load, and a slow reader gets fewer events.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{Extensions, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use evenkeel_api::problem::Reason;
use evenkeel_api::topology::{ClusterChanges, ClusterSnapshot, Topology};
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::balance;
use futures::{Stream, StreamExt};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::api_error::{ApiError, ApiResult};
use super::cluster_json::{snapshot, zeebe_topology};
use super::errors::UNAVAILABLE;
use super::operation::{Operation, get};
use super::state::SharedState;
use crate::admission::budget::Permit;
use crate::limit::Full;
use crate::revocation::Revocation;
use crate::verdict::Verdicts;

/// The shortest time between two events of a stream.
const EVENT_INTERVAL: Duration = Duration::from_millis(250);
/// Lets the console tell an idle cluster from a gateway that hangs, and keeps proxies from closing the stream.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/v2/topology", show)
            .keyed()
            .named("topology", "Brokers, their partitions and roles, in Zeebe's format")
            .json::<Topology>(200, "The topology"),
        get("/cluster/v2/topology/events", events)
            .keyed()
            .named("topologyEvents", "Follows the cluster as it changes")
            .text("text/event-stream", "Events: snapshot (a ClusterSnapshot) and changed (ClusterChanges)")
            .with_schema::<ClusterSnapshot>()
            .with_schema::<ClusterChanges>()
            .errors(&[UNAVAILABLE]),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Topology> {
    let topology = state.topology.borrow().clone();
    Json(zeebe_topology(&topology, state.last_completed_change(&topology).await))
}

async fn events(State(state): State<SharedState>, extensions: Extensions) -> ApiResult {
    let too_many =
        |full: Full| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, full.to_string(), Reason::TooMany);
    let _permit = state.permits.topology_streams.acquire(1).map_err(too_many)?;
    let (topology, stopping) = (state.topology.clone(), state.stopping.clone());
    let stream = TopologyStream { topology, verdicts: state.verdicts.clone(), sent: None, stopping, _permit };
    let events = stream.events().take_until(Revocation::of(&extensions).happened());
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response())
}

struct TopologyStream {
    topology: watch::Receiver<SharedTopology>,
    verdicts: Verdicts,
    /// The cluster as the client knows it.
    sent: Option<ClusterSnapshot>,
    stopping: CancellationToken,
    _permit: Permit,
}

impl TopologyStream {
    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        futures::stream::unfold(self, |mut this| async move { Some((Ok(this.next_event().await?), this)) })
    }

    async fn next_event(&mut self) -> Option<Event> {
        loop {
            if self.sent.is_some() {
                let stopping = self.stopping.clone();
                tokio::select! {
                    () = stopping.cancelled() => return None,
                    changed = self.wait() => if changed.is_err() { return None },
                }
            }
            let now = self.topology.borrow_and_update().clone();
            let balance = balance::judge(&now);
            let now = snapshot(&now, &balance, self.verdicts.of(&now, &balance));
            let event = diff(self.sent.as_ref(), &now);
            self.sent = Some(now);
            match event {
                Some(Ok(event)) => return Some(event),
                Some(Err(error)) => tracing::error!("cannot serialize the topology: {error}"),
                None => {}
            }
        }
    }

    async fn wait(&mut self) -> Result<(), watch::error::RecvError> {
        sleep(EVENT_INTERVAL).await;
        // The verdict also depends on what the topology does not show.
        tokio::time::timeout(4 * EVENT_INTERVAL, self.topology.changed()).await.unwrap_or(Ok(()))
    }
}

/// The event that brings a client from `sent` to `now`, if they differ.
fn diff(sent: Option<&ClusterSnapshot>, now: &ClusterSnapshot) -> Option<Result<Event, axum::Error>> {
    let Some(sent) = sent.filter(|sent| shape(sent) == shape(now)) else {
        return Some(Event::default().event("snapshot").json_data(now));
    };
    let changes = ClusterChanges {
        health: (sent.health != now.health).then(|| now.health.clone()),
        brokers: changed(&sent.brokers, &now.brokers),
        partitions: changed(&sent.partitions, &now.partitions),
    };
    (changes != ClusterChanges::default()).then(|| Event::default().event("changed").json_data(changes))
}

/// What a `changed` event cannot express.
fn shape(cluster: &ClusterSnapshot) -> impl PartialEq + use<> {
    let sizes = (cluster.cluster_size, cluster.partitions_count, cluster.replication_factor);
    let brokers: Vec<u64> = cluster.brokers.iter().map(|broker| broker.node_id).collect();
    (sizes, cluster.priority_election, cluster.system_leader, brokers, cluster.partitions.len())
}

fn changed<T: Clone + PartialEq>(before: &[T], now: &[T]) -> Vec<T> {
    before.iter().zip(now).filter(|(before, now)| before != now).map(|(_, now)| now.clone()).collect()
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{PartitionView, Topology};
    use evenkeel_protocol::{Epoch, NodeId, PartitionId};

    use super::*;

    fn led_by(leaders: &[u64]) -> ClusterSnapshot {
        let partition = |(id, leader): (u32, &u64)| PartitionView {
            id: PartitionId(id),
            leader: Some(NodeId(*leader)),
            epoch: Some(Epoch { term: 1, node: NodeId(*leader) }),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        };
        let partitions = (1..).zip(leaders).map(partition).collect();
        let topology = Topology { partitions_count: leaders.len() as u32, partitions, ..Topology::default() };
        snapshot(&topology, &balance::judge(&topology), Default::default())
    }

    /// Name and data, as sent over the wire.
    async fn wire(event: Option<Result<Event, axum::Error>>) -> Option<String> {
        let stream = futures::stream::iter([Ok::<_, Infallible>(event?.unwrap())]);
        let body = Sse::new(stream).into_response().into_body();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn only_changes_are_sent_unless_the_shape_changes() {
        let (one, other, larger) = (led_by(&[0, 0]), led_by(&[0, 1]), led_by(&[0, 1, 2]));
        assert!(wire(diff(None, &one)).await.unwrap().starts_with("event: snapshot\n"));
        assert_eq!(wire(diff(Some(&one), &one)).await, None);
        let changed = wire(diff(Some(&one), &other)).await.unwrap();
        assert!(changed.starts_with("event: changed\n"), "{changed}");
        assert!(changed.contains("\"partitionId\":2") && !changed.contains("\"partitionId\":1"), "{changed}");
        assert!(wire(diff(Some(&other), &larger)).await.unwrap().starts_with("event: snapshot\n"));
    }
}
