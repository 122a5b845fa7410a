//! Who leads what: `cluster_state` merges what brokers push into a `view`, [`feed`] publishes that, and
//! `watcher` tells clients about its changes.

pub(crate) mod answers;
mod cluster_state;
mod disagreements;
mod events;
pub(crate) mod feed;
mod identity;
pub(crate) mod leaderships;
pub(crate) mod service;
pub(crate) mod told_status;
mod view;
mod watcher;

pub use cluster_state::{ClusterState, Event, SILENCE_MAX};
pub use view::{
    BrokerView, HostFacts, Indices, Integrity, PartitionView, ReplicaView, SeenLeader, SharedTopology,
    Topology,
};
