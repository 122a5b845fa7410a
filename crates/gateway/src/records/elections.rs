//! Key locks and elections. A lock is a record, so these are writes and a watch of its key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{
    BatchLock, BatchOperation, BatchUpdate, CampaignRequest, CampaignResponse, Held, ObserveRequest,
    ObserveResponse, ProclaimRequest, ProclaimResponse, ResignResponse, SessionRequest, WatchRequest,
    WriteRequest, WriteResponse,
};
use evenkeel_server::http::MemoryPermit;
use evenkeel_transport::{Connection, Role};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status};

use super::reads::GetOptions;
use super::router::Router;
use super::service::{Messages, RecordsService};
use super::sessions::{Action, still_held};
use crate::admission::deadlines::time_allowed;
use crate::admission::responses::{ResponseBudget, connection_of};
use crate::links::limiter::Origin;
use crate::refusals::Refusal;
use crate::restore_gate::Scope;
use crate::rights::Rights;

const WAIT_MAX: Duration = Duration::from_secs(60);
/// How often a candidate polls for the end of a restore.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl RecordsService {
    pub(crate) async fn campaign(
        &self,
        rights: &Rights,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let (began, connection) = (Instant::now(), connection_of(&request));
        let allowed = time_allowed(request.metadata(), WAIT_MAX + self.router.park_timeout);
        let CampaignRequest { key, value, ttl_ms, wait_ms, request_id } = request.into_inner();
        // The rest of the time is for an attempt that begins at the end of the wait.
        let wait_until = began + Duration::from_millis(wait_ms.into()).min(WAIT_MAX).min(allowed * 9 / 10);
        let candidate = BatchLock { key, value, ttl_ms };
        self.limits.check_operation(&Operation::Lock(candidate.clone()).into(), "")?;
        rights.check(Role::Write, &candidate.key)?;
        // Charge the value to the response budget, because nothing else bounds the memory of waiting candidates.
        let _memory = self.responses.try_acquire(candidate.value.len(), connection.clone())?;
        loop {
            let waited_ms = if request_id.is_some() { 0 } else { began.elapsed().as_millis() as u32 };
            let deadline = (began + allowed).min(Instant::now() + self.router.park_timeout);
            // A caller with a request id measures its lease from its request, so it waits by itself.
            if request_id.is_none()
                && Instant::now() < wait_until
                && self.fences.check_lock(deadline).await == Err(Refusal::Restoring)
            {
                sleep_until(wait_until.min(Instant::now() + RESTORE_POLL_INTERVAL)).await;
                continue;
            }
            let attempt = self.run_unary(
                rights.connection.as_ref(),
                self.try_lock(rights, candidate.clone(), request_id, deadline),
            );
            if let Some(WriteResponse { revision, token, .. }) = attempt.await?.into_inner() {
                let lock = Some(Held { key: candidate.key, revision });
                return Ok(Response::new(CampaignResponse { lock, token, waited_ms }));
            }
            // The outcome is remembered under the request id, so there can be no second attempt with it.
            let vacancy =
                Box::pin(self.await_vacancy(rights.clone(), candidate.key.clone(), connection.clone()));
            let is_vacant = Instant::now() < wait_until
                && timeout_at(wait_until, vacancy).await.ok().transpose()?.is_some();
            if !is_vacant || request_id.is_some() {
                return Ok(Response::new(CampaignResponse::default()));
            }
        }
    }

    /// Campaigns with a request id, for callers without a client library. A request id allows one attempt, so this
    /// waits for a vacancy first. The response may be a replay for a lock that has since expired, so a renewal
    /// confirms it.
    pub(crate) async fn campaign_once(
        &self,
        rights: &Rights,
        request: CampaignRequest,
        id: RequestId,
    ) -> Result<CampaignResponse, Status> {
        let (began, key) = (Instant::now(), request.key.clone());
        let candidate = BatchLock { key: key.clone(), value: request.value.clone(), ttl_ms: request.ttl_ms };
        self.limits.check_operation(&Operation::Lock(candidate).into(), "")?;
        rights.check(Role::Write, &key)?;
        if request.wait_ms > 0 {
            let _memory = self.responses.try_acquire(request.value.len(), None)?;
            let wait_until = began + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
            let vacancy = Box::pin(self.await_vacancy(rights.clone(), key.clone(), None));
            timeout_at(wait_until, vacancy).await.ok().transpose()?;
        }
        let attempt = Request::new(CampaignRequest { wait_ms: 0, request_id: Some(id), ..request });
        let response = Box::pin(self.campaign(rights, attempt)).await?.into_inner();
        let Some(lock) = response.lock.clone() else { return Ok(response) };
        let waited_ms = began.elapsed().as_millis() as u32;
        let renewal = Request::new(SessionRequest { records: vec![lock], fence: None });
        let Ok(renewed) = Box::pin(self.for_session(rights, Action::Renew, renewal)).await else {
            let partition = self.router.partition_of(&key);
            return Err(Refusal::OutcomeUnknown { partition, id, id_given: true }.into());
        };
        let is_held = renewed.into_inner().lost.is_empty();
        Ok(if is_held { CampaignResponse { waited_ms, ..response } } else { CampaignResponse::default() })
    }

    /// Makes one attempt to take the lock. Returns `None` if it is already held.
    async fn try_lock(
        &self,
        rights: &Rights,
        lock: BatchLock,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Option<WriteResponse>, Refusal> {
        self.router.require_uuid(deadline).await?;
        let request =
            WriteRequest { operations: vec![Operation::Lock(lock).into()], request_id, fence: None };
        self.count_bytes(rights, &request);
        match self.apply(rights, request, deadline).await {
            Err(Refusal::PreconditionFailed { .. }) => Ok(None),
            written => written.map(Some),
        }
    }

    async fn await_vacancy(
        &self,
        rights: Rights,
        key: Bytes,
        connection: Option<Arc<Connection>>,
    ) -> Result<(), Refusal> {
        let mut leaders = self.leaders(rights, ObserveRequest { key, any_record: true }, connection).await?;
        while let Some((seen, _)) = leaders.try_next().await? {
            if !seen.unchanged && seen.leader.is_none() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) async fn proclaim(
        &self,
        rights: &Rights,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let deadline = self.deadline(&request);
        self.count_bytes(rights, request.get_ref());
        let ProclaimRequest { lock, value, request_id } = request.into_inner();
        let lock = lock.unwrap_or_default();
        self.run_unary(rights.connection.as_ref(), async {
            let update = BatchUpdate { key: lock.key.clone(), value, precondition: still_held(&lock) };
            let update = BatchOperation::from(Operation::Update(update));
            self.limits.check_operation(&update, "")?;
            rights.check(Role::Write, &lock.key)?;
            self.router.require_uuid(deadline).await?;
            // An ordinary record would get a new revision, and its holder would lose it.
            let (_, found) = self.router.get(&lock.key, GetOptions::default(), rights.origin(), deadline).await?;
            if found.lock_token == 0 && found.record.is_some_and(|record| record.revision == lock.revision) {
                let problem = "the record is an ordinary one, such as a restored lock, and nothing was written; resign, \
                               and campaign again";
                return Err(Refusal::Conflict { reason: "NOT_A_LOCK", problem: problem.to_owned() });
            }
            match self.apply(rights, WriteRequest { operations: vec![update], request_id, fence: None }, deadline).await {
                Err(refusal) if refusal.is_lost_revision() => {
                    let problem = "the lock has expired or passed on, and nothing was written; stop leading, and campaign again";
                    Err(Refusal::Conflict { reason: "FENCED", problem: problem.to_owned() })
                }
                written => written.map(|_| ProclaimResponse {}),
            }
        })
        .await
    }

    pub(crate) async fn resign(
        &self,
        rights: &Rights,
        request: Request<Held>,
    ) -> Result<Response<ResignResponse>, Status> {
        let request = request.map(|lock| SessionRequest { records: vec![lock], fence: None });
        let released = self.for_session(rights, Action::Release, request).await?;
        Ok(released.map(|released| ResignResponse { was_held: released.lost.is_empty() }))
    }

    /// Who holds the lock now.
    pub(crate) async fn leader(
        &self,
        rights: &Rights,
        key: Bytes,
    ) -> Result<Response<ObserveResponse>, Status> {
        self.run_unary(rights.connection.as_ref(), async {
            self.limits.check_key(&key, "key")?;
            rights.check(Role::Read, &key)?;
            self.router.require_uuid(Instant::now() + self.router.park_timeout).await?;
            read_leader(
                &self.router,
                rights.origin(),
                &ObserveRequest { key: key.clone(), any_record: false },
            )
            .await
        })
        .await
    }

    pub(crate) async fn observe_leader(
        &self,
        rights: Rights,
        request: Request<ObserveRequest>,
    ) -> Result<Response<BoxStream<'static, Result<ObserveResponse, Status>>>, Status> {
        let (_, extensions, request) = request.into_parts();
        Ok(self.deliver(&extensions, self.leaders(rights, request, extensions.get().cloned()).await?))
    }

    async fn leaders(
        &self,
        rights: Rights,
        ObserveRequest { key, any_record }: ObserveRequest,
        connection: Option<Arc<Connection>>,
    ) -> Result<Messages<ObserveResponse>, Refusal> {
        self.limits.check_key(&key, "key")?;
        // A slice would keep the whole request in memory.
        let key = Bytes::copy_from_slice(&key);
        let watch = WatchRequest { key: key.clone(), ..WatchRequest::default() };
        let (request, origin) = (ObserveRequest { key, any_record }, rights.origin());
        let changes = match self.changes(rights, watch, false, connection.clone(), None).await {
            // A candidate retries, so at a limit it polls. Other programs' watches then do not keep a free lock from it.
            Err(full @ Refusal::Full(_)) if any_record => {
                let now = read_leader(&self.router, origin, &request).await?;
                return if now.leader.is_none() {
                    Ok(stream::iter([Ok((now, None))]).boxed())
                } else {
                    Err(full)
                };
            }
            changes => changes?.1,
        };
        if !any_record {
            self.router.require_uuid(Instant::now() + self.router.park_timeout).await?;
        }
        let (router, responses) = (Arc::clone(&self.router), self.responses.clone());
        let observer =
            Observer { router, origin, responses, connection, request, changes, seen: Seen::Nothing };
        let leaders = stream::try_unfold(observer, |mut observer| async move {
            let next = Box::pin(observer.next()).await?;
            Ok(next.map(|next| (next, observer)))
        });
        // An observer has no position to lose, so it can begin again in the key's new partition, or after a loss.
        let reopened = |refusal| match refusal {
            Refusal::KeyElsewhere { .. } | Refusal::KeysMoved { .. } | Refusal::OutOfRange { .. } => {
                Refusal::Misrouted
            }
            other => other,
        };
        Ok(leaders.map_err(reopened).boxed())
    }
}

