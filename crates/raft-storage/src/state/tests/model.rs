//! Random commands, ticks, batch sizes, reopens and snapshot installs against a plain map.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU32, Ordering};

use evenkeel_protocol::Position;
use evenkeel_protocol::v2::WatchEvent;
use proptest::prelude::*;

use super::*;
use crate::testing::SimulatedState;
use crate::{DEADLINE_MARGIN_MS, Deadline};

/// What the state machine should do, as simply as possible.
#[derive(Default)]
struct Model {
    records: BTreeMap<String, Entry>,
    clock_ms: u64,
    clients: HashMap<u64, (u64, Vec<Op>, String)>,
    reported: Vec<(u64, String, u64)>,
}

#[derive(Clone, Copy, Default)]
struct Entry {
    version: u64,
    position: u64,
    value: usize,
    ttl_ms: Option<u64>,
    deadline: Option<u64>,
    is_lock: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    Put { ttl_ms: Option<u64> },
    Increment { ttl_ms: Option<u64> },
    Touch,
    Delete,
    Update,
    SetTtl { ttl_ms: Option<u64> },
    Get,
    Lock,
}

#[derive(Clone, Debug, PartialEq)]
struct Op {
    key: char,
    verb: Verb,
    condition: Option<u64>,
}

impl Op {
    /// A lock always requires that the key is absent.
    fn new(key: char, verb: Verb, condition: Option<u64>) -> Self {
        Self { key, verb, condition: if verb == Verb::Lock { Some(0) } else { condition } }
    }
}

/// (client id, sequence).
type Id = Option<(u64, u64)>;

#[derive(Clone, Debug)]
enum Proposal {
    Write(Id, Vec<Op>),
    /// Advances the clock by so many milliseconds, and names keys that may be due.
    Tick(u64, Vec<char>),
}

#[derive(Clone, Debug)]
enum Step {
    Apply(Vec<Proposal>),
    Reopen,
    /// Moves the partition's state to the other store by a snapshot, replacing what it was there.
    Install,
}

impl Model {
    /// Returns the command's text, and the response to expect.
    fn propose(&mut self, position: u64, proposal: &Proposal) -> (String, String) {
        match proposal {
            Proposal::Write(id, ops) => (command_text(*id, ops), self.apply(position, *id, ops)),
            Proposal::Tick(ms, keys) => {
                let named: String = keys.iter().flat_map(|key| [' ', *key]).collect();
                let text = format!("tick {} {}{named}", self.clock_ms, self.clock_ms + ms);
                self.clock_ms += ms;
                let results: String =
                    keys.iter().map(|key| self.expire(position, &key.to_string())).collect();
                (text, format!("@{position}{results}"))
            }
        }
    }

    fn expire(&mut self, position: u64, key: &str) -> String {
        let Some(&Entry { version, deadline, .. }) = self.records.get(key) else { return " v0".into() };
        if deadline.is_none_or(|at| at > self.clock_ms) {
            return format!(" v{version}+");
        }
        self.records.remove(key);
        self.reported.push((position, format!("-{key}"), version));
        " v0+".into()
    }

    fn deadlines(&self) -> Vec<Deadline> {
        let mut all: Vec<Deadline> = self
            .records
            .iter()
            .filter_map(|(key, entry)| Some((entry.deadline?, key.clone().into())))
            .collect();
        all.sort();
        all
    }

    fn apply(&mut self, position: u64, id: Id, ops: &[Op]) -> String {
        if let Some((client, sequence)) = id
            && let Some((last, last_ops, respond)) = self.clients.get(&client)
        {
            if sequence == *last {
                return if ops == last_ops { respond.clone() } else { "reused".into() };
            }
            if sequence < *last {
                return format!("superseded by {last}");
            }
        }
        let respond = self.write(position, ops);
        if let Some((client, sequence)) = id {
            self.clients.insert(client, (sequence, ops.to_vec(), respond.clone()));
        }
        respond
    }

