//! Raft's safety properties for one group, checked against everything that its replicas were seen to do.

use std::collections::BTreeMap;

use evenkeel_broker::Observed;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::{Epoch, NodeId};
use evenkeel_raft_storage::type_config::raft::LogId;

use crate::memberships::{EntryId, Members, Memberships, Nodes, Step};

/// What a replica has made durable, and its peers rely on.
#[derive(Clone, Copy, Debug, Default)]
struct DurableState {
    /// Its last durable entry.
    flushed: EntryId,
    /// Its vote is at most this.
    vote: Option<Epoch>,
}

impl DurableState {
    fn of(seen: &Observed) -> Self {
        // Without a leader it may have voted for anybody in its term.
        let vote = seen.follows.unwrap_or(Epoch { term: seen.term, node: NodeId(u64::MAX) });
        Self { flushed: seen.flushed, vote: Some(vote) }
    }

    /// Whether a log that is durable up to `entry` covers this state. A leader's entries are never durable
    /// without the vote for it.
    fn are_kept_by(&self, entry: EntryId) -> bool {
        entry >= self.flushed && entry.map(|(epoch, _)| epoch) >= self.vote
    }
}

#[derive(Default)]
struct Member {
    /// It has the replica with which it founded the group, even if it was removed before it received an entry.
    has_founding_replica: bool,
    /// As last seen. Kept while the broker is down.
    durable: DurableState,
    /// Its durable state when its disk was last emptied or reverted.
    forgotten: DurableState,
    /// The latest entry that any of its lost disks or deleted replicas had flushed. Leaders rightly counted it then.
    flushed_on_lost_disks: EntryId,
    /// Its applied and committed index in this incarnation of the broker.
    reached: (u64, u64),
    /// Its committed and its newest membership entry in this incarnation.
    memberships: [Option<LogId>; 2],
}

impl Member {
    fn ever_flushed(&self) -> EntryId {
        self.durable.flushed.max(self.flushed_on_lost_disks)
    }
}

pub struct GroupSafety {
    pub memberships: Memberships,
    /// By broker, whether it holds a replica or not.
    members: Vec<Member>,
    /// For each epoch, the incarnation of its broker in which it was led.
    epochs: BTreeMap<Epoch, u64>,
    /// Who first applied each index, and which leader had proposed the entry.
    applied: BTreeMap<u64, (usize, Epoch)>,
    /// The latest entry that any replica considered committed.
    committed: EntryId,
}

impl GroupSafety {
    pub fn new(founders: &[usize], brokers: usize) -> Self {
        let member = |node| Member { has_founding_replica: founders.contains(&node), ..Member::default() };
        let (memberships, members) = (Memberships::new(founders), (0..brokers).map(member).collect());
        Self { memberships, members, epochs: BTreeMap::new(), applied: BTreeMap::new(), committed: None }
    }

    /// Records what a replica has on its disk.
    pub fn record_durable(&mut self, node: usize, seen: &Observed) {
        self.members[node].durable = DurableState::of(seen);
    }

    /// Records an observation of a replica, and checks it against all earlier ones.
    pub fn observe(&mut self, node: usize, seen: &Observed) -> Result<(), String> {
        let &Observed { purged, snapshot, applied, committed, appended, .. } = seen;
        if ![purged, snapshot, applied, committed, appended].is_sorted() {
            return Err(format!(
                "purged {purged} ≤ snapshot {snapshot} ≤ applied {applied} ≤ committed {committed} ≤ appended \
                 {appended} does not hold"
            ));
        }
        let is_founder = self.memberships.is_founder(node) || self.members[node].has_founding_replica;
        if !seen.recovering && appended == 0 && !is_founder {
            return Err("it votes, though its log is empty and it is no founder".into());
        }
        let member = &mut self.members[node];
        member.durable = DurableState::of(seen);
        let (applied_before, committed_before) = std::mem::replace(&mut member.reached, (applied, committed));
        if applied_before > applied || committed_before > committed {
            return Err(format!(
                "applied and committed went back from {applied_before} and {committed_before} to {applied} and \
                 {committed}"
            ));
        }
        // Each founder writes the first entry by itself, and that of a child counts as committed at once.
        if !committed.is_multiple_of(Refounding::INDEX_STEP) {
            self.committed = self.committed.max(seen.committed_of.map(|epoch| (epoch, committed)));
        }
        self.memberships.committed_through(self.committed);
        let Some(epoch) = seen.applied_of.filter(|_| applied > applied_before) else { return Ok(()) };
        let (first, known) = *self.applied.entry(applied).or_insert((node, epoch));
        if known != epoch {
            return Err(format!(
                "at {applied} it applied an entry of {epoch:?}, and broker {first} one of {known:?}"
            ));
        }
        Ok(())
    }

