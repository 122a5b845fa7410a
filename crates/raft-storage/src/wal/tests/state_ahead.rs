//! One of five replicas under openraft, after a crash that left its state ahead of its log.

use std::collections::BTreeSet;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::RaftStateMachine;
use openraft::type_config::alias::SnapshotOf;
use openraft::{Config, EmptyNode, Membership, OptionalSend, Raft, RaftNetworkFactory, RaftNetworkV2};

use super::*;
use crate::testing::SimulatedState;
use crate::testing::faulty_disk::Crash;
use crate::{PartitionStateMachine, Snapshot, StateStore, StoreOptions};

const ME: u64 = 4;

/// The test plays the leaders, and the replica calls nobody.
struct NoNetwork;

impl RaftNetworkFactory<TypeConfig> for NoNetwork {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &EmptyNode) -> Self {
        Self
    }
}

impl RaftNetworkV2<TypeConfig> for NoNetwork {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        _request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Err(Unreachable::from_string("no network").into())
    }

    async fn vote(
        &mut self,
        _request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(Unreachable::from_string("no network").into())
    }

    async fn full_snapshot(
        &mut self,
        _vote: Vote,
        _snapshot: SnapshotOf<TypeConfig, Snapshot>,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(Unreachable::from_string("no network").into())
    }
}

/// Entries of node `term`, which leads in that term.
fn blanks(term: u64, range: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    range.map(|index| Entry { log_id: log_id(term, term, index), payload: Payload::Blank }).collect()
}

struct Replica {
    disk: FaultyDisk,
    log: GroupLog,
    state: PartitionStateMachine,
}

/// The replica followed leader 1 up to entry 5, of which 3 were committed. Three others elected leader 2. The
/// replica applied that leader's entries 4 to 8, and lost power before they or the vote were in its log.
async fn crashed_replica() -> Replica {
    let disk = FaultyDisk::new();
    let mut log = open(&disk, options()).group(1);
    let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
    let (mut state, _) = store.partition(1).unwrap();
    let members = Membership::new_with_defaults(vec![(0..5).collect::<BTreeSet<u64>>()], []);
    let first = vec![Entry { log_id: log_id(0, 0, 0), payload: Payload::Membership(members) }];
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(&mut log, [first.clone(), blanks(1, 1..=5)].concat()).await;

    disk.hold_syncs();
    log.save_vote(&Vote::new_committed(2, 2)).await.unwrap();
    let applied = [first, blanks(1, 1..=3), blanks(2, 4..=8)].concat();
    state.apply(futures::stream::iter(applied.into_iter().map(|entry| Ok((entry, None))))).await.unwrap();
    disk.crash(Crash::LosesUnsynced);
    drop(log);

    let log = open(&disk, options()).group(1);
    assert_eq!(log.vote(), Some(Vote::new_committed(1, 1)));
    Replica { disk, log, state }
}

async fn start(mut log: GroupLog, state: PartitionStateMachine) -> Raft<TypeConfig, PartitionStateMachine> {
    log.continue_after(log_id(2, 2, 8)).await.unwrap();
    let config = Config { enable_tick: false, enable_leader_restore: Some(false), ..Config::default() };
    Raft::new(ME, Arc::new(config), NoNetwork, log.clone(), state.reading(log)).await.unwrap()
}

fn request(term: u64, after: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(term, term),
        prev_log_id: Some(log_id(term, term, after)),
        entries: blanks(term, after + 1..=last),
        leader_commit: None,
    }
}

#[tokio::test]
async fn a_leader_older_than_the_state_is_refused() {
    let Replica { log, state, .. } = crashed_replica().await;
    let raft = start(log.clone(), state).await;
    let response = raft.append_entries(request(1, 5, 10)).await.unwrap();
    assert_eq!(response, Err(openraft::raft::AppendError::HigherVote(Vote::new_committed(2, 2))));
    assert!(raft.append_entries(request(2, 8, 9)).await.unwrap().is_ok());
    assert_eq!(log.state().last_log_id, Some(log_id(2, 2, 9)));
}

#[tokio::test]
async fn stale_entries_at_applied_indexes_are_purged() {
    let Replica { mut log, .. } = crashed_replica().await;
    assert_eq!(log.log_id(4), Some(log_id(1, 1, 4)), "the state has another entry here");
    log.continue_after(log_id(2, 2, 8)).await.unwrap();
    assert_eq!((log.range(), log.state().last_log_id), (None, Some(log_id(2, 2, 8))));
}

#[tokio::test]
async fn an_older_leaders_entries_after_the_state_are_dropped() {
    let Replica { disk, mut log, state } = crashed_replica().await;
    // What release 0.1.0 did at its next start, and then for leader 1.
    log.purge(log_id(2, 2, 8)).await.unwrap();
    append(&mut log, blanks(1, 9..=10)).await;
    disk.crash(Crash::LosesUnsynced);
    drop(log);

    let raft = start(open(&disk, options()).group(1), state).await;
    assert!(raft.append_entries(request(2, 8, 9)).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_log_that_is_ahead_of_the_state_is_left_alone() {
    let log = open(&FaultyDisk::new(), options());
    let mut group = log.group(1);
    group.save_vote(&Vote::new(3, 0)).await.unwrap();
    append(&mut group, blanks(2, 0..=9)).await;
    let before = view(&log, 1).await;
    group.continue_after(log_id(2, 2, 8)).await.unwrap();
    assert_eq!(view(&log, 1).await, before);
}
