use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, LogId, Payload, Vote};
use evenkeel_raft_storage::{
    PartitionStateMachine, StateStore, StoreOptions, Wal, WalOptions, testing::SimulatedState,
};
use futures::FutureExt;
use futures::future::pending;
use openraft::errors::StreamingError;
use openraft::network::NetSnapshot;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use tokio::time::Instant;

use super::*;
use crate::replication::snapshot_sender::CONCURRENT_SNAPSHOTS_MAX;

/// The network of a broker that reaches no other.
pub fn network(folder: &Path) -> Network {
    Network {
        group: 1,
        me: NodeId(1),
        peers: Peers::default(),
        state: ReplicationState::default(),
        log: Wal::open_on_disk(WalOptions::new(folder)).unwrap().group(1),
        snapshot_permits: SnapshotPermits::default(),
    }
}

/// A state machine with something to take a snapshot of.
async fn state() -> PartitionStateMachine {
    let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
    let (mut state, _) = store.partition(1).unwrap();
    let entry =
        Entry { log_id: LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, 1), payload: Payload::Blank };
    state.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
    state
}

/// The network of a broker that could reach one other.
fn network_with(peer: &Arc<Peer>, folder: &Path) -> Network {
    Network { peers: Peers::new([peer.clone()]), ..network(folder) }
}

#[tokio::test(start_paused = true)]
async fn no_entries_are_read_for_a_peer_that_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let peer = Peer::down(NodeId(2));
    let mut client = network_with(&peer, folder.path()).client(2, false);
    let option = || RPCOption::new(Duration::from_secs(1));
    let polled = Arc::new(AtomicUsize::new(0));
    let requests = || {
        let polled = polled.clone();
        futures::stream::poll_fn(move |_| {
            polled.fetch_add(1, Ordering::Relaxed);
            std::task::Poll::Pending
        })
    };
    let opened = client.stream_append(requests(), option()).await.map(drop);
    assert!(
        matches!(opened, Err(RPCError::Unreachable(_))),
        "openraft backs off at once only for this error"
    );
    assert_eq!(polled.load(Ordering::Relaxed), 0);

    let _connection = peer.fake_connection();
    let mut stream = client.stream_append(requests(), option()).await.unwrap();
    assert!(stream.next().now_or_never().is_none());
    assert!(polled.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn a_restarted_leader_inherits_nothing_from_its_old_predecessor() {
    let folder = tempfile::tempdir().unwrap();
    let mut network = network(folder.path());
    let leader = |term, node_id| CommittedLeaderId { term, node_id };
    let entry = |leader, index| Entry { log_id: LogId::new(leader, index), payload: Payload::Blank };
    // Broker 2 led before this one, and may have followed it for long.
    network.log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    network.log.blocking_append([entry(leader(1, 2), 1), entry(leader(2, 1), 2)]).await.unwrap();
    // For a pre-vote.
    network.new_client(2, &EmptyNode {}).await;
    network.log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
    network.new_heartbeat_client(2, &EmptyNode {}).await;
    network.new_client(2, &EmptyNode {}).await;
    assert_eq!(network.state.positions.lock().get(leader(3, 1), NodeId(2)), None);
}

/// A leader that was deposed unawares may have a map from which its follower's broker was removed.
#[tokio::test(start_paused = true)]
async fn a_follower_outside_the_map_is_unreachable() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = network(folder.path()).client(2, false);
    let opened =
        client.stream_append(futures::stream::pending(), RPCOption::new(Duration::from_secs(1))).await;
    assert!(matches!(opened, Err(RPCError::Unreachable(_))));
}

