//! What gRPC and HTTP share for records: checks a request, finds its partition, and routes it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::{Consistency, Fence, GetRequest, RaiseFenceResponse};
use evenkeel_protocol::v2::{GetResponse, ListResponse, WatchResponse};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{ListRequest, WatchRequest, WriteRequest, WriteResponse};
use evenkeel_server::http::{LargeMessage, MemoryPermit, with_permits};
use evenkeel_transport::{Connection, Role};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Request, Response, Status};

use super::cluster_identity;
use super::reads::{GetOptions, batch};
use super::router::Router;
use super::watches::feed::Feeds;
use super::watches::{self, Watch, delivery};
use super::writes::Write;
use super::writes::attempt::Shape;
use super::writes::fences::{self, FenceChecker};
use super::{batch_routes, lists, routing_source};
use crate::access;
use crate::admission::arrivals::Arrivals;
use crate::admission::budget::{Budget, Permit};
use crate::admission::calls;
use crate::admission::deadlines::{check_wait, deadline};
use crate::admission::limits::{SEVERAL_PARTITIONS, check_request_id};
use crate::admission::pages::{PagePermits, Pages};
use crate::admission::request_bodies::Gatekeeper;
use crate::admission::responses::{ResponseBudget, connection_of, with_permit};
use crate::admission::watchers::Watchers;
use crate::limit;
use crate::options::{Limits, Options, bound};
use crate::refusals::Refusal;
use crate::restore_gate::{Scope, is_of_mark};
use crate::rights::{Authentication, Rights, names_restore};

pub(crate) type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;
/// The messages of a stream, the large ones with their permits.
pub(super) type Messages<T> = BoxStream<'static, Result<(T, Option<MemoryPermit>), Refusal>>;

/// How the errors of a write name fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMethod {
    Single,
    Batch,
}

pub(crate) struct RecordsService {
    /// For request streams, which outlive the call that opens them.
    pub(super) this: Weak<Self>,
    pub(crate) router: Arc<Router>,
    pub(crate) authentication: Authentication,
    pub(super) fences: Box<dyn FenceChecker>,
    pub(super) limits: Limits,
    watchers: Watchers,
    feeds: Feeds,
    pub(crate) responses: ResponseBudget,
    pages: PagePermits,
    /// Request streams whose requests may wait unread.
    pub(super) write_streams: Budget,
    /// Request streams that are [paced](super::stream).
    pub(super) client_streams: Budget,
    pub(super) slow_watcher_timeout: Duration,
    pub(super) stopping: CancellationToken,
    /// Held during the search for a cut.
    pub(super) cutting: tokio::sync::Mutex<()>,
}

impl RecordsService {
    /// `stopping` ends open watches.
    pub(crate) fn new(
        options: &Options,
        router: Arc<Router>,
        authentication: Authentication,
        fences: Box<dyn FenceChecker>,
        watchers: Watchers,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        let memory = router.memory;
        let responses = ResponseBudget(router.usage.budget(limit::RESPONSE_BYTES, memory.responses));
        // A client opens the successor of a stream before it closes that.
        let client_streams = 2 * bound(options.limits.connections_max);
        Arc::new_cyclic(|this| Self {
            client_streams: router.usage.budget(limit::CLIENT_STREAMS, client_streams),
            this: this.clone(),
            write_streams: router.usage.budget(limit::WRITE_STREAMS, memory.write_streams),
            router,
            authentication,
            fences,
            limits: options.request_limits(),
            watchers,
            responses,
            pages: PagePermits::new(memory.pages),
            feeds: Feeds::default(),
            slow_watcher_timeout: options.limits.slow_watcher_timeout,
            stopping,
            cutting: tokio::sync::Mutex::default(),
        })
    }

    /// Refuses a request while the limit on calls in flight, or on [`Arrivals`], is reached. A request is in
    /// flight only once it is complete, so a client that merely begins requests keeps no permit from others.
    /// Watches have their own limit.
    pub(crate) fn gatekeeper(router: Arc<Router>) -> Gatekeeper {
        let arrivals = Arrivals::new(&router.usage, router.in_flight.capacity());
        Arc::new(move |request| {
            if !access::is_bounded(request.uri().path()) {
                return Ok(None);
            }
            let arrive =
                |()| request.extensions().get().map(|connection| arrivals.admit(connection)).transpose();
            router
                .admit()
                .map(drop)
                .and_then(|()| check_wait(request, router.park_timeout))
                .and_then(arrive)
                .inspect_err(|refusal| router.outcomes.refused(refusal))
        })
    }

