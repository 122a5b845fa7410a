//! Which keys a partition serves while, and after, the partitions are doubled.

use crate::internal::v1::split_state::Phase;
use crate::internal::v1::{Misrouted, Routing, SplitState, TornBatch};
use crate::v2::Colocation;
use crate::{PartitionId, partition_under};

/// The partition that `child` was split from, in a cluster that began with `first_count`. `None` for those first ones.
#[must_use]
pub fn parent_of(child: PartitionId, first_count: u32) -> Option<PartitionId> {
    let earlier_doublings = child.0.checked_sub(1)?.checked_div(first_count)?.checked_ilog2()?;
    Some(PartitionId(child.0 - (first_count << earlier_doublings)))
}

impl SplitState {
    /// The partition owns the keys with `hash % modulus + 1 == id`. 0 if it has never taken part in a split.
    pub fn modulus(&self) -> u32 {
        self.first_count.checked_shl(self.doublings).unwrap_or(0)
    }

    /// Whether this is a child that owns nothing yet.
    pub fn is_waiting(&self) -> bool {
        self.phase() == Phase::Waiting
    }

    /// Whether this is a parent that refuses its child's half, and has not released it.
    pub fn is_sealed(&self) -> bool {
        self.phase() == Phase::Sealed
    }

    /// Whether the partition serves every record that it stores: it is not waiting, sealed or sweeping.
    pub fn is_settled(&self) -> bool {
        self.phase() == Phase::Serving && self.unswept.is_none()
    }

    /// Whether the partition serves exactly the keys that it owns after `doublings` doublings. A sealed parent
    /// counts as already split.
    ///
    /// A request about all keys of a partition names that number, so that the parts of a list, a watch or a fence
    /// cover every key exactly once.
    pub fn serves(&self, doublings: u32) -> bool {
        !self.is_waiting() && self.doublings + u32::from(self.is_sealed()) == doublings
    }

    /// Whether a stored record must be neither shown nor expired. A waiting child hides all its records. A parent
    /// hides its child's records from the seal until they are swept.
    pub fn hides(&self, partition: u32, routing: Option<&Routing>, key: &[u8]) -> bool {
        let rules = routing.map_or(&[][..], |routing| &routing.rules);
        let modulus = self.served_modulus();
        !self.is_settled()
            && (self.is_waiting() || partition_under(rules, key, modulus).0 == partition + modulus / 2)
    }

    /// Returns a refusal if a partition in this state, and with these rules, does not serve `key`.
    pub fn refuses(&self, partition: u32, routing: Option<&Routing>, key: &[u8]) -> Option<Misrouted> {
        if self.serves(0) {
            return routing?.refuses(partition, key);
        }
        let rules = routing.map_or(&[][..], |routing| &routing.rules);
        let is_ours = partition_under(rules, key, self.served_modulus()).0 == partition
            || routing.is_some_and(|routing| routing.exempts(key));
        if routing.is_some_and(|routing| routing.seals(key)) {
            return Some(Misrouted { routing: None });
        }
        (self.is_waiting() || !is_ours).then(|| Misrouted {
            routing: routing.filter(|routing| routing.colocates(key)).cloned().map(Box::new),
        })
    }

    /// The modulus of the keys that are served now. It doubles at the seal, whereas [`Self::modulus`] doubles at
    /// the release.
    fn served_modulus(&self) -> u32 {
        (self.modulus() << u32::from(self.is_sealed())).max(1)
    }
}

// prost derives no `Eq` for a message that repeats a message.
impl Eq for TornBatch {}

impl TornBatch {
    /// Keys are truncated to this length. That is enough to recognise them, and every apply batch rewrites them.
    pub const KEY_BYTES_MAX: usize = 64;

    /// Whether rules that were declared since put its keys in one group.
    pub fn is_colocated(&self, rules: &[Colocation]) -> bool {
        let group = |key| {
            // A longer group may differ in what was cut off.
            rules
                .iter()
                .find_map(|rule| rule.hashed_part(key))
                .filter(|part| part.len() < Self::KEY_BYTES_MAX)
        };
        matches!(&self.keys[..], [first, other] if group(first).is_some() && group(first) == group(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_of;

    #[test]
    fn a_child_has_one_parent() {
        let parents: Vec<_> = (0..=13).map(|id| parent_of(PartitionId(id), 3).map_or(0, |it| it.0)).collect();
        assert_eq!(parents, [0, 0, 0, 0, 1, 2, 3, 1, 2, 3, 4, 5, 6, 1]);
    }

    #[test]
    fn a_later_rule_mends_a_batch_within_one_group() {
        let (rules, long) =
            ([Colocation { prefix: "p/".into(), segments: 1 }], format!("p/{}", "x".repeat(62)));
        for (keys, expected) in [
            (["p/1/a", "p/1/b"], true),
            (["p/1/a", "p/2/a"], false),
            (["a", "b"], false),
            ([&*long; 2], false),
        ] {
            let batch =
                TornBatch { keys: keys.map(|key| key.to_owned().into()).into(), ..TornBatch::default() };
            assert_eq!(batch.is_colocated(&rules), expected, "{keys:?}");
        }
    }

    #[test]
    fn each_phase_serves_its_half() {
        let key_of = |id| (0..).map(|n| format!("k{n}")).find(|key| partition_of(key.as_bytes(), 6).0 == id);
        let [stays, moves] = [2, 5].map(|id| key_of(id).unwrap());
        for (partition, phase, doublings, unswept, served, hidden) in [
            (2, Phase::Serving, 0, None, [true, true], false),
            (2, Phase::Sealed, 0, None, [true, false], true),
            (2, Phase::Serving, 1, Some(1), [true, false], true),
            (5, Phase::Waiting, 1, None, [false, false], true),
            (5, Phase::Serving, 1, None, [false, true], false),
        ] {
            let state =
                SplitState { phase: phase.into(), first_count: 3, doublings, unswept, ..Default::default() };
            let serves = |key: &String| state.refuses(partition, None, key.as_bytes()).is_none();
            assert_eq!([&stays, &moves].map(serves), served, "{state:?}");
            assert_eq!(state.hides(partition, None, moves.as_bytes()), hidden, "{state:?}");
        }
    }
}
