//! A gateway that answers, fails, breaks off or stays silent as scripted.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::v1::cluster_server::{Cluster, ClusterServer};
use evenkeel_client::v1::records_server::{Records, RecordsServer};
use evenkeel_client::v1::*;
use evenkeel_client::v3::streamed_response::Result as Streamed;
use evenkeel_client::{Client, Options, v2, v3};
use futures::{Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

/// Long enough for anything that should happen.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a page is on its way.
pub const LIST_TIME: Duration = Duration::from_millis(500);

/// A status as a gateway sends it. Any other counts as a proxy's.
pub fn refusal(code: Code, message: &str) -> Status {
    Status::with_error_details(code, message, ErrorDetails::with_error_info("SCRIPTED", "evenkeel", []))
}

/// Everything that one watch delivers until it ends.
pub type Script<T> = Vec<Result<T, Status>>;
/// The same, unless the watch is refused.
pub type TopologyScript = Result<Script<TopologyEvent>, Status>;

/// What a gateway does with one stream, in the order in which streams are opened. After the last of these it
/// answers everything.
#[derive(Clone, Debug)]
pub enum Behaviour {
    /// Answers `answered` writes, reads on, and breaks the stream once it has read `read` writes.
    AnswerAndBreak { answered: usize, read: usize },
    /// Answers its first check, and then nothing.
    Silent,
    /// Answers everything, each message after this delay, and shows progress. Messages do not wait for each other.
    Late(Duration),
    /// Answers this many writes with this error, then the others normally.
    Refuse(usize, WriteError),
    /// Does not open the stream.
    Deny(Status),
    /// Does not even say whether it opens the stream.
    Ignore,
}

/// Remembers what it was sent; applies each request id once.
#[derive(Clone, Default)]
pub struct Gateway {
    pub behaviours: Arc<Mutex<VecDeque<Behaviour>>>,
    /// The ids of the writes that have come on streams.
    pub received: Arc<Mutex<Vec<RequestId>>>,
    pub applied: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// Those with writes.
    pub messages: Arc<Mutex<usize>>,
    /// The tags of the requests that were withdrawn.
    pub withdrawn: Arc<Mutex<Vec<u64>>>,
    /// The results of the next writes. On a stream, one that is not a gateway's ends the stream.
    pub failures: Arc<Mutex<VecDeque<Status>>>,
    /// Those that were single calls.
    pub puts: Arc<Mutex<Vec<PutRequest>>>,
    pub watches: Arc<Mutex<Vec<v3::WatchRequest>>>,
    /// A script for each watch of records, in the order in which they are opened.
    pub streams: Arc<Mutex<VecDeque<Script<v2::WatchResponse>>>>,
    /// The same for watches of the topology.
    pub topologies: Arc<Mutex<VecDeque<TopologyScript>>>,
    pub authorization: Arc<Mutex<Option<String>>>,
}

impl Gateway {
    pub fn with(behaviours: impl IntoIterator<Item = Behaviour>) -> Self {
        Self { behaviours: Arc::new(Mutex::new(behaviours.into_iter().collect())), ..Self::default() }
    }

    pub async fn serve(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // What every gateway accepts.
        let request_bytes_max = 12 << 20;
        let server = tonic::transport::Server::builder()
            .add_service(RecordsServer::new(self.clone()).max_decoding_message_size(request_bytes_max))
            .add_service(v2::records_server::RecordsServer::new(self.clone()))
            .add_service(
                v3::records_server::RecordsServer::new(self.clone())
                    .max_decoding_message_size(request_bytes_max),
            )
            .add_service(v3::requests_server::RequestsServer::new(self.clone()))
            .add_service(ClusterServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// How many attempts of writes it has got.
    pub fn writes(&self) -> usize {
        self.puts.lock().len() + self.received.lock().len()
    }

    fn written(&self, write: &v3::StreamedRequest) -> Result<Streamed, Status> {
        if let Some(status) = self.failures.lock().pop_front() {
            let Some(info) = status.get_details_error_info() else { return Err(status) };
            let retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
            return Ok(Streamed::Error(WriteError {
                code: status.code().into(),
                message: status.message().to_owned(),
                reason: info.reason,
                retry_after_ms: retry_after.map(|after| after.as_millis() as u32),
                ..WriteError::default()
            }));
        }
        let RequestId { client_id, sequence } = write.request_id.unwrap();
        self.applied.lock().insert((client_id, sequence));
        let results = vec![v3::OperationResult { version: 1, ..Default::default() }; write.operations.len()];
        Ok(Streamed::Written(v3::WriteResponse { results, ..Default::default() }))
    }
}

/// Two gateways and their client. The first is the one that the client has picked.
pub async fn pair(options: impl FnOnce(Options) -> Options) -> (Client, [Gateway; 2]) {
    let mut gateways: [Gateway; 2] = Default::default();
    let addresses = [gateways[0].serve().await, gateways[1].serve().await];
    let client = Client::new(options(Options::new(addresses))).unwrap();
    // Repeats the probe until one reaches a single gateway: on a busy machine, a stream may seem silent.
    for _ in 0..100 {
        client.put("probe", "", None).await.unwrap();
        gateways.sort_by_key(|gateway| gateway.writes() == 0);
        let is_clear = gateways[1].writes() == 0;
        for gateway in &gateways {
            gateway.puts.lock().clear();
            gateway.received.lock().clear();
        }
        if is_clear {
            return (client, gateways);
        }
    }
    panic!("every probe has reached both gateways");
}

type Stream_<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// It takes every request for a write, unless it is empty.
#[tonic::async_trait]
impl v3::requests_server::Requests for Gateway {
    type StreamStream = Stream_<v3::StreamedResponses>;

    async fn stream(
        &self,
        request: Request<Streaming<v3::StreamedRequests>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let header = request.metadata().get("authorization");
        *self.authorization.lock() = header.map(|value| value.to_str().unwrap().to_owned());
        let manner = self.behaviours.lock().pop_front();
        if let Some(Behaviour::Deny(status)) = manner {
            return Err(status);
        }
        if let Some(Behaviour::Ignore) = manner {
            return std::future::pending().await;
        }
        let (delay, at_once) = match &manner {
            Some(Behaviour::Late(delay)) => (*delay, 1_000),
            _ => (Duration::ZERO, 1),
        };
        let gateway = self.clone();
        let mut seen = 0;
        let responses = request.into_inner().map(move |message| {
            let is_empty = |request: &v3::StreamedRequest| request.request_id.is_none();
            let (empties, writes): (Vec<_>, Vec<_>) = message?.requests.into_iter().partition(is_empty);
            *gateway.messages.lock() += usize::from(!writes.is_empty());
            gateway.withdrawn.lock().extend(empties.iter().map(|empty| empty.tag).filter(|tag| *tag != 0));
            gateway.received.lock().extend(writes.iter().map(|write| write.request_id.unwrap()));
            let mut results = Vec::new();
            if seen == 0 || !matches!(manner, Some(Behaviour::Silent)) {
                let answer =
                    |empty: &v3::StreamedRequest| v3::StreamedResponse { tag: empty.tag, result: None };
                results.extend(empties.iter().map(answer));
            }
            let delay = if writes.is_empty() { Duration::ZERO } else { delay };
            for write in &writes {
                seen += 1;
                let result = match &manner {
                    Some(Behaviour::AnswerAndBreak { answered, .. }) if seen > *answered => continue,
                    Some(Behaviour::Silent) => continue,
                    Some(Behaviour::Refuse(count, error)) if seen <= *count => Streamed::Error(error.clone()),
                    _ => gateway.written(write)?,
                };
                results.push(v3::StreamedResponse { tag: write.tag, result: Some(result) });
            }
            match &manner {
                Some(Behaviour::AnswerAndBreak { read, .. })
                    if seen >= *read && results.len() == empties.len() =>
                {
                    Err(Status::unavailable("broken on demand"))
                }
                _ => Ok((delay, results)),
            }
        });
        let responses = responses.map(|response| async move {
            let (delay, responses) = response?;
            tokio::time::sleep(delay).await;
            Ok(v3::StreamedResponses { responses, ..Default::default() })
        });
        let is_worth_sending =
            |message: &v3::StreamedResponses| std::future::ready(!message.responses.is_empty());
        let responses = responses.buffer_unordered(at_once).try_filter(is_worth_sending);
        if delay.is_zero() {
            return Ok(Response::new(Box::pin(responses)));
        }
        let progress = futures::stream::repeat(()).then(|()| async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok(v3::StreamedResponses::default())
        });
        Ok(Response::new(Box::pin(futures::stream::select(responses, progress))))
    }
}

#[tonic::async_trait]
impl Records for Gateway {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let RequestId { client_id, sequence } = request.get_ref().request_id.unwrap();
        self.puts.lock().push(request.into_inner());
        if let Some(status) = self.failures.lock().pop_front() {
            return Err(status);
        }
        self.applied.lock().insert((client_id, sequence));
        Ok(Response::new(PutResponse { partition_id: 1, position: 1, version: 1, ..Default::default() }))
    }
    async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        Err(Status::unimplemented("delete"))
    }
    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Err(Status::unimplemented("get"))
    }
    async fn list(&self, _: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        Err(Status::unimplemented("list"))
    }
    async fn batch(&self, _: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        Err(Status::unimplemented("batch"))
    }
}

