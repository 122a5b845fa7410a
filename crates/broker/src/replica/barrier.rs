//! Which leaders an empty replica accepts, and which candidates it may elect. Pure.
//!
//! The replica collects reports from intact ones. The reporter with the most up-to-date log names the group's
//! members. Once each set of voters among them has reported sufficiently, the members' highest vote is the *barrier*.
//! Leaders below the barrier are refused. So are leaders that have not reported, because reporting also makes a
//! leader expect a shorter log.
//!
//! If most replicas are lost for good, an operator names the survivors with `--rely-on`. They replace the quorum
//! and get this replica's vote, once the one with the most up-to-date log has skipped the [lost positions](super::lost_positions).

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::{Quorum, ReplicaSet};
use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};

/// Orders votes by leader, whether or not a majority has granted them.
pub fn vote_order(vote: &Vote) -> (u64, u64) {
    (vote.leader_id.term, vote.leader_id.node_id)
}

/// The hard state of an intact replica.
#[derive(Clone, Debug)]
pub struct Report {
    pub vote: Option<Vote>,
    /// `None` if its log is empty.
    pub last_log_id: Option<LogId>,
    /// The newest membership in its log.
    pub members: ReplicaSet,
    pub is_committed: bool,
    /// It was requested after every election in which the empty replica may have voted had ended.
    pub is_late: bool,
    /// False if it has just skipped lost positions.
    pub can_skip: bool,
}

/// What other replicas have reported to an empty one.
#[derive(Debug)]
pub struct RecoveryBarrier {
    node: NodeId,
    /// The survivors that an operator named; otherwise empty.
    relies_on: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, Report>,
    /// The survivors' log may still reach positions that the lost replicas have used.
    awaits_skip: bool,
    has_old_copy: bool,
}

impl RecoveryBarrier {
    pub fn new(node: NodeId, relies_on: BTreeSet<NodeId>) -> Self {
        Self { node, relies_on, reports: BTreeMap::new(), awaits_skip: false, has_old_copy: false }
    }

    /// For a replica that has helped no survivor yet.
    pub fn awaiting_skip(self) -> Self {
        Self { awaits_skip: !self.relies_on.is_empty(), ..self }
    }

    /// Marks the replica as having a stale log rather than an empty one.
    pub fn with_old_copy(self) -> Self {
        Self { has_old_copy: true, ..self }
    }

    pub(super) fn has_old_copy(&self) -> bool {
        self.has_old_copy
    }

    pub(super) fn record(&mut self, node: NodeId, mut report: Report) {
        let known = self.reports.get(&node).and_then(|known| known.vote);
        report.vote = known.into_iter().chain(report.vote).max_by_key(vote_order);
        self.reports.insert(node, report);
        if self.newest().is_some_and(|newest| self.is_complete(newest) && !self.needs_skip(newest)) {
            self.awaits_skip = false;
        }
    }

    /// The survivor that has yet to skip, and its vote.
    pub(super) fn survivor_to_skip(&self) -> Option<(NodeId, Vote)> {
        self.newest().filter(|newest| self.awaits_skip && self.is_complete(newest))?;
        let (node, newest) = self.reports.iter().max_by_key(|(_, report)| report.last_log_id)?;
        Some((*node, newest.vote?))
    }

    fn needs_skip(&self, newest: &Report) -> bool {
        let has_reported = |node| self.reports.contains_key(&node);
        // An intact replica beside the survivors shows that the group serves again.
        let is_serving = self.reports.keys().any(|node| !self.relies_on.contains(node));
        let has_lost_nothing = newest.members.quorum().can_recover(self.node, has_reported);
        newest.can_skip && newest.vote.is_some() && !is_serving && !has_lost_nothing
    }

