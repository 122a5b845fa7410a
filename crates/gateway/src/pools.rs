//! The gRPC service `evenkeel.v1.Pools`. The controller decides about members, and the records service carries
//! out fenced writes.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::pools as api;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::pools::{Pools, Refused};
use evenkeel_protocol::v1::{
    Assignment, AwaitAssignmentRequest, BatchResponse, Fence, FencedWrite, Grant, HeartbeatRequest,
    JoinRequest, Pool, PoolMember, RaiseFenceRequest, RaiseFenceResponse, WatchPoolRequest, pools_server,
};
use evenkeel_protocol::{CONFIRMS_OFFERS, NotAFence, SYSTEM_GROUP, v2};
use evenkeel_transport::{Connection, Role};
use futures::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::admission::budget::Budget;
use crate::admission::responses::{connection_of, with_permit};
use crate::admission::watchers::Watchers;
use crate::limit;
use crate::progress::Notifications;
use crate::records::grpc::superseded;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;
use crate::rights::Rights;

/// How often a watch checks that the system group has a leader, and how long it then waits for one.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// How often the use of the pools' limits is copied into their budgets.
const USAGE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct PoolsService {
    pub(crate) pools: Pools,
    records: Arc<RecordsService>,
    watchers: Watchers,
    /// They only show what the controller enforces, in the order of [`Pools::usage`].
    limits: [Budget; 4],
}

impl PoolsService {
    pub(crate) fn new(pools: Pools, records: Arc<RecordsService>, watchers: Watchers) -> Self {
        let usage = pools.usage();
        let names = [limit::POOLS, limit::POOL_MEMBERS, limit::POOL_SHARDS, limit::POOL_REQUESTS];
        let limits = std::array::from_fn(|at| records.router.usage.budget(names[at], usage[at].1));
        Self { pools, records, watchers, limits }
    }

    /// Keeps the gauges and findings of the pools' limits current. It never returns.
    pub(crate) async fn show_usage(self: Arc<Self>) {
        let mut shown = self.limits.each_ref().map(Budget::empty_permit);
        loop {
            for (permit, (used, capacity)) in shown.iter_mut().zip(self.pools.usage()) {
                let _ = permit.resize(used.min(capacity));
            }
            sleep(USAGE_INTERVAL).await;
        }
    }

    pub(crate) async fn join(
        &self,
        rights: &Rights,
        request: Request<JoinRequest>,
    ) -> Result<Response<Assignment>, Status> {
        rights.check_pool(Role::Write, &request.get_ref().pool)?;
        let connection = connection_of(&request);
        let confirms_offers = request.metadata().get(CONFIRMS_OFFERS).is_some_and(|value| value == "true");
        self.charged(self.pools.join(request.into_inner(), confirms_offers).await, connection)
    }

    pub(crate) async fn heartbeat(
        &self,
        rights: &Rights,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<Assignment>, Status> {
        rights.check_pool(Role::Write, &request.get_ref().pool)?;
        let connection = connection_of(&request);
        self.charged(self.pools.heartbeat(request.into_inner()).await, connection)
    }

    pub(crate) async fn await_assignment(
        &self,
        rights: &Rights,
        request: Request<AwaitAssignmentRequest>,
    ) -> Result<Response<Assignment>, Status> {
        rights.check_pool(Role::Read, &request.get_ref().pool)?;
        let connection = connection_of(&request);
        self.charged(self.pools.await_assignment(request.into_inner()).await, connection)
    }

    pub(crate) async fn raise_fence(
        &self,
        rights: &Rights,
        request: Request<RaiseFenceRequest>,
    ) -> Result<Response<RaiseFenceResponse>, Status> {
        let deadline = self.records.deadline(&request);
        let RaiseFenceRequest { fence, partition_ids, keys } = request.into_inner();
        let raised = self.records.raise_fence(rights, required(fence)?, partition_ids, keys, deadline);
        Ok(Response::new(Box::pin(raised).await?))
    }

    /// The pool now, and after each change.
    pub(crate) async fn follow(
        &self,
        rights: Rights,
        request: Request<WatchPoolRequest>,
    ) -> Result<Response<BoxStream<'static, Result<api::Pool, Status>>>, Status> {
        let (connection, responses) = (connection_of(&request), self.records.responses.clone());
        rights.check_pool(Role::Read, &request.get_ref().pool)?;
        let watcher = self.watchers.admit()?;
        let isolation = &self.records.router.isolation;
        let topology = self.records.router.topology.clone();
        isolation.admit().await?;
        let changes = or_refusal(self.pools.watch(&request.get_ref().pool)).await?;
        let revocation = rights.revocation();
        // A message is charged until the connection asks for the next one.
        let pools = stream::try_unfold((changes, watcher, None), move |(mut changes, watcher, sent)| {
            drop(sent);
            let connection = connection.clone();
            let responses = responses.clone();
            let mut rights = rights.clone();
            let topology = topology.clone();
            async move {
                let pool = tokio::select! {
                    biased;
                    pool = or_refusal(changes.next()) => pool?,
                    refusal = without_system_leader(topology) => return Err(refusal.into()),
                };
                rights.recheck_pool(&pool.name)?;
                let unsent = responses.try_acquire(to_v1(pool.clone()).encoded_len(), connection)?;
                Ok::<_, Status>(Some((pool, (changes, watcher, unsent))))
            }
        });
        Ok(Response::new(isolation.ending(revocation.ending(pools.boxed())).boxed()))
    }

