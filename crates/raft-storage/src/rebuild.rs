//! Wipes replicas of a stopped broker, so that they can be recovered from their peers.
//!
//! The WAL is copied without them, since damaged segments cannot stay.
//! If the state database still opens, their rows are removed from it. Otherwise it is recreated, and every
//! replica of the broker is wiped. Replaced directories are kept under another name. If every replica is
//! wiped, nothing is read, since the disk may not be readable.
//!
//! The new WAL is written first: it takes as much space as what it keeps of the old one, and until it is
//! complete the directory is unchanged.
//!
//! A wiped replica must not vote until it has recovered. So before anything is replaced, `rebuilding.json`
//! durably records which replicas are wiped. While the directory is only partly replaced,
//! `rebuild-unfinished` keeps a broker from starting. Running the same command again completes the rebuild.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::data_dir::DataDirectory;
use crate::disk::files::{has_entries, remove_dir, sync_dir};
use crate::disk::{RealDisk, private};
use crate::state::{OpenStoreError, StateStore};
use crate::store_options::StoreOptions;
use crate::type_config::GroupId;
use crate::wal::{
    Affected, CopyError, OpenWalError, Wal, WalOptions, affected_groups, copy_without, is_intact,
};

/// Number of replaced directories that are kept; beyond that, the oldest must be deleted by hand.
const KEPT_MAX: u32 = 1_000;

/// Why replicas could not be wiped.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error("partition {partition}: this broker holds no replica of it; name one of {hosted:?}")]
    NotHosted { partition: GroupId, hosted: BTreeSet<GroupId> },
    #[error("more is damaged than was named: run the command with {needed} instead")]
    MoreDamaged { needed: Affected },
    #[error("nothing is damaged; name the partitions to rebuild anyway with --partition")]
    NothingDamaged,
    #[error(transparent)]
    Log(#[from] OpenWalError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Store(#[from] OpenStoreError),
    #[error("data directory {path}: {source}; check the disk, its free space and the permissions", path = .path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// What was wiped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wiped {
    pub groups: BTreeSet<GroupId>,
    /// Where the replaced directories are now; nothing needs them any more.
    pub kept: Vec<PathBuf>,
}

/// What is to be rebuilt, and where.
#[derive(Debug)]
pub struct Rebuild<'a> {
    pub data: &'a DataDirectory,
    /// Groups with a replica on this broker.
    pub hosted: BTreeSet<GroupId>,
    pub log: WalOptions,
    pub store: StoreOptions,
}