    /// Records the memberships in a replica's log, and returns the new ones. Call it before [`Self::observe`].
    pub fn observe_members(&mut self, node: usize, seen: &Observed) -> Result<Vec<Step>, String> {
        let ids = [*seen.committed_members.log_id(), *seen.members.log_id()];
        if std::mem::replace(&mut self.members[node].memberships, ids) == ids {
            return Ok(Vec::new());
        }
        let mut steps = Vec::new();
        for (stored, is_committed) in [(&seen.committed_members, true), (&seen.members, false)] {
            let Some(members) = Members::of(stored) else { continue };
            steps.extend(self.memberships.observe(members, is_committed)?);
        }
        for Step { before, after } in &steps {
            let lags = |node: &usize| self.members[*node].ever_flushed() < self.memberships.admitted(*node);
            if let Some(node) = after.voters().into_iter().filter(|node| !before.is_voter(*node)).find(lags) {
                return Err(format!(
                    "broker {node} is promoted, and never held the entry that added it: {after}"
                ));
            }
        }
        Ok(steps)
    }

    /// The broker has stopped its replica in order to delete it.
    pub fn removed(&mut self, node: usize) -> Result<(), String> {
        let flushed = self.members[node].durable.flushed;
        self.lose_disk(node);
        self.reset(node);
        let committed = &self.memberships.committed;
        // An earlier copy, as on a volume that has returned, may go.
        let is_current =
            flushed.is_some_and(|(_, index)| index > 0) && flushed >= self.memberships.admitted(node);
        if is_current && committed.is_voter(node) {
            return Err(format!("it deletes its replica, though the group has {committed}"));
        }
        Ok(())
    }

    /// Checks a replica that has just been elected.
    pub fn check_elected(&self, node: usize, seen: &Observed) -> Result<(), String> {
        let (own, committed) = (Members::of(&seen.members).unwrap_or_default(), &self.memberships.committed);
        if !own.is_voter(node) && !Members::of(&seen.committed_members).is_some_and(|own| own.is_voter(node))
        {
            return Err(format!("it is elected, though it is no voter: {own}"));
        }
        if own.voters().is_disjoint(&committed.voters()) {
            return Err(format!(
                "it is elected by {own}, and the group has {committed}: there are two leaders"
            ));
        }
        Ok(())
    }

    /// Records a leadership, and returns whether it is new.
    pub fn leads(&mut self, epoch: Epoch, incarnation: u64) -> Result<bool, String> {
        match self.epochs.insert(epoch, incarnation) {
            Some(known) if known != incarnation => {
                Err(format!("it leads in term {} after a restart, and led in it before", epoch.term))
            }
            known => Ok(known.is_none()),
        }
    }

    /// Whether the broker was seen to lead in a term after `term`.
    pub fn has_led_after(&self, term: u64, node: u64) -> bool {
        self.epochs.keys().any(|epoch| epoch.term > term && epoch.node.0 == node)
    }

