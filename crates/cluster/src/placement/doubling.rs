//! Plans a doubling of the partitions: which pairs split, and the layout afterwards.

use std::collections::BTreeMap;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::{NodeId, PartitionId};

use super::facts::Facts;
use super::hand_ranked::hand_ranked;
use super::outcome::{Plan, Refusal, RefusalKind};
use super::planner::plan_evenly;
use crate::map::ClusterMap;
use crate::words;

/// Most partitions of one cluster.
pub const PARTITIONS_MAX: u32 = 100_000;

/// The splits that a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Doubling {
    /// The number of partitions afterwards.
    pub count: u32,
    /// The new partitions that have yet to get their keys, and the estimated size of those records.
    pub children: BTreeMap<PartitionId, u64>,
    /// What [`plan_after_splits`] will return if nothing else changes.
    pub forecast: Plan,
}

/// `None` if the request neither begins nor continues a doubling.
///
/// # Errors
/// If the number is not twice the present one, a replica is down, the copies do not fit, or the rest of the request
/// cannot work.
pub fn plan_doubling(
    map: &ClusterMap,
    request: &ChangeRequest,
    facts: &Facts,
) -> Result<Option<Doubling>, Refusal> {
    let Some(count) = request.partitions else {
        if request.break_batches {
            return RefusalKind::Invalid
                .because("breakBatches is about a doubling; add partitions, or leave it out");
        }
        return Ok(None);
    };
    let ids = children_for(map, count)?;
    if ids.is_empty() {
        return Ok(None);
    }
    if request.force || request.keep_replicas || !request.moves.is_empty() || !request.priorities.is_empty() {
        return RefusalKind::Invalid.because(
            "a doubling of the partitions cannot be combined with force, keepReplicas, moves or priorities; make two \
             changes, one after the other",
        );
    }
    let (mut doubled, mut halved) = (map.clone(), facts.clone());
    if count > map.partitions_count() {
        doubled.head.hand_ranked = Some(hand_ranked(map, facts.has_fixed_layout));
        doubled.double(map.groups[1..].to_vec());
    }
    let mut children = BTreeMap::new();
    for child in ids {
        let parent = PartitionId(child.0 - count / 2);
        check_replicas(&doubled, parent, facts)?;
        check_replicas(&doubled, child, facts)?;
        let half = facts.bytes(parent) * (100 - facts.changes_percent) / 200;
        halved.group_bytes.extend([(parent, facts.bytes(parent) - half), (child, half)]);
        children.insert(child, half);
    }
    check_disks(&doubled, &children, facts)?;
    Ok(Some(Doubling { count, children, forecast: plan_after_splits(&doubled, request, &halved)? }))
}