/// A restore brings a lock back as an ordinary record, which nobody holds.
async fn read_leader(
    router: &Router,
    origin: Origin,
    request: &ObserveRequest,
) -> Result<ObserveResponse, Refusal> {
    let deadline = Instant::now() + router.park_timeout;
    let (partition, found) =
        router.get(&request.key, GetOptions::default(), Origin::Exempt, deadline).await?;
    router.restore_gate.admit(origin, Scope::Partition(partition), deadline).await?;
    let leader = found.record.filter(|_| found.lock_token != 0 || request.any_record);
    Ok(ObserveResponse { leader, token: found.lock_token, unchanged: false })
}

/// What an observer was last sent.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Seen {
    Nothing,
    Vacancy,
    /// The position of the leader's record.
    Leader(u64),
}

/// What a message of the watch means for an observer.
#[derive(Debug, PartialEq)]
enum Step {
    Unchanged,
    Vacant,
    /// Events lack the token, so the record is read.
    Read,
}

impl Seen {
    /// `last` is the kind and position of the message's last event. A read may have been ahead of the watch.
    fn step(self, last: Option<(Kind, u64)>) -> Step {
        match (self, last) {
            (Self::Nothing, _) => Step::Read,
            (_, None) => Step::Unchanged,
            (Self::Leader(seen), Some((_, position))) if position <= seen => Step::Unchanged,
            (_, Some((Kind::Delete, _))) => Step::Vacant,
            (_, Some(_)) => Step::Read,
        }
    }
}

