//! Partitions, brokers and the console's files on the API port.

use serde_json::{Value, json};

use crate::harness::{Harness, http};

#[tokio::test(start_paused = true)]
async fn only_a_single_partition_shows_indices_and_leaderships() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let all = http("GET", harness.addresses.api, "/cluster/v2/partitions").await.json();
    let all = all["partitions"].as_array().unwrap();
    let ids: Vec<u64> = all.iter().map(|partition| partition["partitionId"].as_u64().unwrap()).collect();
    assert_eq!(ids, [1, 2, 3]);
    let second = &all[1];
    assert_eq!(
        (&second["leader"], &second["primary"], &second["balanced"]),
        (&json!(0), &json!(1), &json!(false))
    );
    assert_eq!(second["replicas"].as_array().unwrap().len(), 3);
    assert_eq!(second["replicas"][0]["role"], "leader");
    assert!(second["replicas"][0].get("commitIndex").is_none(), "{second}");

    let one = http("GET", harness.addresses.api, "/cluster/v2/partitions/2").await.json();
    for index in ["lastLogIndex", "commitIndex", "appliedIndex"] {
        assert!(one["replicas"][0][index].is_u64(), "{index} in {one}");
    }
    let led: Vec<&Value> = one["leaderships"].as_array().unwrap().iter().map(|l| &l["leader"]).collect();
    assert_eq!(led.first(), Some(&&json!(0)), "the newest first: {one}");
    assert!(led.contains(&&json!(1)), "{one}");
    // Requests are routed to the system group like to a partition, but it is not one.
    for unknown in ["0", "4", "one", "-1"] {
        let response = http("GET", harness.addresses.api, &format!("/cluster/v2/partitions/{unknown}")).await;
        assert_eq!(
            (response.status, response.json()["reason"].as_str()),
            (404, Some("UNKNOWN_PARTITION")),
            "{unknown}"
        );
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_broker_is_shown_with_its_partitions() {
    let harness = Harness::start(3).await;
    let broker = http("GET", harness.addresses.api, "/cluster/v2/brokers/1").await.json();
    assert_eq!((&broker["nodeId"], &broker["reachable"]), (&json!(1), &json!(true)), "{broker}");
    assert_eq!((&broker["leaders"], &broker["primaries"]), (&json!(1), &json!(1)), "{broker}");
    assert_eq!(broker["partitions"].as_array().unwrap().len(), 3);
    // The brokers of this test have no disk and no certificate.
    assert_eq!((&broker["diskFreeBytes"], &broker["certificateExpiresAt"]), (&Value::Null, &Value::Null));
    assert_eq!(broker["diskFull"], false);
    for unknown in ["9", "one"] {
        let response = http("GET", harness.addresses.api, &format!("/cluster/v2/brokers/{unknown}")).await;
        assert_eq!(
            (response.status, response.json()["reason"].as_str()),
            (404, Some("UNKNOWN_BROKER")),
            "{unknown}"
        );
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_console_has_a_strict_security_policy() {
    let harness = Harness::start(1).await;
    for (path, kind) in [
        ("/", "text/html; charset=utf-8"),
        ("/console/main.js", "text/javascript; charset=utf-8"),
        ("/console/console.css", "text/css; charset=utf-8"),
        ("/console/icon.svg", "image/svg+xml"),
    ] {
        let response = http("GET", harness.addresses.api, path).await;
        assert_eq!((response.status, response.header("content-type")), (200, Some(kind)), "{path}");
        assert_eq!(response.header("cache-control"), Some("no-cache"), "{path}");
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"), "{path}");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{path}: {policy}");
        assert!(!policy.contains("unsafe"), "{path}: {policy}");
        assert!(!response.body.is_empty() && response.header("etag").is_some(), "{path}");
        let head = http("HEAD", harness.addresses.api, path).await;
        assert_eq!((head.status, head.body.len()), (200, 0), "{path}");
    }
    let missing = http("GET", harness.addresses.api, "/console/nothing.js").await;
    assert_eq!((missing.status, missing.header("content-type")), (404, Some("application/problem+json")));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn camundas_status_routes_follow_the_verdict() {
    let harness = Harness::start(2).await;
    let api = harness.addresses.api;
    for (leaderless, word, codes) in
        [(None, "HEALTHY", (204, 200)), (Some(1), "DEGRADED", (204, 200)), (Some(2), "DOWN", (503, 503))]
    {
        leaderless.into_iter().for_each(|partition| harness.cluster.set_leader(partition, None));
        let says = async || http("GET", api, "/cluster/v2/status").await.json() == json!({"status": word});
        crate::harness::until(word, says).await;
        let (short, long) =
            (http("GET", api, "/v2/status").await, http("GET", api, "/cluster/v2/status").await);
        assert_eq!((short.status, long.status), codes, "{word}");
    }
    harness.stop().await;
}
