//! The fake brokers' identity and map: they share one cached map, and never change their members.

use evenkeel_cluster::Member;
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::change_members_response::Result as Outcome;
use evenkeel_protocol::internal::v1::membership_server::Membership;
use evenkeel_protocol::{NodeId, Priority};
use tonic::{Request, Response, Status};

use super::{BROKERS, FakeBroker, FakeCluster, Partition, State};

const CLUSTER_UUID: &str = "00000000000000000000000000000007";
pub const NOT_READY: &str = "these brokers never change their members";

/// How far the cluster has come.
#[derive(Clone, Debug, Default)]
pub enum Stage {
    /// The brokers have leaders and tell their seed, but have no UUID yet.
    #[default]
    Starting,
    /// They have a UUID, and this is the map that they have cached.
    Running(Option<Box<ClusterMap>>),
}

impl FakeCluster {
    pub fn set_stage(&self, stage: Stage) {
        self.state.lock().stage = stage;
        self.publish();
    }

    /// Ends the bootstrap.
    pub fn adopt_uuid(&self) {
        self.set_stage(Stage::Running(None));
    }

    /// The brokers' cached map.
    pub fn map(&self) -> Option<ClusterMap> {
        self.state.lock().map().cloned()
    }

    fn seed(&self) -> ClusterMap {
        let broker = |(node, contact): (u64, &String)| {
            let address = contact.split_once('=').unwrap().1.to_owned();
            (
                NodeId(node),
                BrokerEntry { uuid: String::new(), address, zone: String::new(), state: MemberState::Active },
            )
        };
        let member =
            |&(node, priority): &(u64, u32)| Member { node: NodeId(node), priority: Priority(priority) };
        let group = |partition: &Partition| GroupEntry::seeded(partition.priorities.iter().map(member));
        ClusterMap {
            head: Head {
                version: 0,
                cluster_uuid: None,
                cluster_id: "fake".into(),
                layout: "fake".into(),
                replication_factor: BROKERS as u32,
                leader_zones: Vec::new(),
                exporting: None,
                growth: None,
                hand_ranked: None,
            },
            brokers: (0..).zip(&self.contacts).map(broker).collect(),
            groups: self.state.lock().partitions.iter().map(group).collect(),
        }
    }
}

impl State {
    fn map(&self) -> Option<&ClusterMap> {
        if let Stage::Running(map) = &self.stage { map.as_deref() } else { None }
    }

    /// Adds the identity, the map and the members.
    pub(super) fn with_map(&self, mut status: pb::BrokerStatus) -> pb::BrokerStatus {
        (status.cluster_version, status.cluster_version_max) = (5, 5);
        if matches!(self.stage, Stage::Running(_)) {
            status.cluster_uuid = CLUSTER_UUID.into();
            status.map_version = self.map().map_or(0, |map| map.head.version);
            let members = pb::GroupMembers {
                id: Some(pb::MembershipId::default()),
                voters: (0..BROKERS).collect(),
                committed: true,
                ..Default::default()
            };
            status.replicas.iter_mut().for_each(|replica| replica.members = Some(members.clone()));
        }
        status
    }
}

#[tonic::async_trait]
impl Membership for FakeBroker {
    async fn get_map(&self, request: Request<pb::GetMapRequest>) -> Result<Response<pb::EncodedMap>, Status> {
        self.cluster.check_alive(self.node)?;
        let pb::GetMapRequest { known_version, or_seed } = request.into_inner();
        let stage = self.cluster.state.lock().stage.clone();
        let map = match stage {
            Stage::Running(Some(map)) => Some(*map).filter(|map| map.head.version > known_version),
            Stage::Starting | Stage::Running(None) => or_seed.then(|| self.cluster.seed()),
        };
        Ok(Response::new(map.map(|map| map.encode()).unwrap_or_default()))
    }

    async fn put_map(
        &self,
        request: Request<pb::EncodedMap>,
    ) -> Result<Response<pb::PutMapResponse>, Status> {
        let map = ClusterMap::decode(request.get_ref()).unwrap().unwrap();
        let version = {
            let mut state = self.cluster.state.lock();
            if state.map().is_none_or(|known| known.head.version < map.head.version) {
                state.stage = Stage::Running(Some(Box::new(map)));
            }
            state.map().unwrap().head.version
        };
        self.cluster.publish();
        Ok(Response::new(pb::PutMapResponse { version }))
    }

    async fn change_members(
        &self,
        _: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersResponse>, Status> {
        Ok(Response::new(pb::ChangeMembersResponse {
            result: Outcome::NotReady.into(),
            detail: NOT_READY.into(),
        }))
    }
}
