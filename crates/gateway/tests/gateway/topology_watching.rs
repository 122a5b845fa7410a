//! Watching the topology: a snapshot, then every change of a leader or a broker, for as long as somebody
//! listens.

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::topology_event::Event;
use evenkeel_protocol::v1::{Epoch, LeaderChanged, TopologyEvent, TopologyResponse, WatchTopologyRequest};
use tonic::{Code, Streaming};

use crate::harness::{Harness, PATIENCE, error_info, until};

async fn watch(harness: &Harness) -> Streaming<TopologyEvent> {
    let mut cluster = ClusterClient::new(harness.new_channel());
    cluster.watch_topology(WatchTopologyRequest {}).await.unwrap().into_inner()
}

async fn next(events: &mut Streaming<TopologyEvent>) -> Event {
    let event = tokio::time::timeout(PATIENCE, events.message()).await.unwrap().unwrap().unwrap();
    event.event.unwrap()
}

async fn first_snapshot(events: &mut Streaming<TopologyEvent>) -> TopologyResponse {
    match next(events).await {
        Event::Snapshot(snapshot) => snapshot,
        other => panic!("the first event is a snapshot: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_sends_a_snapshot_then_leader_changes() {
    let harness = Harness::start(3).await;
    let mut events = watch(&harness).await;
    let snapshot = first_snapshot(&mut events).await;
    assert_eq!(snapshot.partitions, harness.topology().await.partitions);
    assert_eq!(snapshot.partitions[1].epoch, Some(Epoch { term: 1, node_id: 1 }));

    for (leader, term) in [0, 2, 1, 0].into_iter().zip(2..) {
        harness.cluster.set_leader(2, Some(leader));
        let epoch = Some(Epoch { term, node_id: leader });
        let changed = loop {
            match next(&mut events).await {
                Event::LeaderChanged(changed) if changed.leader == Some(leader) => break changed,
                // The old leader may give up its claim before the new one makes its own, and a broker that is
                // held up for seconds counts as unreachable.
                Event::LeaderChanged(LeaderChanged { leader: None, .. }) | Event::BrokerChanged(_) => {}
                other => panic!("no such leader: {other:?}"),
            }
        };
        assert_eq!(changed, LeaderChanged { partition_id: 2, leader: Some(leader), epoch });
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_broker_and_its_lost_leaders_are_reported() {
    let harness = Harness::start(2).await;
    let mut events = watch(&harness).await;
    first_snapshot(&mut events).await;
    harness.cluster.kill(1);
    let (mut gone, mut leaderless) = (false, false);
    while !(gone && leaderless) {
        match next(&mut events).await {
            Event::BrokerChanged(changed) if changed.node_id == 1 => gone = !changed.reachable,
            Event::LeaderChanged(changed) if changed.partition_id == 2 => {
                assert_eq!((changed.leader, changed.epoch), (None, Some(Epoch { term: 1, node_id: 1 })));
                leaderless = true;
            }
            other => panic!("nothing else changed: {other:?}"),
        }
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn topology_watches_hold_a_permit_while_open() {
    let harness = Harness::with_options(1, |o| o.limits.watchers_max = 1).await;
    let mut events = watch(&harness).await;
    first_snapshot(&mut events).await;
    let mut cluster = ClusterClient::new(harness.channel.clone());
    let status = cluster.watch_topology(WatchTopologyRequest {}).await.unwrap_err();
    assert_eq!((status.code(), &*error_info(&status).reason), (Code::ResourceExhausted, "TOO_MANY_WATCHERS"));
    drop(events);
    until("a free permit", async || cluster.clone().watch_topology(WatchTopologyRequest {}).await.is_ok())
        .await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_gateway_ends_topology_watches_so_that_clients_go_elsewhere() {
    let harness = Harness::start(1).await;
    let mut events = watch(&harness).await;
    first_snapshot(&mut events).await;
    let stopping = tokio::spawn(harness.stop());
    let status = tokio::time::timeout(PATIENCE, events.message()).await.unwrap().unwrap_err();
    assert_eq!((status.code(), &*error_info(&status).reason), (Code::Unavailable, "STOPPING"));
    tokio::time::timeout(PATIENCE, stopping).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_watch_that_asks_gets_progress_notifications() {
    let harness = Harness::start(1).await;
    let mut request = tonic::Request::new(WatchTopologyRequest {});
    request.metadata_mut().insert("evenkeel-progress", "true".parse().unwrap());
    let mut asking =
        ClusterClient::new(harness.new_channel()).watch_topology(request).await.unwrap().into_inner();
    first_snapshot(&mut asking).await;
    for seconds in [1, 6, 6] {
        let next = tokio::time::timeout(std::time::Duration::from_secs(seconds), asking.message()).await;
        assert_eq!(next.unwrap().unwrap(), Some(TopologyEvent::default()));
    }
    let mut other = watch(&harness).await;
    first_snapshot(&mut other).await;
    assert!(tokio::time::timeout(PATIENCE, other.message()).await.is_err());
    harness.stop().await;
}
