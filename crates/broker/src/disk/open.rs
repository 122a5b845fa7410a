//! Opens the WAL and the state database, and says how to repair them if they are damaged.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::{Member, ReplicaSet};
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::disk::RealDisk;
use evenkeel_raft_storage::wal::affected_groups;
use evenkeel_raft_storage::{
    Affected, DataDirectory, GroupLog, OpenStoreError, OpenWalError, PartitionReader, StateStore,
    StoreOptions, Wal, WalOptions,
};

use crate::config::Options;
use crate::error::BrokerError;
use crate::replication::network::APPEND_BYTES_MAX;

/// EIO for an unreadable sector, and EBADMSG and EUCLEAN for a damaged file system. Permission errors are not
/// included, because rebuilding replicas would not fix them.
const UNREADABLE: [i32; 3] = [5, 74, 117];

/// The replica sets that include one broker, in order of partition.
pub type Hosted = Vec<(PartitionId, ReplicaSet)>;

/// The groups in which the map gives `node` a replica. For one that a move adds, the set is the move's target.
pub fn hosted(map: &ClusterMap, node: NodeId) -> Hosted {
    let sets = map.groups().filter_map(|(id, group)| {
        let mut sets = std::iter::once(&group.replicas).chain(&group.target);
        let set = sets.find(|set| set.iter().any(|placed| placed.node == node))?;
        // A replica that is being added to a group of one is not its only replica yet.
        let also = group.outgoing().filter(|outgoing| set.len() == 1 && outgoing.node != node);
        Some((id, ReplicaSet::new(set.iter().copied().chain(also).map(Member::from))))
    });
    sets.collect()
}

pub async fn open_storage(
    options: &Options,
    map: &ClusterMap,
    data: &Arc<DataDirectory>,
) -> Result<(Wal, StateStore), BrokerError> {
    let (log_options, store_options) = storage_options(options, data);
    let (log_directory, state_directory) = (data.log_directory(), data.state_directory());
    let hosted = hosted(map, data.node_id());
    let data = data.clone();
    let open = move || -> Result<_, BrokerError> {
        // Replaying the WAL may need that space. The broker reserves it again once it runs.
        if let Err(error) = data.keep_reserve(0) {
            tracing::debug!(%error, "the reserve on the disk stays");
        }
        let log = Wal::open_on_disk(log_options).map_err(|error| match &error {
            _ if error.is_damage() => {
                // If even that cannot be read, the damage may concern anything.
                let affected = affected_groups(&RealDisk, &log_directory).unwrap_or(Affected::All);
                damaged(&error, &affected, &hosted)
            }
            OpenWalError::Io { source, .. } if is_unreadable(source) => unreadable(&error, &hosted),
            _ => error.into(),
        })?;
        let store = StateStore::open(state_directory, store_options).map_err(|error| match &error {
            // Its tables hold rows of all partitions.
            _ if error.is_damage() => damaged(&error, &Affected::All, &hosted),
            OpenStoreError::Io { source, .. } if is_unreadable(source) => unreadable(&error, &hosted),
            _ => error.into(),
        })?;
        Ok((log, store))
    };
    tokio::task::spawn_blocking(open).await.map_err(|e| BrokerError::Serve(e.to_string()))?
}

pub fn storage_options(options: &Options, data: &DataDirectory) -> (WalOptions, StoreOptions) {
    let mut log_options = WalOptions::new(data.log_directory());
    log_options.node = Some(options.cluster.node_id);
    log_options.segment_bytes_max = options.data.segment_bytes_max;
    log_options.cache_bytes_max = options.data.log_cache_bytes_max;
    log_options.read_bytes_max = APPEND_BYTES_MAX;
    let defaults = StoreOptions::default();
    let store_options = StoreOptions {
        cache_bytes: match options.data.state_cache_bytes_max {
            0 => cache_bytes_within(evenkeel_server::process_metrics::memory_limit()),
            given => given,
        },
        changes_retained_max: options.data.changes_retained_max,
        exporters: options.exporters.iter().map(|exporter| exporter.name.clone()).collect(),
        free_bytes_min: options.data.free_bytes_min,
        memtable_bytes: staggered_memtable_bytes(defaults.memtable_bytes, options.cluster.node_id),
        ..defaults
    };
    (log_options, store_options)
}

/// A small share: the page cache holds the same blocks, and a gateway or other brokers may share the memory.
fn cache_bytes_within(memory_limit: Option<u64>) -> u64 {
    (memory_limit.unwrap_or(0) / 32).clamp(64 << 20, 1 << 30)
}