    fn write(&mut self, position: u64, ops: &[Op]) -> String {
        let (mut records, mut reported) = (self.records.clone(), Vec::new());
        let (mut respond, mut found) = (format!("@{position}"), String::new());
        for (n, op) in ops.iter().enumerate() {
            let key = op.key.to_string();
            let before = records.remove(&key);
            let version = before.map_or(0, |entry| entry.version);
            let needs_record = matches!(op.verb, Verb::Touch | Verb::Update | Verb::SetTtl { .. });
            if op.condition.is_some_and(|wanted| wanted != version) || needs_record && version == 0 {
                return format!("failed {n} at v{version}");
            }
            let replaces = matches!(op.verb, Verb::Put { .. } | Verb::Increment { .. } | Verb::SetTtl { .. });
            if replaces && before.is_some_and(|entry| entry.is_lock) {
                return format!("locked: {n}");
            }
            let deadline = |ttl_ms: Option<u64>| ttl_ms.map(|ms| self.clock_ms + ms + DEADLINE_MARGIN_MS);
            let zero = |ttl_ms| Entry { ttl_ms, deadline: deadline(ttl_ms), ..Entry::default() };
            let added_to =
                |base: Entry| Entry { version: version + 1, position, value: base.value + n, ..base };
            let after = match op.verb {
                Verb::Put { ttl_ms } => Some(added_to(zero(ttl_ms))),
                Verb::Increment { ttl_ms } => Some(added_to(before.unwrap_or(zero(ttl_ms)))),
                Verb::Touch => before.map(|entry| Entry { deadline: deadline(entry.ttl_ms), ..entry }),
                Verb::Delete => None,
                Verb::Update => before.map(|entry| added_to(Entry { value: 0, ..entry })),
                Verb::SetTtl { ttl_ms } => {
                    before.map(|entry| Entry { value: entry.value, ..added_to(zero(ttl_ms)) })
                }
                Verb::Lock => Some(Entry { is_lock: true, ..added_to(zero(Some(2_000))) }),
                Verb::Get => {
                    found.extend(
                        before.map(|of| format!(" {key}={}@{}v{}", of.value, of.position, of.version)),
                    );
                    before
                }
            };
            match after {
                Some(entry) if entry.version > version => {
                    reported.push((position, format!("+{key}{}", entry.value), entry.version))
                }
                None if version > 0 => reported.push((position, format!("-{key}"), version)),
                _ => {}
            }
            let existed = if version > 0 { "+" } else { "" };
            respond += &format!(" v{}{existed}", after.map_or(0, |entry| entry.version));
            records.extend(after.map(|entry| (key, entry)));
        }
        self.records = records;
        self.reported.extend(reported);
        respond + &found
    }

    fn keys(&self) -> String {
        let records = self.records.iter();
        records
            .map(|(key, of)| format!("{key}={}@{}v{}", of.value, of.position, of.version))
            .collect::<Vec<_>>()
            .join(" ")
    }
}

fn command_text(id: Id, ops: &[Op]) -> String {
    let id = id.map_or(String::new(), |(client, sequence)| format!("#{client}.{sequence} "));
    let ops = ops.iter().enumerate().map(|(n, op)| {
        let condition = match op.condition {
            None => String::new(),
            Some(0) => " absent".into(),
            Some(version) => format!(" v{version}"),
        };
        let (key, ttl) = (op.key, |ms: Option<u64>| ms.map_or(String::new(), |ms| format!(":{ms}")));
        match op.verb {
            Verb::Put { ttl_ms } => format!("put{} {key} {n}{condition}", ttl(ttl_ms)),
            Verb::Increment { ttl_ms } => format!("add{} {key} {n}{condition}", ttl(ttl_ms)),
            Verb::Touch => format!("touch {key}{condition}"),
            Verb::Delete => format!("del {key}{condition}"),
            Verb::Update => format!("update {key} {n}{condition}"),
            Verb::SetTtl { ttl_ms } => format!("ttl{} {key}{condition}", ttl(ttl_ms)),
            Verb::Get => format!("get {key}{condition}"),
            Verb::Lock => format!("lock:2000 {key} {n}"),
        }
    });
    id + &ops.collect::<Vec<_>>().join(" ; ")
}

/// Without TTLs, a partition stores other rows and sends another format of snapshot.
fn steps(has_ttls: bool) -> impl Strategy<Value = Vec<Step>> {
    let mut verbs = vec![Verb::Put { ttl_ms: None }, Verb::Put { ttl_ms: None }, Verb::Delete];
    for ttl_ms in [None, Some(1_000), Some(3_000)].into_iter().filter(|_| has_ttls) {
        verbs.extend([Verb::Put { ttl_ms }, Verb::Increment { ttl_ms }, Verb::Touch]);
    }
    if has_ttls {
        verbs.extend([None, Some(3_000)].map(|ttl_ms| Verb::SetTtl { ttl_ms }));
        verbs.extend([Verb::Update, Verb::Get, Verb::Lock].repeat(2));
    }
    let (key, verb) = (|| prop::char::range('a', 'e'), prop::sample::select(verbs));
    let op = (key(), verb.clone(), prop::option::weighted(0.3, 0u64..4))
        .prop_map(|(key, verb, condition)| Op::new(key, verb, condition));
    let id = prop::option::weighted(0.6, (1u64..4, 1u64..12));
    let command = (id, prop::collection::vec(op, 1..5));
    // A few writes that recur, so that some requests are retries.
    let recurring = (1u64..4, 1u64..12, verb)
        .prop_map(|(client, sequence, verb)| (Some((client, sequence)), vec![Op::new('a', verb, None)]));
    let write = prop_oneof![2 => command, 1 => recurring].prop_map(|(id, ops)| Proposal::Write(id, ops));
    // Whole seconds, so that the clock often stops exactly at a deadline.
    let tick = (0u64..3, prop::collection::vec(key(), 0..5))
        .prop_map(|(seconds, keys)| Proposal::Tick(seconds * 1_000, keys));
    let command = if has_ttls { prop_oneof![3 => write, 1 => tick].boxed() } else { write.boxed() };
    let step = prop_oneof![
        8 => prop::collection::vec(command, 1..12).prop_map(Step::Apply),
        1 => Just(Step::Reopen),
        1 => Just(Step::Install),
    ];
    prop::collection::vec(step, 1..16)
}

