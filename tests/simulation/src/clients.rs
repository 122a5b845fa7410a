//! The cluster's users, who go through a gateway: clients that read and write, and watchers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_gateway::InProcess;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v1::{
    DeleteRequest, GetRequest, PartitionPosition, Precondition, PutRequest, Record, RequestId, Revision,
    precondition, watch_event::Kind,
};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{v1, v2, v3};
use evenkeel_test_support::history::{Change, Condition, Delivery, Reply, Request, Stored};
use futures::StreamExt;
use tonic::Status;
use tonic_types::StatusExt;

use crate::checker::Shared;
use crate::ledger::WRITTEN_ONCE;
use crate::rng::SeededRng;
use crate::streamed;

/// How often a write whose outcome is unknown is sent again, with the same request id.
const RETRIES_MAX: usize = 4;

/// All clients are idle at the beginning of each such period, so that partitions quiesce for longer than a
/// lease and are then unquiesced by all clients at once.
const DAY: Duration = Duration::from_secs(3);
const SLEEP: Duration = Duration::from_millis(700);

/// How many keys the clients share.
const KEYS: usize = 12;

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// The shared keys of a partition.
pub fn keys_of(partition: u32, partitions: u32) -> impl Iterator<Item = String> {
    (0..KEYS).map(key).filter(move |key| partition_of(key.as_bytes(), partitions).0 == partition)
}

pub fn stored(record: &Record) -> Stored {
    Stored { value: record.value.to_vec(), version: record.version, position: record.position }
}

/// Text that no other request has.
fn unique(id: RequestId) -> String {
    format!("{:x}.{}", id.client_id >> 24, id.sequence)
}

/// The outcome of a request.
enum Outcome {
    Reply(Reply),
    /// It may have had an effect, or may still have one.
    Unknown,
    /// It had no effect.
    NotDone,
}

pub struct Client {
    pub gateway: Arc<InProcess>,
    pub shared: Shared,
    pub rng: SeededRng,
    pub number: u64,
    pub partitions: u32,
    pub value_prefix: &'static str,
    /// The last revision of each key that a checked response has reported.
    pub revisions: BTreeMap<String, Revision>,
}

impl Client {
    /// Sends one request after another until the run asks clients to stop.
    pub async fn run(mut self) {
        let mut id = RequestId { client_id: self.rng.number(), sequence: 0 };
        let mut version = 1;
        while !self.shared.lock().quiet {
            tokio::time::sleep(self.rng.millis(2, 120)).await;
            let time_of_day = turmoil::elapsed().as_millis() % DAY.as_millis();
            if time_of_day < SLEEP.as_millis() {
                tokio::time::sleep(SLEEP).await;
            }
            id.sequence += 1;
            let (key, request) = if self.rng.percent(5) {
                let put = Request::Put { value: self.value(id), condition: None };
                (format!("{WRITTEN_ONCE}{}", unique(id)), put)
            } else {
                let key = key(self.rng.index(KEYS));
                let request = self.request(&key, id, version);
                (key, request)
            };
            let outcome = self.carry_out(&key, &request, id).await;
            match outcome {
                Outcome::Reply(Reply::Put { version: put, .. }) => version = put,
                Outcome::Reply(Reply::Read(Some(stored))) => version = stored.version,
                // The request may still be applied, and the contract then requires another client id.
                Outcome::Unknown => id = RequestId { client_id: self.rng.number(), sequence: 0 },
                _ => {}
            }
        }
    }

    fn value(&self, id: RequestId) -> Vec<u8> {
        format!("{}{}", self.value_prefix, unique(id)).into_bytes()
    }

    fn request(&mut self, key: &str, id: RequestId, version: u64) -> Request {
        let value = self.value(id);
        let unchanged = match self.revisions.get(key) {
            Some(revision) if self.rng.percent(50) => Condition::PositionEquals(revision.position),
            _ => Condition::VersionEquals(version),
        };
        match self.rng.between(0, 100) {
            0..35 => Request::Get,
            35..70 => Request::Put { value, condition: None },
            70..75 => Request::Put { value, condition: Some(Condition::MustNotExist) },
            75..90 => Request::Put { value, condition: Some(unchanged) },
            90..95 => Request::Delete { condition: Some(unchanged) },
            _ => Request::Delete { condition: None },
        }
    }

    fn partition(&self, key: &str) -> u32 {
        partition_of(key.as_bytes(), self.partitions).0
    }

