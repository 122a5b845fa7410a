//! Starts a broker's replicas on its storage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::{AgentPrefix, Dialer, NodeId, PartitionId};
use evenkeel_raft_storage::types::raft::{CommittedLeaderId, Entry, LogId};
use evenkeel_raft_storage::{GroupLog, PartitionStateMachine, SharedLog, StateStore, Uncounted};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, Membership, RaftLogReader, SnapshotPolicy};

use crate::broker_error::BrokerError;
use crate::options::{BrokerAddress, Options, Validated};
use crate::replica::{Raft, Replica, reliable_lease};
use crate::replication::network::{Network, Traffic};
use crate::replication::peer::{Peer, Peers};
use crate::replication::snapshot_transfer::Turns;
use crate::storage::layout::LayoutSeal;
use crate::storage::opening::{check_states_reach_log, hosted};
use crate::storage::rebuilding::{Marks, Rebuilding};
use evenkeel_cluster::Member;

/// Entries in one append; the log's reads bound their bytes.
const APPEND_ENTRIES_MAX: u64 = 1_024;
/// A snapshot must arrive and be installed within this.
const SNAPSHOT_TIMEOUT_MS: u64 = 120_000;

pub fn connect_peers(
    validated: &Validated,
    layout: &LayoutSeal,
    prefix: &AgentPrefix,
    dialer: &Dialer,
) -> Result<Peers, BrokerError> {
    let peer = |(node, address): (NodeId, &BrokerAddress)| {
        let address = address.to_string();
        Peer::new(node, address.clone(), &layout.to_string(), prefix, dialer)
            .map_err(|source| BrokerError::Address { address, source })
    };
    Ok(Peers::new(validated.peers().map(peer).collect::<Result<Vec<_>, _>>()?))
}

fn raft_config(options: &Options) -> Arc<openraft::Config> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let lease = ms(options.raft.lease);
    Arc::new(openraft::Config {
        cluster_name: options.cluster.id.clone(),
        // How long openraft waits for the answer to a heartbeat: an answer that proves a lease must count,
        // however far away the follower is. `pulse` decides how often heartbeats are sent.
        heartbeat_interval: ms(reliable_lease(options.raft.lease)),
        heartbeat_min_interval: None,
        // openraft uses the maximum as the leader's lease. All replicas share it, and our elector accounts
        // for their ranks.
        election_timeout_min: lease.saturating_sub(1).max(1),
        election_timeout_max: lease,
        enable_elect: false,
        // One tick for all replicas: `pulse`.
        enable_tick: false,
        enable_leader_restore: Some(false),
        // Memberships never change, so no replica needs a task that waits for its removal.
        removed_leader_step_down: openraft::StepDownPolicy::Never,
        // A replica that was rebuilt lacks entries that it had acknowledged. Its leader is told
        // (`rebuilding.rs`), but an earlier answer, or one given in the replica's name, may make the leader
        // believe again that nothing is missing. Then it has to look again, possibly more than once.
        allow_log_reversion: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.raft.snapshot_after_entries),
        max_in_snapshot_log_to_keep: options.raft.log_entries_kept,
        replication_lag_threshold: options.raft.snapshot_after_entries.saturating_mul(2),
        purge_batch_size: 256,
        // Room for statistics that openraft keeps only with a feature that is off here; 144 KiB by default.
        log_stage_capacity: Some(1),
        ..Default::default()
    })
}

