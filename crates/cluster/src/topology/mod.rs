//! Who leads what. [`ClusterState`] merges the statuses that brokers report into a [`Topology`].

mod cluster_state;
mod disagreements;
mod identity;
mod reported_status;
mod view;

pub use cluster_state::{ClusterState, Contact, Event, STATUS_TIMEOUT, StatusRefused};
pub use identity::ForeignBroker;
pub use reported_status::ReportedStatus;
pub use view::{
    BrokerView, Group, HostFacts, Indices, Integrity, PartitionView, ReplicaView, SeenLeader, SharedTopology,
    Topology, TopologyDelta,
};