    async fn carry_out(&mut self, key: &str, request: &Request, id: RequestId) -> Outcome {
        let (partition, who) = (self.partition(key), format!("client {} {key}", self.number));
        let operation = self.shared.lock().ledger(partition).call(self.number, key, request.clone());
        let mut in_doubt = false;
        for _ in 0..=RETRIES_MAX {
            let outcome = self.ask(key, request, id).await;
            match outcome {
                Outcome::Reply(reply) => {
                    self.shared.lock().reply(partition, operation, &who, reply.clone());
                    self.ask_again(key, request, id, &reply).await;
                    return Outcome::Reply(reply);
                }
                Outcome::NotDone if !in_doubt => {
                    self.shared.lock().reply(partition, operation, &who, Reply::NotDone);
                    return Outcome::NotDone;
                }
                Outcome::NotDone | Outcome::Unknown => in_doubt = true,
            }
        }
        self.shared.lock().event("operations of unknown outcome", &format!("{who}: stays open"));
        Outcome::Unknown
    }

    /// Sometimes repeats a request that was answered: it must get the same response again, and have no second
    /// effect.
    async fn ask_again(&mut self, key: &str, request: &Request, id: RequestId, reply: &Reply) {
        if *request == Request::Get || !self.rng.percent(5) {
            return;
        }
        if let Outcome::Reply(again) = self.ask(key, request, id).await {
            let mut shared = self.shared.lock();
            shared.count("answered requests repeated");
            if again != *reply {
                let what = format!("client {}: {key}: first answered {reply:?}, then {again:?}", self.number);
                shared.fail_unless_harmed(self.partition(key), &what);
            }
        }
    }

    async fn ask(&mut self, name: &str, request: &Request, id: RequestId) -> Outcome {
        let records = self.gateway.records();
        let key = bytes::Bytes::copy_from_slice(name.as_bytes());
        let request_id = Some(id);
        // Every other request goes on a stream.
        let is_streamed = id.sequence.is_multiple_of(2);
        let stream = async |operation: Operation| {
            let write = v3::WriteRequest { operations: vec![operation.into()], request_id, fence: None };
            streamed::write(&self.gateway, write).await
        };
        let record_reply = match request.clone() {
            Request::Get => {
                let get = GetRequest { key, consistency: 0 };
                let asked = if is_streamed {
                    streamed::get(&self.gateway, get).await.map(Into::into)
                } else {
                    records.get(streamed::despite_losses(get)).await.map(tonic::Response::into_inner)
                };
                asked.map(|v1::GetResponse { record, .. }| {
                    let is_judged = self.shared.lock().judge_reads;
                    let revision = record.as_ref().and_then(|record| record.revision).filter(|_| is_judged);
                    (Reply::Read(record.as_ref().map(stored)), revision)
                })
            }
            Request::Put { value, condition } if is_streamed => {
                let precondition = condition.map(|condition| self.precondition(name, condition));
                let asked = stream(Operation::Put(v2::BatchPut {
                    key,
                    value: value.into(),
                    precondition,
                    ttl_ms: None,
                }))
                .await;
                asked.map(|put| {
                    (Reply::Put { version: put.results[0].version, position: put.position }, put.revision)
                })
            }
            Request::Put { value, condition } => {
                let precondition = condition.map(|condition| self.precondition(name, condition));
                let put = PutRequest { key, value: value.into(), precondition, request_id };
                let asked = records.put(streamed::despite_losses(put)).await.map(tonic::Response::into_inner);
                asked.map(|put| (Reply::Put { version: put.version, position: put.position }, put.revision))
            }
            Request::Delete { condition } if is_streamed => {
                let precondition = condition.map(|condition| self.precondition(name, condition));
                let asked = stream(Operation::Delete(v1::BatchDelete { key, precondition })).await;
                asked.map(|gone| {
                    (Reply::Deleted { existed: gone.results[0].existed, position: gone.position }, None)
                })
            }
            Request::Delete { condition } => {
                let precondition = condition.map(|condition| self.precondition(name, condition));
                let delete = DeleteRequest { key, precondition, request_id };
                let asked =
                    records.delete(streamed::despite_losses(delete)).await.map(tonic::Response::into_inner);
                asked.map(|gone| (Reply::Deleted { existed: gone.existed, position: gone.position }, None))
            }
        };
        let (reply, revision) = match record_reply {
            Ok(record_reply) => record_reply,
            Err(status) => return self.refused(name, request, &status),
        };
        if let Some(revision) = revision {
            self.shared.lock().gateway_knows_cluster = true;
            self.revisions.insert(name.to_owned(), revision);
        }
        Outcome::Reply(reply)
    }

