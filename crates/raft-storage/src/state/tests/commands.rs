//! What commands return and leave behind.

use futures::FutureExt;

use super::*;

/// (command, response), then the records.
async fn check(table: &[(&str, &str)], records: &str) {
    let (_folder, store) = open_store(small());
    // One entry per batch and all entries in one batch must lead to the same result.
    let mut alone = Partition::open(&store, 1);
    for (command, respond) in table {
        assert_eq!(alone.apply(&[command]).await, [*respond], "{command}");
    }
    assert_eq!(alone.keys(), records);
    let mut together = Partition::open(&store, 2);
    let commands = table.iter().map(|(command, _)| *command).collect::<Vec<_>>();
    let responses = table.iter().map(|(_, respond)| *respond).collect::<Vec<_>>();
    assert_eq!(together.apply(&commands).await, responses);
    assert_eq!(together.keys(), records);
    drop((alone, together));
    assert_eq!(Partition::open(&store, 1).keys(), records);
    assert_eq!(Partition::open(&store, 2).keys(), records);
}

#[tokio::test]
async fn versions_count_up_and_start_again_after_a_delete() {
    let table = [
        ("put a x", "@1 v1"),
        ("put a y", "@2 v2+"),
        ("put b z", "@3 v1"),
        ("del a", "@4 v0+"),
        ("del a", "@5 v0"),
        ("put a w", "@6 v1"),
    ];
    check(&table, "a=w@6v1 b=z@3v1").await;
}

#[tokio::test]
async fn failed_precondition_changes_nothing() {
    let table = [
        ("put a x absent", "@1 v1"),
        ("put a y absent", "failed 0 at v1"),
        ("put a y v2", "failed 0 at v1"),
        ("put a y v1", "@4 v2+"),
        ("put b x v1", "failed 0 at v0"),
        ("del a v1", "failed 0 at v2"),
        ("del a absent", "failed 0 at v2"),
        ("del c absent", "@8 v0"),
        ("del c v1", "failed 0 at v0"),
    ];
    check(&table, "a=y@4v2").await;
    check(&[("put a x", "@1 v1"), ("del a v1", "@2 v0+")], "").await;
}

#[tokio::test]
async fn a_revision_does_not_match_a_recreated_record() {
    let table = [
        ("put a x @0", "failed 0 at v0"),
        ("put a x", "@2 v1"),
        ("del a @2", "@3 v0+"),
        ("del a @2", "failed 0 at v0"),
        ("put a y", "@5 v1"),
        ("del a @2", "failed 0 at v1@5"),
        ("put b x ; put a z @5 ; put a w @5", "failed 2 at v2@7"),
        ("put b x ; put a z @5", "@8 v1 v2+"),
    ];
    check(&table, "a=z@8v2 b=x@8v1").await;
}

#[tokio::test]
async fn a_revision_is_compared_with_the_stored_record_after_a_restart() {
    let (dir, store) = open_store(small());
    Partition::open(&store, 1).apply(&["put a x", "put a y"]).await;
    drop(store);
    let mut partition = Partition::open(&StateStore::open(dir.path(), small()).unwrap(), 1);
    assert_eq!(partition.apply(&["put a z @1", "put a z @2"]).await, ["failed 0 at v2@2", "@4 v3+"]);
}

#[tokio::test]
async fn must_exist_matches_any_version() {
    let table = [
        ("put a x exists", "failed 0 at v0"),
        ("put a x ; put a y exists", "@2 v1 v2+"),
        ("del a exists ; put a z exists", "failed 1 at v0"),
        ("put a z exists", "@4 v3+"),
        ("del b exists", "failed 0 at v0"),
        ("del a !exists", "malformed: must_exist is false"),
    ];
    check(&table, "a=z@4v3").await;
}