#[tokio::test]
async fn a_snapshot_is_taken_once_the_peer_is_connected() {
    let folder = tempfile::tempdir().unwrap();
    let peer = Peer::down(NodeId(2));
    let network = network_with(&peer, folder.path());
    let permits = network.snapshot_permits.for_peer(NodeId(2));
    let (mut client, mut state) = (network.client(2, false), state().await);
    let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
    let option = RPCOption::new(Duration::from_secs(1));
    let mut waits = Box::pin(client.full_snapshot(Vote::new_committed(1, 1), snapshot, pending(), option));
    assert!(waits.as_mut().now_or_never().is_none());
    assert!(state.try_create_snapshot_builder(false).await.is_some(), "the log may be purged meanwhile");
    assert_eq!(permits.available_permits(), CONCURRENT_SNAPSHOTS_MAX);
    let _connection = peer.fake_connection();
    assert!(matches!(waits.await, Err(StreamingError::Timeout(_))), "openraft takes another at once");
}

#[tokio::test]
async fn waiting_for_a_snapshot_permit_blocks_no_purge() {
    let folder = tempfile::tempdir().unwrap();
    let peer = Peer::down(NodeId(2));
    let _connection = peer.fake_connection();
    let network = network_with(&peer, folder.path());
    let mut client = network.client(2, false);
    let permits = network.snapshot_permits.for_peer(NodeId(2));
    let all = permits.available_permits();
    let others = || std::iter::from_fn(|| permits.clone().try_acquire_owned().ok()).collect::<Vec<_>>();

    let mut state = state().await;
    let vote = Vote::new_committed(1, 1);
    let option = || RPCOption::new(Duration::from_secs(1));

    let sent_by_others = others();
    let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
    let mut waits = Box::pin(client.full_snapshot(vote, snapshot, pending(), option()));
    assert!(waits.as_mut().now_or_never().is_none());
    assert!(state.try_create_snapshot_builder(false).await.is_some(), "the log may be purged meanwhile");
    drop(sent_by_others);
    let waited = waits.await;
    assert!(matches!(waited, Err(StreamingError::Timeout(_))), "openraft tries again at once: {waited:?}");
    assert_eq!(permits.available_permits(), all - 1, "the permit is kept for the retry");

    let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
    let sent = client.full_snapshot(vote, snapshot, pending(), option()).await;
    assert!(matches!(sent, Err(StreamingError::Unreachable(_))), "{sent:?}");
    assert_eq!(permits.available_permits(), all, "a failure releases it");

    let sent_by_others = others();
    let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
    let waits = client.full_snapshot(vote, snapshot, pending(), option());
    assert!(waits.now_or_never().is_none());
    drop(sent_by_others);
    assert_eq!(permits.available_permits(), all, "a cancelled wait takes none");
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_times_out_when_openraft_asks() {
    let folder = tempfile::tempdir().unwrap();
    let peer = Peer::down(NodeId(2));
    let _connection = peer.fake_connection();
    let network = network_with(&peer, folder.path());
    let mut client = network.client(2, true);
    let (started, timeout) = (Instant::now(), Duration::from_millis(400));
    let result = client.stream_append(heartbeat(), RPCOption::new(timeout)).await.map(drop);
    assert!(matches!(result, Err(RPCError::Timeout(_))), "{result:?}");
    assert_eq!(started.elapsed(), timeout);
    assert!(!network.state.in_flight.any());
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_heartbeats_stream_is_no_lost_connection() {
    let folder = tempfile::tempdir().unwrap();
    let network = network(folder.path());
    let client = network.client(2, true);
    let (stream, mut sent, responses) = AppendStream::detached();
    let follower = async {
        assert!(sent.recv().await.unwrap().heartbeat);
        assert!(network.state.in_flight.any());
        responses.try_send(Box::new(wire::append_result_to_wire(1, 0, &Ok(None)))).unwrap();
        drop(responses);
    };
    let (result, ()) = tokio::join!(client.heartbeat(heartbeat(), stream, Duration::from_secs(1)), follower);
    assert!(matches!(result, Ok(Some(Ok(None)))), "{result:?}");
    assert!(sent.try_recv().is_err(), "a heartbeat's stream needs no close");
}

fn heartbeat() -> impl Stream<Item = AppendEntriesRequest<C>> + Unpin {
    let vote = Vote::new_committed(1, 1);
    futures::stream::iter([AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: vec![],
        leader_commit: None,
    }])
}