    /// Holds a large assignment against the budget of unread responses, and notes a refusal at a limit.
    fn charged(
        &self,
        assignment: Result<Assignment, Refused>,
        connection: Option<Arc<Connection>>,
    ) -> Result<Response<Assignment>, Status> {
        let [pools, members, shards, requests] = &self.limits;
        match assignment {
            Err(Refused::TooManyPools { .. }) => _ = pools.refuse(),
            Err(Refused::TooManyMembers { .. }) => _ = members.refuse(),
            Err(Refused::TooManyShards { .. }) => _ = shards.refuse(),
            Err(Refused::Busy) => _ = requests.refuse(),
            _ => {}
        }
        let assignment = assignment.map_err(Refusal::from)?;
        let permit = self.records.responses.try_acquire(assignment.encoded_len(), connection)?;
        Ok(with_permit(Response::new(assignment), permit))
    }
}

/// Returns once the gateway's copy of the pools may be outdated. It may still reach the leaders of some partitions.
async fn without_system_leader(mut topology: watch::Receiver<SharedTopology>) -> Refusal {
    loop {
        sleep(LEADER_CHECK_INTERVAL).await;
        if timeout(LEADERLESS_MAX, topology.wait_for(|view| view.has_system_leader())).await.is_err() {
            return Refusal::Unavailable { partition: SYSTEM_GROUP, last: "no_leader" };
        }
    }
}

fn to_v1(api::Pool { name, shards, revision, automatic, unowned, members, .. }: api::Pool) -> Pool {
    let members = members.into_iter().map(|member| {
        let api::PoolMember { member_id, name, info, owns, unloading, leaving, timeout_ms, .. } = member;
        let owns = owns.into_iter().map(|api::Grant { shard, token }| Grant { shard, token }).collect();
        PoolMember { member_id, name, info, owns, unloading, leaving, timeout_ms }
    });
    Pool { name, shards, revision, automatic, unowned, members: members.collect() }
}

fn required(fence: Option<Fence>) -> Result<Fence, Refusal> {
    fence.ok_or_else(|| Refusal::invalid("BAD_FENCE", "fence", NotAFence.to_string()))
}

async fn or_refusal<T>(work: impl Future<Output = Result<T, Refused>>) -> Result<T, Refusal> {
    Ok(work.await?)
}

#[tonic::async_trait]
impl pools_server::Pools for PoolsService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<Assignment>, Status> {
        Self::join(self, &self.records.rights(&request)?, request).await
    }

    async fn heartbeat(&self, request: Request<HeartbeatRequest>) -> Result<Response<Assignment>, Status> {
        Self::heartbeat(self, &self.records.rights(&request)?, request).await
    }

    async fn await_assignment(
        &self,
        request: Request<AwaitAssignmentRequest>,
    ) -> Result<Response<Assignment>, Status> {
        Self::await_assignment(self, &self.records.rights(&request)?, request).await
    }

    type WatchPoolStream = BoxStream<'static, Result<Pool, Status>>;

    async fn watch_pool(
        &self,
        request: Request<WatchPoolRequest>,
    ) -> Result<Response<Self::WatchPoolStream>, Status> {
        let notifications = Notifications::of(&request);
        let pools = self.follow(self.records.rights(&request)?, request).await?;
        Ok(pools.map(|pools| notifications.add_to(pools.map(|pool| pool.map(to_v1)).boxed())))
    }

    async fn write(&self, request: Request<FencedWrite>) -> Result<Response<BatchResponse>, Status> {
        self.records.rights(&request)?;
        required(request.get_ref().fence.clone())?;
        superseded::v1_fenced_write(&self.records, request).await
    }

    async fn raise_fence(
        &self,
        request: Request<RaiseFenceRequest>,
    ) -> Result<Response<RaiseFenceResponse>, Status> {
        Self::raise_fence(self, &self.records.rights(&request)?, request).await
    }
}

#[tonic::async_trait]
impl v2::pools_server::Pools for PoolsService {
    async fn report_failure(
        &self,
        request: Request<v2::FailureReport>,
    ) -> Result<Response<v2::FailureReported>, Status> {
        self.records.rights(&request)?.check_pool(Role::Write, &request.get_ref().pool)?;
        or_refusal(self.pools.report_failure(request.into_inner())).await?;
        Ok(Response::new(v2::FailureReported {}))
    }
}