    /// The rights of a gRPC call's caller.
    pub(crate) fn rights<T>(&self, request: &Request<T>) -> Result<Rights, Status> {
        let mut rights = self.authentication.rights(request.extensions())?;
        rights.is_restore = names_restore(request.metadata().as_ref());
        Ok(rights)
    }

    /// Carries out a read of these records unless they await a restore, before or afterwards: a partition may recover from
    /// a loss while the read waits for a leader.
    async fn read_gated<T>(
        &self,
        rights: &Rights,
        scope: Scope,
        deadline: Instant,
        read: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let admit = || self.router.restore_gate.admit(rights.origin(), scope, deadline);
        admit().await?;
        let found = read.await?;
        admit().await.map(|()| found)
    }

    /// Gives a new cluster a moment to get its UUID, so that responses have revisions.
    pub(crate) async fn wait_for_revisions(&self) {
        let deadline = Instant::now() + self.router.park_timeout;
        // Without a UUID the request is served all the same.
        let _ = cluster_identity::wait_for_uuid(&self.router.topology, deadline).await;
    }

    /// A permit for one more call in flight.
    pub(crate) fn admit(&self) -> Result<Permit, Refusal> {
        self.router.admit()
    }

    /// Raises a fence in these partitions and in those of these keys, or in all if there are none.
    pub(crate) async fn raise_fence(
        &self,
        rights: &Rights,
        fence: Fence,
        partition_ids: Vec<u32>,
        keys: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<RaiseFenceResponse, Refusal> {
        let _permit = self.admit()?;
        rights.check_pool(Role::Write, &fence.pool)?;
        self.fences.check(&fence).await?;
        keys.iter().try_for_each(|key| self.limits.check_key(key, "keys"))?;
        fences::raise(&self.router, fence, partition_ids, keys, deadline).await
    }

    /// Counts a request of a single call, or its response, among its caller's bytes.
    pub(super) fn count_bytes(&self, rights: &Rights, message: &impl Message) {
        self.router.traffic.count_bytes(rights.name(), message.encoded_len());
    }

    fn pages_for<'a>(&'a self, rights: &'a Rights) -> Pages<'a> {
        Pages { permits: &self.pages, connection: rights.connection.as_deref() }
    }

    pub(crate) fn deadline<T>(&self, request: &Request<T>) -> Instant {
        deadline(request, self.router.park_timeout)
    }

    /// Runs a unary request under a permit. It counts towards the share of `connection`.
    pub(super) fn run_unary<T>(
        &self,
        connection: Option<&Arc<Connection>>,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> impl Future<Output = Result<Response<T>, Status>> {
        // Boxed before the future below takes it: it is large, and would be part of each future around it.
        let work = Box::pin(work);
        async move {
            let admitted = async {
                let _permit = calls::for_connection(self.router.admit()?, connection)?;
                work.await
            };
            Ok(Response::new(admitted.await.inspect_err(|refusal| self.router.outcomes.refused(refusal))?))
        }
    }

    /// Every unary write, over gRPC or HTTP, fenced or not. The response has a result for each operation.
    pub(crate) async fn write(
        &self,
        rights: &Rights,
        method: WriteMethod,
        request: Request<WriteRequest>,
    ) -> Result<WriteResponse, Status> {
        self.count_bytes(rights, request.get_ref());
        if !batch::is_read(&request.get_ref().operations) {
            rights.require(Role::Write)?;
        }
        self.check_fence(rights, request.get_ref().fence.as_ref()).await?;
        let deadline = self.deadline(&request);
        let request = request.into_inner();
        let written = self.run_unary(rights.connection.as_ref(), async {
            if method == WriteMethod::Single {
                request.operations.iter().try_for_each(|only| self.limits.check_operation(only, ""))?;
            }
            self.apply(rights, request, deadline).await
        });
        let written = written.await?.into_inner();
        self.count_bytes(rights, &written);
        Ok(written)
    }

    pub(super) async fn check_fence(&self, rights: &Rights, fence: Option<&Fence>) -> Result<(), Refusal> {
        let Some(fence) = fence else { return Ok(()) };
        rights.require(Role::Write)?;
        rights.check_pool(Role::Write, &fence.pool)?;
        if is_of_mark(fence) && self.router.restore_gate.has_mark(fence.token) {
            return Ok(());
        }
        // Until the fence is checked the write waits here, so it counts as in flight.
        let _permit = self.admit()?;
        self.fences.check(fence).await
    }

    /// Checks and carries out a write whose fence has been checked, and which has its permit.
    pub(super) async fn apply(
        &self,
        rights: &Rights,
        request: WriteRequest,
        deadline: Instant,
    ) -> Result<WriteResponse, Refusal> {
        rights.check_batch(&request.operations)?;
        check_request_id(request.request_id.as_ref())?;
        let WriteRequest { operations, request_id, fence } =
            self.router.wait_for_partitions(request, deadline).await?;
        let fence = fence.filter(|fence| !is_of_mark(fence));
        let check = |admits_parted| {
            let (owners, rules) = (self.router.owners(), self.router.rules());
            batch_routes::check(&self.limits, &owners, rules.declared(), &operations, admits_parted)
        };
        let partition = match check(false) {
            Err(Refusal::Invalid { reason: SEVERAL_PARTITIONS, .. }) => {
                let _parked = self
                    .router
                    .parked
                    .try_acquire(operations.iter().map(Message::encoded_len).sum())
                    .ok_or(Refusal::RoutingUnknown)?;
                // Boxed because it is large and rarely needed.
                Box::pin(routing_source::refresh(&self.router, deadline)).await?;
                // With a request id, it may be the retry of a batch that was applied before a split.
                check(request_id.is_some())?
            }
            checked => checked?,
        };
        self.router.traffic.count_keys(partition, &operations);
        if batch::is_read(&operations) {
            let read =
                Box::pin(batch::read(&self.router, self.pages_for(rights), operations, fence, deadline));
            return Box::pin(self.read_gated(rights, Scope::Partition(partition), deadline, read)).await;
        }
        if operations.iter().any(|operation| matches!(operation.operation, Some(Operation::Lock(_)))) {
            self.fences.check_lock(deadline).await?;
        }
        let shape = Shape::of(&operations);
        let write = Write { operations, request_id, fence, origin: rights.origin(), deadline };
        let (partition, applied) = self.router.write(partition, write).await?;
        shape.response(partition, request_id.unwrap_or_default(), applied, self.router.cluster_uuid())
    }

    pub(crate) async fn get(
        &self,
        rights: &Rights,
        request: Request<GetRequest>,
    ) -> Result<Response<GetResponse>, Status> {
        self.count_bytes(rights, request.get_ref());
        rights.check(Role::Read, &request.get_ref().key)?;
        let deadline = self.deadline(&request);
        let connection = connection_of(&request);
        let request = request.into_inner();
        let mut permit = None;
        self.run_unary(rights.connection.as_ref(), async {
            let found =
                self.find(rights, request, 0, deadline).await?.ok_or_else(|| Refusal::BrokerMisbehaved {
                    detail: "it has left out a record, although it had no limit".into(),
                })?;
            let bytes = found.record.as_ref().map_or(0, |record| record.value.len());
            permit = self.responses.try_acquire(bytes, connection)?;
            self.count_bytes(rights, &found);
            Ok(found)
        })
        .await
        .map(|found| with_permit(found, permit))
    }

    /// Carries out a get whose key the caller may read, and which has its permit.
    /// `None` if the broker has left the record out, because its value is above a `value_bytes_max` other than 0.
    pub(super) async fn find(
        &self,
        rights: &Rights,
        request: GetRequest,
        value_bytes_max: u32,
        deadline: Instant,
    ) -> Result<Option<GetResponse>, Refusal> {
        self.limits.check_key(&request.key, "key")?;
        let stale = request.consistency() == Consistency::Stale;
        // A slice would keep the whole message in memory while the partition has no leader.
        let key = Bytes::copy_from_slice(&request.key);
        drop(request);
        let options = GetOptions { stale, value_bytes_max };
        let (partition, found) = self.router.get(&key, options, rights.origin(), deadline).await?;
        self.note_read(stale, rights.connection.as_ref());
        Ok((!found.is_too_large).then_some(GetResponse { record: found.record, partition_id: partition.0 }))
    }

    pub(crate) async fn list(
        &self,
        rights: &Rights,
        request: Request<ListRequest>,
    ) -> Result<Response<ListResponse>, Status> {
        self.count_bytes(rights, request.get_ref());
        rights.check(Role::Read, lists::common_prefix(request.get_ref()))?;
        let deadline = self.deadline(&request);
        let connection = connection_of(&request);
        let pace = request.metadata().get(evenkeel_protocol::pace::HEADER).cloned();
        let pace = pace.as_ref().and_then(|value| value.to_str().ok()).unwrap_or_default();
        let request = request.into_inner();
        let stale = request.consistency() == Consistency::Stale;
        let mut permit = None;
        self.run_unary(rights.connection.as_ref(), async {
            for (key, field) in
                [(&request.prefix, "prefix"), (&request.start, "start"), (&request.end, "end")]
            {
                self.limits.check_prefix(key, field)?;
            }
            let request = self.router.wait_for_partitions(request, deadline).await?;
            let value_bytes_max = self.limits.value_bytes_max;
            let named = (request.partition_id != 0).then_some(PartitionId(request.partition_id));
            let only = named.or_else(|| self.router.partition_of_prefix(lists::common_prefix(&request)));
            let page =
                lists::page(&self.router, self.pages_for(rights), request, pace, value_bytes_max, deadline);
            let scope = only.map_or(Scope::AllPartitions, Scope::Partition);
            let page = self.read_gated(rights, scope, deadline, Box::pin(page)).await?;
            self.note_read(stale, connection.as_ref());
            let bytes = page.encoded_len();
            permit = self.responses.try_acquire(bytes, connection)?;
            self.router.traffic.count_bytes(rights.name(), bytes);
            Ok(page)
        })
        .await
        .map(|page| with_permit(page, permit))
    }

    fn note_read(&self, stale: bool, connection: Option<&Arc<Connection>>) {
        if stale && let Some(connection) = connection {
            self.router.isolation.stale_readers.note(connection);
        }
    }

    /// Its headers tell a client which partitions to wait for.
    pub(crate) async fn watch(
        &self,
        rights: Rights,
        request: Request<WatchRequest>,
    ) -> Result<Response<WatchStream>, Status> {
        let only = self.router.partition_of_prefix(&request.get_ref().prefix);
        let (_, mut response) = self.watch_partitions(rights, request, false).await?;
        if let Some(only) = only {
            response.metadata_mut().insert(evenkeel_protocol::PARTITION_OF_PREFIX, only.0.into());
        }
        let owners = self.router.owners();
        if owners.has_grown() {
            let first_count = owners.first_count().into();
            response.metadata_mut().insert(evenkeel_protocol::FIRST_PARTITIONS_COUNT, first_count);
        }
        Ok(response)
    }

    /// A watch, and the partitions that it begins with. With `narrows_new`, a new watch within one co-located group
    /// follows only that group's partition.
    pub(crate) async fn watch_partitions(
        &self,
        rights: Rights,
        request: Request<WatchRequest>,
        narrows_new: bool,
    ) -> Result<(Vec<u32>, Response<WatchStream>), Status> {
        let (metadata, extensions, request) = request.into_parts();
        let is_backup = metadata.contains_key(evenkeel_protocol::BACKUP);
        let reserved = is_backup.then(|| self.watchers.reserve.try_acquire(1)).flatten();
        let (partitions, changes) =
            self.changes(rights, request, narrows_new, extensions.get().cloned(), reserved).await?;
        Ok((partitions, self.deliver(&extensions, changes)))
    }

    /// Sends a stream, and cuts off a client that does not read it.
    pub(super) fn deliver<T: Message + 'static>(
        &self,
        extensions: &Extensions,
        messages: Messages<T>,
    ) -> Response<BoxStream<'static, Result<T, Status>>> {
        let message = LargeMessage::default();
        // A stream over HTTP sends events instead of these messages, and passes in the handle that tracks them.
        let unsent = extensions.get().cloned().unwrap_or_else(|| message.unsent());
        let delivered = delivery::deliver(messages, unsent, self.slow_watcher_timeout);
        let delivered = Box::pin(delivered.map(|item| item.map_err(Status::from)));
        with_permits(Response::new(delivered), message).map(StreamExt::boxed)
    }

