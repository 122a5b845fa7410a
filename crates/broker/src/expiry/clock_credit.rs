//! How far a partition's clock may advance: by no more than a majority of its voters has measured. Pure.

use std::collections::BTreeMap;

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::ClockReading;
use evenkeel_raft_storage::DEADLINE_MARGIN_MS;

/// After a write, the credits of the round in flight and of the next may hold time from before it.
const CREDIT_MS_MAX: i64 = DEADLINE_MARGIN_MS as i64 / 2;

/// The brokers that have responded in one round.
pub type Readings = BTreeMap<NodeId, ClockReading>;

/// Each broker's last reading, and the time that it has measured and that is not spent.
#[derive(Default)]
pub struct ClockCredit(BTreeMap<NodeId, (ClockReading, i64)>);

impl ClockCredit {
    /// The milliseconds by which the partition's clock may advance. The round must have begun after its last
    /// advance.
    pub fn spend(&mut self, readings: &Readings, quorum: &Quorum) -> u64 {
        let credits = readings.iter().map(|(node, now)| {
            // A broker that has missed a round or restarted begins at 0, and so does one with a slow clock.
            let known = self
                .0
                .get(node)
                .filter(|(last, credit)| last.origin == now.origin && *credit > -CREDIT_MS_MAX);
            let credit = known.map_or(0, |(last, credit)| {
                credit.saturating_add_unsigned(now.elapsed_ms.saturating_sub(last.elapsed_ms))
            });
            (*node, (*now, credit.min(CREDIT_MS_MAX)))
        });
        self.0 = credits.collect();
        let spent = quorum
            .highest_reached(|node| self.0.get(&node).map_or(0, |(_, credit)| *credit))
            .unwrap_or(0)
            .max(0);
        assert!(spent <= CREDIT_MS_MAX, "a larger advance could expire a record early");
        self.0.values_mut().for_each(|(_, credit)| *credit -= spent);
        spent.unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_neither_hastens_nor_delays() {
        for (steps, expected) in [
            (&[250, 250, 250][..], 2_500),
            (&[9_000, 250, 250], 2_500),
            (&[0, 250, 250], 2_500),
            (&[9_000, 250], 2_500),
            (&[250], 0),
            (&[9_000, 9_000, 9_000], 5_000),
        ] {
            let (mut credits, quorum) = (ClockCredit::default(), Quorum::of((0..3).map(NodeId)));
            let round = |round: u64| {
                (0..)
                    .map(NodeId)
                    .zip(steps.iter().map(|step| ClockReading { origin: 1, elapsed_ms: round * step }))
                    .collect()
            };
            assert_eq!(
                (0..=10).map(|number| credits.spend(&round(number), &quorum)).sum::<u64>(),
                expected,
                "{steps:?}"
            );
        }
    }
}