    /// Checks that whatever was ever committed is durable on a majority, or was before a disk was lost.
    pub fn check_commit_is_durable(&self) -> Result<(), String> {
        let holds = |node: usize| self.members[node].ever_flushed() >= self.committed;
        if self.memberships.in_force().any(|members| members.has_quorum(holds)) {
            return Ok(());
        }
        let (committed, members) = (self.committed, &self.memberships.committed);
        let flushed: Vec<_> = self.members.iter().map(Member::ever_flushed).collect();
        Err(format!(
            "committed {committed:?} ≤ flushed by a majority of {members} does not hold: {flushed:?}"
        ))
    }

    /// The broker has died. Its next incarnation may have applied less.
    pub fn reset(&mut self, node: usize) {
        let member = &mut self.members[node];
        member.reached = Default::default();
        member.memberships = Default::default();
    }

    /// Whether the replica may safely lose its durable state, because a majority holds that state without it.
    /// Of two replicas the other one is enough, since nothing is decided without it.
    pub fn is_safe_to_revert(&self, node: usize) -> bool {
        let reverted = &self.members[node].durable;
        let keeps =
            |other: &&usize| **other != node && reverted.are_kept_by(self.members[**other].durable.flushed);
        let halves = self.memberships.in_force().flat_map(|members| &members.halves);
        halves.filter(|half| half.contains(&node)).all(|half| {
            let keeping = half.iter().filter(keeps).count();
            2 * keeping > half.len() || (half.len(), keeping) == (2, 1)
        })
    }

    /// Whether nobody else could vouch for the replica, because it is the only voter of a membership or of one
    /// half. A newcomer in a joint membership is dispensable until it leads: the old half has everything.
    pub fn is_indispensable(&self, node: usize) -> bool {
        let is_alone = |half: &Nodes| half.iter().eq([&node]);
        self.memberships.in_force().any(|members| match (&members.halves[..], members.id) {
            ([old, new], Some((appended_in, _))) if is_alone(new) => {
                old.contains(&node) || self.has_led_after(appended_in.term, node as u64)
            }
            (halves, _) => halves.iter().any(is_alone),
        })
    }

    /// The broker's disk was emptied or reverted.
    pub fn lose_disk(&mut self, node: usize) {
        let member = &mut self.members[node];
        member.has_founding_replica = false;
        member.forgotten = std::mem::take(&mut member.durable);
        member.flushed_on_lost_disks = member.flushed_on_lost_disks.max(member.forgotten.flushed);
    }

    /// Whether the replica has regained the durable state that it lost with its disk.
    pub fn has_caught_up(&self, node: usize) -> bool {
        let member = &self.members[node];
        !self.memberships.is_voter(node) || member.forgotten.are_kept_by(member.durable.flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revert_is_safe_only_if_a_majority_keeps_its_state() {
        let epoch = |term| Epoch { term, node: NodeId(0) };
        // The reverted replica has flushed entry 10 of term 2. The others are given as (term, index).
        let table: [(u64, &[_], bool); 9] = [
            (2, &[], false),
            (2, &[(2, 10)], true),
            (2, &[(2, 9)], false),
            (2, &[(2, 10), (3, 8)], true),
            (2, &[(2, 10), (2, 9)], false),
            (3, &[(2, 10), (2, 10)], false),
            (2, &[(2, 10), (2, 10), (2, 9)], false),
            (2, &[(2, 10), (2, 10), (2, 10), (1, 20)], true),
            (2, &[(2, 10), (2, 10), (2, 9), (1, 20)], false),
        ];
        for (vote, others, is_safe) in table {
            let mut group = GroupSafety::new(&(0..=others.len()).collect::<Vec<_>>(), others.len() + 1);
            for (member, &(term, index)) in group.members.iter_mut().zip([(2, 10)].iter().chain(others)) {
                member.durable =
                    DurableState { flushed: Some((epoch(term), index)), vote: Some(epoch(vote)) };
            }
            assert_eq!(group.is_safe_to_revert(0), is_safe, "vote {vote}, others {others:?}");
        }
    }
}
