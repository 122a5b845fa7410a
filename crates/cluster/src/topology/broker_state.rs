//! What a gateway knows about one broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1::{ReplicaStatus, Vitals};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId, PartitionId};

use super::directory::{Contact, Listed};
use super::identity::ForeignBroker;
use super::reported_status::ReportedStatus;
use super::view::{BrokerView, HostFacts, Integrity, Route};

/// A broker without a status for longer than this counts as unreachable. Brokers report at least once a
/// second.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a pushed status was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StatusRefused {
    /// The broker is neither configured nor in the map.
    #[error("broker {0} is not in the cluster map; start it with cluster.join")]
    UnknownBroker(NodeId),
    /// The broker belongs to another cluster than the gateway serves.
    #[error(
        "broker {node} belongs to cluster {theirs}, but this gateway serves {ours}; correct its address in \
         cluster.brokers. If you have started over with a new cluster, restart the gateway"
    )]
    OtherCluster {
        /// The broker.
        node: NodeId,
        /// Its cluster.
        theirs: String,
        /// The cluster that the gateway serves.
        ours: String,
    },
    /// The same, although the two clusters have one name.
    #[error(transparent)]
    ForeignBroker(#[from] ForeignBroker),
    /// The gateway's `cluster.uuid` names another cluster.
    #[error(
        "broker {0} does not belong to cluster {1}; correct the gateway's cluster.uuid or cluster.pin_file, or the broker's address or volume"
    )]
    NotPinned(NodeId, ClusterUuid),
    /// The broker runs, and reports why it has not entered a cluster.
    #[error("{0}")]
    Unclaimed(String),
    /// The broker would route keys elsewhere.
    #[error("broker {node} has {theirs} partitions, the others {ours}; give every broker the same count")]
    PartitionsCount {
        /// The broker.
        node: NodeId,
        /// The count that it began with.
        theirs: u32,
        /// The count that the others began with.
        ours: u32,
    },
    /// The broker has another list of brokers, so it may not be a member.
    #[error(
        "broker {node} was given {theirs} brokers, the others {ours}; give every broker the list that the cluster was bootstrapped with"
    )]
    ClusterSize {
        /// The broker.
        node: NodeId,
        /// How many it was given.
        theirs: u32,
        /// How many the others were given.
        ours: u32,
    },
}

#[derive(Debug)]
pub(super) struct BrokerState {
    pub(super) listed: Listed,
    /// Its contact in the map, while `listed` has the address that it has announced since.
    pub(super) moved_from: Option<Contact>,
    /// Its zone in the map.
    pub(super) zone: String,
    /// The cluster that was last reported from its address, even if that status was refused.
    pub(super) cluster_id: Option<String>,
    pub(super) status: Option<ReportedStatus>,
    /// Why its last status was rejected, if it was.
    pub(super) refused: Option<StatusRefused>,
    /// When its last status arrived; `None` while its stream is down.
    pub(super) last_status_at: Option<Instant>,
    /// When it last reported, or when the first attempt to reach it failed.
    pub(super) seen_at: Option<Instant>,
    pub(super) route: Route,
    /// Whether it should lead nothing; `None` until that is known.
    pub(super) desired_drained: Option<bool>,
}

impl BrokerState {
    pub(super) fn new(listed: Listed) -> Self {
        Self {
            listed,
            moved_from: None,
            zone: String::new(),
            cluster_id: None,
            status: None,
            refused: None,
            last_status_at: None,
            desired_drained: None,
            seen_at: None,
            route: Route::default(),
        }
    }

    pub(super) fn is_member(&self) -> bool {
        self.listed.state.is_member()
    }

