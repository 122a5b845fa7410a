//! Continuous client load, and a record of every request and response.
//!
//! *Workers* read, write, write conditionally, write two keys at once and delete, on keys that several of
//! them share. *Probes* write to one partition each, one write after another, so that there is always a write
//! waiting for every partition: how long it waits shows how long a failover took. *Watchers* follow all
//! changes. All values are unique. A key is used for a number of operations and then replaced by a new one:
//! the fewer of a key's operations have no response, the easier its history is to check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use evenkeel_client::{Client, ClientError, Condition, WatchQuery};
use evenkeel_harness::wait_until;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{BatchOperation, BatchPut, Consistency};
use evenkeel_test_support::history::{
    self as history, Change, Delivery, History, OperationId, Reply, Request, WatchLog,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::cluster::{Cluster, PARTITIONS};

/// One value in this many is large: brokers keep large values in files of their own.
const LARGE_EVERY: u64 = 16;
const LARGE_BYTES: usize = 3_000;

const WORKERS: u64 = 8;
const WATCHERS: u64 = 2;
const PAUSE: Duration = Duration::from_millis(4);
/// Keys in use at a time.
const KEYS: u64 = 16;
/// Operations on one key before another takes its place.
const OPERATIONS_PER_KEY: u64 = 120;
/// How long to wait before a failed watch is opened again.
const WATCH_AGAIN: Duration = Duration::from_millis(100);

/// Everything that was recorded. Times are in nanoseconds since the beginning.
#[derive(Default)]
pub struct Recorded {
    pub history: History,
    pub watches: WatchLog,
    /// Number of failed calls, by kind of failure.
    pub failures: BTreeMap<String, u64>,
    /// The first refusal that no retry would change. No client here sends a request that deserves one.
    pub refusal: Option<String>,
    /// For each probe, when its writes were sent and when they were acknowledged.
    pub probes: BTreeMap<u32, Vec<(Instant, Instant)>>,
}

struct Shared {
    began: Instant,
    recorded: Mutex<Recorded>,
    stop: AtomicBool,
    /// Numbers values and operations.
    next: AtomicU64,
    acknowledged: AtomicU64,
    /// Prefix of every key, so that each round's keys are new.
    prefix: String,
}

pub struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
    watchers: JoinSet<()>,
}

impl Load {
    pub fn start(cluster: &Cluster, prefix: String) -> Self {
        let shared = Arc::new(Shared {
            began: Instant::now(),
            recorded: Mutex::default(),
            stop: AtomicBool::new(false),
            next: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            prefix,
        });
        let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
        for number in 0..WORKERS {
            clients.spawn(run_worker(Caller { shared: shared.clone(), client: cluster.client(), number }));
        }
        for partition in 1..=PARTITIONS {
            let number = WORKERS + u64::from(partition);
            clients
                .spawn(probe(Caller { shared: shared.clone(), client: cluster.client(), number }, partition));
        }
        for number in 0..WATCHERS {
            watchers.spawn(watch(shared.clone(), cluster.client(), number));
        }
        Self { shared, clients, watchers }
    }

    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Relaxed)
    }

    /// For each partition, the longest that a write to it waited, of those in flight between the two moments.
    pub fn waits(&self, from: Instant, until: Instant) -> BTreeMap<u32, Duration> {
        let recorded = self.shared.recorded.lock();
        let longest = |writes: &Vec<(Instant, Instant)>| {
            let within = writes.iter().rev().take_while(|(_, acknowledged)| *acknowledged >= from);
            let waits = within.filter(|(called, _)| *called <= until);
            // Of a write that was already in flight, only the time since the fault began counts.
            waits.map(|(called, acknowledged)| *acknowledged - from.max(*called)).max()
        };
        recorded
            .probes
            .iter()
            .filter_map(|(partition, writes)| Some((*partition, longest(writes)?)))
            .collect()
    }

    /// Whether every probe has had a write acknowledged that it sent after this moment.
    pub fn all_written_since(&self, moment: Instant) -> bool {
        let recorded = self.shared.recorded.lock();
        let fresh =
            |writes: &Vec<(Instant, Instant)>| writes.last().is_some_and(|(called, _)| *called > moment);
        recorded.probes.len() == PARTITIONS as usize && recorded.probes.values().all(fresh)
    }

    /// Lets every client finish its operation, reads every key until the read is answered, and waits until
    /// the watchers have seen everything.
    pub async fn stop(mut self, cluster: &Cluster) -> Recorded {
        self.shared.stop.store(true, Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.unwrap();
        }
        let caller = Caller { shared: self.shared.clone(), client: cluster.client(), number: 0 };
        let keys: std::collections::BTreeSet<Vec<u8>> = {
            let recorded = self.shared.recorded.lock();
            recorded.history.operations().iter().map(|operation| operation.key.clone()).collect()
        };
        for key in keys {
            let key = String::from_utf8(key).unwrap();
            wait_until(&format!("{key} to be read"), async || match caller.get(key.clone()).await {
                Reply::Read(_) => Ok(()),
                reply => Err(format!("{reply:?}")),
            })
            .await;
        }
        let last = cluster.topology().await.map(|topology| topology.partitions.len());
        assert_eq!(last, Ok(PARTITIONS as usize));
        // The last change to every partition: a watcher that has seen it has seen everything before it.
        let mut last_words = BTreeMap::new();
        for partition in 1..=PARTITIONS {
            let key = caller.key_of(partition, "last");
            let put = caller.client.put(key, "last", None).await.unwrap();
            last_words.insert(partition, put.position);
        }
        wait_until("the watchers to see the last changes", async || {
            let recorded = self.shared.recorded.lock();
            for watcher in 0..WATCHERS {
                for (partition, last) in &last_words {
                    let at = recorded.watches.position(watcher, *partition);
                    if at.is_none_or(|at| at < *last) {
                        return Err(format!(
                            "watcher {watcher} is at {at:?} of partition {partition}, not at {last}"
                        ));
                    }
                }
            }
            Ok(())
        })
        .await;
        self.watchers.shutdown().await;
        std::mem::take(&mut *self.shared.recorded.lock())
    }
}

