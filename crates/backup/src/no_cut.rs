//! What becomes of a backup that was to be of one instant, and found no cut.
//!
//! It has failed, but it may be the newest copy of the records, so its file is kept. A prefix in its name keeps it out
//! of the chains of a directory. So it replaces no backup, counts for no `--keep`, and is restored only by name.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use evenkeel_admin::output::note;

use crate::directory::{Chain, Name, digits};
use crate::error::Error;
use crate::format::Summary;
use crate::lineage::still_needed;
use crate::part::{Part, shown};

const PREFIX: &str = "no-cut-";

/// Where it is kept in place of `path`.
pub fn beside(path: &Path) -> PathBuf {
    let mut name = OsString::from(PREFIX);
    name.push(path.file_name().unwrap_or_default());
    path.with_file_name(name)
}

/// Where a new full backup with this name goes in a directory.
pub fn place_in(directory: &Path, name: &Name, summary: &Summary) -> PathBuf {
    let path = directory.join(name.file_name());
    if summary.missed_cut().is_some() { beside(&path) } else { path }
}

/// Fails if this backup has missed its cut. It is in `file`, or has gone to standard output.
pub fn refuse(summary: &Summary, file: Option<&Path>) -> Result<(), Error> {
    let Some(obstacle) = summary.missed_cut() else { return Ok(()) };
    let kept = file.map(|file| format!(", and is kept as {}", shown(file))).unwrap_or_default();
    let remedy = match summary.every_ms() {
        Some(_) => "A continuous backup needs cuts; single backups with --per-partition do not",
        None => "Take it again, or pass --per-partition if that is enough",
    };
    Err(Error::Interrupted(format!(
        "the backup is not of one instant: {obstacle}. It has each partition as of its own moment{kept}. {remedy}"
    )))
}

/// Those in a directory, oldest first, each with the name that it would have had.
fn list(directory: &Path) -> Vec<(Name, PathBuf)> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| {
        let name = Name::parse(entry.file_name().to_str()?.strip_prefix(PREFIX)?)?;
        entry.file_type().ok()?.is_file().then(|| (name, entry.path()))
    });
    let mut found: Vec<_> = named.collect();
    found.sort();
    found
}

/// Tells whoever restores or verifies a directory of those that are newer than all chains of their cluster.
pub fn mention_newer(directory: &Path, chains: &[Chain]) {
    for (name, path) in list(directory) {
        if !chains.iter().map(Chain::last).any(|last| last.cluster == name.cluster && last.time > name.time) {
            note(format_args!(
                "note: {} is left out, because it is not of one instant. It is newer than the other backups; to use it, name that file",
                shown(&path)
            ));
        }
    }
}

/// Deletes and returns those of the same series that `new` supersedes. Otherwise repeated attempts would fill the disk.
pub fn delete_superseded(directory: &Path, new: &Summary) -> Vec<PathBuf> {
    let is_superseded = |old: &Summary| {
        old.header.series == new.header.series && old.at() < new.at() && still_needed(old, new).is_none()
    };
    let cluster = digits(new.header.cluster());
    let ours = list(directory).into_iter().filter(|(name, _)| name.cluster == cluster).map(|(_, path)| path);
    ours.filter(|path| {
        Part::check(path.clone(), &mut |_| {}).is_ok_and(|old| is_superseded(&old.checked.summary))
    })
    .filter(|path| std::fs::remove_file(path).is_ok())
    .collect()
}
