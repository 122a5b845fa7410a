//! How a setting is refused.

use std::time::Duration;

use evenkeel_cluster::placement::DistributionError;

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// One key.
    #[error(transparent)]
    Setting(#[from] evenkeel_transport::OptionsError),
    /// The replicas as a whole.
    #[error(transparent)]
    Distribution(#[from] DistributionError),
}

pub(crate) fn refuse(
    key: &'static str,
    value: impl ToString,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> OptionsError {
    let (value, problem, remedy) = (value.to_string(), problem.into(), remedy.into());
    evenkeel_transport::OptionsError { key, value, problem, remedy }.into()
}

/// Quotes and escapes, so that the message stays one line.
pub(super) fn quoted(value: &str) -> String {
    format!("{value:?}")
}

/// Longest interval or time-out that makes sense in a cluster that fails over in milliseconds.
pub const DURATION_MAX: Duration = Duration::from_secs(600);
