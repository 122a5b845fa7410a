//! What the other tests rely on in the harness.

use std::time::Duration;

use evenkeel_harness::{Cluster, Process, Spec, slot, wait_until};
use tokio::time::timeout;

#[tokio::test]
#[should_panic(expected = "--no-such-flag")]
async fn a_wait_ends_with_the_last_lines_of_a_failed_process() {
    let folder = tempfile::tempdir().unwrap();
    let _broker = Process::start("broker", ["broker", "--no-such-flag"], &folder.path().join("log"));
    wait_until("what never comes", async || std::future::pending::<Result<(), _>>().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_join_through_one_that_the_test_has_left_running() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    cluster.wait_for_map("the first map", |_| true).await;
    // The gateway takes seconds to notice a pause.
    cluster.pause(2);
    cluster.join(1).await;
    let config = std::fs::read_to_string(cluster.config_file(3)).unwrap();
    assert!(config.contains(&format!("127.0.0.1:{}", cluster.ports.brokers[1].0)), "{config}");
}

#[tokio::test]
async fn a_test_that_holds_a_slot_never_waits_for_another() {
    let mut held = vec![slot().await];
    // More than any machine has.
    for _ in 0..16 {
        held.push(timeout(Duration::ZERO, slot()).await.expect("the slot is shared"));
    }
}
