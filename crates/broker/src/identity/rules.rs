//! Which brokers belong to the cluster, when it gets its UUID, and when its version rises. Pure.
//!
//! The leader of the system group generates the UUID and commits it there, so there is only one. It spreads
//! by handshake. A directory with data but no UUID, as release 0.1.0 leaves it, adopts one only from a broker
//! that met this same directory while neither had a UUID. A volume from another cluster was never met, so it
//! stays foreign. An empty directory adopts the most common UUID, once the brokers that are down could not
//! outvote it.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::Quorum;
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId};
use evenkeel_raft_storage::data_dir::ClusterIdentity;
use tonic::Status;
use uuid::Uuid;

/// What a broker reports in a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    pub folder: Uuid,
    pub cluster: ClusterIdentity,
    /// The highest cluster version that it agrees to.
    pub version_max: ClusterVersion,
}

impl Member {
    fn knows(&self, other: &Self) -> bool {
        self.cluster.known_folders.get(&other.node) == Some(&other.folder)
    }

    /// Whether the two may not exchange log entries, now or once both have a UUID.
    pub fn is_foreign_to(&self, other: &Self) -> bool {
        match (self.cluster.uuid, other.cluster.uuid) {
            (Some(ours), Some(theirs)) => ours != theirs,
            (Some(_), None) => !self.knows(other),
            (None, Some(_)) => !other.knows(self),
            (None, None) => false,
        }
    }
}

/// The result of one handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Member(Member),
    /// It has another cluster name or layout.
    OtherLayout,
    Silent,
}

/// One round of handshakes, with a reply for every other broker.
pub type Replies = BTreeMap<NodeId, Reply>;

fn members(replies: &Replies) -> impl Iterator<Item = &Member> {
    replies.values().filter_map(|reply| match reply {
        Reply::Member(member) => Some(member),
        Reply::OtherLayout | Reply::Silent => None,
    })
}

fn have_all_replied(replies: &Replies) -> bool {
    members(replies).count() == replies.len()
}

fn is_majority(brokers: usize, replies: &Replies) -> bool {
    brokers >= Quorum::majority_of(replies.len() + 1)
}

/// The UUID that more of the other brokers have than any other, and how many have it.
fn most_common(replies: &Replies) -> Option<(ClusterUuid, usize)> {
    let mut counts = BTreeMap::new();
    for uuid in members(replies).filter_map(|member| member.cluster.uuid) {
        *counts.entry(uuid).or_insert(0) += 1;
    }
    let most = counts.values().copied().max()?;
    let mut leading = counts.into_iter().filter(|(_, count)| *count == most);
    leading.next().filter(|_| leading.next().is_none())
}

/// Records a handshake. This must be durable before the other broker learns of it.
pub fn meet(cluster: &mut ClusterIdentity, reply: &Reply) {
    match reply {
        _ if cluster.uuid.is_some() => {}
        Reply::Member(other) if other.cluster.uuid.is_none() => {
            cluster.known_folders.insert(other.node, other.folder);
        }
        Reply::Member(_) | Reply::OtherLayout | Reply::Silent => {}
    }
}

/// What a broker does after a round of handshakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    None,
    /// Adopt the UUID of a broker that knows this directory.
    Adopt(ClusterUuid),
    /// Adopt the UUID as a new member. Directories that it met before may be of another cluster.
    Join(ClusterUuid),
    /// A new member cannot yet determine the right cluster.
    Wait,
    /// If it leads the system group: commit a new UUID with this version.
    Propose(ClusterVersion),
    Raise(ClusterVersion),
    /// Stop: most brokers belong to this other cluster.
    Leave(ClusterUuid),
}

/// What `me` knows besides the replies.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// Its replicas hold no record and have made no promise to other replicas.
    pub is_blank: bool,
    /// The brokers that an operator named with `--rely-on`.
    pub relies_on: &'a BTreeSet<NodeId>,
}

