//! Chooses priorities: even preferred leaders first, and then even heirs.
//!
//! Leaders are evened out exactly. Heirs depend on which brokers share groups, so a local search also redirects
//! the copies that are planned anyway. It never adds a copy, and never makes zones, replicas or leaders less
//! even. It ends when the heirs are even, or after a bounded number of attempts.

use super::draft::Draft;
use super::leaders::{Edit, Leaders};
use super::level::level;

const ATTEMPTS_PER_GROUP: usize = 2_000;
const ATTEMPTS_MAX: usize = 300_000;
/// The weight of `heir_squares` against churn. Its smallest step is 2.
const HEIR_WEIGHT: usize = 8;
/// How many further groups an attempt may reorder, to make the leaders even again.
const REPAIRS_MAX: usize = 3;
/// How many groups an attempt examines when it needs a second one.
const SCAN_MAX: usize = 48;

impl Draft {
    pub(super) fn choose_priorities(&mut self) {
        self.keep_hand_rankings();
        self.rank_by_zone();
        if self.groups.iter().all(|group| group.is_hand_ranked) {
            return;
        }
        let members: Vec<usize> = self.members().collect();
        let mut leaders = Leaders::of(self);
        level(&mut leaders, members.clone());
        let (start, worst) = (leaders.draft.slots(), leaders.worst_inheritance());
        let was_settled = leaders.draft.groups.iter().all(|group| group.now == group.before);
        let best = Search::new(leaders, members).run();
        self.set_slots(&best);
        // Otherwise a repeated request would go on finding small improvements.
        if was_settled && Leaders::of(self).worst_inheritance() >= worst {
            self.set_slots(&start);
        }
    }

    fn slots(&self) -> Vec<usize> {
        self.groups.iter().flat_map(|group| &group.now).copied().collect()
    }

    /// Leaves loads and capacities as they are: nothing is placed afterwards.
    fn set_slots(&mut self, slots: &[usize]) {
        let all = self.groups.iter_mut().flat_map(|group| &mut group.now);
        all.zip(slots).for_each(|(slot, broker)| *slot = *broker);
    }
}