/// A client with one operation in flight at a time.
struct Caller {
    shared: Arc<Shared>,
    client: Client,
    number: u64,
}

impl Caller {
    fn now(&self) -> u64 {
        u64::try_from(self.shared.began.elapsed().as_nanos()).unwrap()
    }

    fn call(&self, key: &str, request: Request) -> OperationId {
        let mut recorded = self.shared.recorded.lock();
        recorded.history.call(self.now(), self.number, key, request)
    }

    fn record_reply(&self, id: OperationId, reply: Result<Reply, ClientError>) -> Reply {
        let mut recorded = self.shared.recorded.lock();
        let reply = reply.unwrap_or_else(|error| {
            if let Some(refusal) = error.refusal().filter(|_| error.is_precondition_failed()) {
                let version =
                    refusal.metadata.get("current_version").and_then(|version| version.parse().ok());
                return Reply::ConditionFailed { current_version: version };
            }
            let kind = match &error {
                ClientError::Refused { refusal, .. } => format!("{:?} {}", refusal.code, refusal.reason),
                ClientError::DeadlineExceeded { call, .. } => format!("{call} not answered in time"),
                other => other.to_string(),
            };
            if !error.may_pass() {
                recorded.refusal.get_or_insert_with(|| format!("{kind}: {error}"));
            }
            *recorded.failures.entry(kind).or_default() += 1;
            Reply::Unknown
        });
        recorded.history.reply(self.now(), id, reply.clone());
        if !matches!(reply, Reply::Unknown) {
            self.shared.acknowledged.fetch_add(1, Relaxed);
        }
        reply
    }

    async fn get(&self, key: String) -> Reply {
        let id = self.call(&key, Request::Get);
        let reply = self.client.get(key, Consistency::Linearizable).await;
        let reply = reply.map(|record| {
            Reply::Read(record.map(|record| history::Stored {
                value: record.value.to_vec(),
                version: record.version,
                position: record.position,
            }))
        });
        self.record_reply(id, reply)
    }

    /// A value that nobody else writes.
    fn value(&self) -> String {
        let number = self.shared.next.fetch_add(1, Relaxed);
        let mut value = format!("{}-{number}", self.number);
        if number.is_multiple_of(LARGE_EVERY) {
            value.extend(std::iter::repeat_n('.', LARGE_BYTES));
        }
        value
    }

    /// Records a change that watchers must receive; a delete has no value.
    fn changed(&self, partition: u32, position: u64, key: String, value: Option<String>) {
        let change = Change { position, key: key.into(), value: value.map(Into::into) };
        self.shared.recorded.lock().watches.acknowledged(partition, change);
    }

    /// Returns whether the put is known to have taken effect.
    async fn put(&self, key: String, condition: Option<Condition>) -> bool {
        let value = self.value();
        let recorded = condition.map(|condition| match condition {
            Condition::MustNotExist => history::Condition::MustNotExist,
            Condition::VersionEquals(version) => history::Condition::VersionEquals(version),
        });
        let request = Request::Put { value: value.clone().into_bytes(), condition: recorded };
        let id = self.call(&key, request);
        let put = self.client.put(key.clone(), value.clone(), condition).await;
        if let Ok(put) = &put {
            self.changed(put.partition_id, put.position, key, Some(value));
        }
        let put = put.map(|put| Reply::Put { version: put.version, position: put.position });
        matches!(self.record_reply(id, put), Reply::Put { .. })
    }

