//! Whether a replica that finds nothing on its disk is new, or has lost what was there.
//!
//! A new replica votes and leads at once: its cluster is just being founded. One that has forgotten must not
//! count until it knows again what it promised ([`crate::storage::rebuilding`]). The disk cannot tell which
//! of the two it is, so the broker asks all others in which groups their replicas have a *past*: they have
//! voted, or have forgotten that they did. Until that is settled, the replica does not count.
//!
//! - One other replica with a past is enough: this one has forgotten its own, or comes late and has to fetch
//!   everything anyway.
//! - Once all brokers have answered, and no replica of the group has a past, there is none: the replica
//!   begins.
//! - It waits [`PATIENCE_MS`] for brokers that are away, and then does without them if the replicas that are
//!   new are a majority: a cluster can be founded while a broker is away. If they were not new, a majority of
//!   disks would have been lost, and with them what was on them.
//! - Only a broker that accepts no connections is away: a broker opens its port first and then reads its
//!   whole log, which takes long, and is waited for. And once any broker has reported a past in any group,
//!   all of them are waited for: then the cluster is not new.
//!
//! What counts is what a broker said *first*: nothing can have been promised before that to a replica that
//! had no past then. A broker that asks says the same about itself. So two new brokers know of each other
//! before either can found anything with the other, and no later vote is mistaken for a past.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, nobody_is_there};
use evenkeel_raft_storage::Uncounted;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::layout::nodes;
use super::rebuilding::{Admission, bring_back};
use crate::broker_error::BrokerError;
use crate::replica::Replica;
use crate::replicas::Replicas;
use crate::replication::peer::Peer;
use crate::stop::Stop;

/// How long to wait for brokers that are away.
pub const PATIENCE_MS: u64 = 10_000;
/// How soon a broker that did not answer is asked again.
const ASK_INTERVAL_MS: u64 = 50;
/// How long an answer may take. Whether anybody accepts the connection is known well before that.
const ANSWER_MS_MAX: u64 = 5_000;

/// What is known about another broker.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Heard {
    /// Neither an answer nor the reason why there is none.
    Nothing,
    /// Nobody accepts connections at its address.
    Away,
    /// It was given a different cluster than this broker.
    Refuses,
    /// Somebody accepted a connection and has not answered yet. It stays so even if the broker is gone again:
    /// it was there, and may have a past.
    Starting,
    /// The groups in which its replica has a past.
    Past(BTreeSet<u32>),
}

impl Heard {
    fn past(&self) -> Option<&BTreeSet<u32>> {
        match self {
            Self::Past(groups) => Some(groups),
            Self::Nothing | Self::Away | Self::Refuses | Self::Starting => None,
        }
    }

    /// A call to this broker failed. Returns whether that says more than was known.
    fn failed(&mut self, failure: &Status) -> bool {
        let now = match self {
            Self::Past(_) => return false,
            _ if failure.code() == Code::FailedPrecondition => Self::Refuses,
            Self::Nothing | Self::Away if nobody_is_there(failure) => Self::Away,
            _ => Self::Starting,
        };
        let before = std::mem::replace(self, now);
        *self != before
    }
}

/// By broker.
type Told = BTreeMap<NodeId, Heard>;

/// What each other broker said first. Cheap handle.
#[derive(Clone)]
pub struct Pasts(Arc<Inner>);

struct Inner {
    me: NodeId,
    replicas: Replicas,
    told: Mutex<Told>,
    news: Notify,
}

impl Pasts {
    pub fn new(me: NodeId, replicas: Replicas, others: impl Iterator<Item = NodeId>) -> Self {
        let told = Mutex::new(others.map(|node| (node, Heard::Nothing)).collect());
        Self(Arc::new(Inner { me, replicas, told, news: Notify::new() }))
    }

    /// What this broker has to say.
    fn own(&self) -> pb::Introduction {
        let has_past = |replica: &&Arc<Replica>| match replica.rebuilding.is_under_way() {
            true => !replica.rebuilding.is_in_doubt(),
            false => replica.log.vote().is_some(),
        };
        let groups = self.0.replicas.iter().filter(has_past).map(|replica| replica.partition.0).collect();
        pb::Introduction { node_id: self.0.me.0, groups }
    }

    /// Another broker introduces itself, and is told the same of this one.
    pub fn exchange(&self, theirs: pb::Introduction) -> pb::Introduction {
        self.heard(theirs);
        self.own()
    }

    fn heard(&self, theirs: pb::Introduction) {
        if let Some(told) = self.0.told.lock().get_mut(&NodeId(theirs.node_id))
            && told.past().is_none()
        {
            *told = Heard::Past(theirs.groups.into_iter().collect());
            self.0.news.notify_one();
        }
    }

    /// The brokers that have yet to answer; none if nobody here needs to know.
    pub fn awaited(&self) -> Vec<NodeId> {
        let asks = self.0.replicas.iter().any(|replica| replica.rebuilding.is_in_doubt());
        let told = self.0.told.lock();
        told.iter().filter(|(_, told)| asks && told.past().is_none()).map(|(node, _)| *node).collect()
    }

