//! Which gateway a client's calls begin at. Pure, apart from its random numbers. Times count from when the client was made.
//!
//! A client keeps one gateway, since writes that arrive together share a round of Raft. Each client has its own random
//! order and uses the first gateway that serves, so clients spread evenly, also after a gateway has failed or returned.

use std::time::Duration;

use rand::seq::SliceRandom;

/// For this long, a gateway that has failed is tried only after all others.
const AVOID_FOR: Duration = Duration::from_secs(5);
/// A gateway works for at least this long after a call has succeeded there. A refusal can take less time than a success.
const WORKS_FOR: Duration = Duration::from_millis(200);
const REVIEW_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// With one address, one review in so many replaces the connection.
const REVIEWS_PER_CONNECTION: u64 = 20;
/// After each return that does not last, twice as many intervals pass before the next, up to this.
const INTERVALS_PER_RETURN_MAX: u64 = 16;

/// The time until the next review, and the greatest age of a stream.
pub(crate) fn review_interval() -> Duration {
    REVIEW_INTERVAL_MIN.mul_f64(rand::random_range(1.0..2.0))
}

/// Gateways are the indexes of their addresses.
#[derive(Debug)]
pub(crate) struct Choice {
    /// Best first.
    order: Vec<usize>,
    current: usize,
    avoided_until: Vec<Duration>,
    succeeded_at: Vec<Option<Duration>>,
    review_at: Duration,
    reviews: u64,
    /// Where the last review has taken the client.
    returned_to: Option<usize>,
    intervals_per_return: u64,
    /// The number of the first review that may return.
    returns_from: u64,
}

impl Choice {
    pub(crate) fn among(gateways: usize) -> Self {
        let mut order: Vec<usize> = (0..gateways).collect();
        order.shuffle(&mut rand::rng());
        Self {
            current: order[0],
            order,
            avoided_until: vec![Duration::ZERO; gateways],
            succeeded_at: vec![None; gateways],
            review_at: review_interval(),
            reviews: 0,
            returned_to: None,
            intervals_per_return: 1,
            returns_from: 0,
        }
    }

    /// Where a call begins.
    pub(crate) fn current(&mut self, now: Duration) -> usize {
        self.current = self.preferred_from(self.current, now);
        self.current
    }

    /// The first gateway from `start` on that is not avoided.
    pub(crate) fn preferred_from(&self, start: usize, now: Duration) -> usize {
        let mut cycle = self.cycle_from(start).take(self.order.len());
        cycle.find(|gateway| self.avoided_until[*gateway] <= now).unwrap_or(start)
    }

    /// The gateway that is tried after this one. It is another, unless there is only one.
    pub(crate) fn next(&self, gateway: usize, now: Duration) -> usize {
        let successor = self.after(gateway, 1);
        Some(self.preferred_from(successor, now)).filter(|next| *next != gateway).unwrap_or(successor)
    }

    /// The gateway that comes so many after this one in the order, whether or not it is avoided.
    pub(crate) fn after(&self, gateway: usize, steps: usize) -> usize {
        self.cycle_from(gateway).nth(steps).unwrap_or(gateway)
    }

    pub(crate) fn after_current(&self, steps: usize) -> usize {
        self.after(self.current, steps)
    }

    /// How many steps this gateway comes after the current one.
    pub(crate) fn offset_of(&self, gateway: usize) -> usize {
        self.cycle_from(self.current).take(self.order.len()).position(|other| other == gateway).unwrap_or(0)
    }

    fn cycle_from(&self, start: usize) -> impl Iterator<Item = usize> {
        self.order.iter().copied().cycle().skip_while(move |gateway| *gateway != start)
    }

    /// Of many calls that leave a gateway together, only the first moves the client.
    pub(crate) fn switch(&mut self, from: usize, to: usize) {
        if self.current == from {
            self.current = to;
        }
    }

    pub(crate) fn avoid(&mut self, gateway: usize, now: Duration) {
        self.avoided_until[gateway] = now + AVOID_FOR;
    }

    /// Leaves a gateway unless other calls succeed there. In that case, the attempt's partition is the likely cause.
    /// Returns whether it does.
    pub(crate) fn attempt_failed(&mut self, gateway: usize, began: Duration, now: Duration) -> bool {
        let since = began.min(now.saturating_sub(WORKS_FOR));
        let leaves = self.succeeded_at[gateway].is_none_or(|at| at < since);
        if leaves {
            self.avoid(gateway, now);
            self.switch(gateway, self.next(gateway, now));
        }
        leaves
    }

    /// Follows a call that began at `first`, and had to go on to another gateway.
    pub(crate) fn succeeded(&mut self, first: usize, gateway: usize, now: Duration) {
        self.succeeded_at[gateway] = Some(now);
        self.avoided_until[gateway] = Duration::ZERO;
        self.switch(first, gateway);
    }

