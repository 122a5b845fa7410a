//! Opens one replica's storage and starts its Raft instance.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use evenkeel_cluster::map::{FirstKeys, GroupEntry, Refounding};
use evenkeel_protocol::internal::v1::{Recovery, SplitState, split_state::Phase};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, LogId, Vote};
use evenkeel_raft_storage::{GroupLog, PartitionReader, PartitionStateMachine, StateStore, Wal};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, Membership, RaftLogReader, SnapshotPolicy};
use parking_lot::Mutex;

use super::leader_scope::Leadership;
use super::members::MemberCache;
use super::participation::{Participation, Stage};
use super::promise::Promise;
use super::quiescence::Quiescence;
use super::reads::reliable_lease;
use super::served::Served;
use super::{Raft, Replica, lost_positions};
use crate::clock;
use crate::config::Options;
use crate::error::BrokerError;
use crate::metric_definitions::ReplicaMetrics;
use crate::replication::network::Network;
use crate::replication::peers::Peers;
use crate::replication::snapshot_sender::SnapshotPermits;
use crate::replication::state::ReplicationState;

/// Entries in one append request; the WAL's reads bound their bytes.
const APPEND_ENTRIES_MAX: u64 = 1_024;
/// A snapshot must arrive and be installed within this time.
const SNAPSHOT_TIMEOUT_MS: u64 = 120_000;

/// What all replicas of a broker share.
pub struct Host {
    node: NodeId,
    config: Arc<openraft::Config>,
    lease: Duration,
    lease_reads: bool,
    log: Wal,
    store: StateStore,
    peers: Peers,
    snapshot_permits: SnapshotPermits,
}

/// The storage of a replica that does not run yet.
pub struct Stored {
    /// What the cluster map says about the group. It may omit this replica.
    pub placement: GroupEntry,
    /// The map version that placed it here.
    since: u64,
    pub log: GroupLog,
    pub reader: PartitionReader,
    state_machine: PartitionStateMachine,
}

impl Stored {
    pub fn partition(&self) -> PartitionId {
        PartitionId(self.log.group_id())
    }

    /// Whether it has no hard state: neither a vote nor an entry.
    pub fn is_empty(&self) -> bool {
        self.log.vote().is_none() && self.log.state().last_log_id.is_none()
    }

    /// Gives an empty log its first entry: the `voters` that the group began with, whoever votes now. Every founder
    /// writes the same one, so any of them can campaign or vote from its first start. openraft's `initialize`
    /// writes it on one replica only: if that one died between its first vote and its first append, the others
    /// could neither be initialized nor campaign.
    pub async fn found(&mut self, voters: impl IntoIterator<Item = NodeId>) -> Result<(), BrokerError> {
        if !self.is_empty() {
            return Ok(());
        }
        let entry = founding_entry(0, 0, voters);
        let appended = self.log.blocking_append([entry]).await.map_err(std::io::Error::other);
        appended.map_err(|source| BrokerError::Bootstrap { partition: self.log.group_id(), source })
    }

    /// Durably begins an empty replica after its group's lost history, as if it had installed a snapshot that holds
    /// only the founders. What a crash leaves of this must be deleted.
    pub async fn refound(mut self, refounding: &Refounding) -> std::io::Result<()> {
        if let Some(FirstKeys { first_count, doublings, waiting, .. }) = refounding.keys {
            let phase = if waiting { Phase::Waiting } else { Phase::Serving }.into();
            self.state_machine.set_first_keys(SplitState {
                phase,
                first_count,
                doublings,
                ..Default::default()
            })?;
        }
        if refounding.is_loss() {
            self.state_machine.note_recovery(lost_positions::recovery_of(refounding))?;
        }
        let founders = refounding.founders.keys().copied();
        self.begin_with(founding_entry(refounding.first_term(), refounding.first_index(), founders)).await
    }

