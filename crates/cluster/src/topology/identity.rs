//! Which cluster this gateway serves, by the UUIDs that brokers report. Pure.
//!
//! A gateway stores nothing. Once most members of a cluster have reported its UUID, that cluster is *confirmed*, and
//! the gateway serves no other until it restarts. Another one at the same addresses lacks the clients' records.
//!
//! Until then it serves the cluster that most brokers have reported, because one wrong address or volume must not
//! decide. Members that are down count with what they last reported. Founders never outvote a cluster that has
//! [outgrown](crate::roster) them, and while the gateway hears of a cluster that has outgrown its own, it serves neither.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1::{BrokerStatus, Roster};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId};

use crate::Quorum;
use crate::roster::has_outgrown;

/// When a cluster gets its UUID, its brokers take it one after the other within this time.
const ADOPTION_MAX: Duration = Duration::from_secs(10);

/// A rival that has been silent for this long no longer keeps the gateway from serving.
const RIVAL_EXPIRY: Duration = Duration::from_secs(10);

/// What a status says about its broker's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    NoUuidYet,
    Member(ClusterUuid, ClusterVersion),
}

impl Claim {
    fn of(status: &BrokerStatus) -> Self {
        match ClusterUuid::from_wire(&status.cluster_uuid) {
            Some(uuid) => Self::Member(uuid, ClusterVersion::from_wire(status.cluster_version)),
            None => Self::NoUuidYet,
        }
    }

    /// What both together say about the cluster; `None` if they cannot be of the same one.
    fn merge(self, other: Self) -> Option<Self> {
        match (self, other) {
            (Self::Member(one, first), Self::Member(other, second)) => {
                (one == other).then_some(Self::Member(one, first.max(second)))
            }
            (Self::Member(..), Self::NoUuidYet) | (Self::NoUuidYet, Self::Member(..)) => None,
            (Self::NoUuidYet, Self::NoUuidYet) => Some(Self::NoUuidYet),
        }
    }

    fn describe(self) -> String {
        match self {
            Self::NoUuidYet => "a cluster without a UUID".to_owned(),
            Self::Member(uuid, _) => format!("cluster {uuid}"),
        }
    }
}

/// A broker of another cluster responds at a broker's address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("broker {node} belongs to {}, {}; {}", theirs.describe(), self.contrast(), self.remedy())]
pub struct ForeignBroker {
    node: NodeId,
    theirs: Claim,
    ours: Claim,
    /// Neither cluster is served.
    pub(super) is_rival: bool,
}

impl ForeignBroker {
    /// One side has no UUID yet, as for a moment in every new cluster.
    pub fn may_be_starting(&self) -> bool {
        [self.ours, self.theirs].contains(&Claim::NoUuidYet)
    }

    fn contrast(&self) -> String {
        match self.ours {
            Claim::Member(uuid, _) if !self.is_rival => format!("but this gateway serves cluster {uuid}"),
            ours => format!("the others to {}", ours.describe()),
        }
    }

    fn remedy(&self) -> &'static str {
        match self.ours {
            _ if self.is_rival => {
                "the gateway serves neither: set its cluster.uuid to the right one, and see `Recover from an accidental \
                 bootstrap` in docs/operations/special-recoveries.md"
            }
            // The others may have lost their disks, and then this broker has the only copy.
            Claim::NoUuidYet => {
                "keep its data until the others have a UUID, or correct its address in cluster.brokers"
            }
            _ => {
                "correct its address in cluster.brokers, or give it its own volume. Before you move its data.directory \
                 aside, check that `evenkeel list` shows your records: if not, it may have their only copy. If you have \
                 started over with a new cluster, restart the gateway"
            }
        }
    }
}

/// What a status that is accepted means for earlier statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accepted {
    SameCluster,
    /// Most brokers turn out to belong to another cluster than those that reported first.
    OtherCluster,
}

#[derive(Clone, Debug)]
struct Reported {
    claim: Claim,
    broker_uuid: String,
    accepted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Identity {
    ours: Option<Claim>,
    /// Most members have reported our UUID, so it never changes again.
    is_confirmed: bool,
    /// The brokers of our cluster, with the version of their map.
    roster: Option<(u64, Roster)>,
    /// A member of a cluster that has outgrown ours, and when it last reported.
    rival: Option<(ForeignBroker, Instant)>,
    adopted_at: Option<Instant>,
    reported: BTreeMap<NodeId, Reported>,
}

impl Identity {
    pub(super) fn uuid(&self) -> Option<ClusterUuid> {
        if let Some(Claim::Member(uuid, _)) = self.ours { Some(uuid) } else { None }
    }

