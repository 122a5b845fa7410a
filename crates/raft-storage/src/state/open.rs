//! Opens the state store: checks the database and its format, and finds out what it holds.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metrics::gauge;

use super::layout::{Cursor, FORMAT, FORMAT_KEY, PartitionRow, Scope};
use super::store::{FoundPartitions, StateStore};
use super::write_behind::WriteBehind;
use crate::lsm::database::{Rows, StateDatabase};
use crate::lsm::failure::{FailureReporter, is_suspect, set_suspect};
use crate::lsm::file_check::{DamagedFile, find_damage};
use crate::lsm::tree_database::TreeDatabase;
use crate::metric_definitions::STATE_UNCHECKED_BYTES;
use crate::offload::Offload;
use crate::store_options::StoreOptions;

/// Why the state database could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    #[error(
        "state database {path}: in use by another process; stop the broker that runs on this data directory"
    )]
    Locked { path: PathBuf },
    #[error(
        "state database {path}: format {found} is newer than {FORMAT}, the newest that this version reads; \
         run the version that wrote it or a later one"
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error(transparent)]
    Corrupt(#[from] DamagedFile),
    #[error("state database {path}: {source}; check the disk, its free space and the permissions", path = .path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("state database {path}: {what}", path = .path.display())]
    Damaged { path: PathBuf, what: String },
}

impl OpenStoreError {
    /// Whether something that used to be there is missing or invalid.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Damaged { .. })
    }
}

impl StateStore {
    /// Opens or creates the database in `directory`. Blocks for disk reads and an fsync.
    ///
    /// What is already there is checked for damage from now on, and [`damage`](Self::damage) reports it. If
    /// something was wrong before, everything is read first, as by [`Self::open_checked`].
    pub fn open(directory: impl AsRef<Path>, options: StoreOptions) -> Result<Self, OpenStoreError> {
        let path = directory.as_ref();
        let suspect = is_suspect(path).map_err(|source| OpenStoreError::Io { path: path.into(), source })?;
        Self::open_files(path, options, suspect)
    }

    /// The same, but only after everything has been read, which takes minutes if there is much.
    pub fn open_checked(directory: impl AsRef<Path>, options: StoreOptions) -> Result<Self, OpenStoreError> {
        Self::open_files(directory.as_ref(), options, true)
    }

    fn open_files(path: &Path, options: StoreOptions, check_first: bool) -> Result<Self, OpenStoreError> {
        let io = |source| not_opened(path, source);
        let mut database = match TreeDatabase::open(path, &options) {
            Ok(database) => database,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(OpenStoreError::Locked { path: path.to_path_buf() });
            }
            Err(error) => return Err(io(error)),
        };
        if check_first {
            if let Some(damage) = find_damage(database.tree()).map_err(io)? {
                database.failure.damaged(damage.clone());
                return Err(damage.into());
            }
            set_suspect(path, false).map_err(io)?;
            gauge!(STATE_UNCHECKED_BYTES).set(0.0);
        } else {
            database.check_in_background().map_err(io)?;
        }
        let failure = database.failure.clone();
        match Self::start(Arc::new(database), Offload::Threads, path, options.clone(), failure) {
            // Everything is read now, to find out which file the damage is in.
            Err(error) if error.is_damage() && !check_first => Self::open_files(path, options, true),
            started => started,
        }
    }

    /// Starts the store on an open database. `path` is for errors.
    pub(crate) fn start(
        database: Arc<dyn StateDatabase>,
        offload: Offload,
        path: &Path,
        options: StoreOptions,
        failure: Arc<FailureReporter>,
    ) -> Result<Self, OpenStoreError> {
        let path = path.to_path_buf();
        let damaged = |source| not_opened(&path, source);
        // Before anything could wait for space on a full disk: nobody would end that wait yet.
        if let Some(found) = check_format(&*database).map_err(damaged)? {
            return Err(OpenStoreError::NewerFormat { path, found });
        }
        let database = WriteBehind::start(database, offload, options.row_cache_bytes(), failure.clone())
            .map_err(damaged)?;
        let found = FoundPartitions::scan(&database).map_err(damaged)?;
        Self::new(database, found, offload, options, failure).map_err(damaged)
    }
}

fn not_opened(path: &Path, source: io::Error) -> OpenStoreError {
    let path = path.to_path_buf();
    match source.raw_os_error() {
        // An error of the operating system, which truncated or altered files do not cause.
        Some(_) => OpenStoreError::Io { path, source },
        None => OpenStoreError::Damaged { path, what: source.to_string() },
    }
}

/// Writes the format into a new database; returns `Some` if the database has a newer one.
fn check_format(database: &dyn StateDatabase) -> io::Result<Option<u32>> {
    let Some(stored) = database.get(FORMAT_KEY)? else {
        let mut rows = Rows::default();
        rows.insert(FORMAT_KEY, FORMAT.to_le_bytes());
        database.commit(rows, false)?;
        return Ok(None);
    };
    let found = Cursor(&stored).u32_le()?;
    if found < FORMAT {
        return Err(io::Error::other(format!("format {found} is older than {FORMAT} and no longer read")));
    }
    Ok((found > FORMAT).then_some(found))
}

impl FoundPartitions {
    fn scan(database: &dyn StateDatabase) -> io::Result<Self> {
        let mut found = Self::default();
        let view = database.view()?;
        for item in view.range(b"p", b"q") {
            let (key, row) = item?;
            let partition = Cursor(key.get(1..).unwrap_or_default()).u32_be()?;
            let row = PartitionRow::parse(partition, &row)?;
            found.generations.insert(partition, row.generation);
            found.applied.insert(partition, row.position());
        }
        for item in view.range(b"g", b"h") {
            let scope = Scope::of_key(&item?.0)?;
            let highest = found.generations.entry(scope.partition).or_default();
            *highest = scope.generation.max(*highest);
            found.garbage.push(scope);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::SimulatedState;

    #[test]
    fn other_formats_are_refused_and_only_older_ones_are_damage() {
        for (format, is_damage) in [(FORMAT - 1, true), (FORMAT + 1, false)] {
            let state = SimulatedState::new();
            let mut rows = Rows::default();
            rows.insert(FORMAT_KEY, format.to_le_bytes());
            state.open().commit(rows, true).unwrap();
            let refused = StateStore::open_simulated(&state, StoreOptions::default()).err().unwrap();
            assert!(refused.to_string().contains(&format!("format {format} is ")), "{refused}");
            assert_eq!(refused.is_damage(), is_damage, "{refused}");
        }
    }
}