    /// Applies the whole log, as its next leader would, and durably continues it beyond the [`lost_positions`].
    pub async fn skip_lost_positions(&mut self, node: NodeId) -> std::io::Result<()> {
        purge_replaced(&mut self.log, &mut self.state_machine).await?;
        let last_id = self.log.state().last_log_id;
        let last = last_id.map_or(0, |last| last.index);
        let mut next = self.state_machine.applied_state().await?.0.map_or(0, |applied| applied.index + 1);
        let committed = self.log.committed().map_or(0, |id| id.index).max(next.saturating_sub(1));
        let survived = lost_positions::survived(last_id, committed, node);
        while next <= last {
            let entries = self.log.limited_get_log_entries(next, last + 1).await?;
            let read = entries.last().map(|entry| entry.log_id.index);
            next =
                1 + read.ok_or_else(|| std::io::Error::other(format!("entry {next} is not in the log")))?;
            self.state_machine
                .apply(futures::stream::iter(entries.into_iter().map(|entry| Ok((entry, None)))))
                .await?;
        }
        let term = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        let recovery_id = rand::random_range(1..=lost_positions::RECOVERY_ID_MAX);
        let id = lost_positions::skip_from(last.max(next), term, node, recovery_id);
        tracing::warn!(
            partition = %self.partition(), from = last, to = id.index,
            "writes were lost, so positions continue beyond theirs: watches must start again from a list"
        );
        self.state_machine.note_recovery(Recovery {
            id: recovery_id,
            position: id.index,
            survived_position: survived,
            survived_term: last_id.map_or(0, |last| last.leader_id.term),
            survived_leader: last_id.map_or(0, |last| last.leader_id.node_id),
            ..Recovery::default()
        })?;
        self.begin_with(Entry::new(id, EntryPayload::Blank)).await
    }

    async fn begin_with(&mut self, entry: Entry) -> std::io::Result<()> {
        let id = entry.log_id;
        self.state_machine.begin_with(entry).await?;
        self.log.purge(id).await?;
        // openraft requires a vote that is no older than the log.
        self.log.save_vote(&Vote::new(id.leader_id.term + 1, id.leader_id.node_id)).await?;
        self.log.flush().await.map_err(std::io::Error::other)
    }
}

fn founding_entry(term: u64, index: u64, voters: impl IntoIterator<Item = NodeId>) -> Entry {
    let voters: BTreeSet<u64> = voters.into_iter().map(|node| node.0).collect();
    let membership = Membership::new_with_defaults(vec![voters], []);
    let nobody = CommittedLeaderId { term, node_id: 0 };
    Entry::new(LogId::new(nobody, index), EntryPayload::Membership(membership))
}

