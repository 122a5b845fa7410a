//! What has to be durable before a vote counts as saved, and what need not.

use std::time::Duration;

use futures::FutureExt;

use super::*;
use crate::testing::faulty_disk::Crash;

/// The candidate that `vote` names.
const ME: u64 = 1;

fn own_log(disk: &FaultyDisk) -> Wal {
    open(disk, WalOptions { node: Some(ME), ..options() })
}

async fn saved_vote(disk: &FaultyDisk) -> Option<Vote> {
    disk.crash(Crash::LosesUnsynced);
    own_log(disk).group(0).read_vote().await.unwrap()
}

#[tokio::test]
async fn vote_for_another_replica_is_durable_before_it_is_sent() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    disk.hold_syncs();
    let other = Vote::new(5, ME + 1);
    let mut saving = std::pin::pin!(group.save_vote(&other));
    assert!(saving.as_mut().now_or_never().is_none());
    disk.wait_for_held_sync();
    disk.release_syncs();
    saving.await.unwrap();
    assert_eq!(saved_vote(&disk).await, Some(other));
}

#[tokio::test]
async fn own_vote_is_awaited_only_once_elected() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    append(&mut group, entries(1, 0..3, b"x")).await;
    disk.hold_syncs();
    group.save_vote(&vote(5)).now_or_never().expect("others can be asked meanwhile").unwrap();
    disk.wait_for_held_sync();
    let elected = Vote::new_committed(5, ME);
    let mut leading = std::pin::pin!(group.save_vote(&elected));
    assert!(leading.as_mut().now_or_never().is_none(), "it would lead in a term that it may lose");
    disk.release_syncs();
    leading.await.unwrap();
    // A vote that a majority has granted goes with whatever follows it.
    assert_eq!(saved_vote(&disk).await.map(|vote| vote.leader_id), Some(elected.leader_id));
}

#[tokio::test]
async fn own_vote_waits_for_unsynced_entries() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    disk.hold_syncs();
    let appended = start_append(&mut group, entries(1, 0..3, b"x")).await;
    let own = vote(5);
    let mut standing = std::pin::pin!(group.save_vote(&own));
    assert!(standing.as_mut().now_or_never().is_none(), "openraft would take these entries for durable");
    disk.release_syncs();
    standing.await.unwrap();
    appended.await.unwrap().unwrap();
}

#[tokio::test]
async fn committed_vote_waits_only_for_unsynced_entries() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    append(&mut group, entries(1, 0..3, b"x")).await;
    let elected = |term| Vote::new_committed(term, ME + 1);
    group.save_vote(&elected(4)).await.unwrap();
    disk.hold_syncs();
    group.save_vote(&elected(5)).now_or_never().expect("it goes with the entries that follow").unwrap();
    let appended = start_append(&mut group, entries(5, 3..4, b"x")).await;
    let newer = elected(6);
    let mut following = std::pin::pin!(group.save_vote(&newer));
    assert!(following.as_mut().now_or_never().is_none(), "openraft would take this entry for durable");
    disk.release_syncs();
    following.await.unwrap();
    appended.await.unwrap().unwrap();
    assert_eq!(saved_vote(&disk).await, Some(newer));
}

#[tokio::test]
async fn first_vote_is_always_awaited() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    append(&mut group, entries(1, 0..1, b"x")).await;
    let elected = Vote::new_committed(1, ME + 1);
    group.save_vote(&elected).await.unwrap();
    assert_eq!(saved_vote(&disk).await, Some(elected), "it would pass for a new replica");
}

#[tokio::test]
async fn promised_vote_is_already_durable_when_cast() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    let promised = Vote::new(5, ME + 1);
    let same_log = log.group(0);
    let promise = same_log.promise(promised);
    log.group(1).flush().await.unwrap();
    let syncs = disk.syncs();
    group.save_vote(&promised).now_or_never().expect("it is durable").unwrap();
    drop(promise);
    assert_eq!((disk.syncs(), group.vote()), (syncs, Some(promised)));
    assert_eq!(saved_vote(&disk).await, Some(promised));
}

#[tokio::test]
async fn withdrawn_promise_does_not_survive_a_crash() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    let before = Vote::new_committed(4, ME);
    group.save_vote(&before).await.unwrap();
    let promise = group.promise(Vote::new(5, ME + 1));
    log.group(1).flush().await.unwrap();
    let until = async |is_so: &dyn Fn() -> bool| {
        let waited = async {
            while !is_so() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), waited).await.expect("it is so soon");
    };
    until(&|| group.disk_busy_since().is_none()).await;
    let syncs = disk.syncs();
    drop(promise);
    until(&|| disk.syncs() > syncs).await;
    log.group(1).flush().await.unwrap();
    assert_eq!(saved_vote(&disk).await, Some(before));
}

#[tokio::test]
async fn promise_is_withdrawn_unless_cast() {
    let disk = FaultyDisk::new();
    let log = own_log(&disk);
    let mut group = log.group(0);
    let (before, promised) = (Vote::new_committed(4, ME), Vote::new(5, ME + 1));
    group.save_vote(&before).await.unwrap();
    let same_log = log.group(0);
    let promise = same_log.promise(promised);
    assert_eq!((group.vote(), group.given_vote()), (Some(promised), Some(before)));
    drop(promise);
    assert_eq!((group.vote(), group.given_vote()), (Some(before), Some(before)));

    let promise = same_log.promise(promised);
    let given = Vote::new(6, ME + 2);
    group.save_vote(&given).await.unwrap();
    drop(promise);
    assert_eq!(group.vote(), Some(given));
    assert_eq!(saved_vote(&disk).await, Some(given));
}