    /// Checks a watch, and opens it. Also returns the partitions that it begins with.
    pub(super) async fn changes(
        &self,
        mut rights: Rights,
        request: WatchRequest,
        narrows_new: bool,
        connection: Option<Arc<Connection>>,
        reserved: Option<Permit>,
    ) -> Result<(Vec<u32>, Messages<WatchResponse>), Refusal> {
        let is_of_key = !request.key.is_empty();
        let (watched, field) = if is_of_key { (&request.key, "key") } else { (&request.prefix, "prefix") };
        rights.check(Role::Read, watched)?;
        self.limits.check_prefix(watched, field)?;
        let watched = watched.to_vec();
        // A watch has no end, so the caller's deadline does not bound the wait for the first broker.
        let deadline = Instant::now() + self.router.park_timeout;
        // An HTTP/1 connection has only one watch at a time, so it shares its count with no other.
        let connection = connection.unwrap_or_else(|| Arc::new(Connection::new(None, None)));
        let (permit, feeds, counted) = match reserved {
            // A backup shares no feed, so that nothing about it depends on other watchers.
            Some(permit) => (permit, Feeds::default(), None),
            None => {
                (self.watchers.admit()?, self.feeds.clone(), Some(self.watchers.partitions.empty_permit()))
            }
        };
        Box::pin(self.router.isolation.admit()).await?;
        let checked = Box::pin(watches::request::check(&self.router, request, narrows_new, deadline)).await?;
        self.router.restore_gate.admit(rights.origin(), Scope::Changes, deadline).await?;
        let router = Arc::clone(&self.router);
        let watch = Watch::open(&self.router, connection, &watched, checked, feeds, counted)?;
        let partitions = watch.partitions();
        let revocation = rights.revocation();
        // Released with the changes, even if the watcher was cut off and does not read even that.
        let held =
            self.router.isolation.ending(watch.changes(self.stopping.clone()).boxed()).map(move |item| {
                let _ = &permit;
                rights.recheck(&watched)?;
                // A restore that begins ends the watch, which would show a part of the records as all of them.
                match router.restore_gate.check(rights.origin(), Scope::Changes) {
                    Err(lacks @ Refusal::Lacks(_)) => Err(lacks),
                    _ => item.inspect(|(changes, _)| {
                        router.traffic.count_bytes(rights.name(), changes.encoded_len())
                    }),
                }
            });
        Ok((partitions, revocation.ending(held).boxed()))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use evenkeel_protocol::v1::PutRequest;
    use evenkeel_protocol::v1::records_server::Records;
    use futures::poll;
    use tokio::sync::watch;
    use tonic::Code;

    use super::*;
    use crate::limit::Full;
    use crate::records::reads::tests::{contacts, led_by};

    struct NoPools;

    #[tonic::async_trait]
    impl FenceChecker for NoPools {
        async fn check(&self, _: &Fence) -> Result<(), Refusal> {
            Err(Refusal::invalid("BAD_FENCE", "fence", "there is no pool"))
        }

        async fn check_lock(&self, _: Instant) -> Result<(), Refusal> {
            Ok(())
        }
    }

    pub(in crate::records) fn service(router: Arc<Router>) -> Arc<RecordsService> {
        let watchers = Watchers::new(
            &router.usage,
            10,
            crate::memory::Memory { watched_partitions: 2, ..router.memory },
        );
        let (options, stopping) = (Options::default(), CancellationToken::new());
        RecordsService::new(&options, router, Authentication::Off, Box::new(NoPools), watchers, stopping)
    }

    #[tokio::test]
    async fn reads_that_wait_do_not_keep_the_message_that_they_came_in() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let service = service(router);
        let rights = Rights::without_authentication();
        let get = Bytes::from(GetRequest { key: "a".into(), ..Default::default() }.encode_to_vec());
        let mut waiting = pin!(service.get(&rights, Request::new(GetRequest::decode(get.clone()).unwrap())));
        assert!(poll!(&mut waiting).is_pending());
        assert!(get.is_unique());
        let asked = ListRequest { prefix: "a".into(), page_token: "\u{1}ab".into(), ..Default::default() };
        let list = Bytes::from(asked.encode_to_vec());
        let mut waiting =
            pin!(service.list(&rights, Request::new(ListRequest::decode(list.clone()).unwrap())));
        assert!(poll!(&mut waiting).is_pending());
        assert!(list.is_unique());
    }

