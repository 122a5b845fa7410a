//! An in-memory gateway with the real preconditions and injectable faults.

mod services;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use evenkeel_client::Client;
use evenkeel_protocol::ERROR_DOMAIN;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::{Broker, Partition, PutRequest, PutResponse, watch_event};
use evenkeel_protocol::v2::{Record, WatchEvent, WatchResponse};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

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
    /// Whether requests for a cut are refused.
    pub has_no_cut: Arc<AtomicBool>,
    /// Watches that have reached this position are refused.
    pub refused_from: Arc<AtomicU64>,
    /// Unless 0, resumed watches announce partition 2 at this position, as during a doubling.
    pub child_at: Arc<AtomicU64>,
    /// Called twice for each page that is requested: before it is read, and before it is returned.
    pub on_page: Arc<Mutex<Option<PageHook>>>,
}

impl FakeGateway {
    /// The UUID of its cluster.
    pub const UUID: &str = "3978840f-9a44-4736-a66a-b7c7de7400c3";

    pub async fn client(&self) -> Client {
        Client::connect([self.serve().await]).await.unwrap()
    }

    /// Serves until the test ends. Returns the address.
    pub async fn serve(&self) -> String {
        crate::output::IN_TEST.store(true, Relaxed);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(services::router(self).serve_with_incoming(TcpListenerStream::new(listener)));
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

impl FakeGateway {
    async fn store(&self, put: PutRequest) -> Result<PutResponse, Status> {
        if self.hang_for.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            std::future::pending::<()>().await;
        }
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
        let event = WatchEvent { kind: kind.into(), record: Some(record), expired: false };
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
        Ok(WatchResponse { partition_id: 1, events, position, cluster_uuid: Self::UUID.into() })
    }
}
