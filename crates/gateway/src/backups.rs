//! The gRPC services `evenkeel.v3.Backups` and `Histories`: the mark of a restore, the owners of keys, the reports of
//! continuous backups, and what the cluster knows of its past.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::advice::ranges;
use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_controller::audit::{Audit, Entry};
use evenkeel_controller::backups::{self, NotRecorded};
use evenkeel_controller::clock::timestamp;
use evenkeel_controller::lost_writes::{self, RecoveryIds};
use evenkeel_controller::pools::{Pools, Refused, Restore};
use evenkeel_controller::system_store::SystemStore;
use evenkeel_protocol::v3::backups_server::Backups;
use evenkeel_protocol::v3::histories_server::Histories;
use evenkeel_protocol::v3::{
    BeginRestoreRequest, BeginRestoreResponse, EndRestoreRequest, EndRestoreResponse, FollowerReport,
    ForgetFollowerRequest, ForgetFollowerResponse, GetOwnersRequest, GetOwnersResponse, GetRestoreRequest,
    GetRestoreResponse, History, HistoryRequest, Losses, ReportFollowerResponse,
};
use evenkeel_server::http::sender;
use evenkeel_transport::Role;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use tonic::{Extensions, Request, Response, Status};

use crate::records::restores::RestoreFollower;
use crate::records::router::Router;
use crate::records::service::RecordsService;
use crate::records::writes::fences;
use crate::refusals::Refusal;

const SOURCE_BYTES_MAX: usize = 4096;
const REPAIR_BYTES_MAX: usize = 256;

pub(crate) struct BackupsService {
    pub(crate) router: Arc<Router>,
    pub(crate) records: Arc<RecordsService>,
    pub(crate) pools: Pools,
    pub(crate) restores: Arc<RestoreFollower>,
    pub(crate) store: SystemStore,
    pub(crate) audit: Audit,
    /// One report is stored at a time, so that callers who may only read cannot flood the system group.
    pub(crate) reporting: Semaphore,
    /// The recoveries after which this gateway has raised the fences again. It is held meanwhile.
    pub(crate) fenced: Arc<Mutex<RecoveryIds>>,
}

impl BackupsService {
    async fn unfinished_restore(&self) -> Result<Option<Restore>, Refusal> {
        self.router.require_uuid(Instant::now() + self.router.park_timeout).await?;
        Ok(self.pools.unfinished_restore().await.map_err(Refused::from)?)
    }

    /// Gives recovered partitions their fences back, before they serve again. Large pools may take longer than a call
    /// waits, so it goes on in a task, and the repeated call finds it done.
    async fn raise_fences(&self, settled: &RecoveryIds) -> Result<(), Refusal> {
        let mut lacking = self.router.restore_gate.unrestored();
        lacking.retain(|id, recovery| settled.get(id) == Some(&*recovery));
        if lacking.is_empty() {
            return Ok(());
        }
        let mut fenced = Arc::clone(&self.fenced).lock_owned().await;
        lacking.retain(|id, recovery| fenced.get(id) != Some(&*recovery));
        let (router, pools) = (Arc::clone(&self.router), self.pools.list().await?);
        let raising = tokio::spawn(async move {
            let partitions: Vec<u32> = lacking.keys().copied().collect();
            fences::raise_grants(&router, &pools, &partitions).await.map(|()| fenced.extend(lacking))
        });
        // The task is cancelled only when the gateway stops.
        raising.await.unwrap_or(Err(Refusal::NoTopology))
    }

    async fn record(&self, caller: &Extensions, action: &str, target: Option<String>, outcome: &str) {
        let (who, source) = sender(caller);
        let (source, action, outcome) =
            (source.map(|at| at.to_string()), action.to_owned(), outcome.to_owned());
        self.audit
            .record(Entry { who, source, action, target, outcome, ..Entry::default() }, Duration::ZERO)
            .await;
    }
}

#[tonic::async_trait]
impl Backups for BackupsService {
    async fn begin_restore(
        &self,
        request: Request<BeginRestoreRequest>,
    ) -> Result<Response<BeginRestoreResponse>, Status> {
        let _permit = self.router.admit()?;
        let (_, caller, BeginRestoreRequest { restore_id: id, source }) = request.into_parts();
        if id == 0 {
            return Err(
                Refusal::invalid("BAD_RESTORE", "restore_id", "the id is 0; choose one at random").into()
            );
        }
        if source.len() > SOURCE_BYTES_MAX {
            let problem = format!("the source has {} bytes; give at most {SOURCE_BYTES_MAX}", source.len());
            return Err(Refusal::invalid("BAD_RESTORE", "source", problem).into());
        }
        let is_new = self.unfinished_restore().await?.is_none_or(|known| known.id != id);
        let restore = Restore { id, since: timestamp(SystemTime::now()), source };
        let owned_shards = self.pools.begin_restore(restore).await.map_err(Refusal::from)?;
        self.restores.refresh().await;
        if is_new {
            self.record(&caller, "restore", None, "started").await;
        }
        Ok(Response::new(BeginRestoreResponse { owned_shards }))
    }