#[tokio::test]
async fn a_batch_sees_its_own_writes_and_is_all_or_nothing() {
    let table = [
        ("put a 1 ; put a 2 ; put b 1 absent", "@1 v1 v2+ v1"),
        ("del a ; put a 3 absent ; put a 4 v1", "@2 v0+ v1 v2+"),
        ("put a 5 ; del b ; put c 1 ; put b 2 v1", "failed 3 at v0"),
        ("put c 1 ; del c ; put c 2 ; del c v1", "@4 v1 v0+ v1 v0+"),
        ("put a 6 ; put a 7 ; put a 8 v2", "failed 2 at v4"),
    ];
    check(&table, "a=4@2v2 b=1@1v1").await;
}

#[tokio::test]
async fn retry_gets_the_first_response_and_applies_once() {
    let table = [
        ("#1.1 put a x", "@1 v1"),
        ("#1.1 put a x", "@1 v1"),
        ("#2.9 put a y v1", "@3 v2+"),
        ("#1.2 put a z v1", "failed 0 at v2"),
        ("del a", "@5 v0+"),
        ("#1.2 put a z v1", "failed 0 at v2"),
        ("#1.1 put a x", "superseded by 2"),
        ("#1.7 put b x", "@8 v1"),
        ("#2.9 put a y v1", "@3 v2+"),
    ];
    check(&table, "b=x@8v1").await;
}

#[tokio::test]
async fn a_different_write_under_a_used_request_id_is_refused() {
    let table = [
        ("#1.1 put a x", "@1 v1"),
        ("#1.1 put b x", "reused"),
        ("#1.1 put a y", "reused"),
        ("#1.1 put a x v1", "reused"),
        ("#1.1 del a", "reused"),
        ("#1.1 put a x ; put a x", "reused"),
        ("#1.1 put a x", "@1 v1"),
        ("#1.2 put a y @9", "failed 0 at v1@1"),
        ("#1.2 put a y @1", "reused"),
        ("#1.3 put b x ; del b", "@10 v1 v0+"),
        ("#1.3 del b ; put b x", "reused"),
    ];
    check(&table, "a=x@1v1").await;
}

#[tokio::test]
async fn a_retry_may_have_another_trace() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let traced = |index: u8| {
        let command = internal::Command::decode(parse("#1.1 put a x")).unwrap();
        let command = internal::Command { trace: vec![index; 24].into(), ..command };
        entry(index.into(), command.encode_to_vec().into())
    };
    let outcomes = partition.apply_entries(vec![traced(1), traced(2)]).await;
    assert_eq!(outcomes.iter().map(describe).collect::<Vec<_>>(), ["@1 v1", "@1 v1"]);
}

#[tokio::test]
async fn malformed_command_is_rejected_without_stopping_the_group() {
    let long = "k".repeat(40_000);
    let table = [
        ("what", "malformed: an operation is neither put nor delete"),
        ("put a x ; what", "malformed: an operation is neither put nor delete"),
        ("put  x", "malformed: a key is empty"),
        ("put a x !absent", "malformed: must_not_exist is false"),
        ("del a v0", "malformed: version_equals is 0"),
        (&format!("put {long} x"), "malformed: a key is too long"),
        ("", "@7"),
        ("put a x", "@8 v1"),
    ];
    check(&table, "a=x@8v1").await;
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let outcomes = partition.apply_entries(vec![entry(1, Bytes::from_static(&[0xff; 9]))]).await;
    assert_eq!(describe(&outcomes[0]), "malformed: the command is not a Command message");
    assert_eq!(*partition.reader.applied().borrow(), 1);
}

#[tokio::test]
async fn partitions_do_not_see_each_other() {
    let (_folder, store) = open_store(small());
    let mut partitions = [0, 1, 2, u32::MAX].map(|id| Partition::open(&store, id));
    for (n, partition) in partitions.iter_mut().enumerate() {
        partition.apply(&[&format!("#1.{n} put a {n}")]).await;
    }
    for (n, partition) in partitions.iter().enumerate() {
        assert_eq!(partition.keys(), format!("a={n}@1v1"));
    }
}

