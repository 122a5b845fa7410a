//! Whether an empty replica is new or has lost its data, by what the other brokers report. Pure.
//!
//! A replica has *hard state* if it has a vote, or knows that it lost one.
//!
//! - If another replica of the group has hard state, this one recovers. It has lost its own, or joins late.
//! - A broker without a map decides nothing once it has heard of one. Its groups may have moved.
//! - If no map exists and no other replica has hard state, this one is new once every founder has reported. A
//!   majority is not enough, however long the others are down: its disks may merely not be mounted.
//! - A map exists only once every group has begun. So with a map, or in place of a directory that the cluster
//!   knew, an empty replica has lost its data. If all others have too, it waits for an operator.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::map::GroupEntry;
use evenkeel_protocol::{NodeId, SYSTEM_GROUP};

/// What another broker has said about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The groups in which it had hard state.
    pub groups: BTreeSet<u32>,
    /// The map that it had then.
    pub map_version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    New,
    LostData,
}

/// What one broker knows.
pub struct Evidence {
    pub me: NodeId,
    /// The version of its own map.
    pub map_version: u64,
    /// For every other member of that map; `None` until it has reported.
    pub reports: BTreeMap<NodeId, Option<Report>>,
    /// Another broker knew an earlier data directory of this one.
    pub is_replacement: bool,
}

impl Evidence {
    /// Why this broker's replica of `group` is empty; `None` until that is known.
    pub fn origin(&self, group: u32, entry: &GroupEntry) -> Option<Origin> {
        if self.map_version == 0 && self.reports.values().flatten().any(|report| report.map_version > 0) {
            return None;
        }
        entry.on(self.me)?;
        // An operator's decision is stored in a map, which needs the system group.
        if self.map_version > 0 || self.is_replacement && group != SYSTEM_GROUP.0 {
            return Some(Origin::LostData);
        }
        let mut replicas = entry.placed().filter_map(|placed| self.reports.get(&placed.node)?.as_ref());
        if replicas.any(|report| report.groups.contains(&group)) {
            return Some(Origin::LostData);
        }
        self.reports.values().all(Option::is_some).then_some(Origin::New)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    fn entry(others: &[u64]) -> GroupEntry {
        GroupEntry::seeded(
            others.iter().chain(&[0]).map(|node| Member { node: NodeId(*node), priority: Priority(1) }),
        )
    }

    /// What broker 0 knows. `reports` are those of brokers 1, 2 and so on.
    fn evidence(map_version: u64, reports: &[&Option<Report>]) -> Evidence {
        let reports = (1..).map(NodeId).zip(reports.iter().map(|report| (*report).clone())).collect();
        Evidence { me: NodeId(0), map_version, reports, is_replacement: false }
    }

    /// The origin of broker 0's replica of partition 7, without a map.
    fn origin_with(others: &[u64], reports: &[&Option<Report>]) -> Option<Origin> {
        evidence(0, reports).origin(7, &entry(others))
    }

    fn hard_state(groups: &[u32]) -> Option<Report> {
        Some(Report { groups: groups.iter().copied().collect(), map_version: 0 })
    }

    fn with_map(map_version: u64) -> Option<Report> {
        Some(Report { groups: BTreeSet::new(), map_version })
    }

    #[test]
    fn a_replica_is_new_if_no_other_can_have_hard_state() {
        let (new, old, silent) = (&hard_state(&[]), &hard_state(&[1, 7]), &None);
        let table = [
            ("all are new", [new, new], Some(Origin::New)),
            ("a majority is new", [new, silent], None),
            ("none has reported", [silent, silent], None),
            ("one has hard state", [new, old], Some(Origin::LostData)),
            ("whatever the other reports", [silent, old], Some(Origin::LostData)),
            ("one has a map", [new, &with_map(4)], None),
        ];
        for (case, reports, expected) in table {
            assert_eq!(origin_with(&[1, 2], &reports), expected, "{case}");
        }
    }

    #[test]
    fn founders_without_a_replica_of_the_group_are_awaited_too() {
        let (new, silent) = (&hard_state(&[]), &None);
        for others in [&[][..], &[1]] {
            assert_eq!(origin_with(others, &[new, &hard_state(&[7]), new]), Some(Origin::New));
            assert_eq!(origin_with(others, &[new, new, silent]), None);
        }
    }

    #[test]
    fn a_group_that_has_begun_is_never_new() {
        assert_eq!(evidence(5, &[&with_map(5)]).origin(7, &entry(&[1])), Some(Origin::LostData));
        let without_map = Evidence { is_replacement: true, ..evidence(0, &[&hard_state(&[1])]) };
        assert_eq!(without_map.origin(7, &entry(&[])), Some(Origin::LostData));
    }
}
