//! What the running brokers know about the groups of a stopped one. Replicas may have moved since it stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::ReplicaSet;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::internal::v1::{BrokerStatus, GetMapRequest};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Dialer, NodeId, PartitionId};
use evenkeel_raft_storage::DataDirectory;
use evenkeel_transport::{ClusterRole, Security};
use futures::future::join_all;
use tokio::time::timeout;

use super::peering::Peering;
use crate::config::{OptionsError, Validated};
use crate::disk::open::{Hosted, hosted};
use crate::error::BrokerError;
use crate::identity::agent_prefix;
use crate::replication::peer::Peer;
use crate::replication::peers::Peers;
use crate::restart_risk;

/// How long another broker may take to respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// For each broker that responds, the groups whose replicas are intact.
pub type IntactReplicas = BTreeMap<NodeId, BTreeSet<u32>>;

/// The newest cluster map, and the status of each broker that has responded.
pub struct PeerSurvey {
    map: ClusterMap,
    statuses: BTreeMap<NodeId, BrokerStatus>,
}

impl PeerSurvey {
    /// Asks the brokers of the cached map. If one has a newer map, it also asks those that have joined since.
    pub async fn take(
        cached: ClusterMap,
        validated: &Validated,
        data: &DataDirectory,
    ) -> Result<Self, BrokerError> {
        let security =
            Security::load(validated.security.clone(), ClusterRole::Broker).map_err(OptionsError::from)?;
        let secured = security.dialer();
        let dialer = Dialer::new(move |endpoint| secured.channel(&endpoint));
        let (peering, peers) =
            (Peering::new(validated, &cached, agent_prefix(data), dialer), Peers::default());
        let dial_new =
            |map: &ClusterMap| peering.sync(&peers, map, &[]).into_iter().collect::<Result<Vec<_>, _>>();

        let mut survey = Self { map: cached, statuses: BTreeMap::new() };
        survey.ask(&dial_new(&survey.map)?).await;
        let ahead =
            survey.of_this_cluster().filter(|(_, status)| status.map_version > survey.map.head.version);
        let newest = ahead.max_by_key(|(_, status)| status.map_version).and_then(|(node, _)| peers.get(node));
        if let Some(peer) = newest
            && let Some(newer) = fetch_map(&peer, survey.map.head.version).await
        {
            survey.map = newer;
            survey.ask(&dial_new(&survey.map)?).await;
        }
        Ok(survey)
    }

    async fn ask(&mut self, peers: &[Arc<Peer>]) {
        let ask =
            async |peer: &Arc<Peer>| Some((peer.node, restart_risk::ask(peer, CALL_TIMEOUT).await.ok()??));
        self.statuses.extend(join_all(peers.iter().map(ask)).await.into_iter().flatten());
    }

    /// Whether the broker that responded at the address of `node` is the one that was meant.
    fn is_meant(&self, node: NodeId, status: &BrokerStatus) -> bool {
        status.cluster_id == self.map.head.cluster_id && status.node_id == node.0
    }

    /// The statuses that carry the map's cluster UUID. A map that the configuration seeded has none.
    fn of_this_cluster(&self) -> impl Iterator<Item = (NodeId, &BrokerStatus)> {
        let uuid = self.map.head.cluster_uuid.map(|uuid| uuid.to_string());
        let statuses = self.statuses.iter().map(|(node, status)| (*node, status));
        statuses.filter(move |(node, status)| {
            self.is_meant(*node, status) && uuid.as_ref() == Some(&status.cluster_uuid)
        })
    }

    pub fn intact_replicas(&self) -> IntactReplicas {
        let groups = |(node, status): (&NodeId, &BrokerStatus)| {
            let replicas = status.replicas.iter().filter(|_| self.is_meant(*node, status));
            let intact = replicas.filter(|replica| replica.role() != Role::Inactive);
            (*node, intact.map(|replica| replica.partition_id).collect())
        };
        self.statuses.iter().map(groups).collect()
    }

    /// For each broker that responds, where its replica of a partition ends, if that is intact.
    pub fn intact_logs(&self, partition: PartitionId) -> BTreeMap<NodeId, Option<u64>> {
        let log = |(node, status): (&NodeId, &BrokerStatus)| {
            let mut replicas = status.replicas.iter().filter(|_| self.is_meant(*node, status));
            let intact = replicas.find(|of| of.partition_id == partition.0 && of.role() != Role::Inactive);
            (*node, intact.map(|replica| replica.last_log_index))
        };
        self.statuses.iter().map(log).collect()
    }

    /// The groups that have a replica on `node` now, and their voters.
    pub fn hosted(&self, node: NodeId) -> Hosted {
        let mut hosted = hosted(&self.map, node);
        for (partition, voters) in &mut hosted {
            // A move changes the log before the map.
            if let Some(logged) = self.logged_voters(*partition).filter(|logged| logged.contains(node)) {
                *voters = logged;
            }
        }
        hosted
    }

    /// The newest membership that a replica reports. One that the map has removed may be outdated, and is ignored.
    fn logged_voters(&self, partition: PartitionId) -> Option<ReplicaSet> {
        let placement = self.map.group(partition)?;
        let placed = self.of_this_cluster().filter(|(node, _)| placement.on(*node).is_some());
        let replicas = placed.flat_map(|(_, status)| &status.replicas);
        let reported =
            replicas.filter(|replica| replica.partition_id == partition.0).flat_map(|of| &of.members);
        let newest = reported.max_by_key(|members| members.id.map(|id| (id.term, id.node_id, id.index)))?;
        Some(ReplicaSet::logged(newest, placement))
    }
}

async fn fetch_map(peer: &Peer, known_version: u64) -> Option<ClusterMap> {
    let request = GetMapRequest { known_version, or_seed: false };
    let encoded = timeout(CALL_TIMEOUT, peer.membership_client().get_map(request)).await.ok()?.ok()?;
    ClusterMap::decode(encoded.get_ref()).ok()?
}
