//! The peers' watermarks, as this broker has seen them and as others report them. Pure.
//!
//! Reports stay apart from each other, because a later boot proves nothing about an earlier one: it may be a copy's.

use std::collections::BTreeMap;

use evenkeel_protocol::NodeId;

use super::history::{BOOTS_MAX, Watermark};

#[derive(Default)]
pub struct Seen {
    /// From each peer's own node heartbeats. Only these are stored.
    pub direct: BTreeMap<NodeId, Watermark>,
    /// For each peer, the last report of each other one.
    reported: BTreeMap<NodeId, BTreeMap<NodeId, Watermark>>,
    /// Rises with each new boot.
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

    /// The same for what `witness` has seen of `node`.
    pub fn record_report(&mut self, witness: NodeId, node: NodeId, watermark: Watermark) {
        let is_known = self.direct.get(&node).is_some_and(|known| known.boot.id == watermark.boot.id);
        let is_new = advance(self.reported.entry(node).or_default(), witness, watermark);
        self.generation += u64::from(is_new && !is_known);
    }

    /// What others have seen of `node`.
    pub fn reported(&self, node: NodeId) -> impl Iterator<Item = Watermark> {
        self.reported.get(&node).into_iter().flat_map(BTreeMap::values).copied()
    }

    /// The furthest watermark of each boot of `node` that anybody has seen last, newest first.
    pub fn all_of(&self, node: NodeId) -> Vec<Watermark> {
        let mut all: Vec<_> = self.reported(node).chain(self.direct.get(&node).copied()).collect();
        all.sort_unstable_by_key(|seen| std::cmp::Reverse(seen.boot));
        all.dedup_by_key(|seen| seen.boot.id);
        all.truncate(BOOTS_MAX);
        all
    }
}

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