pub async fn start_replicas(
    options: &Options,
    validated: &Validated,
    log: &SharedLog,
    store: &StateStore,
    peers: &Peers,
    marks: &Marks,
) -> Result<Vec<Arc<Replica>>, BrokerError> {
    let config = raft_config(options);
    let me = validated.node;
    let mut started = Vec::new();
    let hosted = hosted(validated);
    let snapshot_turns = Turns::default();
    let mut stored = Vec::new();
    for (partition, _) in &hosted {
        let (state_machine, reader) = store.partition(partition.0)?;
        stored.push((log.group(partition.0), reader, state_machine));
    }
    check_states_reach_log(stored.iter().map(|(log, reader, _)| (log, reader)), &hosted)?;
    let uncounted = mark_empty(marks, hosted.iter().zip(stored.iter().map(|(log, ..)| log))).await?;
    for ((partition, members), (mut log, reader, mut state_machine)) in hosted.into_iter().zip(stored) {
        let group = partition.0;
        found(&mut log, &members).await.map_err(|source| BrokerError::Found { partition: group, source })?;
        let purged = purge_replaced(&mut log, &mut state_machine).await;
        purged.map_err(|error| BrokerError::LogFailed(error.to_string()))?;
        let traffic = Traffic::default();
        let network = Network {
            group,
            me,
            peers: peers.clone(),
            traffic: traffic.clone(),
            log: log.clone(),
            snapshot_turns: snapshot_turns.clone(),
        };
        let raft = Raft::new(me.0, config.clone(), network, log.clone(), state_machine).await;
        let raft = raft.map_err(|source| BrokerError::Raft { partition: group, source })?;
        let rebuilding = match uncounted.groups.contains(&group) {
            true if uncounted.may_be_new.contains(&group) => Rebuilding::in_doubt(),
            true => {
                let relies_on = uncounted.relies_on.iter().filter(|(relying, _)| *relying == group);
                Rebuilding::begun(members.len(), relies_on.map(|(_, node)| NodeId(*node)).collect())
            }
            false => Rebuilding::done(),
        };
        if uncounted.quarantined.contains(&group) {
            rebuilding.quarantine();
        }
        let raft_and_peers = (&options.raft, peers);
        let replica = Replica::new(me, raft, log, reader, members, rebuilding, raft_and_peers, traffic);
        started.push(Arc::new(replica));
    }
    Ok(started)
}

/// Records which replicas have nothing on disk, before they are given anything: they may have forgotten their
/// past. A replica that is its group's only one has promised nobody anything.
async fn mark_empty(
    marks: &Marks,
    replicas: impl Iterator<Item = (&(PartitionId, Vec<Member>), &GroupLog)>,
) -> Result<Uncounted, BrokerError> {
    let is_empty = |log: &GroupLog| log.vote().is_none() && log.state().last_log_id.is_none();
    let empty = replicas.filter(|((_, members), log)| members.len() > 1 && is_empty(log));
    let empty: BTreeSet<u32> = empty.map(|((partition, _), _)| partition.0).collect();
    marks
        .change(|marks| {
            marks.may_be_new.extend(empty.difference(&marks.groups));
            marks.groups.extend(empty);
        })
        .await?;
    Ok(marks.uncounted().await)
}

/// Gives an empty log its first entry: the replica set. Every replica writes the same one, so any of them can
/// stand or vote from its first start. openraft's `initialize` does this on one replica only; if that one
/// died between its first vote and its first append, the others could neither be initialized nor stand.
async fn found(log: &mut GroupLog, members: &[Member]) -> std::io::Result<()> {
    if log.get_log_state().await?.last_log_id.is_some() || log.read_vote().await?.is_some() {
        return Ok(());
    }
    let voters: BTreeSet<u64> = members.iter().map(|m| m.node.0).collect();
    let membership = Membership::new_with_defaults(vec![voters], []);
    let nobody = CommittedLeaderId { term: 0, node_id: 0 };
    let entry = Entry::new(LogId::new(nobody, 0), EntryPayload::Membership(membership));
    log.blocking_append([entry]).await.map_err(std::io::Error::other)
}

/// A crash may have left the state ahead of the log: see [`GroupLog::continue_after`].
async fn purge_replaced(log: &mut GroupLog, state: &mut PartitionStateMachine) -> std::io::Result<()> {
    let (Some(applied), _) = state.applied_state().await? else { return Ok(()) };
    log.continue_after(applied).await
}

/// The replica set that the partition's own log names.
pub async fn voters(replica: &Replica) -> Result<Vec<NodeId>, BrokerError> {
    let read = replica.raft.with_raft_state(|state| {
        state.membership_state.effective().voter_ids().map(NodeId).collect::<Vec<_>>()
    });
    read.await.map_err(|source| BrokerError::Raft { partition: replica.partition.0, source })
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::{LogOptions, SimulatedState, StoreOptions};

    use super::*;

    #[tokio::test]
    async fn a_log_that_ends_before_the_state_goes_on_after_it() {
        let mut log = SharedLog::open(Arc::new(FaultyDisk::new()), LogOptions::new("/log")).unwrap().group(1);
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
