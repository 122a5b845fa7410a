//! Exchanges identities with the other brokers in rounds, and applies what [`rules`] decides: generates or
//! adopts the cluster's UUID, raises the cluster version, and disconnects foreign brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::{Quorum, roster};
use evenkeel_protocol::internal::v1::{self as pb, handshake_server};
use evenkeel_protocol::v1::{Precondition, precondition};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::{BatchOperation, batch_operation};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId, SYSTEM_GROUP};
use evenkeel_raft_storage::data_dir::ClusterIdentity;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use super::bootstrap::WARN_AFTER;
use super::gossip::Gossip;
use crate::config::shared;
use crate::error::BrokerError;
use crate::identity::LocalIdentity;
use crate::identity::rules::{self, Action, Facts, Member, Replies, Reply};
use crate::metric_definitions as metric;
use crate::registry::Registry;
use crate::replication::peer::Peer;
use crate::replication::peers::Peers;
use crate::status::StatusHub;

/// The key of [`Record`] in the system group.
const RECORD_KEY: &str = "cluster/identity";
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between rounds, unless a call or the system group triggers one.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the cluster has no UUID.
const ROUND_INTERVAL_WITHOUT_UUID: Duration = Duration::from_millis(500);
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// What the system group's leader commits, once.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Record {
    uuid: ClusterUuid,
    version: ClusterVersion,
}

/// Both ends of the handshake.
pub struct Handshake {
    pub identity: LocalIdentity,
    /// The layout's fingerprint.
    pub layout: String,
    /// The brokers that an operator named with `--rely-on`.
    pub relies_on: BTreeSet<NodeId>,
    /// `cluster.uuid` is set, so the claims of other clusters are ignored.
    pub is_pinned: bool,
    pub registry: Registry,
    pub peers: Peers,
    pub status: StatusHub,
    pub gossip: Arc<Gossip>,
    pub state: HandshakeState,
}

#[derive(Default)]
pub struct HandshakeState {
    /// What each broker last reported, in a request or a response.
    last_seen: Mutex<BTreeMap<NodeId, pb::BrokerIdentity>>,
    /// A cluster that has outgrown this broker's, and lists it.
    claimed_by: watch::Sender<Option<ClusterUuid>>,
    news: Notify,
    /// Shared with the readiness probe: a round has ended, and no UUID is about to be generated.
    pub settled: Arc<AtomicBool>,
}

impl Handshake {
    /// Returns only if this broker must stop.
    pub async fn run(&self) -> BrokerError {
        tokio::select! {
            biased;
            claimed = self.until_claimed() => claimed,
            other_cluster = self.run_rounds() => other_cluster,
        }
    }

    async fn until_claimed(&self) -> BrokerError {
        let claim = self.state.claimed_by.subscribe().wait_for(Option::is_some).await.ok().and_then(|by| *by);
        let (ours, theirs) = self.identity.uuid().zip(claim).expect("a claim is between two clusters");
        // So that a restart does not serve the wrong cluster again.
        if let Err(error) = self.identity.update(move |cluster| cluster.claimed_by = Some(theirs)).await {
            tracing::error!("{}", BrokerError::WriteIdentity(error));
        }
        BrokerError::Claimed { ours, theirs }
    }