struct Observer {
    router: Arc<Router>,
    origin: Origin,
    responses: ResponseBudget,
    connection: Option<Arc<Connection>>,
    request: ObserveRequest,
    changes: Messages<WatchResponse>,
    seen: Seen,
}

impl Observer {
    /// One response for each message of the watch. The first read follows the watch's start, so it misses nothing.
    async fn next(&mut self) -> Result<Option<(ObserveResponse, Option<MemoryPermit>)>, Refusal> {
        let last_of = |(changes, _): (WatchResponse, _)| {
            changes.events.last().and_then(|event| Some((event.kind(), event.record.as_ref()?.position)))
        };
        let Some(last) = self.changes.try_next().await?.map(last_of) else { return Ok(None) };
        let unchanged = Some((ObserveResponse { unchanged: true, ..ObserveResponse::default() }, None));
        let now = match self.seen.step(last) {
            Step::Unchanged => return Ok(unchanged),
            Step::Vacant => ObserveResponse::default(),
            Step::Read => read_leader(&self.router, self.origin, &self.request).await?,
        };
        let seen = now.leader.as_ref().map_or(Seen::Vacancy, |leader| Seen::Leader(leader.position));
        if std::mem::replace(&mut self.seen, seen) == seen {
            return Ok(unchanged);
        }
        let bytes = now.leader.as_ref().map_or(0, |leader| leader.value.len());
        Ok(Some((now, self.responses.try_acquire(bytes, self.connection.clone())?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_observer_never_goes_back_behind_its_read() {
        let table = [
            (Seen::Nothing, None, Step::Read),
            (Seen::Vacancy, None, Step::Unchanged),
            (Seen::Vacancy, Some((Kind::Put, 3)), Step::Read),
            (Seen::Leader(5), Some((Kind::Delete, 4)), Step::Unchanged),
            (Seen::Leader(5), Some((Kind::Put, 5)), Step::Unchanged),
            (Seen::Leader(5), Some((Kind::Put, 6)), Step::Read),
            (Seen::Leader(5), Some((Kind::Delete, 6)), Step::Vacant),
        ];
        for (seen, last, expected) in table {
            assert_eq!(seen.step(last), expected, "{seen:?} {last:?}");
        }
    }
}