#[tokio::test]
async fn a_partition_is_open_once_at_a_time() {
    let (_folder, store) = open_store(small());
    let partition = Partition::open(&store, 1);
    let error = store.partition(1).err().unwrap();
    assert_eq!(error.to_string(), "state of partition 1: open already; stop its running replica first");
    drop(partition.machine);
    assert!(store.partition(1).is_ok());
}

#[tokio::test]
async fn lists_page_through_a_prefix_in_key_order() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put b2 x", "put a x", "put b1 xx", "put c x", "put b3 x", "put b x"]).await;
    let list_between = |prefix: &str, [after, before]: [&str; 2], limit, bytes| {
        let [prefix, after, before] = [prefix, after, before].map(str::as_bytes);
        let crate::ListPage { records, more, .. } =
            partition.reader.list_page(prefix, after, before, limit, bytes).unwrap();
        let keys = records.iter().map(|r| text(&r.key).to_owned()).collect::<Vec<_>>().join(" ");
        (keys, more)
    };
    let list = |prefix, after, limit, bytes| list_between(prefix, [after, ""], limit, bytes);
    let all = usize::MAX;
    assert_eq!(list("", "", all, all), ("a b b1 b2 b3 c".into(), false));
    assert_eq!(list("b", "", 2, all), ("b b1".into(), true));
    assert_eq!(list("b", "b1", 2, all), ("b2 b3".into(), false));
    assert_eq!(list("b", "b3", 2, all), ("".into(), false));
    assert_eq!(list("b", "a", 1, all), ("b".into(), true));
    assert_eq!(list("", "b9", all, all), ("c".into(), false));
    assert_eq!(list("", "", all, 1), ("a".into(), true));
    assert_eq!(list("", "", all, 0), ("a".into(), true));
    assert_eq!(list("", "", 0, all), ("".into(), true));
    assert_eq!(list_between("b", ["b", "b3"], 2, all), ("b1 b2".into(), false));
    assert_eq!(list_between("b", ["b", "b3"], 1, all), ("b1".into(), true));
    assert_eq!(list_between("b", ["", "b"], all, all), ("".into(), false));
}

#[tokio::test]
async fn a_page_names_the_exact_position_of_its_records() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let reader = partition.reader.clone();
    let page = move || reader.list_page(b"", b"", b"", 1, usize::MAX).unwrap();
    assert_eq!(page().position, 0);
    partition.apply(&["put b x", "del c", "put a x"]).await;
    assert_eq!((page().position, page().more), (3, true));

    let (listed, lists) = std::sync::mpsc::sync_channel(0);
    let listing = std::thread::spawn(move || while listed.send(page()).is_ok() {});
    for _ in 0..200 {
        partition.apply(&["put a x"]).await;
        let page = lists.recv().unwrap();
        assert_eq!(page.records[0].position, page.position);
    }
    drop(lists);
    listing.join().unwrap();
}

#[tokio::test]
async fn failed_log_read_keeps_earlier_entries_applied() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let entries = vec![Ok((entry(1, parse("put a x")), None)), Err(std::io::Error::other("log"))];
    let result = partition.machine.apply_all(futures::stream::iter(entries), |(): (), _| {}).await;
    assert_eq!(result.unwrap_err().to_string(), "log");
    assert_eq!(partition.keys(), "a=x@1v1");
    partition.next = 2;
    assert_eq!(partition.apply(&["put a y"]).await, ["@2 v2+"]);
}

#[tokio::test]
async fn new_records_apply_inline_in_a_partition_that_began_empty() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    for (command, respond) in [("put a x", "@1 v1"), ("del a ; put b x absent", "@2 v0+ v1")] {
        let at_once = partition.apply(&[command]).now_or_never();
        assert_eq!(at_once.unwrap_or_default(), [respond], "{command}");
    }
}
