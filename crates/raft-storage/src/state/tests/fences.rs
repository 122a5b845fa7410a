//! Fenced writes.

use evenkeel_protocol::Position;
use openraft::storage::RaftStateMachine;

use super::snapshots::{cleaned, moved, receive, sent};
use super::*;
use crate::state::snapshot_frames::SnapshotHeader;

#[tokio::test]
async fn lower_tokens_are_refused_per_shard() {
    let script = [
        ("^p/1/5 put a x", "@1 v1"),
        ("^p/1/4 put a old", "fenced by 5"),
        ("^p/1/5 put a y", "@3 v2+"),
        ("^p/2/1 put b x", "@4 v1"),
        ("^q/1/1 put c x", "@5 v1"),
        ("put a z", "@6 v3+"),
        ("^p/1/7", "@7"),
        ("^p/1/5 del a", "fenced by 7"),
        ("^p/1/6", "fenced by 7"),
        ("^p/1/8 put a w absent", "failed 0 at v3"),
        ("^p/1/7 put a old", "fenced by 8"),
        ("^p/1/9 nonsense", "malformed: an operation is neither put nor delete"),
        ("^p/1/8", "@13"),
        ("^/1/1 put d x", "malformed: a fence's pool name is empty or too long"),
    ];
    let (commands, outcomes): (Vec<_>, Vec<_>) = script.into_iter().unzip();
    for batch in [1, commands.len()] {
        let (_dir, store) = open_store(small());
        let mut partition = Partition::open(&store, 1);
        let mut found = Vec::new();
        for commands in commands.chunks(batch) {
            found.extend(partition.apply(commands).await);
        }
        assert_eq!(found, outcomes);
        assert_eq!(partition.keys(), "a=z@6v3 b=x@4v1 c=x@5v1");
        assert_eq!(partition.reader.changes(Position(0), b"", 99, usize::MAX).unwrap().events.len(), 5);
        assert_eq!(Partition::open(&store, 2).apply(&["^p/1/1 put a x"]).await, ["@1 v1"]);
    }
}

#[tokio::test]
async fn retry_gets_its_first_outcome_across_a_restart() {
    let (dir, store) = open_store(small());
    let first = ["^p/0/1 #1.1 put a x", "^p/0/2", "^p/0/1 #2.1 put a y", "^p/0/3"];
    assert_eq!(Partition::open(&store, 1).apply(&first).await, ["@1 v1", "@2", "fenced by 2", "@4"]);
    store.persist().await.unwrap();
    drop(store);

    let store = StateStore::open(dir.path(), small()).unwrap();
    let again = [first[0], first[2], "^p/0/9 #1.1 put a x", "#1.1 put a x", "^p/0/2 #1.2 put a z"];
    let outcomes = Partition::open(&store, 1).apply(&again).await;
    assert_eq!(outcomes, ["@1 v1", "fenced by 2", "reused", "reused", "fenced by 3"]);
}

#[tokio::test]
async fn fences_outlast_their_cache() {
    let (_dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    for (token, is_fenced) in [(2, false), (1, true)] {
        let commands: Vec<_> = (0..2_000).map(|shard| format!("^p/{shard}/{token}")).collect();
        let outcomes = partition.apply(&commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert!(outcomes.iter().all(|outcome| (outcome == "fenced by 2") == is_fenced));
    }
}

#[tokio::test]
async fn snapshot_replaces_the_fences() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let mut leader = Partition::open(&here, 1);
    leader.apply(&["^p/0/1", "^p/0/5", "^pool/4095/7 put a x"]).await;
    let mut follower = Partition::open(&there, 1);
    follower.apply(&["^p/0/1"]).await;
    let snapshot = leader.machine.get_current_snapshot().await.unwrap().unwrap();
    follower.machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    follower.next = leader.next;
    assert_eq!(follower.apply(&["^p/0/4", "^pool/4095/6"]).await, ["fenced by 5", "fenced by 7"]);
    cleaned(&there).await;
    assert_eq!(there.keys_count().unwrap(), here.keys_count().unwrap());
}

#[tokio::test]
async fn only_a_snapshot_with_fences_has_format_3() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let header = |bytes: &[u8]| {
        let end = 5 + u32::from_le_bytes(bytes[1..5].try_into().unwrap()) as usize;
        (SnapshotHeader::decode(&bytes[5..end]).unwrap(), end)
    };
    let mut fenced = Partition::open(&here, 1);
    fenced.apply(&["^p/0/1 put a x"]).await;
    let mut bytes = sent(&mut fenced).await.1.concat();
    let (found, end) = header(&bytes);
    assert_eq!(found.format, 3);
    assert_eq!(moved(&mut fenced, &there, 1).await.keys(), "a=x@1v1");

    bytes[5..end].copy_from_slice(&SnapshotHeader { format: 2, ..found }.encode_to_vec());
    let refused = receive(there.snapshot_receiver(1).await.unwrap(), &[bytes.into()]).await.unwrap_err();
    assert!(refused.to_string().contains("has a fence"), "{refused}");

    let mut plain = Partition::open(&here, 2);
    plain.apply(&["put a x"]).await;
    assert_eq!(header(&sent(&mut plain).await.1.concat()).0.format, 2);
}
