//! Which cluster this broker belongs to, and at which cluster version.
//!
//! [`LocalIdentity`] stores both in the data directory, sends them with every call, and refuses callers from
//! other clusters. [`rules`] makes the decisions. [`crate::membership::handshake`] contacts the other brokers
//! and acts on them.

pub mod rules;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::wire_version::{self, CLUSTER, FOLDER};
use evenkeel_protocol::{AgentPrefix, ClusterUuid, ClusterVersion};
use evenkeel_raft_storage::data_dir::ClusterIdentity;
use evenkeel_raft_storage::{DataDirectory, Offload};
use tokio::sync::{Mutex, watch};
use tonic::{Request, Status};

use self::rules::{Caller, Member};

/// The user agent prefix of a broker with this data directory.
pub fn agent_prefix(data: &DataDirectory) -> AgentPrefix {
    let prefix = AgentPrefix::default();
    prefix.set(&products(data, &data.cluster_identity()));
    prefix
}

fn products(data: &DataDirectory, cluster: &ClusterIdentity) -> String {
    match cluster.uuid {
        Some(uuid) => format!("{CLUSTER}{uuid}"),
        None => format!("{FOLDER}{}", data.broker_uuid()),
    }
}

/// Cheap handle.
#[derive(Clone)]
pub struct LocalIdentity(Arc<Inner>);

struct Inner {
    data: Arc<DataDirectory>,
    offload: Offload,
    prefix: AgentPrefix,
    /// As it is on disk.
    member: watch::Sender<Member>,
    /// Held while the file is written.
    writing: Mutex<()>,
    checked: watch::Sender<bool>,
    /// The clusters that knew another data directory under this node id.
    predecessors: parking_lot::Mutex<BTreeSet<ClusterUuid>>,
}

impl LocalIdentity {
    pub fn new(data: Arc<DataDirectory>, offload: Offload, version_max: ClusterVersion) -> Self {
        let member = Member {
            node: data.node_id(),
            folder: data.broker_uuid(),
            cluster: data.cluster_identity(),
            version_max,
        };
        Self(Arc::new(Inner {
            prefix: agent_prefix(&data),
            data,
            offload,
            member: watch::Sender::new(member),
            writing: Mutex::new(()),
            checked: watch::Sender::new(false),
            predecessors: Default::default(),
        }))
    }

    pub fn get(&self) -> Member {
        self.0.member.borrow().clone()
    }

    pub fn uuid(&self) -> Option<ClusterUuid> {
        self.0.member.borrow().cluster.uuid
    }

    pub fn version(&self) -> ClusterVersion {
        self.0.member.borrow().cluster.version
    }

    /// For calls to other brokers.
    pub fn prefix(&self) -> &AgentPrefix {
        &self.0.prefix
    }

    /// Makes a change durable, and then visible. Returns whether anything changed.
    pub async fn update(
        &self,
        change: impl FnOnce(&mut ClusterIdentity) + Send + 'static,
    ) -> io::Result<bool> {
        let this = self.clone();
        // In a task, so that a cancelled caller cannot leave memory stale after the write.
        let update = async move {
            let _writing = this.0.writing.lock().await;
            let before = this.get().cluster;
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(false);
            }
            assert!(before.uuid.is_none() || after.uuid == before.uuid, "the cluster UUID never changes");
            assert!(after.version >= before.version, "the cluster version never falls");
            let (data, written) = (this.0.data.clone(), after.clone());
            this.0.offload.run(move || data.set_cluster_identity(written)).await??;
            this.0.prefix.set(&products(&this.0.data, &after));
            this.0.member.send_modify(|member| member.cluster = after);
            Ok(true)
        };
        tokio::spawn(update).await.map_err(io::Error::other)?
    }

    /// Raises a directory of a release before 0.5.0 to the oldest cluster version, so that those releases refuse it.
    /// Their WAL and state need no conversion. This is one atomic write, so a crash leaves either version.
    pub async fn migrate(&self) -> io::Result<()> {
        let found = self.version();
        if self.update(|cluster| cluster.version = cluster.version.max(ClusterVersion::OLDEST)).await? {
            tracing::info!("raised the data directory from cluster version {found} to {}", self.version());
        }
        Ok(())
    }

    /// Records that this cluster was bootstrapped with another data directory under this node id.
    pub fn note_predecessor(&self, cluster: ClusterUuid) {
        self.0.predecessors.lock().insert(cluster);
    }

    /// Whether the directory is known to replace one that its cluster has lost.
    pub fn is_replacement(&self) -> bool {
        self.uuid().is_some_and(|ours| self.0.predecessors.lock().contains(&ours))
    }

    /// Records that the first round of handshakes has confirmed the cluster.
    pub fn set_checked(&self) {
        self.0.checked.send_replace(true);
    }

    /// Waits for [`Self::set_checked`], which comes within a handshake's timeout of the start.
    pub async fn checked(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.checked.subscribe().wait_for(|checked| *checked).await;
    }

    /// Fills in the cluster fields of a status.
    pub fn describe(&self, status: &mut pb::BrokerStatus) {
        let member = self.0.member.borrow();
        status.cluster_uuid = ClusterUuid::to_wire(member.cluster.uuid);
        status.cluster_version = member.cluster.version.to_wire();
        status.cluster_version_max = member.version_max.to_wire();
    }

    /// An interceptor for calls between brokers.
    pub fn check_broker(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let product = |name| wire_version::product(&request, name);
        let caller = match (product(CLUSTER), product(FOLDER)) {
            (Some(uuid), _) => Caller::OfCluster(parse(uuid)?),
            (None, Some(folder)) => Caller::WithDataDir(parse(folder)?),
            // Not a broker.
            (None, None) => return Ok(request),
        };
        rules::admit(&self.0.member.borrow(), caller)?;
        Ok(request)
    }

    /// An interceptor for gateways' calls. Those that ask for the status name no cluster.
    pub fn check_gateway(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let theirs = wire_version::product(&request, CLUSTER).map(parse).transpose()?;
        match (self.uuid(), theirs) {
            // Unavailable, because the right broker may be at this address later.
            (Some(ours), Some(theirs)) if ours != theirs => {
                Err(Status::unavailable(rules::other_cluster(self.0.data.node_id(), ours, theirs)))
            }
            _ => Ok(request),
        }
    }
}

fn parse<T: std::str::FromStr>(uuid: &str) -> Result<T, Status> {
    uuid.parse().map_err(|_| Status::invalid_argument(format!("{uuid:?} in the user agent is not a UUID")))
}
