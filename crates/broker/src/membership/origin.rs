//! Whether an empty replica is new or has lost its data, by what the other brokers report. Pure.
//!
//! A replica has *hard state* if it has a vote, or knows that it lost one.
//!
//! - If another replica of the group has hard state, this one recovers. It has lost its own, or joins late.
//! - A broker without a map decides nothing once it has heard of one. Its groups may have moved.
//! - If no map exists and no other replica has hard state, this one is new once all brokers have responded.
//! - After a timeout it does without brokers that are down, if the new replicas are a quorum. Were they not new, a
//!   majority of disks would be lost, and their data with them. A group's only replica needs most brokers for that.
//! - Only a broker that accepts no connections is down. A broker opens its port before it replays its WAL, and is
//!   waited for. Once any broker has reported hard state in any partition, all brokers are waited for.
//! - A map exists only once every group has begun. So with a map, or in place of a directory that the cluster
//!   knew, an empty replica has lost its data. If all others have too, it waits for an operator.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::Quorum;
use evenkeel_cluster::map::GroupEntry;
use evenkeel_protocol::{NodeId, SYSTEM_GROUP, is_not_listening};
use tonic::{Code, Status};

/// What is known about another broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Report {
    #[default]
    Unknown,
    /// Nothing accepts connections at its address.
    Down,
    /// It is configured for another cluster.
    Refuses,
    /// It accepted a connection and has not responded. It stays so even if it goes down: it may have hard state.
    Starting,
    /// The groups in which it had hard state, while it had this map.
    HardState { groups: BTreeSet<u32>, map_version: u64 },
}

impl Report {
    /// `None` if the broker has not reported.
    pub fn map_version(&self) -> Option<u64> {
        if let Self::HardState { map_version, .. } = self { Some(*map_version) } else { None }
    }

    fn has_hard_state_in(&self, group: u32) -> bool {
        matches!(self, Self::HardState { groups, .. } if groups.contains(&group))
    }

    /// Records a failed request. Returns whether that changes the report.
    pub fn failed(&mut self, failure: &Status) -> bool {
        let now = match self {
            Self::HardState { .. } => return false,
            _ if failure.code() == Code::FailedPrecondition => Self::Refuses,
            Self::Unknown | Self::Down if is_not_listening(failure) => Self::Down,
            _ => Self::Starting,
        };
        let before = std::mem::replace(self, now);
        *self != before
    }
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
    /// For every other member of that map.
    pub reports: BTreeMap<NodeId, Report>,
    /// Brokers that are down have had their time.
    pub has_waited: bool,
    /// Another broker knew an earlier data directory of this one.
    pub is_replacement: bool,
}

impl Evidence {
    /// Why this broker's replica of `group` is empty; `None` until that is known.
    pub fn origin(&self, group: u32, entry: &GroupEntry) -> Option<Origin> {
        let reports = || self.reports.values();
        if self.map_version == 0 && reports().any(|report| report.map_version() > Some(0)) {
            return None;
        }
        entry.on(self.me)?;
        // An operator's decision is stored in a map, which needs the system group.
        if self.map_version > 0 || self.is_replacement && group != SYSTEM_GROUP.0 {
            return Some(Origin::LostData);
        }
        let mut replicas = entry.placed().filter_map(|placed| self.reports.get(&placed.node));
        if replicas.any(|report| report.has_hard_state_in(group)) {
            return Some(Origin::LostData);
        }
        let is_new = reports().all(|report| report.map_version().is_some())
            || self.has_waited && self.may_found_without_all(entry);
        is_new.then_some(Origin::New)
    }

