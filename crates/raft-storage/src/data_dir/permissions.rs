//! Makes a broker's data private to its user.
//!
//! A data directory that exists keeps its own mode: it may be a mount point, or hold other programs' files. So each
//! directory with records in it is closed by itself.

use std::io;
use std::path::Path;

use super::stopped::REPLACED;
use super::{DataDirectoryError, LOCK_FILE, STATE_DIR, WAL_DIR};
use crate::disk::files::sync_dir;
use crate::disk::private;

/// Creates the data directory, unless it exists.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        std::fs::create_dir_all(parent)?;
    }
    private::create_dir(dir)?;
    sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Closes what an earlier release or a copy has left open, including the data that was set aside.
pub(super) fn restrict_data(dir: &Path) -> Result<(), DataDirectoryError> {
    // Whoever can open the lock can keep the broker from starting.
    let _ = private::restrict(&dir.join(LOCK_FILE));
    for entry in dir.read_dir().into_iter().flatten().flatten() {
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        if name.starts_with(REPLACED) && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            // `deploy` creates it as root, so only its content is this user's.
            let restricted = restrict_data(&path);
            if private::is_open_to_all(dir) {
                restricted?;
            }
        } else if holds_records(&name)
            && let Err(source) = private::restrict(&path)
            && private::is_open_to_all(dir)
            && private::is_open_to_all(&path)
        {
            return Err(DataDirectoryError::Exposed { path, source });
        }
    }
    Ok(())
}

/// Whether this is the name of a WAL or a state database: a live one, or one that a rebuild has written or replaced.
fn holds_records(name: &str) -> bool {
    let (stem, suffix) = name.split_once('.').unwrap_or((name, ""));
    [WAL_DIR, STATE_DIR].contains(&stem)
        && (["", "new", "partial"].contains(&suffix) || suffix.starts_with(REPLACED))
}
