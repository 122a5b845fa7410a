//! Gives the controller access to the cluster through this gateway's router and broker links.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::advice::{Goal, Situation};
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::{Event, SharedTopology};
use evenkeel_controller::cluster::{Brokers, SystemGroup, Unavailable, Written};
use evenkeel_protocol::internal::v1::{
    BrokerGetRequest, BrokerListRequest, BrokerStatus, ChangeMembersRequest, ChangeMembersResponse,
    EncodedMap, GetMapRequest, Page, PutMapResponse, SetDrainedRequest, StepDownRequest, StepDownResponse,
    WatchStatusRequest,
};
use evenkeel_protocol::v2::{BatchOperation, Record};
use evenkeel_protocol::{NodeId, SYSTEM_GROUP};
use futures::stream::BoxStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::links::broker_link::BrokerLink;
use crate::links::limiter::Origin;
use crate::records::router::Router;
use crate::records::watches::system_changes;
use crate::records::writes::Write;
use crate::refusals::Refusal;
use crate::topology::formats::to_v1;
use crate::verdict::runs_in_kubernetes;

pub(crate) struct ControllerAdapter {
    pub(crate) router: Arc<Router>,
    pub(crate) topology_events: mpsc::Sender<Event>,
}

impl ControllerAdapter {
    fn link(&self, node: NodeId) -> Result<Arc<BrokerLink>, Status> {
        let unknown = || Status::not_found(format!("broker {node} is not in the cluster"));
        self.router.links.get(node).ok_or_else(unknown)
    }

    fn unavailable(&self, refusal: Refusal) -> Unavailable {
        let detail = refusal.to_string();
        match refusal {
            Refusal::Unavailable { .. } => Unavailable::NoLeader(self.lost_quorum().unwrap_or(detail)),
            Refusal::ReadTimedOut { .. } => Unavailable::TimedOut(self.lost_quorum().unwrap_or(detail)),
            Refusal::OutcomeUnknown { .. } => Unavailable::OutcomeUnknown,
            Refusal::BrokerMisbehaved { .. } => Unavailable::BadResponse(detail),
            _ => Unavailable::Refused(detail),
        }
    }

    /// Says that the system group has no quorum, and the remedy, if so. No retry would help then.
    fn lost_quorum(&self) -> Option<String> {
        let topology = self.router.topology.borrow().clone();
        let mut situation = Situation::of(&to_v1(&topology), &topology.joint_quorums());
        situation.brokers.undetermined.extend(topology.undetermined());
        situation.brokers.in_kubernetes = runs_in_kubernetes();
        situation.lacks_system_quorum().then(|| {
            let advice = situation.advice_for(|group| group.id == SYSTEM_GROUP, Goal::Leader);
            format!("it has no majority of its replicas; {advice}")
        })
    }
}

#[tonic::async_trait]
impl Brokers for ControllerAdapter {
    fn topology(&self) -> &watch::Receiver<SharedTopology> {
        &self.router.topology
    }

    async fn publish_drained(&self, drained: BTreeSet<NodeId>) {
        // This fails only while the gateway is stopping.
        let _ = self.topology_events.send(Event::Drained(drained)).await;
    }

    fn status_age(&self, node: NodeId) -> Duration {
        self.router.links.get(node).map_or(Duration::MAX, |link| link.silent_for())
    }

    async fn watch_status(
        &self,
        node: NodeId,
        request: WatchStatusRequest,
    ) -> Result<Streaming<BrokerStatus>, Status> {
        Ok(self.link(node)?.client().watch_status(request).await?.into_inner())
    }

    async fn step_down(&self, node: NodeId, request: StepDownRequest) -> Result<StepDownResponse, Status> {
        Ok(self.link(node)?.client().step_down(request).await?.into_inner())
    }

    async fn set_drained(&self, node: NodeId, drained: bool) -> Result<(), Status> {
        self.link(node)?.client().set_drained(SetDrainedRequest { drained }).await.map(drop)
    }

    async fn publish_map(&self, map: Arc<ClusterMap>) {
        // This fails only while the gateway is stopping.
        let _ = self.topology_events.send(Event::Map(map)).await;
    }

    async fn get_map(&self, node: NodeId, request: GetMapRequest) -> Result<EncodedMap, Status> {
        Ok(self.link(node)?.membership_client().get_map(request).await?.into_inner())
    }

    async fn put_map(&self, node: NodeId, map: EncodedMap) -> Result<PutMapResponse, Status> {
        Ok(self.link(node)?.membership_client().put_map(map).await?.into_inner())
    }

    async fn change_members(
        &self,
        node: NodeId,
        request: ChangeMembersRequest,
    ) -> Result<ChangeMembersResponse, Status> {
        Ok(self.link(node)?.membership_client().change_members(request).await?.into_inner())
    }
}

#[tonic::async_trait]
impl SystemGroup for ControllerAdapter {
    async fn get(&self, key: Bytes, deadline: Instant) -> Result<Option<Record>, Unavailable> {
        let request =
            BrokerGetRequest { partition_id: SYSTEM_GROUP.0, key, stale: false, value_bytes_max: 0 };
        let found = self.router.read(SYSTEM_GROUP, false, true, deadline, |broker, until| {
            let request = request.clone();
            async move { broker.get(request, Origin::Exempt, until).await }
        });
        Ok(found.await.map_err(|refusal| self.unavailable(refusal))?.record)
    }

    async fn list(&self, request: BrokerListRequest, deadline: Instant) -> Result<Page, Unavailable> {
        let page = self.router.read(SYSTEM_GROUP, false, true, deadline, |broker, _| {
            let request = request.clone();
            async move { broker.list(request).await }
        });
        page.await.map_err(|refusal| self.unavailable(refusal))
    }

    async fn write(
        &self,
        operations: Vec<BatchOperation>,
        deadline: Instant,
    ) -> Result<Written, Unavailable> {
        let write = Write::own(operations.into_iter().map(Into::into).collect(), deadline);
        match self.router.write(SYSTEM_GROUP, write).await {
            Ok((_, applied)) => {
                Ok(Written::Applied(applied.results.iter().map(|result| result.version).collect()))
            }
            Err(Refusal::PreconditionFailed { operation, current_version }) => {
                Ok(Written::Conflict { operation: operation as usize, current_version })
            }
            Err(refusal) => Err(self.unavailable(refusal)),
        }
    }

    fn changes(&self, prefix: Bytes) -> BoxStream<'static, ()> {
        Box::pin(system_changes(&self.router, prefix))
    }
}