    pub(super) fn version(&self) -> ClusterVersion {
        if let Some(Claim::Member(_, version)) = self.ours { version } else { ClusterVersion::OLDEST }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Forgets the claims of brokers that are no members any more.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.reported.retain(|node, _| is_member(*node));
    }

    /// Checks a broker that is no member. It has no say in which cluster is served, and may have no UUID yet.
    pub(super) fn check_standby(&mut self, status: &BrokerStatus, now: Instant) -> Result<(), ForeignBroker> {
        let theirs = Claim::of(status);
        match self.ours {
            Some(ours) if theirs != Claim::NoUuidYet && ours.merge(theirs).is_none() => {
                Err(self.refuse(status, ours, now))
            }
            _ => Ok(()),
        }
    }

    /// Why the last claim of `node` would be refused now, if it would.
    pub(super) fn foreign(&self, node: NodeId) -> Option<ForeignBroker> {
        let (theirs, ours) = (self.reported.get(&node)?.claim, self.ours?);
        ours.merge(theirs).is_none().then_some(ForeignBroker { node, theirs, ours, is_rival: false })
    }

    /// Ours, and that of the status.
    fn rosters<'a>(&'a self, status: &'a BrokerStatus) -> Option<(&'a Roster, &'a Roster)> {
        Some((&self.roster.as_ref()?.1, status.roster.as_ref()?))
    }

    fn is_outgrown_by(&self, status: &BrokerStatus) -> bool {
        self.rosters(status).is_some_and(|(ours, theirs)| {
            status.map_version > 0 && theirs.members.contains(&status.node_id) && has_outgrown(theirs, ours)
        })
    }

    fn refuse(&mut self, status: &BrokerStatus, ours: Claim, now: Instant) -> ForeignBroker {
        let (node, is_rival) = (NodeId(status.node_id), self.is_outgrown_by(status));
        let foreign = ForeignBroker { node, theirs: Claim::of(status), ours, is_rival };
        if is_rival {
            self.rival = Some((foreign.clone(), now));
        }
        foreign
    }

    /// How many of our members have last reported this cluster.
    fn support(&self, claim: Claim) -> usize {
        let members = self.roster.as_ref().map(|(_, roster)| &roster.members);
        let votes = self.reported.iter().filter(|(node, _)| members.is_none_or(|all| all.contains(&node.0)));
        votes.filter(|(_, reported)| reported.claim.merge(claim).is_some()).count()
    }

    /// Whether to serve the cluster of this status instead of ours.
    fn is_outvoted_by(&self, status: &BrokerStatus, ours: Claim) -> bool {
        let are_founders = self.rosters(status).is_some_and(|(ours, theirs)| has_outgrown(ours, theirs));
        match ours {
            Claim::NoUuidYet if self.is_outgrown_by(status) => true,
            Claim::Member(..) if self.is_confirmed || are_founders => false,
            _ => self.support(Claim::of(status)) > self.support(ours),
        }
    }

