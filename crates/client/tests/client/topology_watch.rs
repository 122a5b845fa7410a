//! The client's watch of the topology against a gateway whose streams break on demand.

use evenkeel_client::v1::topology_event::Event;
use evenkeel_client::v1::*;
use evenkeel_client::{Client, Options};
use tonic::{Code, Status};

use crate::fake_gateway::{Gateway, TopologyScript};

async fn client(watches: impl IntoIterator<Item = TopologyScript>) -> Client {
    let gateway = Gateway::default();
    gateway.topologies.lock().extend(watches);
    Client::new(Options::new([gateway.serve().await])).unwrap()
}

fn snapshot(partitions_count: u32) -> TopologyEvent {
    let view = TopologyResponse { partitions_count, ..TopologyResponse::default() };
    TopologyEvent { event: Some(Event::Snapshot(view)) }
}

fn leader(term: u64) -> TopologyEvent {
    let epoch = Some(Epoch { term, node_id: 1 });
    let changed = LeaderChanged { partition_id: 1, leader: Some(1), epoch };
    TopologyEvent { event: Some(Event::LeaderChanged(changed)) }
}

#[tokio::test]
async fn a_broken_watch_restarts_with_a_snapshot() {
    let unknown = TopologyEvent { event: None };
    let client = client([
        Ok(vec![Ok(snapshot(1)), Ok(leader(2)), Ok(unknown), Err(Status::unavailable("stopping"))]),
        Err(Status::unavailable("still starting")),
        Ok(vec![Ok(snapshot(3))]),
        Ok(vec![Ok(snapshot(4)), Ok(leader(9))]),
    ])
    .await;
    let mut watch = client.watch_topology().await.unwrap();
    for expected in [snapshot(1), leader(2), snapshot(3), snapshot(4), leader(9)] {
        assert_eq!(Some(watch.next().await.unwrap()), expected.event);
    }
}

#[tokio::test]
async fn a_refusal_that_no_retry_can_help_ends_the_watch() {
    let client = client([Ok(vec![Ok(snapshot(1)), Err(Status::unimplemented("an older gateway"))])]).await;
    let mut watch = client.watch_topology().await.unwrap();
    watch.next().await.unwrap();
    let error = watch.next().await.unwrap_err();
    assert_eq!(error.refusal().unwrap().code, Code::Unimplemented);
}
