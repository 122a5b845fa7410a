//! Why a data directory cannot be used, and the remedy.

use std::io;
use std::path::PathBuf;

use super::{FORMAT, IDENTITY_FILE};

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    #[error(
        "data directory {path}: locked by a running broker; stop that broker or give this one another directory"
    )]
    Locked { path: PathBuf },
    #[error(
        "data directory {path}: belongs to cluster \"{found}\", not \"{expected}\"; \
         give this broker its own directory or the right cluster id"
    )]
    OtherCluster { path: PathBuf, found: String, expected: String },
    #[error(
        "data directory {path}: belongs to node {found}, not {expected}; \
         give this broker its own directory or the right node id"
    )]
    OtherNode { path: PathBuf, found: u64, expected: u64 },
    #[error(
        "data directory {path}: its cluster has {found} partitions, not {expected}; set cluster.partitions = {found}, \
         since keys find their partition by that number"
    )]
    OtherPartitions { path: PathBuf, found: u32, expected: u32 },
    #[error(
        "data directory {path}: format {found} is newer than {FORMAT}, the newest that this version reads; \
         run the version that wrote it or a later one"
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error(
        "data directory {path}: {IDENTITY_FILE} is missing beside data; \
         put the file back; from an empty directory the broker would begin with what the other brokers have"
    )]
    IdentityMissing { path: PathBuf },
    #[error(
        "data directory {path}: a rebuild was interrupted; run the same `evenkeel broker rebuild` command again"
    )]
    RebuildUnfinished { path: PathBuf },
    #[error(
        "data directory {path}: {IDENTITY_FILE} cannot be read ({source}); restore it from a copy, or correct it \
         and remove its field `checksum`. If other brokers have all its partitions, you can move the directory aside instead"
    )]
    IdentityDamaged { path: PathBuf, source: serde_json::Error },
    #[error("data directory {path}: {source}; {}", remedy(.source))]
    Io { path: PathBuf, source: io::Error },
    /// A directory with records is open to all users, and this one cannot change that.
    #[error(
        "{}: every user can read the records in it, and its mode cannot be changed: {source}; give it to the broker's user, \
         or run `chmod o-rwx` on it or on the data directory",
        path.display()
    )]
    Exposed { path: PathBuf, source: io::Error },
}

/// What the user can do to make an unusable directory usable.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        // Our systemd unit protects every directory but its own, which looks the same as a disk mounted
        // read-only.
        io::ErrorKind::ReadOnlyFilesystem => {
            "mount it writable, and under systemd name it in ReadWritePaths= and RequiresMountsFor= of the unit"
        }
        _ => "check that it can be created and written by this user",
    }
}
