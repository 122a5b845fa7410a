//! Which of the waiting connections sends next. Pure.
//!
//! Those with a small request and those with a large one each take turns among themselves, and the two groups get
//! equal parts of the broker. In a single round, a small request would wait for a large one of every connection.

use std::collections::VecDeque;

/// The highest cost of a small request.
const SMALL_MAX: usize = 4;

/// Connections by their ids, each with the cost of its next request.
#[derive(Default)]
pub(super) struct Turns {
    small: VecDeque<(u64, usize)>,
    large: VecDeque<(u64, usize)>,
    /// How much small requests may still cost before the next large one.
    owed_to_small: usize,
}

impl Turns {
    pub(super) fn count(&self) -> usize {
        self.small.len() + self.large.len()
    }

    pub(super) fn push(&mut self, id: u64, cost: usize) {
        let group = if cost <= SMALL_MAX { &mut self.small } else { &mut self.large };
        group.push_back((id, cost));
    }

    pub(super) fn pop(&mut self) -> Option<u64> {
        if (self.owed_to_small == 0 || self.small.is_empty())
            && let Some((id, cost)) = self.large.pop_front()
        {
            self.owed_to_small = cost;
            return Some(id);
        }
        let (id, cost) = self.small.pop_front()?;
        self.owed_to_small = self.owed_to_small.saturating_sub(cost);
        Some(id)
    }

    pub(super) fn retain(&mut self, mut keeps: impl FnMut(&u64) -> bool) {
        self.small.retain(|(id, _)| keeps(id));
        self.large.retain(|(id, _)| keeps(id));
    }
}