    pub(super) fn check(&mut self, status: &BrokerStatus, now: Instant) -> Result<Accepted, ForeignBroker> {
        let (node, claim) = (NodeId(status.node_id), Claim::of(status));
        let reported = |accepted| Reported { claim, broker_uuid: status.broker_uuid.clone(), accepted };
        let before = self.reported.insert(node, reported(false));
        let is_same_directory =
            before.is_some_and(|before| before.accepted && before.broker_uuid == status.broker_uuid);
        let ours = self.ours.unwrap_or(claim);
        let is_adopting = self.adopted_at.is_some_and(|at| now.saturating_duration_since(at) < ADOPTION_MAX);

        let (merged, accepted) = match (ours.merge(claim), ours, claim) {
            (Some(merged), ..) => (merged, Accepted::SameCluster),
            (None, Claim::NoUuidYet, Claim::Member(..)) if is_same_directory => {
                (claim, Accepted::SameCluster)
            }
            (None, Claim::Member(..), Claim::NoUuidYet) if is_same_directory && is_adopting => {
                (ours, Accepted::SameCluster)
            }
            _ if self.is_outvoted_by(status, ours) => (claim, Accepted::OtherCluster),
            _ => return Err(self.refuse(status, ours, now)),
        };
        if accepted == Accepted::OtherCluster {
            (self.roster, self.rival) = (None, None);
        }
        self.rival
            .take_if(|(rival, at)| rival.node == node || now.saturating_duration_since(*at) > RIVAL_EXPIRY);
        if let Some((rival, _)) = &self.rival {
            return Err(rival.clone());
        }
        if let Some(roster) = &status.roster
            && self.roster.as_ref().is_none_or(|(version, _)| *version <= status.map_version)
        {
            self.roster = Some((status.map_version, roster.clone()));
        }
        let uuid_before = self.uuid();
        self.ours = Some(merged);
        if self.uuid() != uuid_before {
            self.adopted_at = Some(now);
        }
        if accepted == Accepted::OtherCluster {
            self.reported.values_mut().for_each(|reported| reported.accepted = false);
        }
        self.reported.insert(node, reported(true));
        let size =
            self.roster.as_ref().map_or(status.cluster_size as usize, |(_, roster)| roster.members.len());
        self.is_confirmed |= self.uuid().is_some() && self.support(merged) >= Quorum::majority_of(size);
        Ok(accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a node id and letters: `x`, `y` its cluster;
    /// `n` another data directory; `l` much later; `f` it knows the founders 0 to 2, `g` also brokers 3 and 4.
    /// Returns `.` for accepted, `!` for refused, `*` for
    /// a change of cluster.
    fn outcomes(steps: &str) -> String {
        let (mut identity, mut now) = (Identity::default(), Instant::now());
        let step = |step: &str| {
            let uuid = ['x', 'y'].into_iter().position(|letter| step.contains(letter));
            let size = step.contains('f').then_some(3).or(step.contains('g').then_some(5));
            let status = BrokerStatus {
                roster: size.map(|size| Roster { members: (0..size).collect(), standby: Vec::new() }),
                map_version: size.unwrap_or(0),
                cluster_size: 3,
                node_id: step[..1].parse().unwrap(),
                broker_uuid: step.contains('n').to_string(),
                cluster_uuid: uuid.map_or_else(String::new, |number| format!("{number:032}")),
                ..Default::default()
            };
            now += if step.contains('l') { 2 * ADOPTION_MAX } else { Duration::ZERO };
            match identity.check(&status, now) {
                Ok(Accepted::SameCluster) => '.',
                Ok(Accepted::OtherCluster) => '*',
                Err(_) => '!',
            }
        };
        steps.split(' ').map(step).collect()
    }

    #[test]
    fn brokers_are_accepted_throughout_a_bootstrap() {
        assert_eq!(outcomes("0 1 2 0x 1 2 1x 2x"), "........");
    }

    #[test]
    fn a_foreign_minority_is_refused() {
        assert_eq!(outcomes("0x 1x 2x 2yn 2n 2xn"), "...!!.");
        assert_eq!(outcomes("0 1 2xn"), "..!");
        assert_eq!(outcomes("0 1 2 0x 1x 2l"), ".....!");
    }

    #[test]
    fn the_first_broker_to_report_does_not_decide() {
        assert_eq!(outcomes("2y 0x 1x 0x 2y"), ".!*.!");
        assert_eq!(outcomes("0 1x 2x 0xn"), ".!*.");
    }

    #[test]
    fn a_confirmed_cluster_is_never_left() {
        assert_eq!(outcomes("0x 1x 2x 0n 1n 2n 0yn 1yn 2yn 0ynl"), "...!!!!!!!");
        assert_eq!(outcomes("0xf 1xf 0ynf 1ynf 2ynf 0xf 2xf"), "..!!!..", "its disks are back");
        assert_eq!(outcomes("0xf 1xf 0nf 1nf 2xf 0xnf 1xnf"), "..!!...", "empty brokers have joined it");
    }

    #[test]
    fn founders_do_not_outvote_the_cluster_that_has_outgrown_them() {
        assert_eq!(outcomes("3xg 0f 1f 2f 0yf 1yf 2yf 3xg"), ".!!!!!!.");
        assert_eq!(outcomes("0f 1f 2f 3xg 0f"), "...*!");
    }

    #[test]
    fn neither_cluster_is_served_if_the_founders_were_heard_first() {
        assert_eq!(outcomes("0yf 3xg 4xg 0yf 1yf"), ".!!!!");
        assert_eq!(outcomes("0yf 3xg 0xgn 3xg"), ".!*.", "the founder was emptied");
        assert_eq!(outcomes("0yf 3xg 0yfl"), ".!.", "the other cluster was stopped");
    }

    #[test]
    fn the_only_broker_with_data_is_not_told_to_empty_it() {
        let member = Claim::Member(ClusterUuid::random(), ClusterVersion::NEWEST);
        for (theirs, ours, remedy) in [
            (member, Claim::NoUuidYet, "keep its data"),
            (Claim::NoUuidYet, member, "it may have their only copy"),
        ] {
            let refusal = ForeignBroker { node: NodeId(2), theirs, ours, is_rival: false }.to_string();
            assert!(refusal.contains(remedy) && !refusal.contains("empty"), "{refusal}");
        }
    }
}
