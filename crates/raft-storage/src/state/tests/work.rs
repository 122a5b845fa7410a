//! What requests cost the database: the ranges that they read, and the bytes that they write.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::markers::{finish, hasher_now};
use super::snapshots::{cleaned, moved};
use super::*;
use crate::Offload;
use crate::lsm::database::{RowIter, Rows, StateDatabase, StateView, UserValue};
use crate::state::layout::{Kind, Scope};
use crate::testing::SimulatedState;
use crate::testing::simulated_state::SimulatedDatabase;

#[derive(Default)]
struct Work {
    /// The bytes of each commit.
    commits: Vec<usize>,
    ranges: Vec<Range<Vec<u8>>>,
}

struct Counted<T>(T, Arc<Mutex<Work>>);

impl StateDatabase for Counted<SimulatedDatabase> {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.0.get(key)
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        Ok(Box::new(Counted(self.0.view()?, self.1.clone())))
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        let bytes =
            rows.0.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, |value| value.len()));
        self.1.lock().commits.push(bytes.sum());
        self.0.commit(rows, sync)
    }

    fn persist_within(&self, _: std::time::Duration) -> io::Result<()> {
        self.0.persist()
    }
}

impl StateView for Counted<Box<dyn StateView>> {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter {
        self.1.lock().ranges.push(from.to_vec()..to.to_vec());
        self.0.range(from, to)
    }
}

fn counted() -> (StateStore, Arc<Mutex<Work>>) {
    let work = Arc::<Mutex<Work>>::default();
    let database = Arc::new(Counted(SimulatedState::new().open(), work.clone()));
    let store =
        StateStore::start(database, Offload::InPlace, Path::new("counted"), small(), Arc::default()).unwrap();
    (store, work)
}

/// A partition with the records `0` to `3`, each of this size and with a TTL of 5 s, of which 2 s have passed.
async fn with_records(store: &StateStore, bytes: usize) -> Partition {
    let mut partition = Partition::open(store, 1);
    for key in 0..4 {
        partition.apply(&[&format!("put:5000 {key} {}", "x".repeat(bytes))]).await;
    }
    partition.apply(&["tick 0 2000"]).await;
    store.persist().await.unwrap();
    partition
}

#[tokio::test]
async fn a_list_reads_no_range_beyond_its_prefix() {
    let (store, work) = counted();
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1 ; put a/1 1 ; put a0 1 ; put b 1"]).await;
    let row = |key: &[u8]| Scope { partition: 1, generation: 0 }.key(Kind::Record, key);
    let all = Scope { partition: 1, generation: 0 }.end(Kind::Record).to_vec();
    let table: [(&[u8], _, _); 4] =
        [(b"a/", row(b"a0"), 1), (b"a\xff\xff", row(b"b"), 0), (b"\xff", all.clone(), 0), (b"", all, 4)];
    for (prefix, end, records) in table {
        assert_eq!(partition.reader.list_page(prefix, b"", b"", 9, 999).unwrap().records.len(), records);
        assert_eq!(work.lock().ranges.pop(), Some(row(prefix)..end));
    }
}

#[tokio::test]
async fn touches_write_no_large_values() {
    let mut hashes = Vec::new();
    let (store, work) = counted();
    let mut partition = with_records(&store, 100_000).await;
    work.lock().commits.clear();
    partition.apply(&["touch 0 ; touch 2 ; touch 3"]).await;
    store.persist().await.unwrap();
    let bytes: usize = work.lock().commits.iter().sum();
    assert!((1..1_000).contains(&bytes), "{bytes}");

    // Without the versions in memory.
    drop(partition);
    let mut partition = Partition::open(&store, 1);
    assert_eq!(partition.apply(&["tick 2000 6000 0 1"]).await, ["@7 v1+ v0+"]);
    let mut copy = moved(&mut partition, &counted().0, 1).await;
    for partition in [&mut partition, &mut copy] {
        let reader = &partition.reader;
        let mut found = reader.list_page(b"", b"", b"", 9, usize::MAX).unwrap().records;
        found.extend(reader.get_many(vec!["2".into()], usize::MAX).unwrap().records);
        found.extend(reader.get(b"3").unwrap());
        assert_eq!(found.iter().map(|record| record.expires_in_ms).collect::<Vec<_>>(), [1_000; 5]);
        hashes.push(finish(hasher_now(partition).await).await);
    }
    assert_eq!(hashes[0], hashes[1]);
}

#[tokio::test]
async fn a_renewal_goes_with_its_record() {
    let (store, _) = counted();
    let renewals = || store.inner.database.view().unwrap().range(b"t", b"u").count();
    let mut partition = with_records(&store, 2_000).await;
    partition.apply(&["touch 0 ; touch 1 ; touch 2 ; touch 3"]).await;
    assert_eq!(renewals(), 4);
    partition.apply(&["del 0 ; update 1 y", "tick 2000 8000 2"]).await;
    assert_eq!(renewals(), 1);
    drop(partition);
    store.inner.forget(1, &Arc::new(())).unwrap();
    cleaned(&store).await;
    assert_eq!(renewals(), 0);
}

#[tokio::test]
async fn setting_ttls_rewrites_a_bounded_amount_at_a_time() {
    let (store, work) = counted();
    let mut partition = with_records(&store, 1 << 20).await;
    let refused = partition.apply(&["ttl 0 ; ttl 1 ; ttl 2 ; ttl 3"]).await.remove(0);
    assert!(refused.ends_with("nothing was written, so split the batch"), "{refused}");
    work.lock().commits.clear();
    let outcomes = partition.apply(&["ttl:9000 0"; 24]).await;
    assert_eq!(outcomes[23], "@30 v25+");
    let commits = work.lock().commits.clone();
    assert!(commits.iter().max().is_some_and(|bytes| *bytes < 12 << 20), "{commits:?}");
}
