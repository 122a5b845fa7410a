//! What a broker or gateway reports to its supervisor.
//!
//! [`Progress`] alone decides whether the process has started and still makes progress. Liveness probes read
//! it over HTTP, and [`Systemd`] reports it to systemd. Neither depends on other processes, and so never on a
//! quorum.

mod progress;
mod systemd;

pub use progress::{Progress, STALLED_AFTER};
pub use systemd::Systemd;