impl Rebuild<'_> {
    /// Returns which replicas must be wiped if these are named; if none is named, the damaged ones. Fails if
    /// more is damaged than was named.
    pub fn plan(&self, named: &Affected) -> Result<Affected, RebuildError> {
        if let Affected::Groups(groups) = named
            && let Some(partition) = groups.difference(&self.hosted).next()
        {
            return Err(RebuildError::NotHosted { partition: *partition, hosted: self.hosted.clone() });
        }
        self.finish_interrupted_swap().map_err(self.io())?;
        if *named == Affected::All {
            return Ok(Affected::All);
        }
        let damaged = self.damaged()?;
        if *named == Affected::none() {
            let unfinished = self.data.is_rebuild_unfinished().map_err(self.io())?;
            if damaged == Affected::none() && !unfinished && is_intact(&RealDisk, &self.data.log_directory())?
            {
                return Err(RebuildError::NothingDamaged);
            }
            return Ok(damaged);
        }
        let needed = damaged.and(named.clone());
        if self.all_of(&needed) != self.all_of(named) {
            return Err(RebuildError::MoreDamaged { needed });
        }
        Ok(needed)
    }

    /// Durably wipes the replicas that [`Self::plan`] returned. `relies_on` pairs groups with the nodes
    /// from which alone they are recovered: all others have lost them.
    pub async fn wipe(
        &self,
        planned: &Affected,
        relies_on: &[(GroupId, u64)],
    ) -> Result<Wiped, RebuildError> {
        let mut recovering = match self.data.rebuilding() {
            // Whatever it said is replaced.
            Err(error) if error.kind() == io::ErrorKind::InvalidData && *planned == Affected::All => {
                Default::default()
            }
            read => read.map_err(self.io())?,
        };
        for group in self.all_of(planned) {
            recovering.remove(group);
            recovering.groups.insert(group);
            recovering.relies_on.extend(relies_on.iter().filter(|(of, _)| *of == group));
        }
        // An old copy that was not named may be all that is left of its group.
        let wiped: BTreeSet<GroupId> =
            recovering.groups.difference(&recovering.old_copies).copied().collect();
        let groups = &wiped;
        // Makes space for what is written now. The broker reserves it again once it runs.
        self.data.keep_reserve(0).map_err(self.io())?;
        self.write_wal(groups).await?;
        self.data.set_rebuilding(&recovering).map_err(self.io())?;
        self.data.set_rebuild_unfinished(true).map_err(self.io())?;
        let mut kept = Vec::new();
        self.replace_wal(&mut kept).map_err(self.io())?;
        self.replace_state(groups, &mut kept)?;
        self.data.set_rebuild_unfinished(false).map_err(self.io())?;
        Ok(Wiped { groups: wiped, kept })
    }

    fn damaged(&self) -> Result<Affected, RebuildError> {
        if !self.store_opens()? {
            return Ok(Affected::All);
        }
        let log = self.data.log_directory();
        if !has_entries(&log).map_err(self.io())? {
            return Ok(Affected::All);
        }
        Ok(affected_groups(&RealDisk, &log)?)
    }

    fn all_of(&self, affected: &Affected) -> BTreeSet<GroupId> {
        match affected {
            Affected::Groups(groups) => groups.intersection(&self.hosted).copied().collect(),
            Affected::All => self.hosted.clone(),
        }
    }

    fn is_everything(&self, wipe: &BTreeSet<GroupId>) -> bool {
        wipe.is_superset(&self.hosted)
    }

    fn io(&self) -> impl Fn(io::Error) -> RebuildError + '_ {
        |source| RebuildError::Io { path: self.data.path().to_owned(), source }
    }

    fn store_opens(&self) -> Result<bool, RebuildError> {
        if !has_entries(&self.data.state_directory()).map_err(self.io())? {
            return Ok(false);
        }
        match StateStore::open_checked(self.data.state_directory(), self.store.clone()) {
            Ok(_) => Ok(true),
            Err(error) if error.is_damage() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// A complete new WAL that has yet to be renamed into place.
    fn new_wal(&self) -> PathBuf {
        self.data.path().join("log.new")
    }

    /// Moves a copied WAL into place if the old one is gone, and deletes it otherwise.
    fn finish_interrupted_swap(&self) -> io::Result<()> {
        let (log, new) = (self.data.log_directory(), self.new_wal());
        if !new.try_exists()? {
            return Ok(());
        }
        if has_entries(&log)? {
            return remove_dir(&new);
        }
        remove_dir(&log)?;
        std::fs::rename(&new, &log)?;
        sync_dir(self.data.path())
    }

    /// Writes a new WAL without these groups, next to the existing one.
    async fn write_wal(&self, wipe: &BTreeSet<GroupId>) -> Result<(), RebuildError> {
        let (log, partial) = (self.data.log_directory(), self.data.partial_wal_directory());
        remove_dir(&partial).map_err(self.io())?;
        private::create_dir(&log).map_err(self.io())?;
        let options = WalOptions { directory: partial.clone(), ..self.log.clone() };
        let written = match self.is_everything(wipe) {
            true => create_empty_wal(options).await,
            false => copy_without(Arc::new(RealDisk), &log, options, wipe).await,
        };
        if written.is_err() {
            remove_dir(&partial).map_err(self.io())?;
        }
        Ok(written?)
    }

    fn replace_wal(&self, kept: &mut Vec<PathBuf>) -> io::Result<()> {
        let (dir, log, new) = (self.data.path(), self.data.log_directory(), self.new_wal());
        std::fs::rename(self.data.partial_wal_directory(), &new)?;
        sync_dir(dir)?;
        kept.extend(set_aside(&log)?);
        std::fs::rename(&new, &log)?;
        sync_dir(dir)
    }

    fn replace_state(&self, wipe: &BTreeSet<GroupId>, kept: &mut Vec<PathBuf>) -> Result<(), RebuildError> {
        let state = self.data.state_directory();
        if self.is_everything(wipe) {
            kept.extend(set_aside(&state).map_err(self.io())?);
            private::create_dir(&state).map_err(self.io())?;
            return sync_dir(self.data.path()).map_err(self.io());
        }
        let store = StateStore::open(&state, self.store.clone())?;
        // On a full disk the command must fail, not hang.
        store.stop_waiting();
        store.wipe(wipe.iter().copied()).map_err(self.io())
    }
}

async fn create_empty_wal(options: WalOptions) -> Result<(), CopyError> {
    let log = Wal::open(Arc::new(RealDisk), options)?;
    log.close().await.map_err(|refusal| CopyError::Close(refusal.into()))
}

/// Renames a directory and returns its new path; an empty one is removed instead.
fn set_aside(dir: &Path) -> io::Result<Option<PathBuf>> {
    if !has_entries(dir)? {
        remove_dir(dir)?;
        return Ok(None);
    }
    for number in 1..=KEPT_MAX {
        let aside = dir.with_extension(format!("replaced-{number}"));
        if !aside.try_exists()? {
            std::fs::rename(dir, &aside)?;
            return Ok(Some(aside));
        }
    }
    Err(io::Error::other(format!(
        "{} has been replaced {KEPT_MAX} times; delete what was kept",
        dir.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::RecoveringReplicas;
    use crate::lsm::failure::tests::{flip_bit, with_table};

    #[tokio::test]
    async fn failed_wal_copy_leaves_the_directory_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(dir.path(), "c", 0, 1).unwrap();
        let log = WalOptions::new(data.log_directory());
        let rebuild =
            Rebuild { data: &data, hosted: BTreeSet::from([1]), log, store: StoreOptions::default() };
        // Blocks the path of the new WAL.
        std::fs::write(data.partial_wal_directory(), "").unwrap();
        assert!(rebuild.wipe(&Affected::All, &[]).await.is_err());
        assert!(!data.is_rebuild_unfinished().unwrap());
        assert_eq!(data.rebuilding().unwrap(), RecoveringReplicas::default());
        std::fs::remove_file(data.partial_wal_directory()).unwrap();
        assert_eq!(rebuild.wipe(&Affected::All, &[]).await.unwrap().groups, BTreeSet::from([1]));
    }

    #[tokio::test]
    async fn state_of_other_replicas_is_kept_and_checked_once() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(dir.path(), "c", 0, 2).unwrap();
        let log = WalOptions::new(data.log_directory());
        create_empty_wal(log.clone()).await.unwrap();
        let table = with_table(&data.state_directory(), &[0]);
        let rebuild =
            Rebuild { data: &data, hosted: BTreeSet::from([0, 1, 2]), log, store: StoreOptions::default() };
        let plan = rebuild.plan(&Affected::Groups(BTreeSet::from([1]))).unwrap();
        // Reading it fails from now on.
        flip_bit(&table);
        assert_eq!(rebuild.wipe(&plan, &[]).await.unwrap().kept.len(), 1, "the log");
        assert!(table.exists());
    }

    #[tokio::test]
    async fn an_old_copy_is_wiped_only_if_it_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(dir.path(), "c", 0, 2).unwrap();
        let log = WalOptions::new(data.log_directory());
        create_empty_wal(log.clone()).await.unwrap();
        let both = BTreeSet::from([1, 2]);
        let marks =
            RecoveringReplicas { groups: both.clone(), old_copies: both.clone(), ..Default::default() };
        data.set_rebuilding(&marks).unwrap();
        let rebuild = Rebuild { data: &data, hosted: both, log, store: StoreOptions::default() };
        let wiped = rebuild.wipe(&Affected::Groups([1].into()), &[]).await.unwrap();
        assert_eq!((wiped.groups, data.rebuilding().unwrap().old_copies), ([1].into(), [2].into()));
    }

    #[tokio::test]
    async fn wiping_all_replicas_reads_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(dir.path(), "c", 0, 1).unwrap();
        // Reading these fails.
        std::fs::create_dir(data.log_directory().join("00000000000000000001.log")).unwrap();
        std::fs::create_dir(data.state_directory().join("lock")).unwrap();
        let log = WalOptions::new(data.log_directory());
        let rebuild =
            Rebuild { data: &data, hosted: BTreeSet::from([0, 1]), log, store: StoreOptions::default() };
        assert!(rebuild.plan(&Affected::none()).is_err());
        let plan = rebuild.plan(&Affected::All).unwrap();
        assert_eq!(rebuild.wipe(&plan, &[(0, 2), (1, 2), (7, 2)]).await.unwrap().kept.len(), 2);
        assert_eq!(data.rebuilding().unwrap().relies_on, BTreeSet::from([(0, 2), (1, 2)]));
        StateStore::open(data.state_directory(), StoreOptions::default()).unwrap();
        Wal::open(Arc::new(RealDisk), WalOptions::new(data.log_directory())).unwrap();
    }
}
