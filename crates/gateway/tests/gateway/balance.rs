//! Every route means the same by "balanced".

use evenkeel_gateway::planner::Policy;
use serde_json::{Value, json};

use crate::harness::{Harness, finished_run, http, http_with, until};

const RUNS: &str = "/cluster/v2/rebalance";

/// How many partitions each route calls unbalanced, after checking that they agree.
async fn unbalanced(harness: &Harness) -> usize {
    let get = async |path| http("GET", harness.addresses.api, path).await.json();
    let (health, list, zeebe) =
        (get("/v1/health").await, get("/cluster/v2/partitions").await, get("/cluster/v2/rebalance").await);
    let ids = |body: &Value, is_unbalanced: fn(&Value) -> bool| -> Vec<Value> {
        let partitions = body["partitions"].as_array().unwrap().iter();
        partitions.filter(|partition| is_unbalanced(partition)).map(|of| of["partitionId"].clone()).collect()
    };
    let listed = ids(&list, |partition| partition["balanced"] == false);
    assert_eq!(listed, ids(&zeebe, |partition| partition["state"] == "UNBALANCED"), "{list} {zeebe}");
    assert_eq!(listed, ids(&zeebe, |partition| partition["desiredLeader"] != partition["currentLeader"]));
    assert_eq!(health["partitionsMisplaced"], listed.len(), "{health}");
    assert_eq!(health["balanced"], listed.is_empty(), "{health}");
    assert_eq!(zeebe["state"] == "BALANCED", listed.is_empty(), "{zeebe}");
    listed.len()
}

async fn lead_by(harness: &Harness, leaders: [u64; 6]) {
    for (partition, leader) in (1..).zip(leaders) {
        harness.cluster.set_leader(partition, Some(leader));
        harness.until_leader(partition, Some(leader)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn under_even_count_only_the_counts_matter() {
    let harness = Harness::with_options(6, |options| options.rebalance.policy = Policy::EvenCount).await;
    assert!(harness.topology().await.any_leader);
    lead_by(&harness, [1, 2, 0, 1, 2, 0]).await;
    assert_eq!(unbalanced(&harness).await, 0, "no preferred leader leads");
    lead_by(&harness, [0, 0, 0, 2, 2, 2]).await;
    assert_eq!(unbalanced(&harness).await, 2);

    let health = http("GET", harness.addresses.api, "/v1/health").await.json();
    assert_eq!(health["policy"], "even-count");
    let body = r#"{"policy": "even-count"}"#;
    let started = http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", body).await;
    assert_eq!(finished_run(&harness, started.header("location").unwrap()).await["result"], "COMPLETED");
    assert_eq!(unbalanced(&harness).await, 0);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_that_names_no_policy_uses_the_configured_one() {
    let harness = Harness::with_options(6, |options| options.rebalance.policy = Policy::EvenCount).await;
    let (api, monitoring) = (harness.addresses.api, harness.addresses.monitoring);
    let routes = [(monitoring, "/actuator/rebalance", ""), (api, RUNS, ""), (api, RUNS, "{}")];
    let leaders = || [1, 2, 3, 4, 5, 6].map(|partition| harness.cluster.leader(partition).unwrap());
    for (port, path, body) in routes {
        // No preferred leader leads.
        lead_by(&harness, [1, 2, 0, 1, 2, 0]).await;
        let asked = harness.cluster.step_downs().len();
        let response = http_with("POST", port, path, body).await;
        assert_eq!(response.header("rebalance-status"), Some("noop"), "{path} {body}");
        assert_eq!((leaders(), harness.cluster.step_downs().len()), ([1, 2, 0, 1, 2, 0], asked));

        lead_by(&harness, [1, 2, 0, 1, 2, 1]).await;
        let started = http_with("POST", port, path, body).await;
        let run = finished_run(&harness, started.header("location").unwrap()).await;
        assert_eq!((&run["policy"], &run["result"]), (&json!("even-count"), &json!("COMPLETED")), "{run}");
        let led = [0, 1, 2].map(|node| leaders().iter().filter(|leader| **leader == node).count());
        assert_eq!((led, harness.cluster.step_downs().len()), ([2; 3], asked + 1));
    }
    let named = http_with("POST", api, RUNS, r#"{"policy": "primary"}"#).await;
    let run = finished_run(&harness, named.header("location").unwrap()).await;
    assert_eq!(leaders(), [0, 1, 2, 0, 1, 2]);
    assert!(run["note"].as_str().unwrap().contains(r#"set rebalance.policy = "primary""#), "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_lowers_no_policys_balance() {
    for policy in [Policy::Primary, Policy::EvenCount] {
        let harness = Harness::with_options(6, |options| options.rebalance.policy = policy).await;
        harness.cluster.set_slow_disk(1, true);
        lead_by(&harness, [0, 2, 2, 0, 0, 2]).await;
        let verdict =
            async || http("GET", harness.addresses.api, "/v1/health").await.json()["verdict"].to_string();
        until("the disk to be named", async || verdict().await.contains("slow disk of broker 1")).await;
        assert_eq!(unbalanced(&harness).await, 2, "{policy:?}");
        assert!(!verdict().await.contains("rebalance"));

        http("PUT", harness.addresses.api, "/cluster/v2/brokers/1/drain").await;
        lead_by(&harness, [0, 2, 2, 0, 2, 2]).await;
        assert_eq!(unbalanced(&harness).await, usize::from(policy == Policy::EvenCount), "a drain does");
        harness.stop().await;
    }
}
