//! How far a partition's clock may advance: by no more than a majority of its voters has measured. Pure.

use std::collections::BTreeMap;

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::ClockReading;
use evenkeel_raft_storage::DEADLINE_MARGIN_MS;

/// After a write, the tick in flight and the next round's balances may hold time from before it.
const BALANCE_MS_MAX: i64 = DEADLINE_MARGIN_MS as i64 / 2;

/// The brokers that have responded in one round.
pub type Readings = BTreeMap<NodeId, ClockReading>;

/// Each broker's last reading, and the time that it has measured and no tick has spent.
#[derive(Default)]
pub struct Balances(BTreeMap<NodeId, (ClockReading, i64)>);

impl Balances {
    /// The milliseconds of the next tick. The round must have begun after the last tick was applied.
    pub fn spend(&mut self, readings: &Readings, quorum: &Quorum) -> u64 {
        let balances = readings.iter().map(|(node, now)| {
            // A broker that has missed a round or restarted begins at 0, and so does one with a slow clock.
            let known = self
                .0
                .get(node)
                .filter(|(last, balance)| last.origin == now.origin && *balance > -BALANCE_MS_MAX);
            let balance = known.map_or(0, |(last, balance)| {
                balance.saturating_add_unsigned(now.elapsed_ms.saturating_sub(last.elapsed_ms))
            });
            (*node, (*now, balance.min(BALANCE_MS_MAX)))
        });
        self.0 = balances.collect();
        let spent = quorum
            .highest_reached(|node| self.0.get(&node).map_or(0, |(_, balance)| *balance))
            .unwrap_or(0)
            .max(0);
        self.0.values_mut().for_each(|(_, balance)| *balance -= spent);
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
            let (mut balances, quorum) = (Balances::default(), Quorum::of((0..3).map(NodeId)));
            let round = |round: u64| {
                (0..)
                    .map(NodeId)
                    .zip(steps.iter().map(|step| ClockReading { origin: 1, elapsed_ms: round * step }))
                    .collect()
            };
            assert_eq!(
                (0..=10).map(|number| balances.spend(&round(number), &quorum)).sum::<u64>(),
                expected,
                "{steps:?}"
            );
        }
    }
}