    /// The gateways to which a new connection is due, best first. The first that serves is to be [chosen](Self::choose).
    pub(crate) fn due_for_review(&mut self, now: Duration) -> Vec<usize> {
        if now < self.review_at {
            return Vec::new();
        }
        self.review_at = now + review_interval();
        self.reviews += 1;
        // A gateway may pass the review and yet fail calls, so each return to it costs some.
        if let Some(gateway) = self.returned_to.take() {
            let doubled = INTERVALS_PER_RETURN_MAX.min(2 * self.intervals_per_return);
            self.intervals_per_return = if gateway == self.current { 1 } else { doubled };
            self.returns_from = self.reviews - 1 + self.intervals_per_return;
        }
        if self.reviews < self.returns_from {
            return Vec::new();
        }
        if self.order.len() == 1 && self.reviews.is_multiple_of(REVIEWS_PER_CONNECTION) {
            return self.order.clone();
        }
        self.order.iter().copied().take_while(|gateway| *gateway != self.current).collect()
    }

    pub(crate) fn choose(&mut self, gateway: usize) {
        self.adopt(gateway);
        self.returned_to = Some(gateway);
    }

    /// Makes a gateway the current one, because it has just responded.
    pub(crate) fn adopt(&mut self, gateway: usize) {
        self.avoided_until[gateway] = Duration::ZERO;
        self.current = gateway;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const NOW: Duration = Duration::from_secs(3_600);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn clients_differ_in_their_gateway_and_its_successor() {
        let first_two = |choice: Choice| (choice.current, choice.next(choice.current, NOW));
        assert_eq!((0..200).map(|_| first_two(Choice::among(3))).collect::<BTreeSet<_>>().len(), 6);
    }

    #[test]
    fn a_gateway_is_left_only_if_nothing_succeeds_there() {
        for (case, succeeded_ago, took, is_left) in [
            ("a slow failure beside successes", 1_000, 2_000, false),
            ("a slow failure alone", 3_000, 2_000, true),
            ("a quick failure beside successes", 100, 1, false),
            ("a quick failure alone", 400, 1, true),
        ] {
            let mut choice = Choice::among(3);
            let first = choice.current;
            choice.succeeded(first, first, NOW - ms(succeeded_ago));
            choice.attempt_failed(first, NOW - ms(took), NOW);
            assert_eq!(choice.current(NOW) != first, is_left, "{case}");
        }
    }

    #[test]
    fn late_results_move_nothing() {
        let mut choice = Choice::among(3);
        let [first, second, third] = choice.order[..].try_into().unwrap();
        choice.succeeded(first, third, NOW);
        choice.succeeded(first, second, NOW);
        choice.attempt_failed(first, NOW, NOW);
        choice.succeeded(first, first, NOW);
        assert_eq!(choice.current(NOW), third);
    }

    #[test]
    fn offsets_count_from_the_current_gateway() {
        let mut choice = Choice::among(3);
        let [first, second, third] = choice.order[..].try_into().unwrap();
        choice.adopt(second);
        assert_eq!([0, 1, 2].map(|steps| choice.after_current(steps)), [second, third, first]);
        assert_eq!([second, third, first].map(|gateway| choice.offset_of(gateway)), [0, 1, 2]);
    }

    #[test]
    fn a_failed_gateway_is_avoided_until_it_responds() {
        let mut choice = Choice::among(3);
        let [first, second, third] = choice.order[..].try_into().unwrap();
        choice.attempt_failed(first, NOW, NOW);
        assert_eq!(choice.next(third, NOW), second);
        choice.succeeded(first, first, NOW);
        assert_eq!(choice.next(third, NOW), first);
        (0..3).for_each(|gateway| choice.avoid(gateway, NOW));
        assert_eq!(choice.next(third, NOW), first, "if all have failed, all are used again");
    }

    #[test]
    fn a_review_tries_the_gateways_before_the_current_one() {
        let mut choice = Choice::among(3);
        let [first, second, third] = choice.order[..].try_into().unwrap();
        assert_eq!(choice.due_for_review(NOW), [0; 0]);
        choice.switch(first, third);
        assert_eq!(choice.due_for_review(NOW + ms(9_999)), [0; 0]);
        assert_eq!(choice.due_for_review(NOW + ms(20_000)), [first, second]);
    }

    #[test]
    fn returns_that_do_not_last_become_rare() {
        let mut choice = Choice::among(2);
        let [first, second] = choice.order[..].try_into().unwrap();
        choice.switch(first, second);
        let mut returns = Vec::new();
        for review in 1..=68 {
            if choice.due_for_review(review * ms(20_000)) == [first] {
                returns.push(review);
                choice.choose(first);
            }
            if review != 63 {
                choice.switch(first, second);
            }
        }
        assert_eq!(returns, [1, 3, 7, 15, 31, 47, 63, 65, 67]);
    }

    #[test]
    fn one_address_gets_a_new_connection_every_few_minutes() {
        let mut choice = Choice::among(1);
        let due = (0..).find(|seconds| !choice.due_for_review(Duration::from_secs(*seconds)).is_empty());
        assert!((200..=420).contains(&due.unwrap()), "{due:?}");
    }
}