pub fn decide(me: &Member, replies: &Replies, facts: Facts<'_>) -> Action {
    let agreed = members(replies).map(|member| member.version_max).fold(me.version_max, Ord::min);
    let others = most_common(replies).filter(|(uuid, _)| Some(*uuid) != me.cluster.uuid);
    let majority = others.filter(|(_, count)| is_majority(*count, replies)).map(|(uuid, _)| uuid);
    if me.cluster.uuid.is_some() {
        let ours = || members(replies).filter(|member| member.cluster.uuid == me.cluster.uuid);
        let active = ours().map(|member| member.cluster.version.min(ClusterVersion::NEWEST));
        let version = active.chain((ours().count() == replies.len()).then_some(agreed)).max();
        return match (majority, version) {
            (Some(theirs), _) => Action::Leave(theirs),
            (None, Some(version)) if version > me.cluster.version => Action::Raise(version),
            _ => Action::None,
        };
    }
    if let Some(uuid) =
        members(replies).filter(|member| member.knows(me)).find_map(|member| member.cluster.uuid)
    {
        return Action::Adopt(uuid);
    }
    if members(replies).any(|member| member.cluster.uuid.is_some()) {
        if facts.is_blank {
            return cluster_to_join(replies, facts.relies_on).map_or(Action::Wait, Action::Join);
        }
        // A broker that is down may know this directory. So may one that has yet to take the UUID.
        let is_unknown = have_all_replied(replies) && !members(replies).any(|member| member.knows(me));
        return majority.filter(|_| is_unknown).map_or(Action::None, Action::Leave);
    }
    // A broker that is down may have a UUID already. Or it has data, and would stay foreign because nobody has met it.
    if have_all_replied(replies) { Action::Propose(agreed) } else { Action::None }
}

/// A new member that joined a foreign cluster would help that cluster to a majority.
fn cluster_to_join(replies: &Replies, relies_on: &BTreeSet<NodeId>) -> Option<ClusterUuid> {
    let silent = replies.values().filter(|reply| **reply == Reply::Silent).count();
    let identified = members(replies).filter(|member| member.cluster.uuid.is_some()).count();
    let certain =
        most_common(replies).filter(|(_, count)| *count >= Quorum::majority_of(identified + silent));
    let named = members(replies)
        .filter(|member| relies_on.contains(&member.node))
        .find_map(|member| member.cluster.uuid);
    named.or(certain.map(|(uuid, _)| uuid))
}

/// What a broker's user agent says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    OfCluster(ClusterUuid),
    /// It has no cluster UUID yet.
    WithDataDir(Uuid),
}

/// Whether `me` serves another broker's call.
///
/// # Errors
/// `FAILED_PRECONDITION` if an operator has to act. `ABORTED` if the next handshake may settle it.
pub fn admit(me: &Member, caller: Caller) -> Result<(), Status> {
    let ClusterIdentity { uuid, known_folders, .. } = &me.cluster;
    match (*uuid, caller) {
        (Some(ours), Caller::OfCluster(theirs)) if ours == theirs => Ok(()),
        (Some(ours), Caller::OfCluster(theirs)) => {
            Err(Status::failed_precondition(other_cluster(me.node, ours, theirs)))
        }
        (None, Caller::WithDataDir(folder)) if known_folders.values().any(|known| *known == folder) => Ok(()),
        _ => Err(Status::aborted("the two brokers have not agreed on their cluster yet")),
    }
}

