//! Which brokers a round of clock readings asks. Pure.
//!
//! A round waits for all that it asks, and a long round loses time. So it leaves out distant brokers that no majority
//! needs. Ending it with the first majority would not do: credit accrues only to those that respond in every round.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;

/// Brokers that are this much farther are asked too, so that jitter does not change the choice.
const MARGIN: Duration = Duration::from_millis(200);

/// The longest round trip of a broker to ask for this quorum. `responsive` has the round trips of this broker, and of
/// the connected ones that have not missed the last round.
pub fn reach(quorum: &Quorum, responsive: &BTreeMap<NodeId, Duration>) -> Duration {
    let needed =
        quorum.highest_reached(|node| Reverse(responsive.get(&node).copied().unwrap_or(Duration::MAX)));
    needed.map_or(Duration::MAX, |Reverse(needed)| needed.saturating_add(MARGIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_broker_is_asked_only_if_a_majority_needs_it() {
        let ms = Duration::from_millis;
        for (round_trips, is_asked) in
            [(&[0, 1, 600][..], false), (&[0, 599, 600], true), (&[0, 600], true), (&[0], true)]
        {
            let responsive = (0..).map(NodeId).zip(round_trips.iter().copied().map(ms)).collect();
            let reach = reach(&Quorum::of((0..3).map(NodeId)), &responsive);
            assert_eq!(reach >= ms(600), is_asked, "{round_trips:?}");
        }
    }
}
