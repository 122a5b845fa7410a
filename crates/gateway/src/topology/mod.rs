//! Publishes the topology: [`feed`] merges what brokers report into an
//! [`evenkeel_cluster::topology::Topology`], and `watcher` sends its changes to clients. [`discovery`] fetches the
//! cluster map.

pub(crate) mod discovery;
mod events;
pub(crate) mod feed;
pub(crate) mod formats;
pub(crate) mod leaderships;
pub(crate) mod service;
mod watcher;