    fn precondition(&self, key: &str, condition: Condition) -> Precondition {
        let condition = match condition {
            Condition::MustNotExist => precondition::Condition::MustNotExist(true),
            Condition::VersionEquals(version) => precondition::Condition::VersionEquals(version),
            Condition::PositionEquals(position) => {
                self.shared.lock().count("conditions on revisions");
                precondition::Condition::RevisionEquals(Revision { position, ..self.revisions[key] })
            }
        };
        Precondition { condition: Some(condition) }
    }

    fn refused(&self, key: &str, request: &Request, status: &Status) -> Outcome {
        let info = status.get_details_error_info();
        match info.as_ref().map_or("", |info| info.reason.as_str()) {
            "PRECONDITION_FAILED" => {
                let version = info.as_ref().and_then(|info| info.metadata.get("current_version"));
                let current_version = version.and_then(|version| version.parse().ok());
                Outcome::Reply(Reply::ConditionFailed { current_version })
            }
            "OUTCOME_UNKNOWN" => Outcome::Unknown,
            "NO_LEADER"
            | "NO_TOPOLOGY"
            | "PARKED_FULL"
            | "TOO_MANY_IN_FLIGHT"
            | "BYTES_IN_FLIGHT_FULL"
            | "DISK_FULL"
            | "STOPPING" => Outcome::NotDone,
            "NO_ANSWER" if *request == Request::Get => Outcome::NotDone,
            _ => {
                let what = format!("client {}: refused for no good reason: {status}", self.number);
                self.shared.lock().fail_unless_harmed(self.partition(key), &what);
                Outcome::Unknown
            }
        }
    }
}

/// Writes each key of a partition until the write is acknowledged, and then reads it until the read is
/// answered. Both must work again, and whatever was acknowledged must still be there, which the new version
/// shows too.
pub async fn write_and_read_back(mut client: Client, partition: u32) {
    for key in keys_of(partition, client.partitions) {
        for reads in [false, true] {
            loop {
                // A request of unknown outcome may still be applied, and the contract then requires another
                // client id.
                let id = RequestId { client_id: client.rng.number(), sequence: 1 };
                let request = match reads {
                    true => Request::Get,
                    false => Request::Put { value: client.value(id), condition: None },
                };
                if let Outcome::Reply(_) = client.carry_out(&key, &request, id).await {
                    break;
                }
                tokio::time::sleep(client.rng.millis(10, 50)).await;
            }
        }
        client.shared.lock().ledger(partition).unread -= 1;
    }
}

/// Watches one partition from its beginning, and resumes where it was. If that is no longer kept, it begins a
/// new watch.
pub async fn watch(gateway: Arc<InProcess>, shared: Shared, partition: u32) {
    shared.lock().ledger(partition).watch_begun(0);
    loop {
        let position = shared.lock().ledger(partition).watch_position();
        let after = vec![PartitionPosition { partition_id: partition, position }];
        let request = v3::WatchRequest { partition_ids: vec![partition], after, ..Default::default() };
        let opened =
            v3::records_server::Records::watch(gateway.records_v3(), tonic::Request::new(request)).await;
        let ended = match opened {
            Err(status) => Some(status),
            Ok(opened) => {
                let mut deliveries = Box::pin(opened.into_inner());
                loop {
                    match deliveries.next().await {
                        Some(Ok(message)) => {
                            let changes = message.events.iter().filter_map(change).collect();
                            let delivery = Delivery { changes, position: message.position };
                            let mut checker = shared.lock();
                            checker.count("deliveries");
                            checker.ledger(partition).delivered(delivery);
                        }
                        Some(Err(status)) => break Some(status),
                        None => break None,
                    }
                }
            }
        };
        if let Some(first) = ended.as_ref().and_then(first_available) {
            let mut shared = shared.lock();
            shared.count("watches begun anew");
            shared.ledger(partition).watch_begun(first.saturating_sub(1));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn change(event: &v2::WatchEvent) -> Option<Change> {
    let record = event.record.as_ref()?;
    let value = (event.kind() == Kind::Put).then(|| record.value.to_vec());
    Some(Change { position: record.position, key: record.key.to_vec(), value })
}

fn first_available(status: &Status) -> Option<u64> {
    let info = status.get_details_error_info()?;
    info.metadata.get("first_available_position")?.parse().ok()
}
