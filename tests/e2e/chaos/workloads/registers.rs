//! Reads, writes, conditions and batches on shared keys, for the history that must be linearizable.
//!
//! All values are unique. A key is used for a while and then replaced by a new one: the fewer of a key's operations
//! have no response, the easier its history is to check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Instant;

use evenkeel_api::batch::BatchApplied;
use evenkeel_api::records::{Deleted, RecordPage, Written};
use evenkeel_client::{ClientError, Expect};
use evenkeel_cluster::map::Refounding;
use evenkeel_harness::wait_until;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::{BatchOperation, BatchPut, Consistency, Record};
use evenkeel_test_support::history::{Change, Condition, OperationId, Reply, Request, Stored};
use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};

use crate::chaos::caller::{Caller, key_in};
use crate::chaos::shape::Shape;

pub const PREFIX: &str = "registers/";
const GRPC_WORKERS: usize = 4;
const HTTP_WORKERS: usize = 2;
const PAUSE_MS: u64 = 20;
/// For each probe that there is, so that all of them together make the same load.
const PROBE_PAUSE_MS: u64 = 10;
/// Keys in use at a time.
const KEYS: u64 = 16;
/// Operations of all workers before they take new keys, and of a probe.
const OPERATIONS_PER_GENERATION: usize = 2_000;
const OPERATIONS_PER_PROBE_KEY: u64 = 120;
/// One value in this many is large: brokers keep large values in files of their own.
const LARGE_EVERY: u64 = 16;
const LARGE_BYTES: usize = 3_000;

/// The history's clock, in nanoseconds.
fn now() -> u64 {
    static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
    u64::try_from(BEGAN.elapsed().as_nanos()).unwrap()
}

/// The keys in use. None is a prefix of another.
fn keys(caller: &Caller) -> Vec<String> {
    let generation = caller.recorded().history.operations().len() / OPERATIONS_PER_GENERATION;
    (0..KEYS).map(|number| format!("{PREFIX}{generation}-{number:02}")).collect()
}

fn any_key(caller: &Caller) -> String {
    keys(caller).swap_remove(rand::random_range(0..KEYS as usize))
}

fn value(caller: &Caller) -> String {
    let number = caller.unique();
    let padding = if number.is_multiple_of(LARGE_EVERY) { LARGE_BYTES } else { 0 };
    format!("{}-{number}{}", caller.number, ".".repeat(padding))
}

/// The partition whose log has the key's write at this position: a child begins one era above its parent. The response
/// does not tell, since a child also answers repeats of what its parent has applied.
fn partition_at(shape: &Shape, key: &str, position: u64) -> u32 {
    let owner = |doublings: u32| partition_of(key.as_bytes(), shape.first_partitions << doublings).0;
    let mut owners: Vec<u32> = (0..=shape.doublings).map(owner).collect();
    owners.dedup();
    let era = (position / Refounding::INDEX_STEP) as usize;
    *owners
        .get(era)
        .unwrap_or_else(|| panic!("none of partitions {owners:?} has position {position} of {key}"))
}

/// An operation in the history. It stays open unless it gets a reply.
struct Call<'a> {
    caller: &'a Caller,
    id: OperationId,
    key: String,
    /// Of a put.
    value: Option<Vec<u8>>,
}

impl<'a> Call<'a> {
    fn begin(caller: &'a Caller, key: &str, request: Request) -> Self {
        let value = if let Request::Put { value, .. } = &request { Some(value.clone()) } else { None };
        let id = caller.recorded().history.call(now(), caller.number, key, request);
        Self { caller, id, key: key.to_owned(), value }
    }

    fn put(caller: &'a Caller, key: &str, value: &str, condition: Option<Condition>) -> Self {
        Self::begin(caller, key, Request::Put { value: value.into(), condition })
    }

    fn reply(self, reply: Reply) {
        self.caller.progressed();
        let mut recorded = self.caller.recorded();
        if let Reply::Put { position, .. } | Reply::Deleted { existed: true, position } = reply {
            let partition = partition_at(&self.caller.site.shape, &self.key, position);
            recorded
                .watches
                .acknowledged(partition, Change { position, key: self.key.into(), value: self.value });
        }
        recorded.history.reply(now(), self.id, reply);
    }
}