#[tonic::async_trait]
impl v2::records_server::Records for Gateway {
    type WatchStream = Stream_<v2::WatchResponse>;

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<v2::GetResponse>, Status> {
        std::future::pending().await
    }
    async fn write(&self, _: Request<v2::WriteRequest>) -> Result<Response<v2::WriteResponse>, Status> {
        Err(Status::unimplemented("write"))
    }
    async fn list(&self, _: Request<ListRequest>) -> Result<Response<v2::ListResponse>, Status> {
        Err(Status::unimplemented("list"))
    }
    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("watch"))
    }
    async fn colocate(&self, _: Request<v2::Colocation>) -> Result<Response<v2::Keyspace>, Status> {
        Err(Status::unimplemented("colocate"))
    }
    async fn describe(&self, _: Request<v2::DescribeRequest>) -> Result<Response<v2::Keyspace>, Status> {
        Err(Status::unimplemented("describe"))
    }
    async fn raise_tokens(
        &self,
        _: Request<v2::RaiseTokensRequest>,
    ) -> Result<Response<v2::RaiseTokensResponse>, Status> {
        Err(Status::unimplemented("raise_tokens"))
    }
    async fn cut(&self, _: Request<v2::CutRequest>) -> Result<Response<v2::CutResponse>, Status> {
        Err(Status::unimplemented("cut"))
    }
}

