//! What rebalance runs and membership changes share. Each is a job: it is stored in the system group, at most
//! one of its kind is active, and one gateway owns it.
//!
//! - `ledger` has the stored records, and Idempotency-Keys.
//! - `journal` writes the owner's heartbeats, and finds out when it was replaced or the job was cancelled.
//! - `takeover` claims the job of an owner that has died.

mod journal;
mod ledger;
mod takeover;

pub(crate) use journal::{Journal, OwnershipLost, Summary};
pub(crate) use ledger::{ActiveJob, JOBS_KEPT_MAX, KeyUse, Ledger, UnusedKey};
pub(crate) use takeover::{OWNER_TIMEOUT, Polled, Watcher};

/// A name for this gateway as an owner. It is random, so that a restarted gateway has another.
pub(crate) fn owner_name() -> String {
    format!("{:032x}", rand::random::<u128>())
}
