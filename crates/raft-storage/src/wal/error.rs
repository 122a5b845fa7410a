//! What can go wrong with the WAL: when it is opened, and while it runs.
//!
//! Errors about damage say only what is damaged and where; the code that opens the WAL knows how to rebuild
//! replicas.

use std::io;
use std::path::PathBuf;

/// Why a WAL cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenWalError {
    #[error("WAL {path}: cannot {action}: {source}; check the disk, its free space and the permissions", path = .path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "WAL segment {path} is corrupt at byte {offset}: {what}; acknowledged records may be lost here",
        path = .path.display()
    )]
    Corrupt { path: PathBuf, offset: u64, what: String },
    #[error(
        "WAL segment {path} has format {found}, newer than {supported}, the newest that this version reads; run the version \
         that wrote it or a later one",
        path = .path.display()
    )]
    NewerFormat { path: PathBuf, found: u32, supported: u32 },
    #[error(
        "WAL segment {path} is missing; the segments before and after it are there",
        path = .path.display()
    )]
    MissingSegment { path: PathBuf },
    #[error(
        "WAL {path}: entry {index} of group {group} is in no segment: one that held it is missing",
        path = .path.display()
    )]
    MissingEntry { path: PathBuf, group: u32, index: u64 },
    #[error("WAL option {name} = {value} is out of range; choose {least} to {most}")]
    Option { name: &'static str, value: u64, least: u64, most: u64 },
}

/// Why a running WAL stopped permanently.
#[derive(Debug, thiserror::Error)]
#[error("the WAL cannot {action} {path}: {reason}; the broker must stop, check its disk", path = .path.display())]
pub struct WalFailure {
    /// What was tried, such as `write`.
    pub action: &'static str,
    pub path: PathBuf,
    pub reason: String,
}

/// Why a running WAL refuses a call.
#[derive(Debug, thiserror::Error)]
pub enum WalUnavailable {
    #[error("the WAL stopped: {0}")]
    Failed(std::sync::Arc<WalFailure>),
    #[error("the WAL is closed")]
    Closed,
    #[error("the replica of group {0} was removed from this broker")]
    Forgotten(u32),
}

impl OpenWalError {
    /// Whether something that used to be there is missing or invalid.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::MissingSegment { .. } | Self::MissingEntry { .. })
    }
}

impl From<WalUnavailable> for io::Error {
    fn from(refusal: WalUnavailable) -> Self {
        io::Error::other(refusal)
    }
}
