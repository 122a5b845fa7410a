//! Keeps a key's changes in order across a split: a child's exporter waits until the parent's has passed the seal.
//!
//! The parent's leader then writes `parent_done` to the child's log. It does so in each leadership, and for every
//! child in the map, so a new exporter and a lost parent or child need nothing else. The child chooses its first
//! position itself, as any partition does.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{PartitionId, parent_of};
use evenkeel_raft_storage::ExportingPhase;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{Exporting, POLL_INTERVAL};
use crate::disk::map_cache::MapCache;
use crate::forward::Forwarder;
use crate::replica::Replica;

/// How often `parent_done` is proposed again. A child that was rolled back to an old copy may have lost it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// How a parent finds and reaches its children.
pub struct Children {
    pub maps: MapCache,
    pub forwarder: Forwarder,
}

impl Exporting {
    /// Lets this exporter begin in each child, once it has passed that child's seal here. Never returns.
    pub(super) async fn start_children(&self, replica: &Replica, exporter: &str, children: &Children) {
        let (parent, mut maps) = (replica.partition(), children.maps.subscribe());
        // When `parent_done` was last committed, by child and by the first index of the child's era.
        let mut notified_at = BTreeMap::<(PartitionId, u64), Instant>::new();
        loop {
            let map = maps.borrow_and_update().current.clone();
            notified_at.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
            let mut is_pending = false;
            for doubling in 0..map.doublings() {
                let child = PartitionId(parent.0 + (map.first_count() << doubling));
                let is_ours = parent_of(child, map.first_count()) == Some(parent);
                let Some(entry) = map.group(child).filter(|_| is_ours) else { continue };
                if notified_at.contains_key(&(child, entry.first_index())) {
                    continue;
                }
                if self.is_done_with(replica, exporter, child) {
                    let command = parent_done(exporter).encode_to_vec().into();
                    let request = pb::ProposeRequest { group: child.0, command, keys_after: None };
                    match Box::pin(children.forwarder.call(entry, &request)).await {
                        Ok(_) => {
                            notified_at.insert((child, entry.first_index()), Instant::now());
                            continue;
                        }
                        Err(problem) => tracing::debug!(%child, exporter, "not started yet: {problem}"),
                    }
                }
                is_pending = true;
            }
            if is_pending {
                sleep(POLL_INTERVAL.mul_f64(1.0 + rand::random::<f64>())).await;
            } else {
                // `children` holds the sender.
                let _ = timeout(REPEAT_INTERVAL, maps.changed()).await;
            }
        }
    }

    /// Whether the exporter has passed the seal of `child`. Only a committed position counts, or the parent's next
    /// leader would export old changes again after the child's. A soft pause commits no position, and accepts such
    /// duplicates.
    fn is_done_with(&self, replica: &Replica, exporter: &str, child: PartitionId) -> bool {
        let mut position = replica.reader().exported(exporter);
        if *self.0.phase.borrow() == ExportingPhase::SoftPaused {
            position =
                position.max(self.0.reached.lock().get(&(replica.partition(), exporter.to_owned())).copied());
        }
        !waits_for_parent(replica, exporter)
            && position.is_some_and(|position| has_passed(&replica.reader().split(), child, position.0))
    }
}

pub(super) fn parent_done(exporter: &str) -> pb::Command {
    let done = pb::ExportedPosition { exporter: exporter.to_owned(), position: 0, parent_done: true };
    pb::Command { exported: vec![done], ..Default::default() }
}

/// Whether this is a child whose parent may still export changes of its keys.
pub(super) fn waits_for_parent(replica: &Replica, exporter: &str) -> bool {
    let keys = replica.placement().refounding.and_then(|refounding| refounding.keys);
    keys.is_some_and(|keys| replica.partition().0 > keys.first_count)
        && !replica.reader().is_parent_done(exporter)
}

/// Whether the parent has released this child's keys, and has no change of them after `position`. After an accepted
/// loss the parent has neither the handover nor any such change.
fn has_passed(parent: &pb::SplitState, child: PartitionId, position: u64) -> bool {
    child.0 <= parent.modulus()
        && parent.handovers.iter().all(|handover| handover.child != child.0 || handover.sealed_at <= position)
}

/// Whether a seal lies between the two positions, so that a child waits for a commit even if nothing was exported.
pub(super) fn crosses_seal(parent: &pb::SplitState, committed: u64, reached: u64) -> bool {
    parent.handovers.iter().any(|handover| committed < handover.sealed_at && handover.sealed_at <= reached)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parent(doublings: u32, seals: &[(u32, u64)]) -> pb::SplitState {
        let handovers =
            seals.iter().map(|&(child, sealed_at)| pb::Handover { child, sealed_at, ..Default::default() });
        pb::SplitState { first_count: 3, doublings, handovers: handovers.collect(), ..Default::default() }
    }

    #[test]
    fn a_child_waits_for_the_release_and_its_own_seal() {
        for (name, state, position, expected) in [
            ("never split", pb::SplitState::default(), 99, [false, false]),
            ("not released", parent(0, &[]), 99, [false, false]),
            ("behind", parent(1, &[(4, 10)]), 9, [false, false]),
            ("at the seal", parent(1, &[(4, 10)]), 10, [true, false]),
            ("between two seals", parent(2, &[(4, 10), (7, 20)]), 19, [true, false]),
            ("lost", parent(2, &[]), 0, [true, true]),
        ] {
            assert_eq!(
                [4, 7].map(|child| has_passed(&state, PartitionId(child), position)),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn an_idle_parent_commits_once_after_a_seal() {
        let state = parent(1, &[(4, 10)]);
        let commits =
            [(5, 9), (5, 10), (10, 30)].map(|(committed, reached)| crosses_seal(&state, committed, reached));
        assert_eq!(commits, [false, true, false]);
    }
}
