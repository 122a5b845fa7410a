//! What the model leaves out: a lock's revision, the bound on gets, and ranges.

use super::*;
use crate::Scan;

#[tokio::test]
async fn a_lock_keeps_its_first_revision_until_it_goes() {
    let (_dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let steps = [
        ("lock a x", "malformed: a lock has no TTL"),
        ("#1.1 lock:1000 a x", "@2 v1"),
        ("#1.1 put:1000 a x absent", "@2 v1"),
        ("update a y @2", "@4 v2+"),
        ("update a z @2", "@5 v3+"),
        ("touch a @4", "failed 0 at v3@5"),
        ("touch a @2 ; put a y", "locked: 1"),
        ("del a @2", "@8 v0+"),
        ("lock:1000 a y", "@9 v1"),
        ("del a @2", "failed 0 at v1@9"),
        ("put:1000 b x", "@11 v1"),
        ("update b y @11", "@12 v2+"),
        ("touch b @11", "failed 0 at v2@12"),
    ];
    for (command, expected) in steps {
        assert_eq!(partition.apply(&[command]).await, [expected], "{command}");
    }
}

#[tokio::test]
async fn a_batch_whose_gets_find_too_much_writes_nothing() {
    let (_dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let large = format!("put a {}", "x".repeat(40 << 10));
    let outcomes = partition.apply(&[&large, "put b 1 ; get a ; get a"]).await;
    assert_eq!(outcomes[1], "malformed: the gets have found too much, and nothing was written");
    let page = partition.reader.get_many(vec!["a".into(), "b".into(), "a".into()], 1 << 20).unwrap();
    assert_eq!((page.records.len(), page.more, page.position), (2, false, 2));
    assert!(partition.reader.get_many(vec!["a".into(); 2], 64 << 10).unwrap().more);
}

#[tokio::test]
async fn a_scan_keeps_within_all_of_its_bounds() {
    let (_dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1 ; put b 1 ; put b1 1 ; put b2 1 ; put c 1"]).await;
    // The prefix, the first key, and the keys before and after the page.
    let table = [
        (["", "b", "", "c"], "b b1 b2"),
        (["b", "a", "", ""], "b b1 b2"),
        (["", "b", "b1", ""], "b2 c"),
        (["", "b2", "a", ""], "b2 c"),
        (["", "b", "", "b"], ""),
        (["c", "", "", "b"], ""),
        (["a", "b", "", ""], ""),
    ];
    for (bounds, expected) in table {
        let [prefix, first_key, after_key, before_key] = bounds.map(str::as_bytes);
        let scan = Scan { prefix, first_key, after_key, before_key, keys_only: true };
        let records = partition.reader.scan(scan, 9, 999).unwrap().records;
        assert!(records.iter().all(|record| record.value.is_empty()));
        assert_eq!(
            records.iter().map(|record| text(&record.key)).collect::<Vec<_>>().join(" "),
            expected,
            "{bounds:?}"
        );
    }
}
