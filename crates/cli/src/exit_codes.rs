//! Gives the typed errors of the library crates their exit codes.

use evenkeel_admin::failure::{EXIT_TIMED_OUT, EXIT_TRANSFERS_FAILED, EXIT_UNREACHABLE, EXIT_USAGE, Failure};
use evenkeel_backup::Error as BackupError;
use evenkeel_provision::Error as ProvisionError;

/// The exit code of every failure without one of its own.
const EXIT_FAILED: u8 = 1;

/// An error that ends a command.
pub trait Exit: ToString + Sized {
    fn exit_code(&self) -> u8;

    fn into_failure(self) -> Failure {
        Failure::new(self.exit_code(), self.to_string())
    }
}

impl Exit for BackupError {
    fn exit_code(&self) -> u8 {
        match self {
            Self::Invalid(_) => EXIT_USAGE,
            Self::Refused(_) | Self::Leaderless(_) => EXIT_UNREACHABLE,
            Self::File { .. }
            | Self::Directory(_)
            | Self::Damaged { .. }
            | Self::BrokenChain(_)
            | Self::Conflict(_)
            | Self::Interrupted(_)
            | Self::Io(_) => EXIT_FAILED,
            Self::Admin(failure) => failure.code,
            Self::Context { cause, .. } => cause.exit_code(),
        }
    }
}

impl Exit for ProvisionError {
    fn exit_code(&self) -> u8 {
        match self {
            Self::Invalid(_) => EXIT_USAGE,
            Self::Unreachable(_) => EXIT_UNREACHABLE,
            Self::TimedOut(_) => EXIT_TIMED_OUT,
            Self::Incomplete(_) => EXIT_TRANSFERS_FAILED,
            Self::File { .. }
            | Self::Locked(_)
            | Self::Edited(_)
            | Self::Crypto(_)
            | Self::Program(_)
            | Self::Differs(_)
            | Self::Io(_) => EXIT_FAILED,
            Self::Blocked { problems, .. } => {
                problems.iter().map(Self::exit_code).min().unwrap_or(EXIT_FAILED)
            }
            Self::Admin(failure) => failure.code,
            Self::Context { cause, .. } => cause.exit_code(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backups_refusal_is_that_of_other_commands() {
        let (found, expected) = (BackupError::Refused("why".into()).into_failure(), Failure::refused("why"));
        assert_eq!((found.code, found.message), (expected.code, expected.message));
    }

    #[test]
    fn a_blocked_deployment_exits_with_its_lowest_code() {
        let problems =
            vec![ProvisionError::Unreachable("a: down".into()), ProvisionError::Invalid("b: wrong".into())];
        let failure =
            ProvisionError::Blocked { problems, effect: "nothing was changed".into() }.into_failure();
        assert_eq!((failure.code, failure.message.as_str()), (2, "a: down\nb: wrong\nnothing was changed"));
    }

    #[test]
    fn context_keeps_the_exit_code() {
        let cause = Box::new(BackupError::Admin(Failure::timed_out("late")));
        let failure =
            BackupError::Context { before: "a: ".into(), cause, after: "; b".into() }.into_failure();
        assert_eq!((failure.code, failure.message.as_str()), (5, "a: late; b"));
    }
}
