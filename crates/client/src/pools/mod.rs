//! Pools, locks and fenced writes.
//!
//! `membership` is a member's protocol, without I/O. `driver` runs it against gateways and the application's
//! callbacks. `member` and `lock` are the handles that an application holds.

mod driver;
mod fenced;
mod lock;
mod member;
pub mod membership;
#[cfg(test)]
mod membership_tests;
mod shared;
mod watch;
mod withdrawal;

pub use fenced::FencedClient;
pub use lock::Lock;
pub use member::{JoinOptions, Member};
pub use watch::PoolWatch;
