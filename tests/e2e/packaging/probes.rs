//! Startup, readiness and liveness probes.

use evenkeel_harness::{Cluster, HttpResponse, Spec, http, wait_until};
use http::Method;

async fn ask(port: u16, group: &str) -> Result<HttpResponse, String> {
    http(Method::GET, &format!("http://127.0.0.1:{port}/actuator/health{group}")).await
}

async fn wait_for(port: u16, group: &str, status: &str) -> serde_json::Value {
    wait_until(&format!("{group} to be {status}"), async || {
        let response = ask(port, group).await?;
        let body = response.json();
        let code = if body["status"] == "UP" { 200 } else { 503 };
        assert_eq!(response.status.as_u16(), code, "{body}");
        if body["status"] == status { Ok(body) } else { Err(body.to_string()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_without_quorum_is_alive_and_not_ready() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    let port = cluster.ports.brokers[0].1;
    for group in ["", "/liveness", "/readiness", "/startup"] {
        wait_for(port, group, "UP").await;
    }
    cluster.kill(1);
    cluster.kill(2);
    let body = wait_for(port, "/readiness", "DOWN").await;
    assert_ne!(body["components"]["partitions"]["details"]["withoutLeader"], 0);
    for group in ["", "/liveness", "/startup"] {
        let response = ask(port, group).await.unwrap();
        assert_eq!(response.status, 200, "{group}: {}", response.text());
    }
    let [.., gateway] = cluster.ports.gateways[0];
    wait_for(gateway, "/gateway", "DOWN").await;
    assert!(http(Method::HEAD, &cluster.api("/")).await.unwrap().headers.contains_key("evenkeel-isolated"));
    cluster.restart(1);
    wait_for(gateway, "/gateway", "UP").await;
    wait_for(port, "/readiness", "UP").await;
    // A rolling restart waits for this, and can: a broker does not need all the others for it.
    let body = wait_for(cluster.ports.brokers[1].1, "/readiness", "UP").await;
    assert_eq!(body["components"]["recovery"]["details"]["caughtUp"], true, "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_brokers_is_alive_and_not_ready() {
    let mut cluster = Cluster::start_balanced(Spec::new(1, 1)).await;
    let [.., port] = cluster.ports.gateways[0];
    wait_for(port, "/readiness", "UP").await;
    cluster.kill(0);
    let body = wait_for(port, "/readiness", "DOWN").await;
    assert_eq!(body["components"]["brokers"]["details"]["reachable"], 0);
    for group in ["/liveness", "/startup"] {
        wait_for(port, group, "UP").await;
    }
}
