//! One replica and its priority, as the map and replica sets both name it.

use evenkeel_protocol::{NodeId, Priority};

/// One broker's place in a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The broker that holds the replica.
    pub node: NodeId,
    /// The replica with the highest priority is the preferred leader.
    pub priority: Priority,
}
