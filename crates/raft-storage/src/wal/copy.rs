//! Copies a WAL without some of its groups: the only way to remove a damaged segment.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

use super::damage;
use super::entry_source::{EntrySource, read_all};
use super::error::OpenWalError;
use super::group_index::{GroupIndex, Slot};
use super::handle::Wal;
use super::shared::WalOptions;
use crate::disk::Disk;
use crate::type_config::GroupId;
use crate::type_config::raft::LogId;

/// Payload bytes copied at once.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// Why a WAL could not be rewritten.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(transparent)]
    Open(#[from] OpenWalError),
    #[error("WAL: copying group {group}: {source}; check the disk and its free space")]
    Copy { group: GroupId, source: io::Error },
    #[error(
        "WAL: not enough disk space to copy it; free as much as the WAL takes now, and run the command again"
    )]
    Full,
    #[error("WAL: closing the new one: {0}; check the disk and its free space")]
    Close(io::Error),
}

/// Copies everything that the WAL in `from` holds, except for the groups in `wipe`, into a new WAL, durably.
/// `from` is only read. `wipe` must include every damaged group: these are never copied.
pub async fn copy_without(
    disk: Arc<dyn Disk>,
    from: &Path,
    to: WalOptions,
    wipe: &BTreeSet<GroupId>,
) -> Result<(), CopyError> {
    let salvaged = damage::salvaged(&*disk, from)?;
    let log = Wal::open(disk, to)?;
    let copy_all = async {
        for (group, index) in salvaged.groups.iter().filter(|(group, _)| !wipe.contains(group)) {
            copy(&log, *group, index, &salvaged)
                .await
                .map_err(|source| CopyError::Copy { group: *group, source })?;
        }
        Ok::<_, CopyError>(())
    };
    let mut full = log.full();
    let copied = tokio::select! {
        copied = copy_all => copied,
        // Otherwise the WAL would wait for space that nobody frees.
        Ok(_) = full.wait_for(|full| *full) => Err(CopyError::Full),
    };
    // Close it in any case: from then on nothing writes to it.
    let closed = log.close().await.map_err(|refusal| CopyError::Close(refusal.into()));
    copied.and(closed)
}

async fn copy(log: &Wal, group: GroupId, index: &GroupIndex, salvaged: &damage::Salvaged) -> io::Result<()> {
    let mut log = log.group(group);
    if let Some(vote) = &index.vote {
        log.save_vote(vote).await?;
    }
    if let Some(purged) = index.purged {
        log.purge(purged).await?;
    }
    let mut run = Vec::new();
    let mut bytes = 0;
    for (at, slot) in index.entries() {
        run.push(source(salvaged, at, slot)?);
        bytes += slot.location.payload_bytes();
        if bytes >= COPY_BYTES_MAX {
            log.blocking_append(read_all(std::mem::take(&mut run), group, salvaged.salt)?).await?;
            bytes = 0;
        }
    }
    if !run.is_empty() {
        log.blocking_append(read_all(run, group, salvaged.salt)?).await?;
    }
    log.save_committed(index.committed).await
}

fn source(salvaged: &damage::Salvaged, at: u64, slot: &Slot) -> io::Result<EntrySource> {
    let file = salvaged.files.get(&slot.location.segment).cloned();
    let file = file.ok_or_else(|| io::Error::other(format!("entry {at} is in no segment")))?;
    Ok(EntrySource::Stored { log_id: LogId::new(slot.leader, at), location: slot.location, file })
}