    /// Asks another broker until it has answered.
    async fn ask(&self, peer: &Peer) -> Result<(), BrokerError> {
        let has_told = || self.0.told.lock().get(&peer.node).is_none_or(|told| told.past().is_some());
        while !has_told() {
            self.ask_once(peer).await?;
            if !has_told() {
                tokio::time::sleep(Duration::from_millis(ASK_INTERVAL_MS)).await;
            }
        }
        Ok(())
    }

    async fn ask_once(&self, peer: &Peer) -> Result<(), BrokerError> {
        let mut client = peer.client();
        let asked = client.introduce(self.own());
        let answer = tokio::time::timeout(Duration::from_millis(ANSWER_MS_MAX), asked).await;
        if let Ok(Err(failure)) = &answer
            && let Some(told) = self.0.told.lock().get_mut(&peer.node)
            && told.failed(failure)
        {
            self.0.news.notify_one();
        }
        match answer {
            Ok(Ok(answer)) if answer.get_ref().node_id == peer.node.0 => self.heard(answer.into_inner()),
            Ok(Err(refused)) if refused.code() == Code::FailedPrecondition => {
                let (node, address) = (peer.node, peer.address.clone());
                return Err(BrokerError::TurnedAway { node, address, reason: refused.message().into() });
            }
            // No answer, or another broker's.
            _ => {}
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    New,
    Forgot,
}

/// What a replica with nothing on its disk is, judging by what the brokers said; `None` until that is
/// settled. Pure.
fn judge(group: u32, others: &[NodeId], told: &Told, has_waited: bool) -> Option<Verdict> {
    let answers: Vec<_> = others.iter().filter_map(|node| told.get(node)?.past()).collect();
    if answers.iter().any(|groups| groups.contains(&group)) {
        return Some(Verdict::Forgot);
    }
    let (new, members) = (answers.len() + 1, others.len() + 1);
    let have_all_told = told.values().all(|heard| heard.past().is_some());
    let may_all_be_new = told.values().all(|heard| match heard {
        Heard::Past(groups) => groups.is_empty(),
        Heard::Away | Heard::Refuses => true,
        Heard::Nothing | Heard::Starting => false,
    });
    (have_all_told || has_waited && may_all_be_new && 2 * new > members).then_some(Verdict::New)
}

/// Makes every replica count that does not yet: new ones as soon as they are known to be new, those that have
/// forgotten once they know everything again.
///
/// # Errors
/// When most other brokers refuse this one, or the data folder cannot be written.
pub async fn run(pasts: Pasts, admission: Admission, stop: Stop) -> Result<(), BrokerError> {
    let uncounted = pasts.0.replicas.iter().filter(|replica| replica.rebuilding.is_under_way());
    let uncounted = uncounted.filter(|replica| !replica.rebuilding.is_quarantined()).cloned();
    let (mut in_doubt, forgot): (Vec<_>, Vec<_>) =
        uncounted.partition(|replica| replica.rebuilding.is_in_doubt());
    let mut returning = JoinSet::new();
    for replica in forgot {
        returning.spawn(bring_back(replica, admission.clone(), stop.clone()));
    }
    let asked = admission.peers.iter().filter(|_| !in_doubt.is_empty());
    let mut asked: FuturesUnordered<_> = asked.map(|peer| pasts.ask(peer)).collect();
    let mut patience = std::pin::pin!(tokio::time::sleep(Duration::from_millis(PATIENCE_MS)));
    let (mut has_waited, mut refused_by) = (false, 0);
    loop {
        let (new, forgot) = {
            let told = pasts.0.told.lock();
            // If some brokers refuse this one, it may be the one that is wrong, and must not found anything
            // with others like it.
            let like_this = told.values().filter_map(Heard::past).count() + 1;
            let is_refused = told.values().any(|heard| *heard == Heard::Refuses);
            let is_right = !is_refused || 2 * like_this > told.len() + 1;
            settle(&mut in_doubt, &told, has_waited && is_right)
        };
        // Durably, before any of them counts.
        let remember = |marks: &mut Uncounted| {
            for replica in &new {
                marks.groups.remove(&replica.partition.0);
            }
            for replica in new.iter().chain(&forgot) {
                marks.may_be_new.remove(&replica.partition.0);
            }
        };
        admission.marks.change(remember).await?;
        let awaited = nodes(pasts.awaited().into_iter());
        if !new.is_empty() && awaited.is_empty() {
            tracing::info!(replicas = new.len(), "all brokers are new: founded");
        } else if !new.is_empty() {
            tracing::warn!(
                replicas = new.len(),
                away = awaited,
                "founded without brokers that are away: if they have records, stop this one now"
            );
        }
        new.iter().for_each(|replica| admission.admit(replica));
        for replica in forgot {
            replica.rebuilding.begin(replica.members.len());
            returning.spawn(bring_back(replica, admission.clone(), stop.clone()));
        }
        if in_doubt.is_empty() {
            break;
        }
        if has_waited {
            tracing::warn!(
                replicas = in_doubt.len(),
                awaited,
                "nothing is on the disk: these replicas take no part until the awaited brokers say whether the cluster is new, too"
            );
        }
        tokio::select! {
            () = pasts.0.news.notified() => {}
            Some(asked) = asked.next() => if let Err(refused) = asked {
                refused_by += 1;
                if 2 * refused_by > admission.peers.iter().count() {
                    return Err(refused);
                }
                tracing::error!(%refused, "another broker is configured for a different cluster: correct one of the two");
            },
            () = &mut patience, if !has_waited => has_waited = true,
        }
    }
    while returning.join_next().await.is_some() {}
    Ok(())
}

/// Removes the replicas about which something is known now: the new ones, and those that have forgotten.
fn settle(
    in_doubt: &mut Vec<Arc<Replica>>,
    told: &Told,
    has_waited: bool,
) -> (Vec<Arc<Replica>>, Vec<Arc<Replica>>) {
    let (mut new, mut forgot) = (Vec::new(), Vec::new());
    in_doubt.retain(|replica| {
        let others: Vec<NodeId> = replica.others().collect();
        match judge(replica.partition.0, &others, told, has_waited) {
            Some(Verdict::New) => new.push(replica.clone()),
            Some(Verdict::Forgot) => forgot.push(replica.clone()),
            None => return true,
        }
        false
    });
    (new, forgot)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::Dialer;
    use tokio::net::TcpListener;

    use super::*;
    use crate::leadership::election::{ElectionTimes, Order};
    use crate::leadership::elector::Elector;
    use crate::options::Options;
    use crate::storage::layout::LayoutSeal;

    #[test]
    fn a_replica_is_new_when_no_other_has_a_past_and_none_that_could_is_missing() {
        let (new, past, away) = (Heard::Past([].into()), Heard::Past([1, 7].into()), Heard::Away);
        let table = [
            ("all are as new", [&new, &new], false, Some(Verdict::New)),
            ("one has yet to tell", [&new, &away], false, None),
            ("it is away", [&new, &away], true, Some(Verdict::New)),
            ("it was given another cluster", [&new, &Heard::Refuses], true, Some(Verdict::New)),
            ("it is there, and reads its log", [&new, &Heard::Starting], true, None),
            ("nobody knows whether it is there", [&new, &Heard::Nothing], true, None),
            ("all are away: this one alone is no majority", [&away, &away], true, None),
            ("one has a past", [&new, &past], false, Some(Verdict::Forgot)),
            ("whatever the other would say", [&Heard::Starting, &past], false, Some(Verdict::Forgot)),
        ];
        for (name, told, has_waited, expected) in table {
            let told: Told = [1, 2].map(NodeId).into_iter().zip(told.map(Clone::clone)).collect();
            let others = [1, 2].map(NodeId);
            assert_eq!(judge(7, &others, &told, has_waited), expected, "{name}");
        }
    }

    #[test]
    fn the_past_of_other_groups_and_brokers_is_not_this_ones_but_nobody_is_done_without_then() {
        let told = |second: &[u32], third: Heard| -> Told {
            let past = |groups: &[u32]| Heard::Past(groups.iter().copied().collect());
            [(NodeId(1), past(&[])), (NodeId(2), past(second)), (NodeId(3), third)].into()
        };
        let new = Some(Verdict::New);
        // The group's other replica is on broker 1.
        assert_eq!(judge(7, &[NodeId(1)], &told(&[7], Heard::Past([].into())), false), new);
        assert_eq!(
            judge(7, &[NodeId(1)], &told(&[], Heard::Away), false),
            None,
            "broker 3 may refuse this one"
        );
        assert_eq!(judge(7, &[NodeId(1)], &told(&[], Heard::Away), true), new);
        assert_eq!(judge(7, &[NodeId(3)], &told(&[], Heard::Away), true), None, "one of two is no majority");
        // Two of three disks may be lost, and the third is on broker 3.
        assert_eq!(judge(7, &[NodeId(1), NodeId(3)], &told(&[8], Heard::Away), true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn who_took_a_connection_is_not_away_any_more() {
        let mut options = Options::default();
        options.cluster.brokers = (0..3).map(|node| format!("{node}=b{node}:1")).collect();
        let seal = LayoutSeal::new(&options, &options.validate().unwrap());
        let times = ElectionTimes { lease: Duration::ZERO, stagger: Duration::ZERO, retry: Duration::ZERO };
        let replicas = Replicas::new([], Elector::new(times, Order::ByRank));
        let pasts = Pasts::new(NodeId(0), replicas, [NodeId(1)].into_iter());
        // The port is open, and nobody serves yet.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let peer = Peer::new(NodeId(1), address, &seal.to_string(), &Default::default(), &Dialer::network())
            .unwrap();
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let nobody =
            Peer::new(NodeId(1), free, &seal.to_string(), &Default::default(), &Dialer::network()).unwrap();
        for (asked, expected) in
            [(&nobody, Heard::Away), (&peer, Heard::Starting), (&nobody, Heard::Starting)]
        {
            pasts.ask_once(asked).await.unwrap();
            assert_eq!(pasts.0.told.lock()[&NodeId(1)], expected);
        }
    }
}