impl Host {
    pub fn new(options: &Options, log: Wal, store: StateStore, peers: Peers) -> Self {
        Self {
            node: NodeId(options.cluster.node_id),
            config: raft_config(options),
            lease: options.raft.lease,
            lease_reads: options.raft.lease_reads,
            log,
            store,
            peers,
            snapshot_permits: SnapshotPermits::default(),
        }
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Opens a replica's storage without changing it.
    pub fn open(
        &self,
        partition: PartitionId,
        placement: GroupEntry,
        since: u64,
    ) -> Result<Stored, BrokerError> {
        let (state_machine, reader) = self.store.partition(partition.0)?;
        Ok(Stored { placement, since, log: self.log.group(partition.0), reader, state_machine })
    }

    /// Starts a replica as a follower. It campaigns only when a driver tells it to.
    pub async fn start(&self, stored: Stored, stage: Stage) -> Result<Replica, BrokerError> {
        let partition = stored.partition();
        let Stored { placement, since, mut log, reader, mut state_machine } = stored;
        let purged = purge_replaced(&mut log, &mut state_machine).await;
        purged.map_err(|error| BrokerError::LogFailed(error.to_string()))?;
        let replication = ReplicationState::new(self.lease_reads);
        let network = Network {
            group: partition.0,
            me: self.node,
            peers: self.peers.clone(),
            state: replication.clone(),
            log: log.clone(),
            snapshot_permits: self.snapshot_permits.clone(),
        };
        let state_machine = state_machine.reading(log.clone());
        let raft = Raft::new(self.node.0, self.config.clone(), network, log.clone(), state_machine).await;
        let raft = raft.map_err(|source| BrokerError::Raft { partition: partition.0, source })?;
        replication.server_metrics.get_or_init(|| raft.server_metrics());
        let promised_until = log.vote().map(|_| clock::now() + self.lease);
        let is_catching_up = matches!(stage, Stage::Undetermined | Stage::Recovering(_));
        Ok(Replica {
            partition,
            node: self.node,
            members: MemberCache::new(&raft, self.peers.clone(), placement, since, is_catching_up),
            role_changes: super::role_changes::watch(&raft),
            raft,
            log,
            reader,
            replication,
            metrics: ReplicaMetrics::new(partition.0),
            commits: Mutex::default(),
            served: Served::new(clock::now()),
            participation: Participation::new(stage),
            differs_from: Mutex::default(),
            is_new: promised_until.is_none(),
            promise: Mutex::new(Promise::inheriting(promised_until)),
            directed_term: AtomicU64::new(0),
            votes_awaiting_fsync: Default::default(),
            granted: Mutex::default(),
            lease: self.lease,
            lease_reads: self.lease_reads,
            leadership: Leadership::new(partition),
            quiescence: Quiescence::new(clock::now()),
            batcher: Default::default(),
            gate: Default::default(),
            unlogged_time: Default::default(),
            splitting: Default::default(),
            move_pace: (partition != SYSTEM_GROUP).then(|| self.peers.move_pace()),
            penalties: Mutex::default(),
            is_ineligible: AtomicBool::new(false),
            stalled_at: AtomicU64::new(u64::MAX),
        })
    }
}

impl Replica {
    /// The voters that the partition's own log names.
    pub async fn stored_voters(&self) -> Result<Vec<NodeId>, BrokerError> {
        let read = self.raft.with_raft_state(|state| {
            state.membership_state.effective().voter_ids().map(NodeId).collect::<Vec<_>>()
        });
        read.await.map_err(|source| BrokerError::Raft { partition: self.partition.0, source: source.into() })
    }
}

fn raft_config(options: &Options) -> Arc<openraft::Config> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let lease = ms(options.raft.lease);
    Arc::new(openraft::Config {
        cluster_name: options.cluster.id.clone(),
        // How long openraft waits for the response to a heartbeat: one that proves a lease must count,
        // however far away the follower is. The ticker decides how often heartbeats are sent.
        heartbeat_interval: ms(reliable_lease(options.raft.lease)),
        heartbeat_min_interval: None,
        // openraft uses the maximum as the leader's lease. All replicas share it, and our elector accounts
        // for their ranks.
        election_timeout_min: lease.saturating_sub(1).max(1),
        election_timeout_max: lease,
        enable_elect: false,
        // One ticker serves all replicas.
        enable_tick: false,
        enable_leader_restore: Some(false),
        // A leader transfers its leadership before it is removed, so no replica needs a task that waits for that.
        removed_leader_step_down: openraft::StepDownPolicy::Never,
        // A recovering replica lacks entries that it had acknowledged. It tells its leader, but a late response
        // can restore the leader's old match index, so the leader may have to probe again more than once.
        allow_log_reversion: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.raft.snapshot_after_entries),
        max_in_snapshot_log_to_keep: options.raft.log_entries_kept,
        purge_batch_size: 256,
        ..Default::default()
    })
}

/// A crash may have left the state ahead of the log: see [`GroupLog::continue_after`].
async fn purge_replaced(log: &mut GroupLog, state: &mut PartitionStateMachine) -> std::io::Result<()> {
    let (Some(applied), _) = state.applied_state().await? else { return Ok(()) };
    log.continue_after(applied).await
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::{StoreOptions, WalOptions};

    use super::*;

    #[tokio::test]
    async fn a_log_behind_the_state_continues_after_it() {
        let mut log = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap().group(1);
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let (mut state, _) = store.partition(1).unwrap();
        let entry = |term, index| {
            Entry::new(LogId::new(CommittedLeaderId { term, node_id: 0 }, index), EntryPayload::Blank)
        };
        // From a leader that won after the snapshot's last entry was written, and before it was committed.
        log.blocking_append([entry(5, 0), entry(5, 1)]).await.unwrap();
        state.apply(futures::stream::iter([Ok((entry(4, 7), None))])).await.unwrap();
        purge_replaced(&mut log, &mut state).await.unwrap();
        log.blocking_append([entry(6, 8)]).await.unwrap();
        purge_replaced(&mut log, &mut state).await.unwrap();
        assert_eq!(log.state().last_log_id, Some(entry(6, 8).log_id));
    }

    #[test]
    fn a_heartbeat_counts_for_as_long_as_it_proves_a_lease() {
        let options = Options::default();
        let config = openraft::Config::clone(&raft_config(&options)).validate().unwrap();
        let waits = Duration::from_millis(config.heartbeat_interval);
        assert!(waits > options.raft.lease * 3 / 4 && waits < options.raft.lease, "{waits:?}");
    }
}