    /// Two puts that take effect together. The keys must be in one partition.
    async fn put_both(&self, keys: [String; 2]) {
        let puts = keys.map(|key| {
            let value = self.value();
            let request = Request::Put { value: value.clone().into_bytes(), condition: None };
            (self.call(&key, request), key, value)
        });
        let operations = puts.iter().map(|(_, key, value)| {
            let put =
                BatchPut { key: key.clone().into(), value: value.clone().into(), ..BatchPut::default() };
            BatchOperation { operation: Some(Operation::Put(put)) }
        });
        let written = self.client.batch(operations.collect()).await;
        for (number, (id, key, value)) in puts.into_iter().enumerate() {
            let put = written.clone().map(|written| {
                self.changed(written.partition_id, written.position, key, Some(value));
                Reply::Put { version: written.results[number].version, position: written.position }
            });
            self.record_reply(id, put);
        }
    }

    async fn delete(&self, key: String) {
        let id = self.call(&key, Request::Delete { condition: None });
        let deleted = self.client.delete(key.clone(), None).await;
        if let Ok(deleted) = &deleted
            && deleted.existed
        {
            self.changed(deleted.partition_id, deleted.position, key, None);
        }
        let deleted =
            deleted.map(|deleted| Reply::Deleted { existed: deleted.existed, position: deleted.position });
        self.record_reply(id, deleted);
    }

    /// A key in this partition.
    fn key_of(&self, partition: u32, name: &str) -> String {
        let mut keys = (0..).map(|n: u64| format!("{}-{name}-{n}", self.shared.prefix));
        keys.find(|key| partition_of(key.as_bytes(), PARTITIONS).0 == partition).unwrap()
    }
}

async fn run_worker(caller: Caller) {
    let mut known_versions: BTreeMap<String, u64> = BTreeMap::new();
    while !caller.shared.stop.load(Relaxed) {
        let operation = caller.shared.next.fetch_add(1, Relaxed);
        let generation = operation / (KEYS * OPERATIONS_PER_KEY);
        let key_at = |number: u64| format!("{}-{generation}-{number}", caller.shared.prefix);
        let key = key_at(rand::random_range(0..KEYS));
        match rand::random_range(0..10) {
            0..4 => {
                if let Reply::Read(Some(stored)) = caller.get(key.clone()).await {
                    known_versions.insert(key, stored.version);
                }
            }
            4 => {
                let partition = |key: &String| partition_of(key.as_bytes(), PARTITIONS);
                let mut others = (0..KEYS).map(key_at).filter(|other| *other != key);
                if let Some(other) = others.find(|other| partition(other) == partition(&key)) {
                    caller.put_both([key, other]).await;
                }
            }
            5..7 => drop(caller.put(key, None).await),
            7..9 => {
                let condition = match known_versions.get(&key) {
                    Some(version) => Condition::VersionEquals(*version),
                    None => Condition::MustNotExist,
                };
                caller.put(key, Some(condition)).await;
            }
            _ => caller.delete(key).await,
        }
        if known_versions.len() > 2 * KEYS as usize {
            known_versions.clear();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn probe(caller: Caller, partition: u32) {
    let mut key = caller.key_of(partition, &format!("probe-{partition}-0"));
    for number in 1u64.. {
        if caller.shared.stop.load(Relaxed) {
            return;
        }
        if number % OPERATIONS_PER_KEY == 0 {
            key = caller.key_of(partition, &format!("probe-{partition}-{number}"));
        }
        let called = Instant::now();
        // A write that is not answered in time is followed by the next at once: together they count as one
        // wait.
        loop {
            if caller.put(key.clone(), None).await || caller.shared.stop.load(Relaxed) {
                break;
            }
        }
        let acknowledged = Instant::now();
        caller.shared.recorded.lock().probes.entry(partition).or_default().push((called, acknowledged));
        tokio::time::sleep(PAUSE).await;
    }
}

async fn watch(shared: Arc<Shared>, client: Client, watcher: u64) {
    loop {
        let after = {
            let mut recorded = shared.recorded.lock();
            let position = |partition| recorded.watches.position(watcher, partition).unwrap_or(0);
            let after: BTreeMap<u32, u64> = (1..=PARTITIONS).map(|p| (p, position(p))).collect();
            for (partition, position) in &after {
                recorded.watches.begun(watcher, *partition, *position);
            }
            after
        };
        let query = WatchQuery { prefix: shared.prefix.clone().into(), after, ..Default::default() };
        let failure = match client.watch(query).await {
            Ok(mut watch) => loop {
                match watch.next().await {
                    Ok(changes) => {
                        let delivery = Delivery {
                            position: changes.position,
                            changes: changes
                                .events
                                .into_iter()
                                .map(|event| {
                                    let kind = event.kind();
                                    let record = event.record.unwrap_or_default();
                                    let value = (kind == Kind::Put).then(|| record.value.to_vec());
                                    Change { position: record.position, key: record.key.to_vec(), value }
                                })
                                .collect(),
                        };
                        shared.recorded.lock().watches.delivered(watcher, changes.partition_id, delivery);
                    }
                    Err(error) => break error,
                }
            },
            Err(error) => error,
        };
        *shared.recorded.lock().failures.entry(format!("watch: {failure}")).or_default() += 1;
        tokio::time::sleep(WATCH_AGAIN).await;
    }
}
