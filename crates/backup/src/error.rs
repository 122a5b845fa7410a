//! Why a backup, a restore or a verification has failed.

use std::io;

use evenkeel_admin::failure::{EXIT_AUTH, Failure};
use evenkeel_client::ClientError;
use evenkeel_input::escape;

use crate::format::FormatError;

/// Messages may have several lines and are not escaped. Print them through [`evenkeel_admin::failure::Escaped`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request cannot be met as it is: it names no backup, or a time or partition that does not exist.
    #[error("{0}")]
    Invalid(String),
    /// A file or directory cannot be read or written.
    #[error("{name}: {source}")]
    File { name: String, source: io::Error },
    /// A directory is missing, locked by another continuous backup, or has no space for sorting.
    #[error("{0}")]
    Directory(String),
    /// A file is not an intact backup.
    #[error("{name}: {}", escape(&source.to_string()))]
    Damaged { name: String, source: FormatError },
    /// A file of a chain is missing or damaged, or does not continue the one before it.
    #[error("{0}")]
    BrokenChain(String),
    /// The backup does not fit the cluster, which has other records, other rules or another restore.
    #[error("{0}")]
    Conflict(String),
    /// A signal or a change of the cluster ended the work. Another attempt may succeed.
    #[error("{0}")]
    Interrupted(String),
    /// The cluster responds, but its version or its state does not allow this yet.
    #[error("refused: {0}")]
    Refused(String),
    /// A partition has no leader.
    #[error("{0}")]
    Leaderless(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A connection, a call to the cluster or the output has failed. `evenkeel_admin` has classified it.
    #[error("{}", .0.message)]
    Admin(Failure),
    /// Another error, with what it means for the operation. Its kind is that of `cause`.
    #[error("{before}{cause}{after}")]
    Context { before: String, cause: Box<Error>, after: String },
}

impl Error {
    /// Whether waiting for the cluster may help.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Refused(_) | Self::Leaderless(_) => true,
            Self::Admin(failure) => failure.is_transient(),
            Self::Context { cause, .. } => cause.is_transient(),
            _ => false,
        }
    }

    /// Whether credentials or certificates were rejected.
    pub fn is_denied(&self) -> bool {
        match self {
            Self::Admin(failure) => failure.code == EXIT_AUTH,
            Self::Context { cause, .. } => cause.is_denied(),
            _ => false,
        }
    }

    /// Whether a file may be an intact backup, although this process cannot read it.
    pub(crate) fn is_unreadable(&self) -> bool {
        match self {
            Self::File { source, .. } => source.kind() != io::ErrorKind::NotFound,
            Self::Damaged { source: FormatError::OtherFormat { .. }, .. } => true,
            // A decompressor's error has no code of the operating system.
            Self::Damaged { source: FormatError::Unreadable(evenkeel_input::Error::Io(error)), .. } => {
                error.raw_os_error().is_some()
            }
            _ => false,
        }
    }

    /// Puts text before and after the message, and keeps the kind.
    pub(crate) fn context(self, before: impl Into<String>, after: impl Into<String>) -> Self {
        Self::Context { before: before.into(), cause: Box::new(self), after: after.into() }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Admin(failure)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::Admin(error.into())
    }
}