struct Search<'a> {
    leaders: Leaders<'a>,
    members: Vec<usize>,
    /// The groups that have had a copy or a removal planned.
    moved: Vec<usize>,
    is_moved: Vec<bool>,
    /// What undoes the running attempt.
    undo: Vec<Edit>,
    /// The brokers that lead one more group, and one fewer, than before the attempt.
    gained: Vec<usize>,
    lost: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(leaders: Leaders<'a>, members: Vec<usize>) -> Self {
        let is_moved: Vec<bool> = leaders.draft.groups.iter().map(|group| group.has_moved()).collect();
        let moved = (0..is_moved.len()).filter(|group| is_moved[*group]).collect();
        Self { leaders, members, moved, is_moved, undo: Vec::new(), gained: Vec::new(), lost: Vec::new() }
    }

    fn cost(&self) -> usize {
        HEIR_WEIGHT * self.leaders.heir_squares + self.leaders.churn
    }

    fn roll(&mut self, sides: usize) -> usize {
        self.leaders.draft.dice.below(sides)
    }

    /// Returns the slots of the best layout that it saw.
    fn run(mut self) -> Vec<usize> {
        let groups = self.is_moved.len();
        let heir_squares_min = self.leaders.heir_squares_min();
        let mut best = (self.cost(), self.leaders.draft.slots());
        for _ in 0..(groups * ATTEMPTS_PER_GROUP).min(ATTEMPTS_MAX) {
            if self.leaders.heir_squares <= heir_squares_min {
                return self.leaders.draft.slots();
            }
            let (cost, leader_squares) = (self.cost(), self.leaders.leader_squares);
            self.attempt(leader_squares);
            let rise = self.cost().saturating_sub(cost);
            if self.leaders.leader_squares > leader_squares || !self.tolerates(rise, groups) {
                self.revert();
            } else if rise > 0 && cost < best.0 {
                let redo = self.revert();
                best = (cost, self.leaders.draft.slots());
                redo.into_iter().rev().for_each(|edit| self.edit(edit));
            }
            self.undo.clear();
            self.gained.clear();
            self.lost.clear();
        }
        if self.cost() < best.0 { self.leaders.draft.slots() } else { best.1 }
    }

    /// A step back now and then leaves a local minimum. The more groups there are, the longer it takes until
    /// one is made good, so the rarer it has to be.
    fn tolerates(&mut self, rise: usize, groups: usize) -> bool {
        match rise / HEIR_WEIGHT {
            0 if rise == 0 => true,
            0 => self.roll(2 + groups / 32) == 0,
            1 | 2 => self.roll(32 + 4 * groups) == 0,
            _ => false,
        }
    }

    /// Returns the edits that it undid, last first.
    fn revert(&mut self) -> Vec<Edit> {
        self.undo.drain(..).rev().map(|edit| self.leaders.apply(edit)).collect()
    }

    fn edit(&mut self, edit: Edit) {
        let before = self.leaders.draft.groups[edit.group()].now[0];
        self.undo.push(self.leaders.apply(edit));
        let after = self.leaders.draft.groups[edit.group()].now[0];
        if before != after {
            note(before, &mut self.lost, &mut self.gained);
            note(after, &mut self.gained, &mut self.lost);
        }
    }

    fn attempt(&mut self, leader_squares: usize) {
        match self.roll(4) {
            0 => self.reorder(1),
            2 | 3 if !self.moved.is_empty() => self.redirect(),
            _ => self.reorder(0),
        }
        for _ in 0..REPAIRS_MAX {
            if self.leaders.leader_squares <= leader_squares {
                break;
            }
            self.pass_leadership_on();
        }
    }

    /// Gives `slot` of some group to one of its lower replicas.
    fn reorder(&mut self, slot: usize) {
        let group = self.roll(self.is_moved.len());
        let lower = self.leaders.draft.groups[group].now.len().saturating_sub(slot + 1);
        let other = slot + 1 + self.roll(lower);
        let draft = &*self.leaders.draft;
        let rank = |slot: usize| draft.brokers[draft.groups[group].now[slot]].rank;
        if lower > 0 && rank(slot) == rank(other) && !draft.groups[group].is_hand_ranked {
            self.edit(Edit::Reorder { group, slots: (slot, other) });
        }
    }

    /// Lets a broker that has gained a group give up another: to one that has lost one, if possible.
    fn pass_leadership_on(&mut self) {
        let Some(&from) = self.gained.last() else { return };
        let order = self.leaders.draft.dice.rotation(self.leaders.led[from].len());
        let last_edited = self.undo.last().map(|edit| edit.group());
        let groups = order.map(|at| self.leaders.led[from][at]).filter(|group| Some(*group) != last_edited);
        let (mut first, mut closing) = (None, None);
        for group in groups.take(SCAN_MAX) {
            first = first.or(Some(group));
            closing = self.lost.iter().find_map(|to| Some((group, self.leaders.rival_slot(group, *to)?)));
            if closing.is_some() {
                break;
            }
        }
        let choice = closing.or_else(|| {
            let group = first?;
            let slot = 1 + self.roll(self.leaders.draft.groups[group].now.len() - 1);
            let to = *self.leaders.draft.groups[group].now.get(slot)?;
            Some((group, self.leaders.rival_slot(group, to)?))
        });
        if let Some((group, slot)) = choice {
            self.edit(Edit::Reorder { group, slots: (0, slot) });
        }
    }

    /// Puts a replica of a group that changes anyway on another broker, which gives one back if it has to.
    fn redirect(&mut self) {
        let draft = &mut *self.leaders.draft;
        let group = self.moved[draft.dice.below(self.moved.len())];
        let entry = &draft.groups[group];
        let slot = draft.dice.below(entry.now.len());
        let candidates = if draft.dice.below(2) == 0 { &entry.before } else { &self.members };
        let (from, to) = (entry.now[slot], candidates[draft.dice.below(candidates.len())]);
        let extra = entry.extra_copies(from, to);
        let (giver, taker) = (&draft.brokers[from], &draft.brokers[to]);
        let are_alike = giver.rank == taker.rank && giver.is_up && taker.is_up;
        if extra > 0 || entry.is_hand_ranked || !are_alike || !draft.can_move(group, from, to) {
            return;
        }
        if draft.loads[from] > draft.loads[to] && draft.dice.below(2) == 0 {
            return self.edit(Edit::Replace { group, slot, broker: to });
        }
        let back = draft.dice.rotation(draft.groups.len()).take(SCAN_MAX).find_map(|other| {
            let slot = draft.groups[other].slot_of(to).filter(|_| !draft.groups[other].is_hand_ranked)?;
            let is_free = extra + draft.groups[other].extra_copies(to, from) <= 0;
            (is_free && draft.can_move(other, to, from)).then_some((other, slot))
        });
        let Some((other, other_slot)) = back else { return };
        self.edit(Edit::Replace { group, slot, broker: to });
        self.edit(Edit::Replace { group: other, slot: other_slot, broker: from });
        if !std::mem::replace(&mut self.is_moved[other], true) {
            self.moved.push(other);
        }
    }
}

/// Adds `broker` to `list`, unless that cancels an entry of the opposite list.
fn note(broker: usize, list: &mut Vec<usize>, opposite: &mut Vec<usize>) {
    match opposite.iter().position(|other| *other == broker) {
        Some(at) => _ = opposite.swap_remove(at),
        None => list.push(broker),
    }
}