/// Replicas apply the same writes. With equal memtables a majority would flush at the same moment, and every
/// disk that could acknowledge a write would be busy (measured: 74 ms for one sync on three brokers at once).
/// So neighbours in the ring use different sizes.
fn staggered_memtable_bytes(memtable_bytes: u64, node: u64) -> u64 {
    memtable_bytes - memtable_bytes / 6 * (node % 3)
}

pub fn damaged(what: &impl std::fmt::Display, affected: &Affected, hosted: &Hosted) -> BrokerError {
    BrokerError::Damaged { what: what.to_string(), remedy: remedy(affected, hosted) }
}

/// The disk may recover, so another start may help.
fn unreadable(what: &impl std::fmt::Display, hosted: &Hosted) -> BrokerError {
    BrokerError::Unreadable { what: what.to_string(), remedy: remedy(&Affected::All, hosted) }
}

fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| UNREADABLE.contains(&code))
}

fn remedy(affected: &Affected, hosted: &Hosted) -> String {
    match only_replica(affected, hosted) {
        Some(partition) => format!(
            "Put the files back as they were: partition {partition} has no other replica to rebuild \
             this one from"
        ),
        None if *affected == Affected::none() => "Nothing of any partition is lost; rewrite the WAL: \
             `evenkeel broker rebuild --config FILE`, then start the broker again"
            .to_owned(),
        None => format!(
            "Rebuild the damaged replicas from the other brokers, which must be running; repair one broker at a time: \
             `evenkeel broker rebuild --config FILE {affected}`, then start the broker again"
        ),
    }
}

/// An affected partition that has no other replica to rebuild from.
pub fn only_replica(affected: &Affected, hosted: &Hosted) -> Option<PartitionId> {
    let alone = hosted.iter().find(|(partition, set)| affected.contains(partition.0) && set.size() == 1);
    alone.map(|(partition, _)| *partition)
}

/// The state database may have lost writes that are still in the log, but none that were purged. An empty log
/// was lost, and the replica's vote with it. One error covers all replicas, so that one command repairs them.
pub fn check_states_reach_log<'a>(
    replicas: impl IntoIterator<Item = (&'a GroupLog, &'a PartitionReader)>,
    hosted: &Hosted,
) -> Result<(), BrokerError> {
    let mut damage = Vec::new();
    let mut groups = BTreeSet::new();
    for (log, reader) in replicas {
        let (group, state) = (log.group_id(), log.state());
        let purged = state.last_purged_log_id.map_or(0, |purged| purged.index);
        let applied = *reader.applied().borrow();
        if applied > 0 && state.last_log_id.is_none() && log.vote().is_none() {
            let what = format!(
                "log: it knows nothing of partition {group}, which is at position {applied} in the state database; has a \
                 volume not been mounted?"
            );
            return Err(damaged(&what, &Affected::All, hosted));
        }
        if applied < purged {
            damage.push(format!(
                "partition {group} is at position {applied}, and the log begins after {purged}"
            ));
            groups.insert(group);
        }
    }
    if groups.is_empty() {
        return Ok(());
    }
    let what = format!("state database: {}: what lies between is lost", damage.join("; "));
    Err(damaged(&what, &Affected::Groups(groups), hosted))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_protocol::Priority;
    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, LogId};
    use openraft::storage::RaftLogStorage;

    use super::*;

    #[tokio::test]
    async fn one_error_names_all_partitions_with_a_gap() {
        let log = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap();
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let replicas: Vec<_> =
            (1..=3).map(|group| (log.group(group), store.partition(group).unwrap().1)).collect();
        let members = [0, 1, 2].map(|node| Member { node: NodeId(node), priority: Priority(1) });
        let hosted: Hosted =
            (1..=3).map(|partition| (PartitionId(partition), ReplicaSet::new(members))).collect();
        let check = || check_states_reach_log(replicas.iter().map(|(log, reader)| (log, reader)), &hosted);
        check().unwrap();
        for group in [1, 3] {
            let purged = LogId::new(CommittedLeaderId { term: 1, node_id: 0 }, 7);
            log.group(group).purge(purged).await.unwrap();
        }
        let message = check().unwrap_err().to_string();
        for part in
            ["partition 3 is at position 0, and the log begins after 7", "--partition 1 --partition 3`"]
        {
            assert!(message.contains(part), "{part:?} is missing in: {message}");
        }
    }

    #[test]
    fn the_cache_follows_the_memory_within_bounds() {
        let mib =
            [None, Some(1 << 30), Some(8 << 30), Some(1 << 40)].map(|limit| cache_bytes_within(limit) >> 20);
        assert_eq!(mib, [64, 64, 256, 1024]);
    }
}
