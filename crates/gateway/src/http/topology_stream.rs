//! The cluster as it changes, as server-sent events.
//!
//! ```text
//! event: snapshot    the whole cluster: first, and whenever its shape changed
//! event: changed     the brokers and partitions that are different now, each as a whole
//! ```
//!
//! Lag and record counts change with every write. Changes within [`TELL_INTERVAL`] are sent together, so a
//! stream costs the same under any load, and a slow reader gets fewer events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use evenkeel_cluster::topology::SharedTopology;
use futures::Stream;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::cluster_json::{ClusterJson, cluster};
use super::routes::{HttpState, problem_with};

/// Most streams open at once.
const STREAMS_MAX: usize = 64;
/// The shortest time between two events of a stream.
const TELL_INTERVAL: Duration = Duration::from_millis(250);
/// Keeps proxies from taking a quiet cluster for a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// How many more streams may be opened. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TopologyStreams(Arc<Semaphore>);

impl Default for TopologyStreams {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_MAX)))
    }
}

pub(crate) fn routes() -> Router<HttpState> {
    Router::new().route("/cluster/v2/topology/events", get(events))
}

async fn events(State(state): State<HttpState>, uri: Uri) -> Response {
    let Ok(permit) = Arc::clone(&state.topology_streams.0).try_acquire_owned() else {
        let detail =
            format!("{STREAMS_MAX} streams of the topology are open already; close some, or ask again later");
        return problem_with(StatusCode::SERVICE_UNAVAILABLE, &uri, detail, json!({"reason": "TOO_MANY"}));
    };
    let follower =
        Follower { topology: state.topology, told: None, stopping: state.stopping, _permit: permit };
    Sse::new(follower.events()).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
}

struct Follower {
    topology: watch::Receiver<SharedTopology>,
    told: Option<ClusterJson>,
    stopping: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

impl Follower {
    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        futures::stream::unfold(self, |mut this| async move { Some((Ok(this.next_event().await?), this)) })
    }

    async fn next_event(&mut self) -> Option<Event> {
        loop {
            if self.told.is_some() {
                let stopping = self.stopping.clone();
                tokio::select! {
                    () = stopping.cancelled() => return None,
                    changed = self.wait() => if changed.is_err() { return None },
                }
            }
            let now = self.topology.borrow_and_update().clone();
            let now = cluster(&now);
            let news = news(self.told.as_ref(), &now);
            self.told = Some(now);
            match news {
                Some(Ok(event)) => return Some(event),
                Some(Err(error)) => tracing::error!("the topology has no JSON form: {error}"),
                None => {}
            }
        }
    }

    async fn wait(&mut self) -> Result<(), watch::error::RecvError> {
        sleep(TELL_INTERVAL).await;
        self.topology.changed().await
    }
}

/// The event that says what changed in a cluster, if anything did.
fn news(told: Option<&ClusterJson>, now: &ClusterJson) -> Option<Result<Event, axum::Error>> {
    match told.filter(|told| told.has_frame_of(now)) {
        None => Some(Event::default().event("snapshot").json_data(now)),
        Some(told) => {
            let brokers = different(&told.brokers, &now.brokers);
            let partitions = different(&told.partitions, &now.partitions);
            let anything = !brokers.is_empty() || !partitions.is_empty();
            let changed = json!({"brokers": brokers, "partitions": partitions});
            anything.then(|| Event::default().event("changed").json_data(changed))
        }
    }
}

/// Those that have changed.
fn different<'a, T: PartialEq + Serialize>(before: &[T], now: &'a [T]) -> Vec<&'a T> {
    before.iter().zip(now).filter(|(before, now)| before != now).map(|(_, now)| now).collect()
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{PartitionView, Topology};
    use evenkeel_protocol::{Epoch, NodeId, PartitionId};

    use super::*;

    fn led_by(leaders: &[u64]) -> ClusterJson {
        let partition = |(id, leader): (u32, &u64)| PartitionView {
            id: PartitionId(id),
            leader: Some(NodeId(*leader)),
            epoch: Some(Epoch { term: 1, node: NodeId(*leader) }),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
        };
        let partitions = (1..).zip(leaders).map(partition).collect();
        cluster(&Topology { partitions_count: leaders.len() as u32, partitions, ..Topology::default() })
    }

    /// Name and data, as sent over the wire.
    async fn wire(event: Option<Result<Event, axum::Error>>) -> Option<String> {
        let stream = futures::stream::iter([Ok::<_, Infallible>(event?.unwrap())]);
        let body = Sse::new(stream).into_response().into_body();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn only_what_is_different_is_told_and_everything_when_the_shape_changed() {
        let (one, other, larger) = (led_by(&[0, 0]), led_by(&[0, 1]), led_by(&[0, 1, 2]));
        assert!(wire(news(None, &one)).await.unwrap().starts_with("event: snapshot\n"));
        assert_eq!(wire(news(Some(&one), &one)).await, None);
        let changed = wire(news(Some(&one), &other)).await.unwrap();
        assert!(changed.starts_with("event: changed\n"), "{changed}");
        assert!(changed.contains("\"partitionId\":2") && !changed.contains("\"partitionId\":1"), "{changed}");
        assert!(wire(news(Some(&other), &larger)).await.unwrap().starts_with("event: snapshot\n"));
    }
}
