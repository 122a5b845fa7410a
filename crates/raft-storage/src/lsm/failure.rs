//! Reports damage and failures of the state database, to the broker and to the next start.
//!
//! Startup reads little of the database: reading 100 GB would keep a broker down for minutes. It checks the
//! [`manifest`](super::manifest), and lsm-tree checks every block that it reads, so nothing damaged is ever
//! served, compacted or sent to another replica. A read, a compaction or the [background
//! check](super::background_check) that finds damage creates the file `suspect`. The next start then checks
//! everything first, and names what is damaged. The broker stops when the others can do without it, or at
//! once if it cannot apply an entry.

use std::io;
use std::path::{Path, PathBuf};

use metrics::gauge;
use rustix::io::Errno;
use tokio::sync::watch;

use super::file_check::DamagedFile;
use crate::disk::files::set_flag;
use crate::disk::is_full;
use crate::metric_definitions::STATE_DAMAGED;

/// In the database's directory, so that it is replaced along with the database.
const SUSPECT_FILE: &str = "suspect";

/// Errors that a retry may not meet. Any other failure to read, a missing file included, is damage.
const TRANSIENT: [Errno; 5] = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::INTR, Errno::AGAIN];

/// Damage in a state database that still works.
#[derive(Clone, Debug)]
pub enum Damage {
    /// The check found it, and says where.
    Found(String),
    /// Something that was read is invalid, or the disk cannot read it, or a compaction cannot write. The next
    /// start finds out where.
    ReadFailed(String),
}

/// Whether everything in the database's directory has to be read before any of it is trusted.
pub(crate) fn is_suspect(directory: &Path) -> io::Result<bool> {
    directory.join(SUSPECT_FILE).try_exists()
}

/// Records, durably, whether everything has to be read first.
pub(crate) fn set_suspect(directory: &Path, suspect: bool) -> io::Result<()> {
    set_flag(directory, SUSPECT_FILE, suspect)
}

/// The first damage and the first failure of an open database. The default is for one without a directory,
/// where nothing is noted.
#[derive(Debug, Default)]
pub(crate) struct FailureReporter {
    directory: Option<PathBuf>,
    pub(crate) damage: watch::Sender<Option<Damage>>,
    /// Why the database takes no more writes.
    pub(crate) known: watch::Sender<Option<String>>,
}

impl FailureReporter {
    pub(crate) fn of(directory: &Path) -> Self {
        Self { directory: Some(directory.to_path_buf()), ..Self::default() }
    }

    /// Reports damage for which the next start will be refused.
    pub(crate) fn damaged(&self, found: DamagedFile) {
        self.report(Damage::Found(found.to_string()));
    }

    /// Must be called for every failed read, and for the error that stops compaction.
    pub(crate) fn read_failed(&self, error: &io::Error) {
        if !is_transient(error) {
            self.report(Damage::ReadFailed(error.to_string()));
        }
    }

    fn report(&self, damage: Damage) {
        if self.damage.borrow().is_none() {
            self.mark_suspect();
            gauge!(STATE_DAMAGED).set(1.0);
            self.damage.send_replace(Some(damage));
        }
    }

    /// Reports that the database accepts no more writes.
    pub(crate) fn write_failed(&self, error: &io::Error) {
        if self.known.borrow().is_some() {
            return;
        }
        // When disks are full, many brokers would read everything at once.
        if !is_full(error) {
            // First, because the process ends once the failure is known.
            self.mark_suspect();
        }
        self.known.send_replace(Some(error.to_string()));
    }

    fn mark_suspect(&self) {
        if let Some(directory) = &self.directory
            && let Err(error) = set_suspect(directory, true)
        {
            tracing::error!(%error, "could not note that the state database may be damaged: the next start has to find out by itself");
        }
    }
}

