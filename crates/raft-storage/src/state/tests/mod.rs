//! Behaviour of the state machine: commands, changes, request ids, snapshots.

mod bad_snapshots;
mod changes;
mod checksums;
mod commands;
mod fences;
mod forget;
mod key_locks;
mod markers;
mod merged_scans;
mod model;
mod sizes;
mod snapshot_history;
mod snapshots;
mod splits;
mod work;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{self as internal, Outcome, outcome};
use evenkeel_protocol::v1::{BatchDelete, Precondition, RequestId, Revision, precondition::Condition};
use evenkeel_protocol::v2::{BatchIncrement, BatchKey, BatchPut, Record};
use evenkeel_protocol::v3::{
    BatchLock, BatchOperation, BatchSetTtl, BatchUpdate, batch_operation::Operation,
};
use openraft::entry::RaftEntry;
use openraft::{EntryPayload, Membership};
use parking_lot::Mutex;
use prost::Message;
use tempfile::TempDir;

use crate::PartitionReader;
use crate::PartitionStateMachine;
use crate::StateStore;
use crate::StoreOptions;
use crate::type_config::{Command, GroupId, raft};

/// Small enough for many stores at once.
fn small() -> StoreOptions {
    StoreOptions {
        cache_bytes: 1024 * 1024,
        memtable_bytes: 1024 * 1024,
        persist_delay_max: Duration::ZERO,
        ..StoreOptions::default()
    }
}

fn open_store(options: StoreOptions) -> (TempDir, StateStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = StateStore::open(dir.path(), options).unwrap();
    (dir, store)
}

fn log_id(index: u64) -> raft::LogId {
    raft::LogId::new(raft::CommittedLeaderId { term: 1, node_id: 0 }, index)
}

fn entry(index: u64, command: Bytes) -> raft::Entry {
    raft::Entry::new(log_id(index), EntryPayload::Normal(Command(command)))
}

fn membership(index: u64) -> raft::Entry {
    let nodes = [0, 1, 2].map(|id| (id, openraft::EmptyNode {}));
    let membership =
        Membership::new(vec![[0, 1, 2].into()], std::collections::BTreeMap::from(nodes)).unwrap();
    raft::Entry::new(log_id(index), EntryPayload::Membership(membership))
}

/// A partition whose log begins at index 1.
struct Partition {
    machine: PartitionStateMachine,
    reader: PartitionReader,
    next: u64,
}

impl Partition {
    fn open(store: &StateStore, partition: GroupId) -> Self {
        let (machine, reader) = store.partition(partition).unwrap();
        let next = *reader.applied().borrow() + 1;
        Self { machine, reader, next }
    }