    /// Its own drained flag.
    fn reports_drained(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.head.drained)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.desired_drained.unwrap_or_else(|| self.reports_drained())
    }

    fn vitals(&self) -> Option<&Vitals> {
        self.status.as_ref()?.head.vitals.as_ref()
    }

    /// Whether this broker has heard from `other` well after the gateway last did.
    fn has_heard(&self, other: &Self) -> bool {
        let is_later =
            self.last_status_at.zip(other.seen_at).is_some_and(|(at, seen_at)| at > seen_at + STATUS_TIMEOUT);
        is_later
            && self.vitals().is_some_and(|vitals| {
                vitals.peers.iter().any(|peer| peer.node_id == other.listed.contact.node.0)
            })
    }

    pub(super) fn is_reachable(&self, now: Instant) -> bool {
        self.last_status_at.is_some_and(|at| now.saturating_duration_since(at) <= STATUS_TIMEOUT)
    }

    /// Its replica of a group, as it last reported it. What a removed broker still holds counts for nothing.
    pub(super) fn replica(&self, id: u32) -> Option<&ReplicaStatus> {
        let replicas = &self.status.as_ref().filter(|_| self.is_member())?.replicas;
        let at = replicas.binary_search_by_key(&id, |replica| replica.partition_id).ok()?;
        replicas.get(at).map(Arc::as_ref)
    }

    /// Everything but its replicas.
    pub(super) fn view<'a>(&self, mut members: impl Iterator<Item = &'a Self>, now: Instant) -> BrokerView {
        let head = self.status.as_ref().map(|status| &status.head);
        let advertised = head.filter(|head| !head.host.is_empty());
        let (contact, reachable) = (&self.listed.contact, self.is_reachable(now));
        let partitions = |wanted: fn(&ReplicaStatus) -> bool| {
            let replicas = self.status.iter().flat_map(|status| &status.replicas);
            replicas.filter(|replica| wanted(replica)).map(|replica| replica.partition_id).collect()
        };
        let is_cut_off = !reachable && members.any(|other| other.is_reachable(now) && other.has_heard(self));
        let cut_off = is_cut_off.then(|| format!("broker {} is running, but this gateway cannot reach it ({}); check the network between them, its address and its certificate", contact.node, self.route.error.replace("; ", ", ")));
        BrokerView {
            vitals: self.vitals().filter(|_| self.last_status_at.is_some()).cloned().unwrap_or_default(),
            route: self.route.clone(),
            integrity: Integrity {
                version_max: head.map(|head| ClusterVersion::from_wire(head.cluster_version_max)),
                refused: self.refused.as_ref().map(ToString::to_string).or(cut_off),
                quarantined: partitions(|replica| replica.quarantined),
                old_copies: (self.status.iter().flat_map(|status| &status.replicas))
                    .filter(|replica| replica.old_copy)
                    .map(|replica| (PartitionId(replica.partition_id), replica.last_log_index))
                    .collect(),
                undetermined: (self.status.iter().flat_map(|status| &status.replicas))
                    .any(|replica| replica.undetermined),
                disputed: if reachable {
                    partitions(|replica| !replica.differs_from.is_empty())
                } else {
                    Vec::new()
                },
            },
            node: contact.node,
            host: advertised.map_or_else(|| contact.host.clone(), |head| head.host.clone()),
            port: advertised.map_or(u32::from(contact.port), |head| head.port),
            version: head.map_or_else(String::new, |head| head.version.clone()),
            uuid: head.map_or_else(String::new, |head| head.broker_uuid.clone()),
            zone: head.map_or(&self.zone, |head| &head.zone).clone(),
            map_version: head.map_or(0, |head| head.map_version),
            replace_after: head
                .filter(|head| head.replace_after_ms > 0)
                .map(|head| Duration::from_millis(head.replace_after_ms)),
            reachable,
            // A broker that has stopped is simply down.
            stopping: reachable && head.is_some_and(|head| head.draining),
            drained: self.is_drained(),
            reports_drained: self.reports_drained(),
            replicated_bytes_total: head.map_or(0, |head| head.replicated_bytes_total),
            facts: head.map_or_else(HostFacts::default, |head| HostFacts {
                disk_free_bytes: head.disk_free_bytes,
                disk_size_bytes: head.disk_size_bytes,
                disk_full: head.disk_full,
                disk_hangs: head.disk_hangs,
                state_damaged: head.state_damaged,
                certificate_expires_at: head.certificate_expires_at,
            }),
            replicas: Vec::new(),
        }
    }
}
