//! Brokers restart in turn while clients write.

use evenkeel_harness::{Cluster, ENDLESS_LEASE, Load, RELAXED_PARK_TIMEOUT, Spec, all_led};
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_request() {
    let spec = Spec::new(3, 6)
        .broker("raft.lease", ENDLESS_LEASE)
        .broker("raft.lease_reads", true)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let load = Load::without_retries(cluster.records(), 2);
    load.progress(200).await;
    for node in 0..3 {
        cluster.brokers[node].signal(Signal::TERM);
        assert_eq!(cluster.brokers[node].ended().await.code(), Some(0));
        load.progress(100).await;
        cluster.restart(node);
        cluster.wait_until_caught_up(node).await;
        cluster.wait_for("every partition to be led", all_led).await;
        load.progress(100).await;
    }
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}