/// Whether the same operation may well succeed later.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    is_full(error) || TRANSIENT.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::lsm::database::{Rows, StateDatabase};
    use crate::lsm::tree_database::TreeDatabase;
    use crate::state::layout::row_key;
    use crate::{OpenStoreError, StateStore, StoreOptions};

    const KEY: [u8; 1] = [0];

    fn open(dir: &Path) -> TreeDatabase {
        TreeDatabase::open(dir, &StoreOptions::default()).unwrap()
    }

    /// A database with a row in a table, and that table.
    pub(crate) fn with_table(dir: &Path, key: &[u8]) -> PathBuf {
        let database = open(dir);
        let mut rows = Rows::default();
        rows.insert(key, [7; 100]);
        database.commit(rows, false).unwrap();
        database.persist().unwrap();
        database.tree().files().remove(0)
    }

    pub(crate) fn flip_bit(table: &Path) {
        let mut bytes = std::fs::read(table).unwrap();
        let value = bytes.windows(100).position(|window| window == [7; 100]).unwrap();
        bytes[value] ^= 1;
        std::fs::write(table, bytes).unwrap();
    }

    /// Flips a bit in every blob that contains this text, and returns how many do. `tree` is a directory.
    pub(crate) fn damage_blobs(tree: &Path, text: &str) -> usize {
        let files = std::fs::read_dir(tree.join("blobs")).unwrap();
        let damage = |file: std::fs::DirEntry| {
            let mut bytes = std::fs::read(file.path()).unwrap();
            let found =
                bytes.windows(text.len()).enumerate().filter(|(_, window)| *window == text.as_bytes());
            let places: Vec<usize> = found.map(|(place, _)| place).collect();
            places.iter().for_each(|place| bytes[*place] ^= 1);
            std::fs::write(file.path(), bytes).unwrap();
            places.len()
        };
        files.map(|file| damage(file.unwrap())).sum()
    }

    #[tokio::test]
    async fn damage_is_reported_and_blocks_starts_until_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let open = || StateStore::open(dir.path(), StoreOptions::default());
        let table = with_table(dir.path(), &KEY);
        let intact = std::fs::read(&table).unwrap();
        flip_bit(&table);
        let store = open().unwrap();
        let damage = tokio::time::timeout(Duration::from_secs(30), store.damage()).await.unwrap();
        let Damage::Found(reported) = damage else { panic!("{damage:?}") };
        assert!(reported.contains(&*table.to_string_lossy()), "{reported}");
        drop(store);
        for _ in 0..2 {
            assert_eq!(open().err().unwrap().to_string(), reported);
        }
        std::fs::write(&table, intact).unwrap();
        open().unwrap();
        assert!(!is_suspect(dir.path()).unwrap());
    }

    #[test]
    fn start_names_the_damaged_file_and_ignores_foreign_ones() {
        let dir = tempfile::tempdir().unwrap();
        let table = with_table(dir.path(), &row_key(1));
        flip_bit(&table);
        // lsm-tree ignores these; a file that is being written looks just as bad.
        let others = (0..20).map(|number| table.with_file_name(format!("._{number}")));
        others.for_each(|other| std::fs::write(other, [0; 100]).unwrap());
        let refused = StateStore::open(dir.path(), StoreOptions::default()).err().unwrap();
        assert!(matches!(&refused, OpenStoreError::Corrupt(file) if file.path == table), "{refused}");
    }

    #[test]
    fn failed_read_marks_the_database_suspect_but_does_not_stop_it() {
        let reads: [fn(&TreeDatabase) -> bool; 2] = [
            |database| database.get(&KEY).is_err(),
            |database| database.view().unwrap().range(&KEY, &[1]).next().unwrap().is_err(),
        ];
        let dir = tempfile::tempdir().unwrap();
        flip_bit(&with_table(dir.path(), &KEY));
        for fails in reads {
            let database = open(dir.path());
            assert!(!is_suspect(dir.path()).unwrap());
            assert!(fails(&database));
            assert!(matches!(&*database.failure.damage.borrow(), Some(Damage::ReadFailed(_))));
            assert_eq!(*database.failure.known.borrow(), None);
            assert!(is_suspect(dir.path()).unwrap());
            set_suspect(dir.path(), false).unwrap();
        }
    }

    #[test]
    fn failed_read_is_damage_unless_transient() {
        let table = [
            (Errno::MFILE.into(), false),
            (Errno::NOMEM.into(), false),
            (Errno::IO.into(), true),
            (Errno::UCLEAN.into(), true),
            (Errno::NOENT.into(), true),
            (io::ErrorKind::UnexpectedEof.into(), true),
        ];
        for (error, is_damage) in table {
            let failure = FailureReporter::default();
            failure.read_failed(&error);
            assert_eq!(failure.damage.borrow().is_some(), is_damage, "{error}");
        }
    }

    #[test]
    fn failed_write_marks_the_database_suspect_unless_disk_full() {
        let table = [
            (io::ErrorKind::StorageFull.into(), false),
            (io::ErrorKind::QuotaExceeded.into(), false),
            (io::ErrorKind::Other.into(), true),
        ];
        for (error, suspect) in table {
            let dir = tempfile::tempdir().unwrap();
            let failure = FailureReporter::of(dir.path());
            failure.write_failed(&error);
            assert_eq!(*failure.known.borrow(), Some(error.to_string()));
            assert_eq!(is_suspect(dir.path()).unwrap(), suspect, "{error}");
        }
    }
}