    async fn run_rounds(&self) -> BrokerError {
        let started = Instant::now();
        let mut system = self.registry.get(SYSTEM_GROUP.0).map(|replica| replica.reader().applied());
        let mut has_warned = false;
        self.publish();
        loop {
            let replies = self.round().await;
            let me = self.identity.get();
            let facts = Facts {
                is_blank: me.cluster.uuid.is_none() && self.registry.is_blank(),
                relies_on: &self.relies_on,
            };
            let action = rules::decide(&me, &replies, facts);
            if action == Action::Wait && !has_warned && started.elapsed() >= WARN_AFTER {
                has_warned = true;
                warn_undecided(&replies);
            }
            let changed = match self.carry_out(action).await {
                Ok(changed) => changed,
                Err(error @ BrokerError::OtherCluster { .. }) => return error,
                // A full disk must not stop the broker. The next round tries again.
                Err(error) => {
                    tracing::error!("{error}");
                    false
                }
            };
            self.identity.set_checked();
            let has_uuid = self.identity.uuid().is_some();
            let is_settled = !changed && (has_uuid || !matches!(action, Action::Propose(_) | Action::Wait));
            self.state.settled.store(is_settled, Ordering::Relaxed);
            if changed {
                // The next round tells the others.
                self.publish();
                continue;
            }
            sleep(ROUND_INTERVAL_MIN).await;
            let applied = async {
                match &mut system {
                    Some(applied) if !has_uuid => applied.changed().await.ok(),
                    _ => None,
                }
            };
            tokio::select! {
                () = sleep(if has_uuid { ROUND_INTERVAL } else { ROUND_INTERVAL_WITHOUT_UUID }) => {}
                () = self.state.news.notified() => {}
                Some(()) = applied => {}
            }
        }
    }

    async fn round(&self) -> Replies {
        let ask = |peer: Arc<Peer>| async move { (peer.node, self.ask(&peer).await) };
        let mut asked: FuturesUnordered<_> = self.peers.iter().map(ask).collect();
        let (size, mut agreeing) = (asked.len() + 1, 1);
        let mut replies = Replies::new();
        while let Some((node, reply)) = asked.next().await {
            let uuid = self.identity.uuid();
            agreeing += usize::from(match &reply {
                Reply::Member(other) => other.cluster.uuid == uuid,
                Reply::OtherLayout | Reply::Silent => false,
            });
            // Gateways need not wait for a broker that hangs.
            if agreeing >= Quorum::majority_of(size) {
                self.identity.set_checked();
            }
            replies.insert(node, reply);
        }
        replies
    }

    async fn ask(&self, peer: &Peer) -> Reply {
        let ask = async {
            let reply = match peer.handshake_client().hello(self.own()).await {
                Ok(theirs) if theirs.get_ref().node_id == peer.node.0 => self.read(theirs.into_inner()),
                _ => Reply::Silent,
            };
            self.meet(&reply).await.ok().map(|()| reply)
        };
        timeout(HELLO_TIMEOUT, ask).await.ok().flatten().unwrap_or(Reply::Silent)
    }

    async fn meet(&self, reply: &Reply) -> std::io::Result<()> {
        if self.identity.uuid().is_none() {
            let reply = reply.clone();
            self.identity.update(move |cluster| rules::meet(cluster, &reply)).await?;
        }
        Ok(())
    }

    /// What this broker says about itself.
    pub fn own(&self) -> pb::BrokerIdentity {
        let Member { node, folder, cluster, version_max } = self.identity.get();
        let known_folders = cluster.known_folders.iter().map(|(node, folder)| (node.0, folder.to_string()));
        let map = self.gossip.maps.current();
        pb::BrokerIdentity {
            node_id: node.0,
            broker_uuid: folder.to_string(),
            cluster_uuid: ClusterUuid::to_wire(cluster.uuid),
            cluster_version: cluster.version.to_wire(),
            cluster_version_max: version_max.to_wire(),
            bootstrapping: cluster.bootstrapping,
            known_folders: known_folders.collect(),
            layout: self.layout.clone(),
            settings: self.status.settings(),
            map_version: map.head.version,
            roster: Some(roster::of(&map)),
        }
    }

