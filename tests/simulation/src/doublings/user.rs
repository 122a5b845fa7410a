//! A user's gateway, and the calls that all workloads make.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use evenkeel_client::Operation;
use evenkeel_gateway::{InProcess, Options};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::{GetRequest, ListRequest, RequestId};
use evenkeel_protocol::v2::records_server::Records;
use evenkeel_protocol::v2::{ListResponse, Record, WriteRequest, WriteResponse};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_local};
use tonic::{Code, Request};

use crate::checker::Shared;
use crate::clients::Client;
use crate::machine::contacts;
use crate::network;
use crate::rng::SeededRng;
use crate::scripted::until;
use crate::shape::Shape;
use crate::streamed;

/// What was acknowledged to the users of both gateways.
#[derive(Default)]
pub struct Promises {
    /// The positions of the records that are written once.
    pub constants: BTreeMap<Bytes, u64>,
    /// By key and position: the record must not expire before this time.
    pub alive_until: BTreeMap<(Bytes, u64), Duration>,
}

#[derive(Clone)]
pub struct User {
    pub gateway: Arc<InProcess>,
    pub shared: Shared,
    pub shape: Shape,
    pub promises: Rc<Mutex<Promises>>,
    seed: u64,
}

impl User {
    /// Starts a gateway, and a client that reads, writes and deletes the shared registers through it.
    pub fn start(
        number: u64,
        seed: u64,
        shape: Shape,
        shared: Shared,
        promises: Rc<Mutex<Promises>>,
    ) -> Result<Self> {
        let mut options = Options::default();
        options.cluster.brokers = contacts(shape.brokers);
        let gateway = Arc::new(InProcess::start(&options, &network::dialer())?);
        let client = Client {
            gateway: gateway.clone(),
            shared: shared.clone(),
            rng: SeededRng::new(seed, &format!("client {number}")),
            number,
            // So a key's whole history is in one ledger.
            partitions: shape.final_partitions(),
            value_prefix: "",
            revisions: BTreeMap::new(),
        };
        tokio::spawn(client.run());
        Ok(Self { gateway, shared, shape, promises, seed })
    }

    pub fn rng(&self, purpose: &str) -> SeededRng {
        SeededRng::new(self.seed, purpose)
    }

    pub fn now(&self) -> Duration {
        self.shared.lock().now
    }

    pub fn is_quiet(&self) -> bool {
        self.shared.lock().quiet
    }

    /// An error of the task fails the run.
    pub fn spawn(&self, task: impl Future<Output = Result<()>> + 'static) -> JoinHandle<()> {
        let (shared, task) = (self.shared.clone(), Box::pin(task));
        spawn_local(async move {
            if let Err(error) = task.await {
                shared.lock().fail(format!("{error:#}"));
            }
        })
    }

    /// The broker with the newest claim to lead.
    pub fn leader(&self, partition: u32) -> Option<usize> {
        let replicas = self.shared.lock().replicas_of(partition);
        replicas.iter().filter_map(|(_, seen)| seen.leads).max().map(|epoch| epoch.node.0 as usize)
    }

    /// A key that comes to `partition` when that begins, and stays there.
    pub fn key(&self, prefix: &str, partition: u32) -> Bytes {
        let mut keys = (0..u32::MAX).map(|number| Bytes::from(format!("{prefix}/{number}")));
        keys.find(|key| partition_of(key, self.shape.final_partitions()).0 == partition)
            .expect("every partition has keys")
    }

    /// Repeats a write until its outcome is known. `None` if its condition has failed, or it is fenced.
    pub async fn write(&self, request: &WriteRequest) -> Result<Option<WriteResponse>> {
        until("a write", async || {
            // Every other write goes on a stream.
            let written = if request.request_id.is_some_and(|id| id.sequence.is_multiple_of(2)) {
                streamed::write(&self.gateway, request.clone().into()).await.map(Into::into)
            } else {
                self.gateway
                    .records_v2()
                    .write(Request::new(request.clone()))
                    .await
                    .map(tonic::Response::into_inner)
            };
            match written {
                Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
                written => Ok(Some(written?)),
            }
        })
        .await
    }

    pub async fn get(&self, key: &Bytes) -> Result<Option<Record>> {
        until("a read", async || {
            Ok(streamed::get(&self.gateway, GetRequest { key: key.clone(), consistency: 0 }).await?.record)
        })
        .await
    }

    /// Joins the pages of all records, and checks that they have no key twice, and every constant.
    pub async fn list(&self, page_size: i32) -> Result<ListResponse> {
        let constants = self.promises.lock().constants.clone();
        let mut all = self.page(page_size, Bytes::new()).await?;
        while !all.next_page_token.is_empty() {
            let page = self.page(page_size, all.next_page_token).await?;
            all.records.extend(page.records);
            all.next_page_token = page.next_page_token;
        }
        let listed: Vec<_> = all.records.iter().map(|record| (&record.key, &record.position)).collect();
        ensure!(
            listed.is_sorted_by(|a, b| a.0 < b.0),
            "a list repeats a key, or is out of order: {listed:?}"
        );
        for constant in &constants {
            ensure!(listed.contains(&constant), "a list lacks {constant:?}");
        }
        self.shared.lock().count("lists");
        Ok(all)
    }

    async fn page(&self, page_size: i32, page_token: Bytes) -> Result<ListResponse> {
        let request = ListRequest { page_size, page_token, ..ListRequest::default() };
        until("a list", async || {
            Ok(self.gateway.records_v2().list(Request::new(request.clone())).await?.into_inner())
        })
        .await
    }
}

/// The request ids of one client.
pub struct Requests(RequestId);

impl Requests {
    pub fn new(rng: &mut SeededRng) -> Self {
        Self(RequestId { client_id: rng.number(), sequence: 0 })
    }

    pub fn of(&mut self, operation: Operation) -> WriteRequest {
        self.0.sequence += 1;
        WriteRequest { operations: vec![operation.into()], request_id: Some(self.0), fence: None }
    }
}