/// `None` without a response.
async fn get(caller: &Caller, key: &str) -> Option<Option<Record>> {
    let call = Call::begin(caller, key, Request::Get);
    let record = caller.answer(caller.client.get(key.to_owned(), Consistency::Linearizable).await)?;
    let stored = |Record { value, version, position, .. }| Stored { value: value.into(), version, position };
    call.reply(Reply::Read(record.clone().map(stored)));
    Some(record)
}

async fn put(caller: &Caller, key: &str) -> Option<()> {
    let value = value(caller);
    let call = Call::put(caller, key, &value, None);
    let put = caller.answer(caller.client.put(key.to_owned(), value, None).await)?;
    call.reply(Reply::Put { version: put.version, position: put.position });
    Some(())
}

/// Expects the record as it was last read, by its version or by its revision.
async fn put_if(caller: &Caller, key: &str, read: Option<&Record>) -> Option<()> {
    let (expect, condition) = match read {
        None => (Expect::Absent, Condition::MustNotExist),
        Some(read) if rand::random() => {
            (Expect::Version(read.version), Condition::VersionEquals(read.version))
        }
        Some(read) => (read.revision.unwrap().into(), Condition::PositionEquals(read.position)),
    };
    let value = value(caller);
    let call = Call::put(caller, key, &value, Some(condition));
    let put = caller.client.put_if(key.to_owned(), value, expect).await;
    call.reply(match caller.answer_or_refusal(put, ClientError::is_precondition_failed)? {
        Ok(put) => Reply::Put { version: put.version, position: put.position },
        Err(error) => {
            let version = error.refusal().unwrap().metadata.get("current_version");
            Reply::ConditionFailed { current_version: version.map(|version| version.parse().unwrap()) }
        }
    });
    Some(())
}

/// One batch on this key and another of its partition, if there is one. A doubling may part them, and a batch that is
/// refused for that must not have been applied.
async fn put_two(caller: &Caller, key: &str) -> Option<()> {
    let shape = caller.site.shape;
    let shares = |other: &str, count: u32| {
        partition_of(other.as_bytes(), count) == partition_of(key.as_bytes(), count)
    };
    let count = shape.first_partitions << rand::random_range(0..=shape.doublings);
    let other = keys(caller).into_iter().find(|other| other != key && shares(other, count))?;
    let may_part = !shares(&other, shape.last_partitions());
    let puts = [key.to_owned(), other].map(|key| (key, value(caller)));
    let calls = puts.each_ref().map(|(key, value)| Call::put(caller, key, value, None));
    let operations = puts.map(|(key, value)| {
        let put = BatchPut { key: key.into(), value: value.into(), ..BatchPut::default() };
        BatchOperation { operation: Some(Operation::Put(put)) }
    });
    let has_parted = |error: &ClientError| {
        may_part && error.refusal().is_some_and(|refusal| refusal.reason == "SEVERAL_PARTITIONS")
    };
    let Ok(written) = caller.answer_or_refusal(caller.client.batch(operations.into()).await, has_parted)?
    else {
        calls.into_iter().for_each(|call| call.reply(Reply::NotDone));
        return None;
    };
    for (call, result) in calls.into_iter().zip(&written.results) {
        call.reply(Reply::Put { version: result.version, position: written.position });
    }
    Some(())
}

async fn delete(caller: &Caller, key: &str) -> Option<()> {
    let call = Call::begin(caller, key, Request::Delete { condition: None });
    let deleted = caller.answer(caller.client.delete(key.to_owned(), None).await)?;
    call.reply(Reply::Deleted { existed: deleted.existed, position: deleted.position });
    Some(())
}

pub async fn over_grpc(caller: Caller) {
    let work = async |caller: Caller| {
        let mut read: BTreeMap<String, Record> = BTreeMap::new();
        while caller.goes_on_after(PAUSE_MS).await {
            let key = any_key(&caller);
            match rand::random_range(0..10) {
                0..4 => {
                    get(&caller, &key).await.map(|record| read.extend(record.map(|record| (key, record))))
                }
                4 => put_two(&caller, &key).await,
                5..7 => put(&caller, &key).await,
                7..9 => put_if(&caller, &key, read.remove(&key).as_ref()).await,
                _ => delete(&caller, &key).await,
            };
        }
    };
    join_all((0..GRPC_WORKERS).map(|_| work(caller.another()))).await;
}

