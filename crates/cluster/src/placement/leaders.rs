//! Counts preferred leaders and their heirs while a draft is edited.
//!
//! A group's *heir* is its second replica, which leads when the preferred leader fails.

use super::draft::{Draft, Group};
use super::level::Shares;

/// A change of one group that keeps its size.
#[derive(Clone, Copy)]
pub(super) enum Edit {
    /// Two replicas exchange their priorities.
    Reorder { group: usize, slots: (usize, usize) },
    /// Another broker takes a replica.
    Replace { group: usize, slot: usize, broker: usize },
}

impl Edit {
    pub(super) fn group(self) -> usize {
        let (Self::Reorder { group, .. } | Self::Replace { group, .. }) = self;
        group
    }
}

pub(super) struct Leaders<'a> {
    pub draft: &'a mut Draft,
    /// The groups that each broker leads.
    pub led: Vec<Vec<usize>>,
    /// Where each group is in its leader's list.
    places: Vec<usize>,
    /// How many groups a broker (the second index) inherits from another (the first).
    heirs: Vec<Vec<usize>>,
    /// The sum of the squared lengths of `led`, which is lowest when they are even.
    pub leader_squares: usize,
    /// The same of `heirs`.
    pub heir_squares: usize,
    /// How far the priorities are from those in the map.
    pub churn: usize,
}

/// A new preferred leader costs a leader transfer; a new heir only a write of the map.
fn churn_of(group: &Group) -> usize {
    let differs = |slot: usize| usize::from(group.now.get(slot) != group.before.get(slot));
    2 * differs(0) + differs(1)
}

impl<'a> Leaders<'a> {
    pub(super) fn of(draft: &'a mut Draft) -> Self {
        let (brokers, groups) = (draft.brokers.len(), draft.groups.len());
        let mut leaders = Self {
            draft,
            led: vec![Vec::new(); brokers],
            places: vec![0; groups],
            heirs: vec![vec![0; brokers]; brokers],
            leader_squares: 0,
            heir_squares: 0,
            churn: 0,
        };
        (0..groups).for_each(|group| leaders.count_in(group));
        leaders
    }

    /// Returns the edit that undoes it.
    pub(super) fn apply(&mut self, edit: Edit) -> Edit {
        self.count_out(edit.group());
        let undo = match edit {
            Edit::Reorder { group, slots } => {
                self.draft.groups[group].now.swap(slots.0, slots.1);
                edit
            }
            Edit::Replace { group, slot, broker } => {
                let previous = self.draft.groups[group].now[slot];
                self.draft.replace(group, slot, broker);
                Edit::Replace { group, slot, broker: previous }
            }
        };
        self.count_in(edit.group());
        undo
    }

    fn count_in(&mut self, index: usize) {
        let group = &self.draft.groups[index];
        let led = &mut self.led[group.now[0]];
        self.leader_squares += 2 * led.len() + 1;
        self.places[index] = led.len();
        led.push(index);
        if let [leader, heir, ..] = group.now[..] {
            self.heir_squares += 2 * self.heirs[leader][heir] + 1;
            self.heirs[leader][heir] += 1;
        }
        self.churn += churn_of(group);
    }

    fn count_out(&mut self, index: usize) {
        let group = &self.draft.groups[index];
        let (led, place) = (&mut self.led[group.now[0]], self.places[index]);
        led.swap_remove(place);
        if let Some(moved) = led.get(place) {
            self.places[*moved] = place;
        }
        self.leader_squares -= 2 * led.len() + 1;
        if let [leader, heir, ..] = group.now[..] {
            self.heirs[leader][heir] -= 1;
            self.heir_squares -= 2 * self.heirs[leader][heir] + 1;
        }
        self.churn -= churn_of(group);
    }

    /// The slot of `broker` in the group, if its zone allows it to lead as well as the leader's does, and no
    /// operator has ranked the group.
    pub(super) fn rival_slot(&self, group: usize, broker: usize) -> Option<usize> {
        let (group, brokers) = (&self.draft.groups[group], &self.draft.brokers);
        let may_lead = !group.is_hand_ranked && brokers[broker].rank == brokers[group.now[0]].rank;
        group.slot_of(broker).filter(|slot| *slot > 0 && may_lead)
    }

    /// What `heir_squares` is when each broker's groups go evenly to all others.
    pub(super) fn heir_squares_min(&self) -> usize {
        let others = self.draft.members().count().saturating_sub(1).max(1);
        let squares = |led: &Vec<usize>| {
            let (each, rest) = (led.len() / others, led.len() % others);
            others * each * each + rest * (2 * each + 1)
        };
        self.led.iter().map(squares).sum()
    }

    /// The largest difference between what two survivors inherit from one broker.
    pub(super) fn worst_inheritance(&self) -> usize {
        let difference = |failed: usize| {
            let survivors = self.draft.members().filter(|broker| *broker != failed);
            let shares: Vec<usize> = survivors.map(|broker| self.heirs[failed][broker]).collect();
            Some(shares.iter().max()? - shares.iter().min()?)
        };
        self.draft.members().filter_map(difference).max().unwrap_or(0)
    }
}

impl Shares for Leaders<'_> {
    fn count(&self, broker: usize) -> usize {
        self.led[broker].len()
    }

    fn find(&mut self, from: usize, to: usize, used: &[usize]) -> Option<usize> {
        let groups = self.led[from].iter().copied();
        let possible = groups.filter(|group| self.rival_slot(*group, to).is_some() && !used.contains(group));
        // A group whose leader changes anyway costs no further transfer.
        possible.min_by_key(|group| self.draft.groups[*group].before[0] == from)
    }

    fn pass(&mut self, group: usize, _from: usize, to: usize) {
        let slot = self.rival_slot(group, to).expect("`find` chose a group that `to` can lead");
        self.apply(Edit::Reorder { group, slots: (0, slot) });
    }
}