    async fn end_restore(
        &self,
        request: Request<EndRestoreRequest>,
    ) -> Result<Response<EndRestoreResponse>, Status> {
        let _permit = self.router.admit()?;
        let (_, caller, EndRestoreRequest { restore_id, settled, repairs }) = request.into_parts();
        let mark = self.unfinished_restore().await?;
        let was_marked = mark.is_some();
        let topology = self.router.topology.borrow().clone();
        let partitions = 1..=topology.partitions_count;
        if repairs.iter().any(|(id, text)| !partitions.contains(id) || text.len() > REPAIR_BYTES_MAX) {
            let problem =
                format!("name only the cluster's partitions, each with at most {REPAIR_BYTES_MAX} bytes");
            return Err(Refusal::invalid("BAD_RESTORE", "repairs", problem).into());
        }
        // First, so that no partition serves while an earlier file could still change it.
        let recorded = lost_writes::record_repairs(&self.store, repairs.into_iter().collect()).await;
        recorded.map_err(|error| Refusal::from(Refused::from(error)))?;
        let names_losses = settled.as_ref().is_some_and(|losses| !losses.recovery_ids.is_empty());
        let has_better =
            mark.is_some_and(|mark| restore_id != 0 && RestoreSource::parse(&mark.source).has_better);
        let settled = match settled {
            Some(losses) => losses.recovery_ids.into_iter().collect(),
            None if has_better => RecoveryIds::new(),
            None => lost_writes::recovery_ids(&topology),
        };
        self.raise_fences(&settled).await?;
        let opened = lost_writes::acknowledge(&self.store, &topology, settled).await;
        let opened = opened.map_err(|error| Refusal::from(Refused::from(error)))?;
        // No mark has the id 0. This comes last, because it waits until other gateways have seen both changes.
        let id = (restore_id != 0 || names_losses).then_some(restore_id);
        let is_marked = self.pools.end_restore(id).await.map_err(Refusal::from)?;
        self.restores.refresh().await;
        if was_marked && !is_marked || !opened.is_empty() {
            let action = if restore_id == 0 { "restore-abandon" } else { "restore" };
            let target =
                (!opened.is_empty()).then(|| format!("partition {}", ranges(&opened.into_iter().collect())));
            self.record(&caller, action, target, "done").await;
        }
        Ok(Response::new(EndRestoreResponse { was_marked, is_marked }))
    }

    async fn get_restore(
        &self,
        _: Request<GetRestoreRequest>,
    ) -> Result<Response<GetRestoreResponse>, Status> {
        let _permit = self.router.admit()?;
        let source = self.unfinished_restore().await?.map(|restore| restore.source);
        let repairs = lost_writes::repairs(&self.store).await;
        let repairs = repairs.map_err(|error| Refusal::from(Refused::from(error)))?;
        Ok(Response::new(GetRestoreResponse { source, repairs: repairs.into_iter().collect() }))
    }

    async fn get_owners(&self, _: Request<GetOwnersRequest>) -> Result<Response<GetOwnersResponse>, Status> {
        let owners = self.router.owners();
        if owners.count() == 0 {
            return Err(Refusal::NoTopology.into());
        }
        Ok(Response::new(GetOwnersResponse {
            first_partitions_count: owners.first_count(),
            partitions_count: owners.count(),
            waiting_partition_ids: owners.waiting().map(|id| id.0).collect(),
            unrestored: Some(Losses {
                recovery_ids: self.router.restore_gate.unrestored().into_iter().collect(),
            }),
        }))
    }

    async fn report_follower(
        &self,
        request: Request<FollowerReport>,
    ) -> Result<Response<ReportFollowerResponse>, Status> {
        let topology = self.router.topology.borrow().clone();
        if !topology.is_reachable() {
            return Err(Refusal::NoTopology.into());
        }
        let _permit = self.reporting.try_acquire().map_err(|_| Refusal::from(NotRecorded::Busy))?;
        let report = request.get_ref();
        let recorded = if report.every_ms == 0 && report.cut_at_unix_ms > 0 {
            backups::confirm_cut(&self.store, &topology, report).await
        } else {
            backups::record_progress(&self.store, &topology, report, SystemTime::now()).await
        };
        recorded.map_err(Refusal::from)?;
        Ok(Response::new(ReportFollowerResponse {}))
    }

    async fn forget_follower(
        &self,
        request: Request<ForgetFollowerRequest>,
    ) -> Result<Response<ForgetFollowerResponse>, Status> {
        let _permit = self.router.admit()?;
        let (_, caller, ForgetFollowerRequest { name }) = request.into_parts();
        backups::forget(&self.store, &name).await.map_err(Refusal::from)?;
        self.record(&caller, "backup-forget", Some(name), "done").await;
        Ok(Response::new(ForgetFollowerResponse {}))
    }
}

#[tonic::async_trait]
impl Histories for BackupsService {
    async fn get(&self, request: Request<HistoryRequest>) -> Result<Response<History>, Status> {
        let (_, caller, request) = request.into_parts();
        let cluster_name = self.router.topology.borrow().cluster_name.clone().unwrap_or_default();
        let mut history = History { cluster_name, ..History::default() };
        let _permit = self.router.admit()?;
        if !request.after.is_empty() {
            self.records
                .authentication
                .rights(&caller)
                .map_err(Refusal::from)?
                .check(Role::Read, &request.prefix)?;
            history.partitions = self.records.histories(&request).await?;
        }
        if let Some(until) = request.backups_until_unix_ms {
            (history.followers, history.backup_begun_at_unix_ms) =
                backups::known(&self.store, until).await.map_err(Refusal::from)?;
        }
        Ok(Response::new(history))
    }
}