pub async fn over_http(caller: Caller) {
    let work = async |caller: Caller| {
        while caller.goes_on_after(2 * PAUSE_MS).await {
            let key = any_key(&caller);
            match rand::random_range(0..4) {
                0 => put_over_http(&caller, &key).await,
                1 => delete_over_http(&caller, &key).await,
                _ => compare_and_set_over_http(&caller, &key).await,
            };
        }
    };
    join_all((0..HTTP_WORKERS).map(|_| work(caller.another()))).await;
}

async fn put_over_http(caller: &Caller, key: &str) -> Option<()> {
    let body = Value::from(value(caller));
    let call = Call::put(caller, key, &body.to_string(), None);
    let response = caller.request(Method::PUT, &format!("/v2/records/{key}"), Some(&body)).await?;
    let Written { version, position, .. } = serde_json::from_slice(&response.body).unwrap();
    call.reply(Reply::Put { version, position });
    Some(())
}

async fn delete_over_http(caller: &Caller, key: &str) -> Option<()> {
    let call = Call::begin(caller, key, Request::Delete { condition: None });
    let response = caller.request(Method::DELETE, &format!("/v2/records/{key}"), None).await?;
    let Deleted { existed, position, .. } = serde_json::from_slice(&response.body).unwrap();
    call.reply(Reply::Deleted { existed, position });
    Some(())
}

/// Reads with a list, which must be as linearizable as a get.
async fn compare_and_set_over_http(caller: &Caller, key: &str) -> Option<()> {
    let call = Call::begin(caller, key, Request::Get);
    let response = caller.request(Method::GET, &format!("/v2/records?prefix={key}"), None).await?;
    let mut page: RecordPage = serde_json::from_slice(&response.body).unwrap();
    assert!(page.records.len() <= 1, "{key} is listed more than once: {page:?}");
    let read = page.records.pop();
    call.reply(Reply::Read(read.clone().map(|read| Stored {
        value: read.value.unwrap().into(),
        version: read.version,
        position: read.position,
    })));

    let value = value(caller);
    let (put, condition) = match read {
        None => (json!({"key": key, "value": value, "ifAbsent": true}), Condition::MustNotExist),
        Some(read) => (
            json!({"key": key, "value": value, "ifRevision": read.revision}),
            Condition::PositionEquals(read.position),
        ),
    };
    let call = Call::put(caller, key, &value, Some(condition));
    let response =
        caller.request(Method::POST, "/v2/batch", Some(&json!({"operations": [{"put": put}]}))).await?;
    call.reply(if response.status.is_success() {
        let applied: BatchApplied = serde_json::from_slice(&response.body).unwrap();
        Reply::Put { version: applied.results[0].version, position: applied.position }
    } else {
        Reply::ConditionFailed { current_version: None }
    });
    Some(())
}

/// Writes to every partition, one write after another. How long a write waits shows how long a failover took.
pub async fn probes(caller: Caller) {
    let partitions = caller.site.shape.last_partitions();
    let probe = async |caller: Caller, partition: u32| {
        let mut writes = 0;
        while caller.goes_on_after(PROBE_PAUSE_MS * u64::from(partitions)).await {
            let key = key_in(partition, &format!("{PREFIX}probe-{}", writes / OPERATIONS_PER_PROBE_KEY));
            let called = Instant::now();
            // A write that fails is followed by the next: together they count as one wait.
            while put(&caller, &key).await.is_none() && caller.goes_on_after(PAUSE_MS).await {}
            caller.recorded().probes.entry(partition).or_default().push((called, Instant::now()));
            writes += 1;
        }
    };
    let callers = [caller.another(), caller.another(), caller];
    join_all((1..=partitions).zip(callers.iter().cycle()).map(|(id, caller)| probe(caller.clone(), id)))
        .await;
}

/// Ends the history of every key with a read, so that a lost last write shows.
pub async fn read_all(caller: &Caller) {
    let keys: BTreeSet<Vec<u8>> =
        caller.recorded().history.operations().iter().map(|of| of.key.clone()).collect();
    join_all(keys.into_iter().map(async |key| {
        let key = String::from_utf8(key).unwrap();
        wait_until(&key, async || get(caller, &key).await.ok_or_else(|| "no response".to_owned())).await;
    }))
    .await;
}
