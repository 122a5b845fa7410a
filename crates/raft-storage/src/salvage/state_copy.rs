//! A copy of a state database, which may be damaged, and the partitions that it still gives.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use crate::lsm::damaged_copy;
use crate::lsm::failure::{is_transient, set_suspect};
use crate::state::{OpenStoreError, PartitionReader, PartitionStateMachine, StateStore};
use crate::store_options::StoreOptions;
use crate::type_config::GroupId;
use crate::type_config::raft::{CommittedLeaderId, Entry, LogId, Payload};
use crate::wal::remains::Remains;

/// For the block cache, and for each memtable. Records are read once, in order.
const BUFFER_BYTES: u64 = 4 << 20;

/// Bytes of commands that are applied at once. Small records take some 30 times as much while they are staged.
const APPLY_BYTES: usize = 64 << 10;

/// How many damaged files a message names.
const FILES_NAMED_MAX: usize = 3;

pub struct StateCopy {
    /// `None` if it does not open at all.
    store: Option<StateStore>,
    /// Set unless every file is as it was written.
    pub damage: Option<String>,
}

/// A partition whose records are all readable.
pub struct Replayed {
    pub partition: GroupId,
    pub reader: PartitionReader,
    pub applied: LogId,
    pub last_token: u64,
    pub last_write_unix_ms: u64,
}

impl StateCopy {
    /// Checks all files. Blocks.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let options = StoreOptions {
            cache_bytes: BUFFER_BYTES,
            memtable_bytes: BUFFER_BYTES,
            version_cache_bytes_max: 0,
            ..StoreOptions::default()
        };
        let mut copy = Self { store: None, damage: None };
        copy.store = unless_damaged(StateStore::open_checked(directory, options.clone()))?;
        if copy.store.is_none() {
            // Every block has a checksum of its own, so the partitions outside the damage are still readable.
            let files = damaged_copy::mend(directory)?;
            set_suspect(directory, false)?;
            copy.store = unless_damaged(StateStore::open(directory, options))?;
            copy.damage = Some(describe_damage(&files));
        }
        if let Some(store) = &copy.store {
            // On a full disk the command must fail, not hang.
            store.stop_waiting();
        }
        Ok(copy)
    }

    pub fn partitions(&self) -> Vec<GroupId> {
        self.store.as_ref().map(StateStore::partitions_at_open).unwrap_or_default()
    }

    /// The index after which the partition needs entries.
    pub fn applied(&self, partition: GroupId) -> u64 {
        self.store.as_ref().map_or(u64::MAX, |store| store.applied_at_open(partition))
    }

    /// Applies to each partition what continues it in these logs. Leaves out those that are empty or unreadable.
    pub async fn replay(
        &self,
        partitions: &BTreeSet<GroupId>,
        logs: &[Remains],
    ) -> io::Result<Vec<Replayed>> {
        let mut all = Vec::new();
        for &partition in partitions {
            all.extend(self.replay_through(partition, logs, u64::MAX).await?);
        }
        Ok(all)
    }

    /// Likewise for one partition, and no entry after the index `last`.
    pub async fn replay_through(
        &self,
        partition: GroupId,
        logs: &[Remains],
        last: u64,
    ) -> io::Result<Option<Replayed>> {
        let Some(store) = &self.store else { return Ok(None) };
        let replayed = self.replay_one(store, partition, logs, last).await;
        Ok(self.unless_damage_explains(replayed)?.flatten())
    }

    async fn replay_one(
        &self,
        store: &StateStore,
        partition: GroupId,
        logs: &[Remains],
        last: u64,
    ) -> io::Result<Option<Replayed>> {
        let (mut machine, reader) = store.partition(partition).map_err(io::Error::other)?;
        for log in logs {
            let entries = log.entries_after(partition, applied(&reader)?);
            let entries = entries.take_while(|entry| !entry.as_ref().is_ok_and(|it| it.log_id.index > last));
            let result = apply(&mut machine, entries).await;
            // The batches before the one that has met the damage are a consistent state.
            if self.unless_damage_explains(result)?.is_none() {
                break;
            }
        }
        if self.damage.is_some() {
            reader.stored_records()?.try_for_each(|record| record.map(drop))?;
        }
        let row = reader.current_row()?;
        Ok(applied(&reader)?.filter(|applied| applied.index > 0).map(|applied| Replayed {
            partition,
            reader,
            applied,
            last_token: row.last_token,
            last_write_unix_ms: row.last_write_unix_ms,
        }))
    }

    /// In an intact copy, any error is one of this machine, and must not pass for a loss.
    fn unless_damage_explains<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if self.damage.is_some() && !is_transient(&error) => Ok(None),
            result => result.map(Some),
        }
    }
}

fn describe_damage(files: &[PathBuf]) -> String {
    let named: Vec<String> =
        files.iter().take(FILES_NAMED_MAX).map(|file| file.display().to_string()).collect();
    match (named.join(", "), files.len() - named.len()) {
        (names, _) if names.is_empty() => "the state database is damaged".to_owned(),
        (names, 0) => format!("the state database has lost some or all of {names}"),
        (names, more) => format!("the state database has lost some or all of {names} and {more} more files"),
    }
}

async fn apply(
    machine: &mut PartitionStateMachine,
    entries: impl Iterator<Item = io::Result<Entry>>,
) -> io::Result<()> {
    let mut entries = entries.peekable();
    while entries.peek().is_some() {
        let mut bytes = 0;
        let some = std::iter::from_fn(|| {
            let entry = if bytes < APPLY_BYTES { entries.next()? } else { return None };
            if let Ok(Entry { payload: Payload::Normal(command), .. }) = &entry {
                bytes += command.0.len();
            }
            Some(entry.map(|entry| (entry, None)))
        });
        machine.apply_all(futures::stream::iter(some), |(), _| {}).await?;
    }
    Ok(())
}

fn applied(reader: &PartitionReader) -> io::Result<Option<LogId>> {
    let applied = reader.current_row()?.applied;
    Ok(applied.map(|it| LogId::new(CommittedLeaderId { term: it.term, node_id: it.node_id }, it.index)))
}

fn unless_damaged(opened: Result<StateStore, OpenStoreError>) -> io::Result<Option<StateStore>> {
    match opened {
        Ok(store) => Ok(Some(store)),
        Err(error) if error.is_damage() => Ok(None),
        // A file is missing, or a damaged length has led a read astray.
        Err(OpenStoreError::Io { source, .. }) if !is_transient(&source) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}
