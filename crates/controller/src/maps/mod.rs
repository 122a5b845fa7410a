//! The cluster map in the system group, and its way to and from the brokers' caches.
//!
//! - `store` reads and writes it.
//! - `import` stores the first map, and restores one that the system group has lost.
//! - `brokers` decides how joins and statuses change it.
//! - `push` sends it to brokers that are behind.

mod brokers;
mod import;
mod push;
mod store;

pub(crate) use brokers::updated_brokers;
pub(crate) use import::{NoMap, Seeds};
pub(crate) use push::push_to_brokers;
pub(crate) use store::{MapStore, StoredMap};