    /// Whether an old copy that ends with `last_log_id` is ahead of the only other voter. Then it lacks nothing that
    /// was committed, and could never elect that voter.
    pub(super) fn is_ahead_of_other_voter(&self, last_log_id: Option<LogId>) -> bool {
        self.newest().is_some_and(|newest| {
            let members = &newest.members;
            self.has_old_copy
                && members.size() == 2
                && !members.is_joint()
                && members.contains(self.node)
                && self.is_complete(newest)
                && last_log_id > self.last_log_id_of_voters(newest)
        })
    }

    /// Why the leader with this vote is refused, if it is.
    pub(super) fn refusal(&self, leader: &Vote) -> Option<&'static str> {
        let Some(newest) = self.newest().filter(|newest| self.is_complete(newest)) else {
            return Some("too few other replicas have reported their votes");
        };
        if self.awaits_skip {
            return Some("the survivors have not skipped the lost positions yet");
        }
        if !self.reports.contains_key(&NodeId(leader.leader_id.node_id)) {
            return Some("this leader has not reported its vote");
        }
        self.is_below(newest, leader).then_some("a newer leader or candidate is known")
    }

    /// Whether nobody can be elected without this replica, and the candidate holds every committed entry that
    /// is left.
    pub(super) fn may_elect(&self, candidate: &Vote, last_log_id: Option<LogId>) -> bool {
        let node = NodeId(candidate.leader_id.node_id);
        if !self.relies_on.is_empty() {
            return self.relies_on.contains(&node) && !self.awaits_skip;
        }
        self.newest().is_some_and(|newest| {
            newest.members.quorum().is_blocked(|voter| voter == self.node)
                && newest.members.contains(node)
                && self.refusal(candidate).is_none()
                && last_log_id >= self.last_log_id_of_voters(newest)
        })
    }

    /// The end of the voters' most up-to-date log. A learner may hold more, which a leader sent and then lost in
    /// a crash. That was never committed, and no candidate could match it.
    fn last_log_id_of_voters(&self, newest: &Report) -> Option<LogId> {
        let voters = self.reports.iter().filter(|(node, _)| newest.members.contains(**node));
        voters.filter_map(|(_, report)| report.last_log_id).max()
    }

    /// The report with the most up-to-date log. Once it is complete, that log has every committed entry.
    fn newest(&self) -> Option<&Report> {
        self.reports.values().max_by_key(|report| report.last_log_id)
    }

    /// The members' votes. A removed replica's does not count: no leader would ever hear of it and exceed it.
    fn votes<'a>(&'a self, newest: &'a Report) -> impl Iterator<Item = Vote> + 'a {
        newest.members.with_learners().filter_map(|node| self.reports.get(&node)?.vote)
    }

    fn is_below(&self, newest: &Report, vote: &Vote) -> bool {
        self.votes(newest).any(|known| vote_order(vote) < vote_order(&known))
    }

    /// Whether every decision in which this replica took part is known to one of the reporters.
    fn is_complete(&self, newest: &Report) -> bool {
        if !self.relies_on.is_empty() {
            return self.relies_on.iter().all(|node| self.reports.contains_key(node));
        }
        let counts_early = !self.may_miss_candidate(newest);
        let counts = |node| self.reports.get(&node).is_some_and(|report| report.is_late || counts_early);
        let is_covered = |set: &[NodeId]| Quorum::of(set.iter().copied()).can_recover(self.node, counts);
        let (old, new) = (newest.members.quorum().voters(), newest.members.quorum().next_voters());
        if new.is_empty() {
            return is_covered(old);
        }
        // A set of this replica alone has no witness. As the old set, it has decided nothing alone since joint
        // consensus was committed. As the new set, it decides alone only after the others have stored
        // an entry that it proposed.
        let has_led = newest.last_log_id.is_some_and(|last| last.leader_id.node_id == self.node.0);
        (is_covered(old) || old == [self.node] && newest.is_committed)
            && (is_covered(new) || new == [self.node] && !has_led)
    }

    /// Whether a candidate that has this replica's lost vote may be missing from the reports. It could still get
    /// the votes of replicas that have reported already, so only late reports count.
    fn may_miss_candidate(&self, newest: &Report) -> bool {
        let members = &newest.members;
        if members.contains(self.node) {
            // A voter that is being removed may campaign until its removal is committed.
            !newest.is_committed
                || members.with_learners().any(|node| node != self.node && !self.reports.contains_key(&node))
        } else {
            // A learner was no voter in the membership before either.
            !newest.is_committed && !members.has_member(self.node)
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::map::GroupEntry;
    use evenkeel_protocol::internal::v1::GroupMembers;
    use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;

    use super::super::lost_positions;
    use super::*;

    /// Broker 1 leads in term 4.
    fn leader() -> Vote {
        Vote::new_committed(4, 1)
    }

    fn entry(index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId { term: 4, node_id: 1 }, index))
    }

    /// An early report of a follower of [`leader`], with a committed membership.
    fn report([voters, next, learners]: [&[u64]; 3]) -> Report {
        let (voters, next_voters, learners) = (voters.into(), next.into(), learners.into());
        let logged = GroupMembers { voters, next_voters, learners, ..Default::default() };
        let members = ReplicaSet::logged(&logged, &GroupEntry::default());
        Report {
            vote: Some(leader()),
            last_log_id: entry(9),
            members,
            is_committed: true,
            is_late: false,
            can_skip: true,
        }
    }

    /// The barrier of broker 0, after these brokers have reported the same.
    fn barrier(reporters: &[u64], report: &Report) -> RecoveryBarrier {
        let mut barrier = RecoveryBarrier::new(NodeId(0), BTreeSet::new());
        reporters.iter().for_each(|node| barrier.record(NodeId(*node), report.clone()));
        barrier
    }

    #[test]
    fn a_leader_is_accepted_once_each_set_of_voters_has_reported() {
        // Members, reporters, and whether early and late reports suffice.
        type Case = ([&'static [u64]; 3], &'static [u64], [bool; 2]);
        let table: [Case; 13] = [
            ([&[0, 1, 2], &[], &[]], &[1], [false, false]),
            ([&[0, 1, 2], &[], &[]], &[1, 2], [true, true]),
            ([&[0, 1, 2], &[], &[]], &[1, 7], [false, false]),
            ([&[0, 1, 2], &[], &[3]], &[1, 2], [false, true]),
            ([&[0, 1], &[], &[]], &[1], [true, true]),
            ([&[0, 1, 2, 3, 4], &[], &[]], &[1, 2, 3], [false, true]),
            ([&[0, 1, 2, 3, 4], &[], &[]], &[2, 3, 4], [false, false]),
            ([&[1, 2, 3], &[], &[0]], &[1, 2], [true, true]),
            ([&[1, 2, 3], &[], &[0]], &[1], [false, false]),
            ([&[1, 2, 3], &[0, 1, 2], &[]], &[1, 2], [false, true]),
            ([&[1, 2, 3], &[0, 1, 2], &[]], &[1, 3], [false, false]),
            ([&[1], &[0, 1], &[]], &[1], [true, true]),
            ([&[1], &[0], &[]], &[1], [true, true]),
        ];
        for (members, reporters, expected) in table {
            let accepts = |is_late| {
                barrier(reporters, &Report { is_late, ..report(members) }).refusal(&leader()).is_none()
            };
            assert_eq!([false, true].map(accepts), expected, "{members:?} {reporters:?}");
        }
    }

    #[test]
    fn the_most_up_to_date_log_names_the_members() {
        let mut barrier = barrier(&[1, 2], &report([&[0, 1, 2], &[], &[]]));
        barrier.record(NodeId(2), Report { last_log_id: entry(20), ..report([&[2, 3, 4], &[], &[0]]) });
        assert!(barrier.refusal(&leader()).is_some(), "brokers 3 and 4 may have elected another");
        barrier.record(NodeId(3), Report { vote: Some(Vote::new(5, 3)), ..report([&[0, 1, 2], &[], &[]]) });
        assert!(barrier.refusal(&leader()).is_some());
        assert_eq!(barrier.refusal(&Vote::new_committed(5, 3)), None);
    }

    #[test]
    fn a_leader_below_the_members_votes_is_refused() {
        let three = report([&[0, 1, 2], &[], &[]]);
        let mut barrier = barrier(&[1, 2], &three);
        barrier.record(
            NodeId(7),
            Report { vote: Some(Vote::new(9, 7)), last_log_id: entry(2), ..three.clone() },
        );
        assert_eq!(barrier.refusal(&leader()), None, "broker 7 was removed");
        // It voted for broker 2 in term 5 before it lost its disk; broker 1 does not know that.
        barrier.record(NodeId(2), Report { vote: Some(Vote::new(5, 2)), ..three.clone() });
        barrier.record(NodeId(2), three);
        let accepts = |(term, node)| barrier.refusal(&Vote::new_committed(term, node)).is_none();
        // Two replicas may lead in one term.
        assert_eq!([(4, 1), (5, 1), (5, 2), (6, 1)].map(accepts), [false, false, true, true]);
    }

    #[test]
    fn an_uncommitted_removal_needs_late_reports() {
        let accepts = |members| {
            let report = Report { is_committed: false, ..report(members) };
            barrier(&[1, 2], &report).refusal(&leader()).is_none()
        };
        assert!(!accepts([&[0, 1, 2], &[], &[]]) && !accepts([&[1, 2], &[], &[]]));
        assert!(accepts([&[1, 2], &[], &[0]]));
    }

    #[test]
    fn it_votes_only_where_nobody_could_win_without_it() {
        type Case = ([&'static [u64]; 3], &'static [u64], bool);
        let table: [Case; 7] = [
            ([&[0, 1], &[], &[]], &[1], true),
            ([&[0, 1], &[], &[]], &[], false),
            ([&[0, 1, 2], &[], &[]], &[1, 2], false),
            ([&[1, 2], &[], &[0]], &[1, 2], false),
            ([&[1], &[0, 1], &[]], &[1], true),
            ([&[0, 1], &[0, 1, 2], &[]], &[1], false),
            ([&[0, 1], &[0, 1, 2], &[]], &[1, 2], true),
        ];
        for (members, reporters, expected) in table {
            let barrier = barrier(reporters, &Report { is_late: true, ..report(members) });
            assert_eq!(barrier.may_elect(&Vote::new(5, 1), entry(9)), expected, "{members:?} {reporters:?}");
            assert!(!barrier.may_elect(&Vote::new(5, 1), entry(8)), "the candidate lacks an entry");
            assert!(!barrier.may_elect(&Vote::new(5, 7), entry(9)), "the candidate is no voter");
        }
    }

    #[test]
    fn a_candidate_must_match_the_voters_logs_but_not_a_learners() {
        let elects = |members, last| {
            let report = Report { is_late: true, ..report(members) };
            let mut barrier = barrier(&[1], &report);
            barrier.record(NodeId(2), Report { last_log_id: entry(14), ..report });
            barrier.may_elect(&Vote::new(5, 1), entry(last))
        };
        assert_eq!([8, 9].map(|last| elects([&[0, 1], &[], &[2]], last)), [false, true]);
        assert_eq!([9, 14].map(|last| elects([&[0, 1], &[1, 2], &[]], last)), [false, true]);
    }

    #[test]
    fn a_replica_that_may_have_decided_alone_does_not_recover() {
        let elects = |report: Report| {
            barrier(&[1], &Report { is_late: true, ..report.clone() })
                .may_elect(&Vote::new(6, 1), report.last_log_id)
        };
        let (arriving, leaving) = (report([&[1], &[0], &[]]), report([&[0], &[1], &[]]));
        assert!(elects(arriving.clone()) && elects(leaving.clone()));
        assert!(elects(Report { vote: Some(Vote::new(5, 0)), ..arriving.clone() }), "it has only campaigned");
        let own_entry = Some(LogId::new(CommittedLeaderId { term: 5, node_id: 0 }, 10));
        assert!(!elects(Report { last_log_id: own_entry, ..arriving }));
        assert!(!elects(Report { is_committed: false, ..leaving }));
    }

    #[test]
    fn the_most_up_to_date_survivor_skips_before_any_is_helped() {
        let five = report([&[0, 1, 2, 3, 4], &[], &[]]);
        let mut barrier = RecoveryBarrier::new(NodeId(0), [1, 2].map(NodeId).into()).awaiting_skip();
        barrier.record(NodeId(1), Report { last_log_id: entry(12), ..five.clone() });
        assert_eq!(barrier.survivor_to_skip(), None, "broker 2 may have more");
        barrier.record(NodeId(2), five.clone());
        assert_eq!(barrier.survivor_to_skip(), Some((NodeId(1), leader())));
        assert!(barrier.refusal(&leader()).is_some() && !barrier.may_elect(&Vote::new(5, 1), entry(12)));

        let skipped = lost_positions::skip_from(12, 4, NodeId(1), 0);
        let vote = Vote::new(skipped.leader_id.term + 1, 1);
        barrier.record(
            NodeId(1),
            Report { vote: Some(vote), last_log_id: Some(skipped), can_skip: false, ..five },
        );
        assert!(barrier.survivor_to_skip().is_none() && barrier.may_elect(&vote, Some(skipped)));
        assert!(barrier.refusal(&leader()).is_some(), "it has led among the lost positions");
    }

    #[test]
    fn nobody_skips_without_need() {
        let (two, three) = (report([&[0, 1], &[], &[]]), report([&[0, 1, 2], &[], &[]]));
        let table = [
            ("a majority is lost", &[1][..], three.clone(), true),
            ("it has just skipped", &[1], Report { can_skip: false, ..three.clone() }, false),
            ("broker 2 has recovered", &[2, 1], three, false),
            ("the other of two has every write", &[1], two, false),
        ];
        for (case, reporters, report, expected) in table {
            let mut barrier = RecoveryBarrier::new(NodeId(0), [NodeId(1)].into()).awaiting_skip();
            reporters.iter().for_each(|node| barrier.record(NodeId(*node), report.clone()));
            assert_eq!(barrier.survivor_to_skip().is_some(), expected, "{case}");
            assert_eq!(barrier.may_elect(&Vote::new(5, 1), entry(9)), !expected, "{case}");
        }
    }

    #[test]
    fn an_old_copy_that_is_ahead_of_the_other_of_two_has_recovered() {
        let (two, three) = (report([&[0, 1], &[], &[]]), report([&[0, 1, 2], &[], &[]]));
        let is_ahead = |barrier: RecoveryBarrier, last| barrier.is_ahead_of_other_voter(entry(last));
        assert_eq!([9, 10].map(|last| is_ahead(barrier(&[1], &two).with_old_copy(), last)), [false, true]);
        assert!(
            !is_ahead(barrier(&[1], &two), 10) && !is_ahead(barrier(&[1, 2], &three).with_old_copy(), 10)
        );
    }

    #[test]
    fn named_survivors_replace_the_quorum() {
        let five = report([&[0, 1, 2, 3, 4], &[], &[]]);
        let mut barrier = RecoveryBarrier::new(NodeId(0), [1, 2].map(NodeId).into());
        assert!(barrier.may_elect(&Vote::new(5, 2), None) && !barrier.may_elect(&Vote::new(5, 3), None));
        for node in [1, 3] {
            barrier.record(NodeId(node), five.clone());
            assert!(barrier.refusal(&leader()).is_some(), "broker 2 has not reported its vote");
        }
        barrier.record(NodeId(2), five);
        assert_eq!(barrier.refusal(&leader()), None);
    }
}
