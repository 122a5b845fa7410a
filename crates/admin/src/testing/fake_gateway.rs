//! An in-memory gateway with the real preconditions and injectable faults.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use evenkeel_client::Client;
use evenkeel_protocol::ERROR_DOMAIN;
use evenkeel_protocol::v1::cluster_server::{Cluster, ClusterServer};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::records_server::{Records, RecordsServer};
use evenkeel_protocol::v1::*;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

/// Most records on a page of a list.
const PAGE_RECORDS_MAX: usize = 7;

type PageHook = Box<dyn FnMut(&FakeGateway) + Send>;

#[derive(Clone, Default)]
pub struct FakeGateway {
    pub records: Arc<Mutex<BTreeMap<Bytes, Record>>>,
    /// Puts that were tried, including refused ones.
    pub puts: Arc<AtomicU64>,
    /// The put with this number, counted from 1, is applied but gets a non-retryable error.
    pub break_at: Arc<AtomicU64>,
    /// Larger values are refused; 0 for no limit.
    pub value_bytes_max: Arc<AtomicU64>,
    /// This many puts never get a response.
    pub hang_for: Arc<AtomicU64>,
    /// Every change, at positions from 1.
    changes: Arc<watch::Sender<Vec<WatchEvent>>>,
    /// Changes up to this position are no longer kept.
    dropped: Arc<AtomicU64>,
    /// This many topology requests report no partitions.
    pub undiscovered_for: Arc<AtomicU64>,
    /// The brokers and partitions as this gateway sees them.
    pub brokers: Arc<Mutex<Vec<Broker>>>,
    pub partitions: Arc<Mutex<Vec<Partition>>>,
    /// This many watches that ask for a position get no response.
    pub leaderless_for: Arc<AtomicU64>,
    /// Watches that have reached this position are refused.
    pub refused_from: Arc<AtomicU64>,
    /// Unless 0, resumed watches announce partition 2 at this position, as during a doubling.
    pub child_at: Arc<AtomicU64>,
    /// Called twice for each page that is requested: before it is read, and before it is returned.
    pub on_page: Arc<Mutex<Option<PageHook>>>,
}

impl FakeGateway {
    pub async fn client(&self) -> Client {
        Client::connect([self.serve().await]).await.unwrap()
    }

    /// Serves until the test ends. Returns the address.
    pub async fn serve(&self) -> String {
        crate::output::IN_TEST.store(true, Relaxed);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder().add_service(RecordsServer::new(self.clone()));
        let server = server.add_service(ClusterServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }
}

/// Serves these routes, with `ConnectInfo`, until the test ends. Returns the URL.
pub async fn serve_http(routes: axum::Router) -> String {
    crate::output::IN_TEST.store(true, Relaxed);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes = routes.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    url
}

fn refusal(code: Code, message: &str) -> Status {
    Status::with_error_details(code, message, ErrorDetails::with_error_info("SCRIPTED", ERROR_DOMAIN, []))
}

type Changes = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

impl FakeGateway {
    fn write(&self, put: PutRequest) -> Result<PutResponse, Status> {
        let number = self.puts.fetch_add(1, Relaxed) + 1;
        let limit = self.value_bytes_max.load(Relaxed);
        if (1..put.value.len() as u64).contains(&limit) {
            let about = [("limit".to_owned(), limit.to_string())];
            let details = ErrorDetails::with_error_info("VALUE_TOO_LARGE", ERROR_DOMAIN, about);
            return Err(Status::with_error_details(Code::InvalidArgument, "value is too large", details));
        }
        let mut records = self.records.lock();
        let current = records.get(&put.key).map_or(0, |record| record.version);
        let holds = match put.precondition.and_then(|precondition| precondition.condition) {
            None => true,
            Some(Condition::MustNotExist(_)) => current == 0,
            Some(Condition::VersionEquals(version)) => current == version,
            Some(Condition::RevisionEquals(_) | Condition::MustExist(_)) => false,
        };
        if !holds {
            return Err(refusal(Code::FailedPrecondition, &format!("it has version {current}")));
        }
        let version = current + 1;
        self.apply(&mut records, put.key, Some(put.value));
        if self.break_at.load(Relaxed) == number {
            return Err(refusal(Code::DataLoss, "broken on demand"));
        }
        Ok(PutResponse { partition_id: 1, position: number, version, ..Default::default() })
    }

    /// Writes a record, or deletes it.
    pub fn change(&self, key: impl Into<Bytes>, value: Option<Bytes>) {
        self.apply(&mut self.records.lock(), key.into(), value);
    }

    /// Like [`Self::change`], and drops all changes up to this one.
    pub fn change_and_drop(&self, key: impl Into<Bytes>, value: Option<Bytes>) {
        self.dropped.store(self.changes.borrow().len() as u64 + 1, Relaxed);
        self.change(key, value);
    }

    fn apply(&self, records: &mut BTreeMap<Bytes, Record>, key: Bytes, value: Option<Bytes>) {
        let version = records.get(&key).map_or(0, |record| record.version);
        let kind = if value.is_some() { watch_event::Kind::Put } else { watch_event::Kind::Delete };
        let position = self.changes.borrow().len() as u64 + 1;
        let record = match value {
            Some(value) => {
                let version = version + 1;
                let record = Record {
                    key: key.clone(),
                    value,
                    version,
                    position,
                    partition_id: 1,
                    ..Default::default()
                };
                records.insert(key, record.clone());
                record
            }
            None if records.remove(&key).is_none() => return,
            None => Record { key, version, position, partition_id: 1, ..Record::default() },
        };
        let event = WatchEvent { kind: kind.into(), record: Some(record) };
        self.changes.send_modify(|changes| changes.push(event));
    }

