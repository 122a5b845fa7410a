//! Groups that are removed from a running WAL. `crash` also forgets groups at random.

use std::time::Duration;

use super::*;
use crate::testing::faulty_disk::Crash;
use crate::wal::{Affected, affected_groups};

#[tokio::test]
async fn forgotten_group_frees_its_segments() {
    let disk = FaultyDisk::new();
    let log = open(&disk, small_segments(2_000));
    append(&mut log.group(2), entries(1, 0..1, b"stays")).await;
    for index in 0..20 {
        append(&mut log.group(1), vec![entry(1, index, vec![7; 900])]).await;
    }
    assert!(segments(&disk).len() > 5);
    log.forget(1).await.unwrap();
    let freed = async {
        while segments(&disk).len() > 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), freed).await.unwrap();
    let before = views(&log).await;
    log.close().await.unwrap();
    disk.crash(Crash::LosesUnsynced);
    let log = open(&disk, options());
    assert_eq!((log.groups(), views(&log).await), (vec![2], before));
}

#[tokio::test]
async fn old_handle_neither_revives_the_group_nor_touches_its_successor() {
    let log = open(&FaultyDisk::new(), options());
    let mut old = log.group(1);
    old.save_vote(&vote(5)).await.unwrap();
    append(&mut old, entries(5, 0..3, b"old")).await;
    let promiser = old.clone();
    let promised = promiser.promise(vote(6));
    log.forget(1).await.unwrap();
    assert!(old.save_committed(Some(log_id(5, 1, 2))).await.is_err());
    drop(old.promise(vote(7)));
    assert!(log.groups().is_empty());

    let mut new = log.group(1);
    new.save_vote(&vote(1)).await.unwrap();
    append(&mut new, entries(1, 0..3, b"new")).await;
    let before = view(&log, 1).await;
    drop(promised);
    assert!(old.save_vote(&vote(9)).await.is_err());
    assert!(old.append(entries(5, 3..4, b"old"), IOFlushed::noop()).await.is_err());
    assert!(old.truncate_after(None).await.is_err());
    assert!(old.purge(log_id(5, 1, 1)).await.is_err());
    assert_eq!((old.vote(), old.given_vote(), old.range(), old.durable()), (None, None, None, None));
    assert!(old.try_get_log_entries(..).await.unwrap().is_empty());
    assert_eq!(view(&log, 1).await, before);
}

#[tokio::test]
async fn damage_to_a_forgotten_copy_affects_no_group() {
    let disk = FaultyDisk::new();
    let log = open(&disk, options());
    append(&mut log.group(1), entries(1, 0..1, b"first")).await;
    append(&mut log.group(1), entries(1, 1..2, b"damaged")).await;
    log.forget(1).await.unwrap();
    append(&mut log.group(1), entries(2, 0..1, b"new")).await;
    log.close().await.unwrap();
    let path = &segments(&disk)[0];
    let mut bytes = disk.content(path).unwrap();
    let at = bytes.windows(7).position(|window| window == b"damaged").unwrap();
    bytes[at] ^= 1;
    disk.set_content(path, bytes);
    assert_eq!(affected_groups(&disk, Path::new(DIRECTORY)).unwrap(), Affected::none());
}