/// Plans what the request asks for besides the doubling, and evens out the replicas while keeping an operator's
/// rankings. If it asks for nothing else, a refused even-out is only a warning, unless a majority is lost.
///
/// # Errors
/// As [`plan`](super::plan).
pub fn plan_after_splits(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Result<Plan, Refusal> {
    let rest = ChangeRequest { partitions: None, break_batches: false, ..request.clone() };
    let only_evens_out = rest == ChangeRequest { even_out: rest.even_out, ..ChangeRequest::default() };
    match plan_evenly(map, &rest, facts) {
        Err(refusal) if only_evens_out && refusal.kind != RefusalKind::LostMajority => {
            let warning =
                format!("the replicas are not evened out: {refusal}; then run `evenkeel cluster even-out`");
            Ok(Plan { warnings: vec![warning], ..Plan::default() })
        }
        planned => planned,
    }
}

fn children_for(map: &ClusterMap, asked: u32) -> Result<Vec<PartitionId>, Refusal> {
    let (present, twice) = (map.partitions_count(), 2 * map.partitions_count());
    let unfinished: Vec<_> = map.head.growth.iter().flat_map(|growth| &growth.unfinished).copied().collect();
    let cannot = format!("the cluster has {present} partitions, and that cannot change to {asked}");
    if asked == present {
        Ok(unfinished)
    } else if !unfinished.is_empty() {
        let kind = if asked == twice { RefusalKind::UnfinishedDoubling } else { RefusalKind::Invalid };
        kind.because(format!(
            "{cannot}: the last doubling is unfinished; finish it with `evenkeel cluster set-partitions {present}`"
        ))
    } else if (1..present).contains(&asked) {
        RefusalKind::Invalid.because(format!(
            "{cannot}: partitions never merge, and can only double, to {twice}; for fewer, restore a backup into a new \
             cluster, see docs/operations/backup.md"
        ))
    } else if twice > PARTITIONS_MAX {
        RefusalKind::Invalid.because(format!(
            "{cannot}: it can only double, and {twice} is more than the limit of {PARTITIONS_MAX}; restore a backup \
             into a new cluster instead, see docs/operations/backup.md"
        ))
    } else if asked != twice {
        RefusalKind::Invalid.because(format!(
            "{cannot}: it can only double; ask for {twice}, or restore a backup into a new cluster, see \
             docs/operations/backup.md"
        ))
    } else {
        Ok((present + 1..=twice).map(PartitionId).collect())
    }
}

fn holders(map: &ClusterMap, id: PartitionId) -> impl Iterator<Item = NodeId> {
    map.group(id).into_iter().flat_map(|entry| &entry.replicas).map(|placed| placed.node)
}

fn check_replicas(map: &ClusterMap, id: PartitionId, facts: &Facts) -> Result<(), Refusal> {
    let Some(node) = holders(map, id).find(|node| !facts.votes(id, *node)) else { return Ok(()) };
    let problem = if facts.is_up(node) {
        format!(
            "that of partition {id} on broker {node} is recovering or quarantined; follow `evenkeel health`, and retry"
        )
    } else {
        format!("broker {node} is down; start it, or follow `evenkeel health`")
    };
    RefusalKind::Unreachable.because(format!("doubling the partitions needs every replica, and {problem}"))
}

/// Checks that each broker has space for all its children at once. A parent's swept records take space until
/// compaction drops them, which may be after the last split.
fn check_disks(
    map: &ClusterMap,
    children: &BTreeMap<PartitionId, u64>,
    facts: &Facts,
) -> Result<(), Refusal> {
    let mut needed: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (child, bytes) in children {
        for node in holders(map, *child) {
            let sum = needed.entry(node).or_default();
            *sum = sum.saturating_add(*bytes);
        }
    }
    let mut needed = needed.into_iter().map(|(node, bytes)| (node, facts.space_for_entries(node, bytes)));
    let Some((node, bytes)) = needed.find(|(node, bytes)| facts.capacity(*node) < Some(*bytes)) else {
        return Ok(());
    };
    RefusalKind::TooLittleDisk.because(format!(
        "doubling the partitions copies half of the records of broker {node}, which takes about {}, but its disk has \
         room for {} beside data.free_bytes_min and compactions; free space on it, or add brokers first",
        words::mebibytes(bytes),
        words::mebibytes(facts.capacity(node).unwrap_or(0))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Distribution;
    use crate::placement::fixtures::{all_up, down, factor, scale, seeded};

    fn to(count: u32) -> ChangeRequest {
        ChangeRequest { partitions: Some(count), ..ChangeRequest::default() }
    }

    #[test]
    fn bad_requests_are_refused_with_a_remedy() {
        let mut map = seeded(Distribution::round_robin, 3, 0, 3, 3);
        let (up, without_1, mut tight) = (all_up(&map), down(&map, &[1]), all_up(&map));
        tight.group_bytes.extend((1..=3).map(|id| (PartitionId(id), 4 << 20)));
        tight.brokers.get_mut(&NodeId(2)).unwrap().free_bytes = Some(5 << 20);
        let mut reserved = tight.clone();
        let broker = reserved.brokers.get_mut(&NodeId(2)).unwrap();
        (broker.free_bytes, broker.free_bytes_min) = (Some(522 << 20), 512 << 20);
        for (request, facts, expected) in [
            (to(0), &up, "ask for 6"),
            (to(2), &up, "never merge"),
            (to(4), &up, "ask for 6"),
            (to(12), &up, "ask for 6"),
            (ChangeRequest { force: true, ..to(6) }, &up, "make two changes"),
            (ChangeRequest { break_batches: true, ..factor(1) }, &up, "add partitions"),
            (ChangeRequest { partitions: Some(6), ..factor(5) }, &up, "needs 5 brokers"),
            (to(6), &without_1, "broker 1 is down; start it"),
            (to(6), &tight, "broker 2, which takes about 6.0 MiB, but its disk has room for 4.0 MiB"),
            (to(6), &reserved, "broker 2, which takes about 12.0 MiB, but its disk has room for 8.0 MiB"),
        ] {
            let refusal = plan_doubling(&map, &request, facts).unwrap_err();
            assert!(refusal.message.contains(expected), "{refusal}");
        }
        assert_eq!(plan_doubling(&map, &to(3), &without_1), Ok(None));
        map.groups.resize(50_002, Default::default());
        assert!(plan_doubling(&map, &to(100_002), &up).unwrap_err().message.contains("limit of 100000"));
    }

    #[test]
    fn new_brokers_get_halves() {
        let map = seeded(Distribution::round_robin, 1, 1, 1, 1);
        let mut facts = all_up(&map);
        facts.group_bytes.insert(PartitionId(1), 100);
        let request = ChangeRequest { partitions: Some(2), ..scale([1], []) };
        let Doubling { children, forecast, .. } = plan_doubling(&map, &request, &facts).unwrap().unwrap();
        assert_eq!((Vec::from_iter(children), forecast.bytes), (vec![(PartitionId(2), 50)], 50));
        facts.changes_percent = 60;
        assert_eq!(plan_doubling(&map, &request, &facts).unwrap().unwrap().children[&PartitionId(2)], 20);
    }
}
