//! Raft's safety properties for one group, checked against everything that its replicas were seen to do.

use std::collections::BTreeMap;

use evenkeel_broker::Observed;
use evenkeel_protocol::{Epoch, NodeId};

/// The leader that proposed an entry, and the entry's index. Ordered as Raft orders logs: a replica with a
/// later entry has all committed ones before it.
type EntryId = Option<(Epoch, u64)>;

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
    /// As last seen. Kept while the broker is down.
    durable: DurableState,
    /// Its durable state when its disk was last emptied or reverted.
    forgotten: DurableState,
    /// The latest entry that any of its lost disks had flushed. Leaders rightly counted it then.
    flushed_on_lost_disks: EntryId,
    /// Its applied and committed index in this incarnation of the broker.
    reached: (u64, u64),
}

pub struct GroupSafety {
    members: BTreeMap<usize, Member>,
    /// For each epoch, the incarnation of its broker in which it was led.
    epochs: BTreeMap<Epoch, u64>,
    /// Who first applied each index, and which leader had proposed the entry.
    applied: BTreeMap<u64, (usize, Epoch)>,
    /// The latest entry that any replica considered committed.
    committed: EntryId,
}

impl GroupSafety {
    pub fn new(members: &[usize]) -> Self {
        let members = members.iter().map(|node| (*node, Member::default())).collect();
        Self { members, epochs: BTreeMap::new(), applied: BTreeMap::new(), committed: None }
    }

    /// Records what a replica has on its disk.
    pub fn record_durable(&mut self, node: usize, seen: &Observed) {
        if let Some(member) = self.members.get_mut(&node) {
            member.durable = DurableState::of(seen);
        }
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
        let member = self.members.get_mut(&node).ok_or("the broker should have no such replica")?;
        member.durable = DurableState::of(seen);
        let (applied_before, committed_before) = std::mem::replace(&mut member.reached, (applied, committed));
        if applied_before > applied || committed_before > committed {
            return Err(format!(
                "applied and committed went back from {applied_before} and {committed_before} to {applied} and \
                 {committed}"
            ));
        }
        self.committed = self.committed.max(seen.committed_of.map(|epoch| (epoch, committed)));
        let Some(epoch) = seen.applied_of.filter(|_| applied > applied_before) else { return Ok(()) };
        let (first, known) = *self.applied.entry(applied).or_insert((node, epoch));
        if known != epoch {
            return Err(format!(
                "at {applied} it applied an entry of {epoch:?}, and broker {first} one of {known:?}"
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
        let flushed = || self.members.values().map(|m| m.durable.flushed.max(m.flushed_on_lost_disks));
        if 2 * flushed().filter(|flushed| *flushed >= self.committed).count() > self.members.len() {
            return Ok(());
        }
        let (committed, flushed) = (self.committed, flushed().collect::<Vec<_>>());
        Err(format!("committed {committed:?} ≤ flushed by a majority does not hold: {flushed:?}"))
    }

    /// The broker has died. Its next incarnation may have applied less.
    pub fn reset(&mut self, node: usize) {
        if let Some(member) = self.members.get_mut(&node) {
            member.reached = (0, 0);
        }
    }

    /// Whether the replica may safely lose its durable state, because a majority holds that state without it.
    /// Of two replicas the other one is enough, since nothing is decided without it.
    pub fn is_safe_to_revert(&self, node: usize) -> bool {
        let Some(reverted) = self.members.get(&node) else { return true };
        let others = self.members.iter().filter(|(other, _)| **other != node);
        let keeping = others.filter(|(_, other)| reverted.durable.are_kept_by(other.durable.flushed)).count();
        2 * keeping > self.members.len() || (self.members.len(), keeping) == (2, 1)
    }

    /// The broker's disk was emptied or reverted.
    pub fn lose_disk(&mut self, node: usize) {
        if let Some(member) = self.members.get_mut(&node) {
            member.forgotten = std::mem::take(&mut member.durable);
            member.flushed_on_lost_disks = member.flushed_on_lost_disks.max(member.forgotten.flushed);
        }
    }

    /// Whether the replica has regained the durable state that it lost with its disk.
    pub fn has_caught_up(&self, node: usize) -> bool {
        self.members.get(&node).is_none_or(|member| member.forgotten.are_kept_by(member.durable.flushed))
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
            let mut group = GroupSafety::new(&(0..=others.len()).collect::<Vec<_>>());
            for (member, &(term, index)) in group.members.values_mut().zip([(2, 10)].iter().chain(others)) {
                member.durable =
                    DurableState { flushed: Some((epoch(term), index)), vote: Some(epoch(vote)) };
            }
            assert_eq!(group.is_safe_to_revert(0), is_safe, "vote {vote}, others {others:?}");
        }
    }
}
