//! What the gateway does with the hashes that brokers report.

use serde_json::{Value, json};

use crate::harness::{Harness, http};

/// The last line of the response, once each broker reports this hash. `None` is a broker that fails to hash.
async fn verified(harness: &Harness, hashes: [Option<u64>; 3]) -> Value {
    harness.cluster.set_hashes(hashes);
    let response = http("POST", harness.addresses.api, "/cluster/v2/partitions/1/verify").await;
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/x-ndjson")));
    serde_json::from_str(std::str::from_utf8(&response.body).unwrap().lines().last().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_a_replica_that_a_majority_outvotes_is_quarantined() {
    let harness = Harness::start(1).await;
    let disputed = verified(&harness, [Some(1), Some(2), None]).await;
    assert_eq!((&disputed["verdict"], &disputed["groups"]), (&json!("DISPUTED"), &json!([[0], [1]])));
    assert_eq!(disputed["replicas"][2]["notVerified"], "FAILED");
    assert_eq!(harness.cluster.quarantined(), []);

    let diverged = verified(&harness, [Some(1), Some(2), Some(1)]).await;
    assert_eq!((&diverged["verdict"], &diverged["quarantined"]), (&json!("DIVERGED"), &json!([1])));
    assert_eq!(harness.cluster.quarantined(), [(1, 1, harness.cluster.position(1))]);
    let audit = http("GET", harness.addresses.api, "/cluster/v2/audit").await.json();
    let is_quarantine =
        |entry: &Value| entry["action"] == "quarantine" && entry["target"] == "partition 1 on broker 1";
    assert!(audit["entries"].as_array().unwrap().iter().any(is_quarantine), "{audit}");

    let after = verified(&harness, [Some(1), Some(2), Some(1)]).await;
    assert_eq!(
        (&after["verdict"], &after["replicas"][1]["notVerified"]),
        (&json!("INCOMPLETE"), &json!("QUARANTINED"))
    );
    assert_eq!(http("POST", harness.addresses.api, "/cluster/v2/partitions/2/verify").await.status, 404);
    harness.stop().await;
}