    /// Records what another broker reports about itself.
    fn read(&self, theirs: pb::BrokerIdentity) -> Reply {
        let Some(other) = member_from_wire(&theirs) else { return Reply::Silent };
        let me = self.identity.get();
        let same_layout = theirs.layout == self.layout;
        let are_two_clusters =
            me.cluster.uuid.zip(other.cluster.uuid).is_some_and(|(ours, theirs)| ours != theirs);
        if same_layout {
            self.note_history(&theirs, &me, &other);
        }
        let Some(peer) = self.peers.get(other.node) else { return Reply::OtherLayout };
        if same_layout && !are_two_clusters {
            self.gossip.note(other.node, theirs.map_version);
        }
        // Maps change often, and are no reason for another round.
        let theirs = pb::BrokerIdentity { map_version: 0, roster: None, ..theirs };
        let is_foreign = same_layout && me.is_foreign_to(&other);
        if is_foreign {
            // The peer stream may be older than either UUID.
            peer.disconnect();
        }
        let differences = shared::differences(&self.status.settings(), &theirs.settings);
        if self.state.last_seen.lock().insert(other.node, theirs.clone()).as_ref() != Some(&theirs) {
            self.state.news.notify_one();
            peer.retry_now();
            if !differences.is_empty() {
                let (node, differences) = (other.node, differences.join("; "));
                tracing::warn!(
                    "broker {node} has other settings: {differences}; give all brokers the same values"
                );
            }
            if is_foreign {
                self.report_foreign(&me, &other);
            }
        }
        if same_layout { Reply::Member(other) } else { Reply::OtherLayout }
    }

    /// Records what shows that a cluster with the same founders existed before this data directory did.
    fn note_history(&self, theirs: &pb::BrokerIdentity, me: &Member, other: &Member) {
        let Some(cluster) = other.cluster.uuid else { return };
        if other.cluster.known_folders.get(&me.node).is_some_and(|folder| *folder != me.folder) {
            self.identity.note_predecessor(cluster);
        }
        if theirs.map_version == 0
            || theirs.roster.as_ref().is_some_and(|all| !all.members.contains(&theirs.node_id))
        {
            return;
        }
        self.gossip.note_claim();
        let is_rival = |theirs| roster::has_outgrown(theirs, &roster::of(&self.gossip.maps.current()));
        if !self.is_pinned
            && me.cluster.uuid.is_some_and(|ours| ours != cluster)
            && theirs.roster.as_ref().is_some_and(is_rival)
        {
            self.state.claimed_by.send_replace(Some(cluster));
        }
    }

    fn report_foreign(&self, me: &Member, other: &Member) {
        match (me.cluster.uuid, other.cluster.uuid) {
            (Some(ours), Some(theirs)) => {
                tracing::error!("{}", rules::other_cluster(other.node, theirs, ours))
            }
            (None, Some(theirs)) if !self.registry.is_blank() => tracing::error!(
                "broker {} belongs to cluster {theirs} and has never met this data directory, which has data but no cluster \
                 UUID; unless another broker knows the directory, give this broker its own volume, or move data.directory aside and keep it",
                other.node
            ),
            // A new directory, which is about to join.
            _ => {}
        }
    }

    /// Returns whether the identity changed.
    async fn carry_out(&self, action: Action) -> Result<bool, BrokerError> {
        if let Action::Propose(version) = action {
            self.propose(Record { uuid: ClusterUuid::random(), version }).await;
        }
        let changed = match (self.committed_record().await, action) {
            (Some(Record { uuid, version }), _) => {
                self.identity.update(move |cluster| adopt(cluster, uuid, version)).await
            }
            (None, Action::Adopt(uuid)) => {
                self.identity.update(move |cluster| adopt(cluster, uuid, cluster.version)).await
            }
            (None, Action::Join(uuid)) => {
                let join = move |cluster: &mut ClusterIdentity| {
                    cluster.known_folders.clear();
                    adopt(cluster, uuid, cluster.version);
                };
                self.identity.update(join).await
            }
            (None, Action::Raise(version)) => {
                self.identity.update(move |cluster| cluster.version = version).await
            }
            (None, Action::Leave(theirs)) => {
                return Err(BrokerError::OtherCluster { ours: self.identity.uuid(), theirs });
            }
            (None, Action::None | Action::Wait | Action::Propose(_)) => Ok(false),
        };
        changed.map_err(BrokerError::WriteIdentity)
    }

