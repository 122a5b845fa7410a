//! Decides what a doubling writes to the map, and when. The parents' leaders do the rest. Pure.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::changes::SplitStage;
use evenkeel_cluster::map::{ClusterMap, FirstKeys, GroupEntry, Growth, Placed, Refounding};
use evenkeel_cluster::topology::Topology;
use evenkeel_input::escape;
use evenkeel_protocol::internal::v1::{SplitProgress, SplitState};
use evenkeel_protocol::{PartitionId, has_bug};

use crate::moves::leaderless;

/// The children of the map's last doubling that are not finished.
pub(super) fn unfinished(map: &ClusterMap) -> impl Iterator<Item = PartitionId> {
    map.head.growth.iter().flat_map(|growth| &growth.unfinished).copied()
}

/// Gives every partition a waiting child on its brokers. `map` has the version that it will be written with.
pub(super) fn add_children(map: &mut ClusterMap, topology: &Topology) {
    assert!(unfinished(map).next().is_none(), "doublings do not overlap");
    let version = map.head.version;
    let first_count = map.first_count();
    let keys = Some(FirstKeys { first_count, doublings: map.doublings() + 1, waiting: true, is_new: true });
    let founder = |placed: &Placed| {
        (placed.node, topology.any_broker(placed.node).map(|broker| broker.uuid.clone()).unwrap_or_default())
    };
    let child = |parent: &GroupEntry| {
        let era = parent.refounding.as_ref().map_or(0, |last| last.losses);
        // A child's log begins one era above its parent's, so that a key's positions keep increasing when it moves.
        let losses = if has_bug!(ChildStartsAtZero) { era } else { era.saturating_add(1) };
        let founders = parent.replicas.iter().map(founder).collect();
        GroupEntry {
            replicas: parent.replicas.iter().map(|placed| Placed { since: version, ..*placed }).collect(),
            target: None,
            refounding: Some(Refounding { losses, version, founders, needs_routing: false, keys }),
        }
    };
    let children = map.groups[1..].iter().map(child).collect();
    map.double(children);
}

/// A child of the map's last doubling, and its parent.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub(super) parent: PartitionId,
    pub(super) child: PartitionId,
    map: &'a ClusterMap,
    topology: &'a Topology,
}

impl<'a> Pair<'a> {
    pub(super) fn of(child: PartitionId, map: &'a ClusterMap, topology: &'a Topology) -> Self {
        Self { parent: PartitionId(child.0.saturating_sub(map.partitions_count() / 2)), child, map, topology }
    }

    pub(super) fn stage(self) -> SplitStage {
        let growth = self.map.head.growth.as_ref().filter(|growth| growth.unfinished.contains(&self.child));
        let Some(growth) = growth else { return SplitStage::Done };
        let doublings = self.map.doublings();
        let parent = self.state(self.parent).filter(|state| state.serves(doublings));
        let child_serves = self.state(self.child).is_some_and(|state| state.serves(doublings));
        match (parent, child_serves) {
            (Some(parent), true) if parent.is_settled() => SplitStage::Done,
            (_, true) => SplitStage::Sweeping,
            (Some(_), false) => SplitStage::Switching,
            (None, false) if growth.admitted.contains(&self.child) => SplitStage::Copying,
            (None, false) => SplitStage::Pending,
        }
    }

    /// What the parent's leader reports about this split.
    pub(super) fn progress(self) -> Option<&'a SplitProgress> {
        self.topology
            .partition(self.parent)?
            .split_progress
            .as_deref()
            .filter(|progress| progress.child == self.child.0)
    }

    /// The partition's reported split state. A report from before an accepted loss describes a lost log, and is
    /// ignored.
    fn state(self, id: PartitionId) -> Option<&'a SplitState> {
        let first_term = self.map.group(id)?.refounding.as_ref().map_or(0, Refounding::first_term);
        let view = self.topology.partition(id)?;
        view.split.as_deref().filter(|_| view.epoch.is_some_and(|epoch| epoch.term >= first_term))
    }

    /// Why the split can neither begin nor continue: a missing leader or a full disk.
    fn obstacle(self) -> Option<String> {
        let Self { parent, child, map, topology } = self;
        let is_leaderless =
            |id: &PartitionId| topology.partition(*id).is_none_or(|view| view.leader.is_none());
        if let Some(id) = [parent, child].into_iter().find(is_leaderless) {
            return Some(leaderless(topology, id));
        }
        let mut holders = map.group(child)?.replicas.iter().filter_map(|placed| topology.broker(placed.node));
        let node = holders.find(|broker| broker.reachable && broker.facts.disk_full)?.node;
        Some(format!(
            "broker {node} has a full disk, and partition {child} has records to receive; free space on it, or run \
             `evenkeel cluster cancel`"
        ))
    }

    /// Why the parent's leader does not advance it although it is admitted.
    fn delay(self) -> Option<String> {
        let parent = self.parent;
        let leader = self.topology.broker(self.topology.partition(parent)?.leader?)?;
        let why = match self.progress() {
            Some(progress) if !progress.stalled.is_empty() => escape(&progress.stalled),
            None if leader.map_version < self.map.head.version => "it does not store the cluster map".into(),
            _ => return None,
        };
        Some(format!(
            "broker {} does not split partition {parent} ({why}); see `evenkeel health` and that broker's log, or run \
             `evenkeel cluster cancel`",
            leader.node
        ))
    }
}

/// The map's growth without the pairs that are done.
pub(super) fn without_finished(map: &ClusterMap, topology: &Topology) -> Option<Growth> {
    let mut growth = map.head.growth.clone()?;
    growth.unfinished.retain(|child| Pair::of(*child, map, topology).stage() != SplitStage::Done);
    growth.admitted = &growth.admitted & &growth.unfinished;
    Some(growth)
}

/// Like [`without_finished`], but with no pair admitted, as required while no doubling is running.
pub(crate) fn idle_growth(map: &ClusterMap, topology: &Topology) -> Option<Growth> {
    without_finished(map, topology).map(|growth| Growth { admitted: BTreeSet::new(), ..growth })
}

/// Which splits can begin now.
#[derive(Default)]
pub(super) struct Admission {
    pub(super) children: Vec<PartitionId>,
    /// Why pairs cannot begin or go on, by parent.
    pub(super) blocked: BTreeMap<PartitionId, String>,
    /// Whether at least one pair that was admitted earlier is not blocked.
    pub(super) advances: bool,
}

/// Chooses the splits to admit: at most one at a time for each broker that leads parents, which bounds the load of
/// copying. Admitted pairs are visited first, so that their leaders count as busy.
pub(super) fn admit(map: &ClusterMap, topology: &Topology) -> Admission {
    let mut admission = Admission::default();
    let Some(Growth { unfinished, admitted, .. }) = &map.head.growth else { return admission };
    let pairs =
        admitted.iter().chain(unfinished.difference(admitted)).map(|child| Pair::of(*child, map, topology));
    let mut busy = BTreeSet::new();
    for pair in pairs.filter(|pair| pair.stage() != SplitStage::Done) {
        let is_admitted = admitted.contains(&pair.child);
        let leader = topology.partition(pair.parent).and_then(|view| view.leader);
        busy.extend(leader.filter(|_| is_admitted));
        if let Some(why) = pair.obstacle().or_else(|| is_admitted.then(|| pair.delay()).flatten()) {
            admission.blocked.insert(pair.parent, why);
        } else if is_admitted {
            admission.advances = true;
        } else if leader.is_some_and(|node| busy.insert(node)) {
            admission.children.push(pair.child);
        }
    }
    admission
}