    fn run_page_hook(&self) {
        if let Some(on_page) = &mut *self.on_page.lock() {
            on_page(self);
        }
    }

    /// Waits for changes after this position.
    async fn changes_after(
        &self,
        changes: &mut watch::Receiver<Vec<WatchEvent>>,
        after: u64,
    ) -> Result<WatchResponse, Status> {
        if (1..=after).contains(&self.refused_from.load(Relaxed)) {
            return Err(refusal(Code::DataLoss, "broken on demand"));
        }
        // The sender belongs to this gateway, so it cannot be gone.
        let _ = changes.wait_for(|changes| changes.len() as u64 > after).await;
        if after < self.dropped.load(Relaxed) {
            let about = [("partition_id".to_owned(), "1".to_owned())];
            let details = ErrorDetails::with_error_info("POSITION_NOT_AVAILABLE", ERROR_DOMAIN, about);
            return Err(Status::with_error_details(Code::OutOfRange, "no longer kept", details));
        }
        let events = changes.borrow()[after as usize..].to_vec();
        let position = after + events.len() as u64;
        Ok(WatchResponse { partition_id: 1, events, position, ..Default::default() })
    }
}

#[tonic::async_trait]
impl Records for FakeGateway {
    type WatchStream = Changes;
    type WriteStreamStream = Pin<Box<dyn Stream<Item = Result<StreamedResults, Status>> + Send>>;

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        if self.hang_for.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            std::future::pending::<()>().await;
        }
        self.write(request.into_inner()).map(Response::new)
    }

    async fn write_stream(
        &self,
        _: Request<Streaming<StreamedWrites>>,
    ) -> Result<Response<Self::WriteStreamStream>, Status> {
        Err(Status::unimplemented("write_stream"))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let record = self.records.lock().get(&request.into_inner().key).cloned();
        Ok(Response::new(GetResponse { record, partition_id: 1 }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let key = request.into_inner().key;
        let existed = self.records.lock().contains_key(&key);
        self.change(key, None);
        Ok(Response::new(DeleteResponse { partition_id: 1, existed, ..DeleteResponse::default() }))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        self.run_page_hook();
        let ListRequest { prefix, page_token: after, .. } = request.into_inner();
        let records = self.records.lock().clone();
        let is_asked_for = |record: &Record| record.key > after && record.key.starts_with(&prefix);
        let mut rest = records.into_values().filter(is_asked_for).peekable();
        let records: Vec<Record> = rest.by_ref().take(PAGE_RECORDS_MAX).collect();
        let last = records.last().filter(|_| rest.peek().is_some());
        let next_page_token = last.map_or_else(Bytes::new, |last| last.key.clone());
        self.run_page_hook();
        Ok(Response::new(ListResponse { records, next_page_token, ..Default::default() }))
    }

    async fn batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        let Ok([BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }]) =
            <[_; 1]>::try_from(request.into_inner().operations)
        else {
            return Err(Status::unimplemented("a batch of anything but one put"));
        };
        let BatchPut { key, value, precondition } = put;
        let PutResponse { partition_id, position, version, revision } =
            self.write(PutRequest { key, value, precondition, request_id: None })?;
        let results = vec![BatchResult { version, existed: version > 1 }];
        Ok(Response::new(BatchResponse { partition_id, position, results, revision }))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Changes>, Status> {
        let changes = self.changes.subscribe();
        let now = changes.borrow().len() as u64;
        let after = request.into_inner().after.first().map(|after| after.position);
        let is_leaderless = || self.leaderless_for.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        if after.is_none() && is_leaderless().is_ok() {
            return Ok(Response::new(Box::pin(stream::pending())));
        }
        let child_at = Some(self.child_at.load(Relaxed)).filter(|at| *at > 0 && after.is_some());
        let child =
            child_at.map(|position| WatchResponse { partition_id: 2, position, ..Default::default() });
        let after = after.unwrap_or(now);
        let first =
            WatchResponse { partition_id: 1, events: Vec::new(), position: after, ..Default::default() };
        let watch = (self.clone(), changes, after);
        let rest = stream::unfold(watch, async |(gateway, mut changes, after)| {
            let response = gateway.changes_after(&mut changes, after).await;
            let after = response.as_ref().map_or(after, |response| response.position);
            Some((response, (gateway, changes, after)))
        });
        Ok(Response::new(Box::pin(stream::iter(child.into_iter().chain([first]).map(Ok)).chain(rest))))
    }
}

/// A cluster with one partition.
#[tonic::async_trait]
impl Cluster for FakeGateway {
    type WatchTopologyStream = Pin<Box<dyn Stream<Item = Result<TopologyEvent, Status>> + Send>>;

    async fn topology(&self, _: Request<TopologyRequest>) -> Result<Response<TopologyResponse>, Status> {
        let is_lost =
            self.undiscovered_for.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        Ok(Response::new(TopologyResponse {
            partitions_count: u32::from(!is_lost),
            brokers: self.brokers.lock().clone(),
            partitions: self.partitions.lock().clone(),
            ..TopologyResponse::default()
        }))
    }

    async fn record_backup(
        &self,
        _: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupResponse>, Status> {
        Err(Status::unimplemented("this gateway has no system group"))
    }

    async fn watch_topology(
        &self,
        request: Request<WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let WatchTopologyRequest {} = request.into_inner();
        let snapshot = self.topology(Request::new(TopologyRequest {})).await?.into_inner();
        let event = TopologyEvent { event: Some(topology_event::Event::Snapshot(snapshot)) };
        Ok(Response::new(Box::pin(stream::iter([Ok(event)]).chain(stream::pending()))))
    }
}