    #[tokio::test]
    async fn writes_without_a_topology_count_as_parked() {
        const VALUE_BYTES: usize = 1 << 20;
        let options = Options::default();
        let (_publish, topology) = watch::channel(Default::default());
        let router = Router::unreachable(&[], topology);
        let service = service(router);
        let put = || {
            let put =
                PutRequest { key: "a".into(), value: vec![0; VALUE_BYTES].into(), ..Default::default() };
            let came = Bytes::from(put.encode_to_vec());
            (service.put(Request::new(PutRequest::decode(came.clone()).unwrap())), came)
        };
        let mut waiting = Vec::new();
        let refused = loop {
            let (mut put, came) = put();
            match poll!(&mut put) {
                Poll::Pending => waiting.push(put),
                Poll::Ready(response) => break response.unwrap_err(),
            }
            assert!(came.is_unique(), "it keeps the message that it came in");
        };
        assert_eq!(waiting.len(), options.routing.parked_bytes_max as usize / VALUE_BYTES - 1);
        assert_eq!(refused.code(), Code::Unavailable);
    }

    #[tokio::test]
    async fn watched_partitions_are_bounded() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let service = service(router);
        let watch = || service.watch(Rights::without_authentication(), Request::new(WatchRequest::default()));
        let _open = (watch().await.unwrap(), watch().await.unwrap());
        let refused = watch().await.err().unwrap();
        let expected = Full { limit: limit::WATCHED_PARTITIONS, capacity: 2 };
        assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, &*expected.to_string()));
    }
}