    /// Commits the record if this broker leads the system group and there is none yet.
    async fn propose(&self, record: Record) {
        let system = self.registry.get(SYSTEM_GROUP.0).filter(|replica| replica.leads().is_some());
        let (Some(system), Ok(value)) = (system, serde_json::to_vec(&record)) else { return };
        let put = BatchPut {
            key: Bytes::from_static(RECORD_KEY.as_bytes()),
            value: value.into(),
            precondition: Some(Precondition { condition: Some(precondition::Condition::MustNotExist(true)) }),
            ttl_ms: None,
        };
        let operations = vec![BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }];
        let command = pb::Command { operations, ..Default::default() };
        // Whatever the outcome, the system group's state shows which record won.
        let _ = timeout(PROPOSAL_TIMEOUT, system.write_own(&command)).await;
    }

    /// The record in this broker's replica of the system group, for as long as the directory has no UUID.
    async fn committed_record(&self) -> Option<Record> {
        let system = self.registry.get(SYSTEM_GROUP.0).filter(|_| self.identity.uuid().is_none())?;
        let read = system.reader().off_runtime(|reader| reader.get(RECORD_KEY.as_bytes()));
        let record = timeout(HELLO_TIMEOUT, read).await.ok()?.ok()?.ok()??;
        serde_json::from_slice(&record.value).ok()
    }

    fn publish(&self) {
        let Member { cluster, version_max, .. } = self.identity.get();
        metric::cluster_version(cluster.version);
        self.status.head_changed();
        self.gossip.wake();
        self.peers.iter().for_each(|peer| peer.retry_now());
        if let Some(uuid) = cluster.uuid {
            tracing::info!(%uuid, version = %cluster.version, "member of the cluster");
        }
        if cluster.version > version_max {
            tracing::warn!(
                "cluster.version_max = \"{version_max}\" has no effect: the cluster version is {} already, and never falls",
                cluster.version
            );
        }
    }
}

fn warn_undecided(replies: &Replies) {
    let describe = |(node, reply): (&NodeId, &Reply)| match reply {
        Reply::Member(Member { cluster: ClusterIdentity { uuid: Some(uuid), .. }, .. }) => {
            Some(format!("broker {node} belongs to cluster {uuid}"))
        }
        Reply::Silent => Some(format!("broker {node} does not respond")),
        _ => None,
    };
    tracing::warn!(
        "this data directory is empty, and it is not certain which cluster to join: {}; start the brokers that are down, with an \
         empty data.directory if their disks are lost",
        replies.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
    );
}

fn adopt(cluster: &mut ClusterIdentity, uuid: ClusterUuid, version: ClusterVersion) {
    cluster.uuid = Some(uuid);
    cluster.version = cluster.version.max(version);
    cluster.bootstrapping = false;
}

fn member_from_wire(wire: &pb::BrokerIdentity) -> Option<Member> {
    let folder = |(node, folder): (&u64, &String)| Some((NodeId(*node), folder.parse().ok()?));
    let cluster = ClusterIdentity {
        uuid: ClusterUuid::from_wire(&wire.cluster_uuid),
        version: ClusterVersion::from_wire(wire.cluster_version),
        bootstrapping: wire.bootstrapping,
        known_folders: wire.known_folders.iter().map(folder).collect::<Option<_>>()?,
        claimed_by: None,
    };
    Some(Member {
        node: NodeId(wire.node_id),
        folder: wire.broker_uuid.parse().ok()?,
        cluster,
        version_max: ClusterVersion::from_wire(wire.cluster_version_max),
    })
}

#[tonic::async_trait]
impl handshake_server::Handshake for Handshake {
    async fn hello(
        &self,
        request: Request<pb::BrokerIdentity>,
    ) -> Result<Response<pb::BrokerIdentity>, Status> {
        let caller = self.read(request.into_inner());
        let met = self.meet(&caller).await;
        met.map_err(|error| Status::unavailable(format!("the data directory cannot be written: {error}")))?;
        Ok(Response::new(self.own()))
    }
}
