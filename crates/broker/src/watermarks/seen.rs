//! The peers' watermarks, as this broker has seen them and as others report them. Pure.
//!
//! Each witness's report is kept separately. A higher boot id does not supersede a lower one from another witness,
//! because it may belong to a stale copy.

use std::collections::BTreeMap;

use evenkeel_protocol::NodeId;

use super::history::{BOOTS_MAX, Watermark};

#[derive(Default)]
pub struct Seen {
    /// The highest watermark from each peer's own node heartbeats. An entry never decreases. Only these are
    /// persisted.
    pub direct: BTreeMap<NodeId, Watermark>,
    /// The highest forwarded watermark, by the broker that it describes and then by the witness that reported it.
    reported: BTreeMap<NodeId, BTreeMap<NodeId, Watermark>>,
    /// Incremented whenever a new boot id is seen, which makes the next node heartbeats carry a report.
    pub generation: u64,
}

impl Seen {
    pub fn new(direct: BTreeMap<NodeId, Watermark>) -> Self {
        Self { direct, ..Self::default() }
    }

    /// Keeps the watermark unless a later one is known. Returns whether its boot is new.
    pub fn record(&mut self, node: NodeId, watermark: Watermark) -> bool {
        let is_new = advance(&mut self.direct, node, watermark);
        self.generation += u64::from(is_new);
        is_new
    }

    /// Keeps the watermark that `witness` has seen of `node`, unless that witness has reported a later one.
    pub fn record_report(&mut self, witness: NodeId, node: NodeId, watermark: Watermark) {
        let is_known = self.direct.get(&node).is_some_and(|known| known.boot.id == watermark.boot.id);
        let is_new = advance(self.reported.entry(node).or_default(), witness, watermark);
        self.generation += u64::from(is_new && !is_known);
    }

    /// What others have seen of `node`.
    pub fn reported(&self, node: NodeId) -> impl Iterator<Item = Watermark> {
        self.reported.get(&node).into_iter().flat_map(BTreeMap::values).copied()
    }

    /// The highest known watermark for each boot id of `node`, direct or forwarded. Newest first, and at most
    /// [`BOOTS_MAX`].
    pub fn all_of(&self, node: NodeId) -> Vec<Watermark> {
        let mut all: Vec<_> = self.reported(node).chain(self.direct.get(&node).copied()).collect();
        all.sort_unstable_by_key(|seen| std::cmp::Reverse(seen.boot));
        all.dedup_by_key(|seen| seen.boot.id);
        all.truncate(BOOTS_MAX);
        all
    }
}

/// Raises the watermark under `node` to `next`, and returns whether its boot id rose. It never lowers one, because
/// a stale copy would then erase the evidence against it.
fn advance(watermarks: &mut BTreeMap<NodeId, Watermark>, node: NodeId, next: Watermark) -> bool {
    let known = watermarks.get(&node).map(|known| known.boot);
    if known < Some(next.boot) {
        watermarks.insert(node, next);
    }
    known.is_none_or(|known| known.id < next.boot.id)
}

#[cfg(test)]
mod tests {
    use super::super::history::Boot;
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn at(id: u64, batch: u64) -> Watermark {
        Watermark { directory: 7, boot: Boot { id, batch }, started: id, displaces: 0 }
    }

    #[test]
    fn a_report_of_a_later_boot_hides_no_earlier_one() {
        let mut seen = Seen::new([(NODE, at(10, 50))].into());
        for (witness, watermark) in [(2, at(20, 5)), (3, at(10, 60)), (2, at(20, 4))] {
            seen.record_report(NodeId(witness), NODE, watermark);
        }
        assert_eq!(seen.all_of(NODE), [at(20, 5), at(10, 60)]);
        assert_eq!(seen.direct[&NODE], at(10, 50));
    }

    #[test]
    fn only_a_new_boot_is_news() {
        let mut seen = Seen::new([(NODE, at(10, 50))].into());
        seen.record_report(NodeId(2), NODE, at(10, 70));
        assert!(!seen.record(NODE, at(10, 60)) && seen.generation == 0);
        seen.record_report(NodeId(2), NODE, at(20, 70));
        assert!(seen.record(NODE, at(30, 70)) && seen.generation == 2);
    }
}
