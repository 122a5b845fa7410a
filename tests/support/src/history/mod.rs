//! Checks what clients of Evenkeel observed: whether it could have come from a single store that does one
//! thing at a time.
//!
//! Tests record every operation with the times of its call and its response ([`History`]), and everything
//! that watchers were sent ([`WatchLog`]). [`History::check`] looks for an order of each key's operations
//! that explains every response (linearizability, [`Violation`]). [`WatchLog::check`] compares deliveries
//! with acknowledgements. Nothing here does I/O or reads a clock, so the same checks serve simulations and
//! real processes.
//!
//! An operation without a response stays *open*: it may take effect at any time after its call, or never.

mod linearizability;
mod operation;
mod recorder;
mod register;
mod report;
mod watch_log;

pub use linearizability::Violation;
pub use operation::{Condition, Operation, Reply, Request, Stored};
pub use recorder::{History, OperationId};
pub use watch_log::{Change, Delivery, WatchLog, WatchViolation};