/// Why the broker `node`, of cluster `ours`, refuses a caller.
pub fn other_cluster(node: NodeId, ours: ClusterUuid, theirs: ClusterUuid) -> String {
    format!(
        "broker {node} belongs to cluster {ours}, the caller to cluster {theirs}; correct the address in cluster.brokers, \
         or give the broker with the wrong volume its own. Keep the wrong one: it may be another cluster's only copy"
    )
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const X: ClusterUuid = ClusterUuid(Uuid::from_u128(0xA));
    const Y: ClusterUuid = ClusterUuid(Uuid::from_u128(0xB));
    // Any two versions will do.
    const OLD: ClusterVersion = ClusterVersion::from_wire(4);
    const NEW: ClusterVersion = ClusterVersion::NEWEST;

    /// Letters: `x`, `y` its cluster; `2` the newer version is active; `h` holds the version back; `n` a new
    /// directory; `k` knows the directory of broker 0.
    fn member(node: u64, letters: &str) -> Member {
        let has = |letter| letters.contains(letter);
        let known_folders = has('k').then_some((NodeId(0), Uuid::from_u128(0))).into_iter().collect();
        let cluster = ClusterIdentity {
            uuid: has('x').then_some(X).or(has('y').then_some(Y)),
            version: if has('2') { NEW } else { OLD },
            bootstrapping: has('n'),
            claimed_by: None,
            known_folders,
        };
        let version_max = if has('h') { OLD } else { NEW };
        Member { node: NodeId(node), folder: Uuid::from_u128(node.into()), cluster, version_max }
    }

    /// What broker 0 does. Further letters for it: `b` blank, `r` relies on broker 1.
    fn decided(me: &str, others: &[&str]) -> Action {
        let reply = |(node, letters): (u64, &&str)| match *letters {
            "down" => (NodeId(node), Reply::Silent),
            letters => (NodeId(node), Reply::Member(member(node, letters))),
        };
        let relies_on = &me.contains('r').then_some(NodeId(1)).into_iter().collect();
        let facts = Facts { is_blank: me.contains('b'), relies_on };
        decide(&member(0, me), &(1..).zip(others).map(reply).collect(), facts)
    }

    #[test]
    fn a_uuid_is_proposed_once_every_directory_has_been_met() {
        assert_eq!(decided("n", &[]), Action::Propose(NEW));
        assert_eq!(decided("", &["k", "k"]), Action::Propose(NEW));
        assert_eq!(decided("", &["k", "kh"]), Action::Propose(OLD));
        assert_eq!(decided("", &["k", "down"]), Action::None);
        assert_eq!(decided("n", &["kn", "down"]), Action::None);
        assert_eq!(decided("n", &["kn", "kn"]), Action::Propose(NEW));
    }

    #[test]
    fn a_directory_with_data_adopts_only_from_a_known_broker() {
        assert_eq!(decided("", &["xk", "down"]), Action::Adopt(X));
        assert_eq!(decided("", &["y", "xk"]), Action::Adopt(X));
        assert_eq!(decided("", &["x", "down"]), Action::None);
        assert_eq!(decided("", &["x", "x", "x", "k"]), Action::None);
        assert_eq!(decided("", &["x", "x"]), Action::Leave(X));
    }

    #[test]
    fn a_blank_directory_joins_the_most_common_cluster() {
        assert_eq!(decided("nb", &["x", "nb"]), Action::Join(X));
        assert_eq!(decided("nb", &["x", "x", "down"]), Action::Join(X));
        assert_eq!(decided("nb", &["x", "down"]), Action::Wait);
        assert_eq!(decided("nbr", &["x", "down"]), Action::Join(X));
        assert_eq!(decided("nb", &["x", "y", "y"]), Action::Join(Y));
        assert_eq!(decided("nb", &["x", "y"]), Action::Wait);
    }

    #[test]
    fn only_a_minority_leaves() {
        assert_eq!(decided("x2", &["y2", "y2"]), Action::Leave(Y));
        assert_eq!(decided("x2", &["y2", "down"]), Action::None);
        assert_eq!(decided("x2", &["y2"]), Action::None);
    }

    #[test]
    fn the_version_rises_when_all_agree_or_one_has_it() {
        assert_eq!(decided("x", &["x", "x"]), Action::Raise(NEW));
        assert_eq!(decided("xh", &["x2", "down"]), Action::Raise(NEW));
        for (me, other) in [("xh", "x"), ("x", "xh"), ("x", "down"), ("x", "y2"), ("x", "")] {
            assert_eq!(decided(me, &["x", other]), Action::None, "{me} with {other}");
        }
    }

    #[test]
    fn directories_meet_only_while_neither_has_a_uuid() {
        let known = |letters, others| {
            let mut cluster = member(0, letters).cluster;
            meet(&mut cluster, &Reply::Member(member(1, others)));
            cluster.known_folders.len()
        };
        assert_eq!([known("n", "n"), known("n", ""), known("n", "x"), known("x", "")], [1, 1, 0, 0]);
    }

    #[test]
    fn calls_are_admitted_within_one_cluster_only() {
        let (known, unknown) =
            (Caller::WithDataDir(Uuid::from_u128(0)), Caller::WithDataDir(Uuid::from_u128(9)));
        let table = [
            ("x", Caller::OfCluster(X), None),
            ("x", Caller::OfCluster(Y), Some(Code::FailedPrecondition)),
            ("xk", known, Some(Code::Aborted)),
            ("k", Caller::OfCluster(X), Some(Code::Aborted)),
            ("k", known, None),
            ("k", unknown, Some(Code::Aborted)),
        ];
        for (me, caller, expected) in table {
            let refusal = admit(&member(1, me), caller).err();
            assert_eq!(refusal.map(|status| status.code()), expected, "{me} called by {caller:?}");
        }
    }
}
