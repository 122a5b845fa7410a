//! Who leads what. [`ClusterState`] merges the statuses that brokers report into a [`Topology`].

mod broker_state;
mod cluster_state;
mod delta;
mod directory;
mod disagreements;
mod distances;
mod group;
mod identity;
pub(crate) mod members;
pub mod published;
mod reported_status;
mod view;

pub use broker_state::{STATUS_TIMEOUT, StatusRefused};
pub use cluster_state::{ClusterState, Event};
pub use delta::{Group, TopologyDelta};
pub use directory::{Contact, Listed};
pub use identity::ForeignBroker;
pub use reported_status::ReportedStatus;
pub use view::{
    BrokerView, HostFacts, Indices, Integrity, PartitionView, ReplicaView, Route, SeenLeader, SharedTopology,
    Topology,
};
