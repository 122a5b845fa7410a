//! Tells a cluster from a second one that its founders bootstrapped after they had lost their disks.
//!
//! A founder's configuration describes the cluster's birth, so the second cluster has exactly the founders. A map
//! lists every broker that has ever joined, so the first cluster knows all of them.

use evenkeel_protocol::internal::v1::Roster;

use crate::map::ClusterMap;

/// The brokers of a map.
#[must_use]
pub fn of(map: &ClusterMap) -> Roster {
    let nodes = |are_members: bool| {
        let brokers = map.brokers.iter().filter(|(_, entry)| entry.state.is_member() == are_members);
        brokers.map(|(node, _)| node.0).collect()
    };
    Roster { members: nodes(true), standby: nodes(false) }
}

/// Whether `later` may be what has become of a cluster that once looked like `earlier`.
#[must_use]
pub fn has_outgrown(later: &Roster, earlier: &Roster) -> bool {
    let knows = |roster: &Roster, node| roster.members.contains(node) || roster.standby.contains(node);
    let has_grown = later.members.iter().any(|node| !knows(earlier, node));
    let has_shrunk = earlier.members.iter().any(|node| later.standby.contains(node));
    earlier.members.iter().all(|node| knows(later, node)) && (has_grown || has_shrunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_cluster_has_outgrown_its_founders() {
        let roster =
            |members: &[u64], standby: &[u64]| Roster { members: members.into(), standby: standby.into() };
        let founders = roster(&[0, 1, 2], &[]);
        let table = [
            ("as founded", roster(&[0, 1, 2], &[]), false),
            ("one is waiting", roster(&[0, 1, 2], &[3]), false),
            ("grown", roster(&[0, 1, 2, 3], &[]), true),
            ("shrunk", roster(&[2], &[0, 1]), true),
            ("replaced", roster(&[3, 4, 5], &[0, 1, 2]), true),
            ("unrelated", roster(&[2, 7, 8], &[]), false),
        ];
        for (case, other, expected) in table {
            assert_eq!(has_outgrown(&other, &founders), expected, "{case}");
            assert!(!has_outgrown(&founders, &other), "{case}");
        }
    }
}
