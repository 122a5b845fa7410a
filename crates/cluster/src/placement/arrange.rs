//! Decides which brokers hold each group, with as few copies as possible.

use std::cmp::Reverse;

use super::draft::Draft;
use super::level::{Shares, level};

/// No broker can take a replica that this group needs.
pub(super) struct Unplaced {
    pub group: usize,
}

impl Draft {
    /// Gives every group `size` replicas, all on brokers that stay. Copies only what is missing.
    pub(super) fn resize(&mut self, size: usize) -> Result<(), Unplaced> {
        let mut largest_first: Vec<usize> = (0..self.groups.len()).collect();
        largest_first.sort_by_key(|group| Reverse(self.groups[*group].bytes));
        for group in largest_first {
            while self.groups[group].now.len() > size {
                self.remove(group, self.most_dispensable(group));
            }
            for slot in 0..size {
                let holder = self.groups[group].now.get(slot).map(|broker| &self.brokers[*broker]);
                match holder.map(|holder| (holder.stays, holder.successor)) {
                    Some((true, _)) => {}
                    Some((false, successor)) => {
                        let broker = self.best_newcomer(group, successor).ok_or(Unplaced { group })?;
                        self.replace(group, slot, broker);
                    }
                    None => {
                        let broker = self.best_newcomer(group, None).ok_or(Unplaced { group })?;
                        self.insert(group, slot, broker);
                    }
                }
            }
        }
        Ok(())
    }

    fn most_dispensable(&self, group: usize) -> usize {
        let entry = &self.groups[group];
        let dispensability = |slot: &usize| {
            let broker = entry.now[*slot];
            let is_dead = entry.inactive.contains(&broker);
            let may_go = !entry.is_chosen_leader(broker);
            (!self.brokers[broker].stays, is_dead, self.crowd(group, broker), may_go, self.loads[broker])
        };
        (0..entry.now.len()).max_by_key(dispensability).unwrap_or(0)
    }

    fn best_newcomer(&mut self, group: usize, successor: Option<usize>) -> Option<usize> {
        if let Some(successor) = successor.filter(|broker| self.can_take(group, *broker)) {
            return Some(successor);
        }
        let candidates = self.dice.rotation(self.brokers.len());
        let best = candidates
            .filter(|broker| self.can_take(group, *broker))
            .min_by_key(|broker| (self.crowd(group, *broker), self.loads[*broker]))?;
        let crowd = self.crowd(group, best);
        if crowd > 0 {
            let is_better = |broker: &usize| {
                !self.groups[group].now.contains(broker) && self.crowd(group, *broker) < crowd
            };
            let better = self.members().find(is_better);
            self.groups[group].passed_over = better;
        }
        Some(best)
    }

    /// Moves replicas until no zone has two more of a group than another that could take one.
    pub(super) fn spread_over_zones(&mut self) {
        for group in 0..self.groups.len() {
            while let Some((slot, to)) = self.move_to_emptier_zone(group) {
                self.replace(group, slot, to);
            }
        }
    }

    fn move_to_emptier_zone(&mut self, group: usize) -> Option<(usize, usize)> {
        let slot = self.most_crowded(group);
        let crowd = self.crowd(group, self.groups[group].now[slot]);
        if crowd < 2 {
            return None;
        }
        let candidates = self.dice.rotation(self.brokers.len());
        let to = candidates
            .filter(|broker| self.can_take(group, *broker) && self.crowd(group, *broker) + 2 <= crowd)
            .min_by_key(|broker| (self.crowd(group, *broker), self.loads[*broker]))?;
        Some((slot, to))
    }

    fn most_crowded(&self, group: usize) -> usize {
        let entry = &self.groups[group];
        let crowding = |slot: &usize| {
            let broker = entry.now[*slot];
            let may_go = !entry.is_chosen_leader(broker);
            (self.crowd(group, broker), entry.inactive.contains(&broker), may_go, self.loads[broker])
        };
        (0..entry.now.len()).max_by_key(crowding).unwrap_or(0)
    }

    /// Evens out the numbers of replicas. Unless it `may_copy`, it only redirects copies that are planned
    /// anyway, and chooses other replicas to drop.
    pub(super) fn even_out(&mut self, may_copy: bool) {
        let mut held = vec![Vec::new(); self.brokers.len()];
        for (index, group) in self.groups.iter().enumerate() {
            group.now.iter().for_each(|broker| held[*broker].push(index));
        }
        let brokers = self.members().filter(|broker| self.brokers[*broker].is_up).collect();
        level(&mut Replicas { draft: self, held, may_copy }, brokers);
    }
}

struct Replicas<'a> {
    draft: &'a mut Draft,
    /// The groups of each broker.
    held: Vec<Vec<usize>>,
    may_copy: bool,
}

impl Shares for Replicas<'_> {
    fn count(&self, broker: usize) -> usize {
        self.draft.loads[broker]
    }

    fn find(&mut self, from: usize, to: usize, used: &[usize]) -> Option<usize> {
        let held = &self.held[from];
        self.draft.dice.rotation(held.len()).map(|at| held[at]).find(|group| {
            (self.may_copy || self.draft.groups[*group].extra_copies(from, to) <= 0)
                && !self.draft.groups[*group].is_chosen_leader(from)
                && self.draft.can_move(*group, from, to)
                && !used.contains(group)
        })
    }

    fn pass(&mut self, group: usize, from: usize, to: usize) {
        let slot = self.draft.groups[group].slot_of(from).expect("`find` chose among the groups of `from`");
        self.draft.replace(group, slot, to);
        self.held[from].retain(|held| *held != group);
        self.held[to].push(group);
    }
}
