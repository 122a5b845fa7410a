//! What to do about one group, given what the map wants and what this broker has. Pure.
//!
//! The map alone never destroys the only proof of a vote or a write: it may be wrong, or rolled back. A replica
//! that it omits or supersedes stays until the group's leader confirms that, or an operator
//! has given the group's data up.

use evenkeel_cluster::map::Placed;
use evenkeel_protocol::has_bug;

/// What this broker has of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Local {
    Absent,
    /// Its deletion has begun, and must end before anything else happens.
    Deleting,
    /// It holds only the founding entry from the configuration, and has taken no part in the group.
    Seeded,
    Running {
        /// The map version that placed it here.
        since: u64,
        /// The group's leader, or an operator, has confirmed that it may go.
        is_released: bool,
    },
}

/// The next step for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    None,
    Open {
        since: u64,
    },
    /// Ask the group's leader whether the replica may go.
    Confirm,
    Delete,
}

/// `placed` is the replica that the stored map wants on this broker.
pub fn next_step(placed: Option<Placed>, local: Local) -> Step {
    match (placed, local) {
        (None, Local::Absent) => Step::None,
        (Some(placed), Local::Absent) => Step::Open { since: placed.since },
        // The founding entry names brokers that may have left the group long ago.
        (_, Local::Deleting | Local::Seeded) => Step::Delete,
        (Some(placed), Local::Running { since, .. })
            if since < placed.since && has_bug!(TrustDamagedFiles) =>
        {
            Step::Delete
        }
        (Some(placed), Local::Running { since, .. }) if since >= placed.since => Step::None,
        // It was removed, and perhaps added again.
        (_, Local::Running { is_released: true, .. }) => Step::Delete,
        (_, Local::Running { is_released: false, .. }) => Step::Confirm,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{NodeId, Priority};

    use super::*;

    #[test]
    fn a_replica_is_deleted_only_if_released() {
        let running = |since, is_released| Local::Running { since, is_released };
        let table = [
            ("not ours", None, Local::Absent, Step::None),
            ("placed here", Some(7), Local::Absent, Step::Open { since: 7 }),
            ("as it should be", Some(7), running(7, false), Step::None),
            ("omitted", None, running(7, false), Step::Confirm),
            ("omitted and released", None, running(7, true), Step::Delete),
            ("an earlier copy", Some(9), running(7, false), Step::Confirm),
            ("an earlier copy, released", Some(9), running(7, true), Step::Delete),
            ("the map was rolled back", Some(0), running(7, false), Step::None),
            ("placed again while it is deleted", Some(9), Local::Deleting, Step::Delete),
            ("a wiped founder's", Some(0), Local::Seeded, Step::Delete),
        ];
        for (case, since, local, expected) in table {
            let placed = since.map(|since| Placed { node: NodeId(0), priority: Priority(1), since });
            assert_eq!(next_step(placed, local), expected, "{case}");
        }
    }
}