#[tonic::async_trait]
impl v3::records_server::Records for Gateway {
    type WatchStream = Stream_<v2::WatchResponse>;

    async fn watch(&self, request: Request<v3::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.watches.lock().push(request.into_inner());
        let next = self.streams.lock().pop_front();
        Ok(Response::new(match next {
            Some(items) => Box::pin(futures::stream::iter(items)),
            None => Box::pin(futures::stream::pending()),
        }))
    }

    async fn list(&self, _: Request<v3::ListRequest>) -> Result<Response<v2::ListResponse>, Status> {
        tokio::time::sleep(LIST_TIME).await;
        Ok(Response::new(v2::ListResponse::default()))
    }

    async fn write(&self, request: Request<v3::WriteRequest>) -> Result<Response<v3::WriteResponse>, Status> {
        let results = vec![v3::OperationResult::default(); request.get_ref().operations.len()];
        Ok(Response::new(v3::WriteResponse { partition_id: 1, position: 1, results, ..Default::default() }))
    }
    async fn renew(&self, _: Request<v3::SessionRequest>) -> Result<Response<v3::SessionResponse>, Status> {
        Err(Status::unimplemented("renew"))
    }
    async fn release(&self, _: Request<v3::SessionRequest>) -> Result<Response<v3::SessionResponse>, Status> {
        Err(Status::unimplemented("release"))
    }
}

#[tonic::async_trait]
impl Cluster for Gateway {
    type WatchTopologyStream = Stream_<TopologyEvent>;

    async fn topology(&self, _: Request<TopologyRequest>) -> Result<Response<TopologyResponse>, Status> {
        Ok(Response::new(TopologyResponse::default()))
    }

    async fn record_backup(
        &self,
        _: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupResponse>, Status> {
        Err(Status::unimplemented("this gateway has no system group"))
    }

    async fn watch_topology(
        &self,
        _: Request<WatchTopologyRequest>,
    ) -> Result<Response<Stream_<TopologyEvent>>, Status> {
        let script = self.topologies.lock().pop_front();
        match script {
            Some(script) => Ok(Response::new(Box::pin(futures::stream::iter(script?)))),
            None => Ok(Response::new(Box::pin(futures::stream::pending()))),
        }
    }
}
