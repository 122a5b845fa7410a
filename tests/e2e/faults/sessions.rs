//! Sessions and locks outlast a rolling restart of the brokers.

use std::time::{Duration, Instant};

use evenkeel_client::{Client, JoinOptions};
use evenkeel_harness::{Cluster, relaxed, until_gone, wait_until};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::{Consistency, Record};

const PARTITIONS: u32 = 3;
/// Renewals are due after a third of it. That leaves 16 s for a stall, four times the relaxed Raft lease.
const TTL: Duration = Duration::from_secs(24);
const KEY_LOCK: &str = "key-lock";

/// One key with this prefix in each partition.
fn key_per_partition(prefix: &str) -> Vec<String> {
    let key_in = |id| {
        let mut keys = (0..).map(|number| format!("{prefix}/{number}"));
        keys.find(|key| partition_of(key.as_bytes(), PARTITIONS).0 == id).unwrap()
    };
    (1..=PARTITIONS).map(key_in).collect()
}

/// Reads records that must exist.
async fn read_all(client: &Client, keys: &[String]) -> Vec<Record> {
    let mut records = Vec::new();
    for key in keys {
        let record = client.get(key.clone(), Consistency::Linearizable).await.unwrap();
        records.push(record.unwrap_or_else(|| panic!("{key} has expired")));
    }
    records
}

/// Waits until a renewal that was sent after `since` has succeeded.
async fn until_renewed(since: Instant, lease_left: impl Fn() -> Duration) {
    wait_until("a renewal", async || {
        // In this order, a delay between the two cannot pass for a renewal.
        let (elapsed, left) = (since.elapsed(), lease_left());
        assert!(!left.is_zero(), "the session is lost");
        if elapsed + left > TTL { Ok(()) } else { Err(format!("{left:?} are left")) }
    })
    .await;
}

/// Waits until every partition has expired a record that is written now and never renewed.
async fn outlast_ttl(client: &Client) {
    let keys = key_per_partition("unrenewed");
    for key in &keys {
        client.put_with_ttl(key.clone(), "", TTL).await.unwrap();
    }
    for key in &keys {
        until_gone(client, key).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_and_locks_survive_a_rolling_restart() {
    let mut cluster = Cluster::start_balanced(relaxed(3, PARTITIONS)).await;
    cluster.wait_for_version("0.5").await;
    let (holder, observer) = (cluster.client(), cluster.client());
    let (mut sessions, mut keys) = (Vec::new(), vec![KEY_LOCK.to_owned()]);
    for name in ["first", "second"] {
        let session = holder.session(TTL);
        for key in key_per_partition(name) {
            session.put(key.clone(), name, None).await.unwrap();
            keys.push(key);
        }
        sessions.push(session);
    }
    let key_lock = holder.lock_key(KEY_LOCK, TTL, TTL).await.unwrap().unwrap();
    let mut options = JoinOptions::new("pool-lock", 1, "holder");
    options.timeout = TTL;
    let pool_lock = holder.lock_with(options).await.unwrap();
    let before = read_all(&observer, &keys).await;

    for node in 0..3 {
        cluster.stop(node).await;
        // Otherwise the whole restart could fit between two renewals.
        let stopped = Instant::now();
        for session in &sessions {
            until_renewed(stopped, || session.lease_left()).await;
        }
        until_renewed(stopped, || key_lock.lease_left()).await;
        cluster.restart(node);
        cluster.wait_until_caught_up(node).await;
    }
    outlast_ttl(&observer).await;

    // A record that had expired and was written again would have another revision.
    assert_eq!(read_all(&observer, &keys).await, before);
    // The cluster refuses a lock's writes once the lock has passed on.
    key_lock.proclaim("still held").await.unwrap();
    pool_lock.put("fenced", "still held", None).await.unwrap();
    assert!(pool_lock.is_held() && !key_lock.lease_left().is_zero());
    assert!(sessions.iter().all(|session| !session.lease_left().is_zero()));
}