    async fn apply_entries(&mut self, entries: Vec<raft::Entry>) -> Vec<Outcome> {
        let count = entries.len();
        self.next = entries.last().map_or(self.next, |last| last.log_id.index + 1);
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let response = Arc::clone(&outcomes);
        let entries = entries.into_iter().enumerate().map(|(n, entry)| Ok((entry, Some(n))));
        let respond = move |n, outcome| response.lock().push((n, outcome));
        self.machine.apply_all(futures::stream::iter(entries), respond).await.unwrap();
        let outcomes = std::mem::take(&mut *outcomes.lock());
        let order: Vec<usize> = outcomes.iter().map(|(n, _)| *n).collect();
        assert_eq!(order, (0..count).collect::<Vec<_>>(), "every entry gets a response, in order");
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    async fn apply(&mut self, commands: &[&str]) -> Vec<String> {
        let entries =
            commands.iter().zip(self.next..).map(|(text, index)| entry(index, parse(text))).collect();
        self.apply_entries(entries).await.iter().map(describe).collect()
    }

    fn keys(&self) -> String {
        let crate::ListPage { records, more, .. } =
            self.reader.list_page(b"", b"", b"", usize::MAX, usize::MAX).unwrap();
        assert!(!more);
        assert_eq!(records.len() as u64, self.reader.records_count());
        records.iter().map(describe_record).collect::<Vec<_>>().join(" ")
    }
}

fn describe_record(record: &Record) -> String {
    format!("{}={}@{}v{}", text(&record.key), text(&record.value), record.position, record.version)
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// `[^pool/shard/token] [#client.sequence] put KEY VALUE [CONDITION] ; del KEY [CONDITION] ; ...`, where a condition is `absent`,
/// `exists`, `vN` for a version or `@N` for the revision at a position. `!absent` and `!exists` are false.
/// There are also `touch KEY [CONDITION]` and `add KEY NUMBER [CONDITION]`; `put:MS` and `add:MS` give a TTL.
/// `update KEY VALUE`, `ttl[:MS] KEY` and `get KEY` take a condition too, and `lock:MS KEY VALUE` none. A tick is a
/// command of its own: `tick FROM TO [KEY]...`.
fn parse(text: &str) -> Bytes {
    if let ["tick", from, to, keys @ ..] = &text.split(' ').collect::<Vec<_>>()[..] {
        let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        let tick = internal::Tick { from: from.parse().unwrap(), to: to.parse().unwrap(), keys };
        return internal::Command { tick: Some(Box::new(tick)), ..Default::default() }.encode_to_vec().into();
    }
    let (fence, text) = match text.strip_prefix('^') {
        Some(rest) => {
            let (fence, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let parts: Vec<_> = fence.split('/').collect();
            let (shard, token) = (parts[1].parse().unwrap(), parts[2].parse().unwrap());
            (Some(internal::Fence { pool: parts[0].into(), shard, token }), rest)
        }
        None => (None, text),
    };
    let (request_id, operations) = match text.strip_prefix('#').and_then(|rest| rest.split_once(' ')) {
        Some((id, rest)) => {
            let (client, sequence) = id.split_once('.').unwrap();
            (
                Some(RequestId { client_id: client.parse().unwrap(), sequence: sequence.parse().unwrap() }),
                rest,
            )
        }
        None => (None, text),
    };
    let operations = operations.split(" ; ").filter(|op| !op.is_empty()).map(parse_operation).collect();
    internal::Command { request_id, operations, fence, ..Default::default() }.encode_to_vec().into()
}

fn parse_operation(text: &str) -> BatchOperation {
    let words = text.split(' ').collect::<Vec<_>>();
    let precondition = |word: Option<&&str>| {
        word.map(|word| Precondition {
            condition: Some(match word.split_at(1) {
                ("v", version) => Condition::VersionEquals(version.parse().unwrap()),
                ("@", position) => Condition::RevisionEquals(Revision {
                    cluster_high: 1,
                    cluster_low: 2,
                    position: position.parse().unwrap(),
                }),
                _ if word.ends_with("exists") => Condition::MustExist(*word == "exists"),
                _ => Condition::MustNotExist(*word == "absent"),
            }),
        })
    };
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let (verb, ttl_ms) =
        words[0].split_once(':').map_or((words[0], None), |(verb, ms)| (verb, ms.parse().ok()));
    let operation = match verb {
        "put" => Operation::Put(BatchPut {
            key: bytes(words[1]),
            value: bytes(words[2]),
            precondition: precondition(words.get(3)),
            ttl_ms,
        }),
        "add" => Operation::Increment(BatchIncrement {
            key: bytes(words[1]),
            by: words[2].parse().ok(),
            precondition: precondition(words.get(3)),
            ttl_ms,
        }),
        "touch" => {
            Operation::Touch(BatchKey { key: bytes(words[1]), precondition: precondition(words.get(2)) })
        }
        "update" => Operation::Update(BatchUpdate {
            key: bytes(words[1]),
            value: bytes(words[2]),
            precondition: precondition(words.get(3)),
        }),
        "ttl" => Operation::SetTtl(BatchSetTtl {
            key: bytes(words[1]),
            precondition: precondition(words.get(2)),
            ttl_ms,
        }),
        "get" => Operation::Get(BatchKey { key: bytes(words[1]), precondition: precondition(words.get(2)) }),
        "lock" => Operation::Lock(BatchLock {
            key: bytes(words[1]),
            value: bytes(words[2]),
            ttl_ms: ttl_ms.unwrap_or(0),
        }),
        "del" => {
            Operation::Delete(BatchDelete { key: bytes(words[1]), precondition: precondition(words.get(2)) })
        }
        _ => return BatchOperation { operation: None },
    };
    BatchOperation { operation: Some(operation) }
}

fn describe(outcome: &Outcome) -> String {
    match &outcome.outcome {
        None => "none".into(),
        Some(outcome::Outcome::Applied(applied)) => {
            let results = applied
                .results
                .iter()
                .map(|r| format!(" v{}{}", r.version, if r.existed { "+" } else { "" }));
            let found = applied.records.iter().map(|record| format!(" {}", describe_record(record)));
            format!("@{}{}", applied.position, results.chain(found).collect::<String>())
        }
        Some(outcome::Outcome::PreconditionFailed(f)) => {
            let position =
                if f.current_position > 0 { format!("@{}", f.current_position) } else { String::new() };
            format!("failed {} at v{}{position}", f.operation, f.current_version)
        }
        Some(outcome::Outcome::NotIncremented(n)) => format!("not incremented: {}", n.operation),
        Some(outcome::Outcome::Fenced(f)) => format!("fenced by {}", f.current_token),
        Some(outcome::Outcome::Superseded(s)) => format!("superseded by {}", s.last_sequence),
        Some(outcome::Outcome::Malformed(outcome::Malformed { locked_operation: Some(n), .. })) => {
            format!("locked: {n}")
        }
        Some(outcome::Outcome::Malformed(m)) if m.request_id_reused => "reused".into(),
        Some(outcome::Outcome::Malformed(m)) => format!("malformed: {}", m.reason),
    }
}
