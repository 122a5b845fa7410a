//! Who leads what. [`ClusterState`] merges the statuses that brokers report into a [`Topology`].

mod broker_state;
mod cluster_state;
mod delta;
mod disagreements;
mod group;
mod identity;
mod reported_status;
mod view;

pub use broker_state::{Contact, STATUS_TIMEOUT, StatusRefused};
pub use cluster_state::{ClusterState, Event};
pub use delta::{Group, TopologyDelta};
pub use identity::ForeignBroker;
pub use reported_status::ReportedStatus;
pub use view::{
    BrokerView, HostFacts, Indices, Integrity, PartitionView, ReplicaView, SeenLeader, SharedTopology,
    Topology,
};