async fn run(stores: [&StateStore; 2], id: GroupId, steps: Vec<Step>) {
    let [mut here, mut there] = stores;
    let mut partition = Partition::open(here, id);
    let mut model = Model::default();
    for step in steps {
        match step {
            Step::Apply(commands) => {
                let (texts, expected): (Vec<_>, Vec<_>) = commands
                    .iter()
                    .zip(partition.next..)
                    .map(|(proposal, position)| model.propose(position, proposal))
                    .unzip();
                let texts = texts.iter().map(String::as_str).collect::<Vec<_>>();
                assert_eq!(partition.apply(&texts).await, expected, "{texts:?}");
            }
            Step::Reopen => {
                drop(partition);
                partition = Partition::open(here, id);
            }
            Step::Install => {
                partition = super::snapshots::moved(&mut partition, there, id).await;
                std::mem::swap(&mut here, &mut there);
            }
        }
        assert_eq!(partition.keys(), model.keys());
        let deadlines = partition.reader.deadlines(&Deadline::default(), u64::MAX, usize::MAX).unwrap();
        assert_eq!(deadlines, model.deadlines());
        assert_eq!(partition.reader.expiring(), deadlines.len() as u64);
        assert_eq!(partition.reader.clock_ms(), model.clock_ms);
        let first = partition.reader.first_available_position();
        let changes = partition.reader.changes(Position(first.0 - 1), b"", 99_999, usize::MAX).unwrap();
        let reported = changes.events.iter().map(|event| {
            let record = event.record.as_ref().unwrap();
            let sign = if event.kind() == evenkeel_protocol::v1::watch_event::Kind::Put { '+' } else { '-' };
            (record.position, format!("{sign}{}{}", text(&record.key), text(&record.value)), record.version)
        });
        assert_eq!(reported.collect::<Vec<_>>(), model.reported);
        assert_eq!(changes.up_to.0, partition.next - 1);
        assert_eq!(page_by_page(&partition, first), changes.events);
    }
}

/// All changes, read a position at a time.
fn page_by_page(partition: &Partition, first: Position) -> Vec<WatchEvent> {
    let (mut events, mut after) = (Vec::new(), Position(first.0 - 1));
    while after.0 + 1 < partition.next {
        let page = partition.reader.changes(after, b"", 1, usize::MAX).unwrap();
        assert!(page.up_to > after, "{after:?}");
        events.extend(page.events);
        after = page.up_to;
    }
    events
}

/// Works for stores on disk and simulated ones; snapshots go from one to the other and back.
fn does_what_a_plain_map_does(runtime: &tokio::runtime::Runtime, [here, there]: [&StateStore; 2]) {
    let partitions = AtomicU32::new(1);
    for has_ttls in [false, true] {
        let config = ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() };
        proptest!(config, |(steps in steps(has_ttls))| {
            let id = partitions.fetch_add(1, Ordering::Relaxed);
            runtime.block_on(run([here, there], id, steps));
        });
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().build().unwrap()
}

#[test]
fn state_machine_matches_a_map() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    does_what_a_plain_map_does(&runtime(), [&here, &there]);
}

#[test]
fn simulated_store_matches_and_exchanges_snapshots() {
    let runtime = runtime();
    let _entered = runtime.enter();
    let simulated = || StateStore::open_simulated(&SimulatedState::new(), small()).unwrap();
    does_what_a_plain_map_does(&runtime, [&simulated(), &simulated()]);
    // A budget for the versions of three of the five keys.
    let few_versions = StoreOptions { version_cache_bytes_max: 200, ..small() };
    let knows_few = StateStore::open_simulated(&SimulatedState::new(), few_versions).unwrap();
    does_what_a_plain_map_does(&runtime, [&knows_few, &simulated()]);
    let (_folder, real) = open_store(small());
    does_what_a_plain_map_does(&runtime, [&simulated(), &real]);
}
