//! The Rust client's tasks do not grow with the number of calls.

use std::future::ready;
use std::time::Duration;

use evenkeel_client::{Client, JoinOptions};
use evenkeel_harness::{Cluster, RELAXED_LEASE, Spec, WAIT_TIMEOUT};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const ROUNDS: usize = 16;
const TTL: Duration = Duration::from_secs(300);

fn options(pool: &str) -> JoinOptions {
    let mut options = JoinOptions::new(pool, 1, "soak");
    options.timeout = TTL;
    options
}

async fn use_every_handle(client: &Client) {
    let session = client.session(TTL);
    session.put("session", "v", None).await.unwrap();
    session.delete("session").await.unwrap();
    let lock = client.lock_within(options("lock"), WAIT_TIMEOUT).await.unwrap().unwrap();
    lock.increment("count", 1, None).await.unwrap();
    assert!(client.try_lock("lock").await.unwrap().is_none());
    let leader = client.campaign("leader", "v", TTL, WAIT_TIMEOUT).await.unwrap().unwrap();
    leader.proclaim("w").await.unwrap();
    assert!(client.lock_key("leader", TTL, Duration::ZERO).await.unwrap().is_none());
    client.observe("leader").await.unwrap().next().await.unwrap();
    assert_eq!(client.mirror("count").await.unwrap().records().len(), 1);
    let member = client.join(options("pool"), |_| ready(()), |_, _| ready(true)).await.unwrap();
    member.leave().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_calls_leave_no_tasks() {
    let mut spec = Spec::new(1, 1).broker("raft.lease", RELAXED_LEASE);
    spec.replication_factor = 1;
    let cluster = Cluster::start(spec).await;
    cluster.wait_for_version("0.5").await;
    let (client, metrics) = (cluster.client(), Handle::current().metrics());
    let before = metrics.num_alive_tasks();
    for _ in 0..ROUNDS {
        Box::pin(use_every_handle(&client)).await;
    }
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while metrics.num_alive_tasks() >= before + ROUNDS {
        assert!(Instant::now() < deadline, "{before} tasks have become {}", metrics.num_alive_tasks());
        sleep(Duration::from_millis(50)).await;
    }
}
