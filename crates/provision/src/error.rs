//! Why a change of a folder, a machine or a cluster has failed.

use std::io;
use std::path::PathBuf;

use evenkeel_admin::failure::{EXIT_UNREACHABLE, Failure};

/// Messages may have several lines and are not escaped. Print them through [`evenkeel_admin::failure::Escaped`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The flags, the folder, the bundle or the machine's setup do not allow this. The operator has to change them.
    #[error("{0}")]
    Invalid(String),
    /// A file cannot be read or written.
    #[error("{}: {problem}; correct that, and run this again", .path.display())]
    File { path: PathBuf, problem: String },
    /// Another command holds the lock of a folder or a machine.
    #[error("{}: another command is using it; wait for that, or interrupt it", .0.display())]
    Locked(PathBuf),
    /// Somebody has changed a file after this command read it.
    #[error("{}: was changed while this command ran, and keeps that change; run the command again", .0.display())]
    Edited(PathBuf),
    /// A key, a certificate or a token cannot be generated.
    #[error("{0}")]
    Crypto(String),
    /// A program has failed, here or on another machine: systemctl, the broker or `evenkeel install`.
    #[error("{0}")]
    Program(String),
    /// A machine or the cluster does not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The cluster has not reached an awaited state in time.
    #[error("{0}")]
    TimedOut(String),
    /// A change of the cluster was cancelled, or a rebalance has left transfers undone.
    #[error("{0}")]
    Incomplete(String),
    /// The machines or the cluster differ from the folder after the last step, or would after a dry run's.
    #[error("{0}")]
    Differs(String),
    /// The problems of several machines or checks, reported together. `effect` says in what state that leaves the
    /// cluster.
    #[error("{}{effect}", lines(.problems))]
    Blocked { problems: Vec<Error>, effect: String },
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A call to the cluster, the contexts or the output has failed. `evenkeel_admin` has classified it.
    #[error("{}", .0.message)]
    Admin(Failure),
    /// Another error, with where it occurred or how to continue. Its kind is that of `cause`.
    #[error("{before}{cause}{after}")]
    Context { before: String, cause: Box<Error>, after: String },
}

impl Error {
    /// Whether a machine or the cluster does not respond.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Admin(failure) => failure.code == EXIT_UNREACHABLE,
            Self::Context { cause, .. } => cause.is_unreachable(),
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

/// One line for each problem. Machines that have the same problem share a line.
fn lines(problems: &[Error]) -> String {
    let mut lines: Vec<(String, String)> = Vec::new();
    for problem in problems {
        let (place, text) = match problem {
            Error::Context { before, cause, after } => (before.clone(), format!("{cause}{after}")),
            other => (String::new(), other.to_string()),
        };
        match lines.iter_mut().find(|(places, known)| *known == text && !places.is_empty()) {
            Some((places, _)) => *places = format!("{}, {place}", places.trim_end_matches(": ")),
            None => lines.push((place, text)),
        }
    }
    lines.iter().map(|(places, text)| format!("{places}{text}\n")).collect()
}