    fn may_found_without_all(&self, entry: &GroupEntry) -> bool {
        let may_all_be_new = self.reports.values().all(|report| match report {
            Report::HardState { groups, .. } => groups.is_empty(),
            Report::Down | Report::Refuses => true,
            Report::Unknown | Report::Starting => false,
        });
        let is_new =
            |node: NodeId| self.reports.get(&node).is_none_or(|report| report.map_version().is_some());
        // If some brokers refuse this one, its own configuration may be the wrong one.
        let needs_most_brokers =
            entry.replicas.len() == 1 || self.reports.values().any(|report| *report == Report::Refuses);
        may_all_be_new
            && Quorum::of(entry.replicas.iter().map(|placed| placed.node)).is_met(is_new)
            && (!needs_most_brokers
                || Quorum::of(self.reports.keys().copied().chain([self.me])).is_met(is_new))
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
    fn evidence(map_version: u64, reports: &[&Report], has_waited: bool) -> Evidence {
        let reports = (1..).map(NodeId).zip(reports.iter().map(|report| (*report).clone())).collect();
        Evidence { me: NodeId(0), map_version, reports, has_waited, is_replacement: false }
    }

    /// The origin of broker 0's replica of partition 7, without a map.
    fn origin_with(others: &[u64], reports: &[&Report], has_waited: bool) -> Option<Origin> {
        evidence(0, reports, has_waited).origin(7, &entry(others))
    }

    fn hard_state(groups: &[u32]) -> Report {
        at(0, groups)
    }

    fn at(map_version: u64, groups: &[u32]) -> Report {
        Report::HardState { groups: groups.iter().copied().collect(), map_version }
    }

    #[test]
    fn a_replica_is_new_if_no_other_can_have_hard_state() {
        let (new, old, down) = (hard_state(&[]), hard_state(&[1, 7]), Report::Down);
        let table = [
            ("all are new", [&new, &new], false, Some(Origin::New)),
            ("one has not reported", [&new, &down], false, None),
            ("it stays down", [&new, &down], true, Some(Origin::New)),
            ("it belongs to another cluster", [&new, &Report::Refuses], true, Some(Origin::New)),
            ("it replays its WAL", [&new, &Report::Starting], true, None),
            ("it may be up", [&new, &Report::Unknown], true, None),
            ("one of three is no quorum", [&down, &down], true, None),
            ("one has hard state", [&new, &old], false, Some(Origin::LostData)),
            ("whatever the other reports", [&Report::Starting, &old], false, Some(Origin::LostData)),
        ];
        for (case, reports, has_waited, expected) in table {
            assert_eq!(origin_with(&[1, 2], &reports, has_waited), expected, "{case}");
        }
    }

    #[test]
    fn hard_state_elsewhere_only_makes_it_wait_for_all_brokers() {
        let (new, down) = (&hard_state(&[]), &Report::Down);
        assert_eq!(origin_with(&[1], &[new, &hard_state(&[7]), new], false), Some(Origin::New));
        assert_eq!(origin_with(&[1], &[new, new, down], false), None, "broker 3 may refuse this one");
        assert_eq!(origin_with(&[1], &[new, new, down], true), Some(Origin::New));
        assert_eq!(origin_with(&[3], &[new, new, down], true), None, "one of two is no quorum");
        // Two of three disks may be lost, and the third is on broker 3.
        assert_eq!(origin_with(&[1, 3], &[new, &hard_state(&[8]), down], true), None);
    }

    #[test]
    fn an_only_replica_asks_first() {
        let (new, down) = (&hard_state(&[]), &Report::Down);
        assert_eq!(origin_with(&[], &[new, new], false), Some(Origin::New));
        assert_eq!(origin_with(&[], &[new, down], true), Some(Origin::New));
        assert_eq!(
            origin_with(&[], &[down, down], true),
            None,
            "it may be cut off from a cluster that moved on"
        );
        assert_eq!(origin_with(&[], &[new, &at(4, &[])], true), None, "somebody has a map");
    }

    #[test]
    fn a_group_that_has_begun_is_never_new() {
        assert_eq!(evidence(5, &[&at(5, &[])], true).origin(7, &entry(&[1])), Some(Origin::LostData));
        let without_map = Evidence { is_replacement: true, ..evidence(0, &[&hard_state(&[1])], true) };
        assert_eq!(without_map.origin(7, &entry(&[])), Some(Origin::LostData));
    }
}
