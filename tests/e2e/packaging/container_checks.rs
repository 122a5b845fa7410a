//! What must hold for the image and the cluster of the compose file, whether Docker or runc runs them.

use std::process::Output;

use evenkeel_harness::wait_until;
use serde_json::Value;

use super::tools::static_binary;

/// What the image may hold besides the binary, whose size depends on how it was built.
const EXTRA_BYTES_MAX: u64 = 1 << 20;
pub const SERVICES: [&str; 4] = ["broker-0", "broker-1", "broker-2", "gateway"];
const WRITES_PER_STEP: usize = 10;
const LIVENESS_URL: &str = "http://127.0.0.1:9600/actuator/health/liveness";
pub const READINESS_URL: &str = "http://127.0.0.1:9600/actuator/health/readiness";

/// Checks the image's defaults for containers, and its unpacked size.
pub fn check_image(config: &Value, bytes: u64) {
    let binary = std::fs::metadata(static_binary()).unwrap().len();
    assert!(bytes < binary + EXTRA_BYTES_MAX, "{bytes}, of which the binary takes {binary}");
    assert_eq!(config["User"], "65532:65532");
    assert_eq!(config["StopSignal"], "SIGTERM");
    assert_eq!(config["Healthcheck"]["Test"], serde_json::json!(["CMD", "/evenkeel", "probe", "http"]));
    // Engines kill unhealthy containers, so the check must ask for liveness.
    let asked = config["Env"].as_array().unwrap().iter().filter_map(Value::as_str);
    let asked: Vec<&str> =
        asked.filter_map(|variable| variable.strip_prefix("EVENKEEL_PROBE_URL=")).collect();
    assert_eq!(asked, [LIVENESS_URL]);
    for label in ["title", "description", "licenses", "version", "revision", "created"] {
        let label = format!("org.opencontainers.image.{label}");
        assert!(config["Labels"][&label].as_str().is_some_and(|text| !text.is_empty()), "{label}");
    }
}

/// The running services of a compose file.
pub trait Services {
    /// Runs the binary in a service's container.
    fn evenkeel(&self, service: &str, args: &[&str]) -> Output;
    /// The result of the service's health check.
    fn health(&self, service: &str) -> Result<(), String>;
    fn disconnect(&self, service: &str);
    fn connect(&self, service: &str);
    async fn kill(&mut self, service: &str);
    fn start(&mut self, service: &str);
    /// Stops the service gracefully, and starts it again.
    async fn restart(&mut self, service: &str);
    /// A broker as the API reports it on its published port.
    async fn broker(&self, node: usize) -> Result<Value, String>;

    async fn wait_until_healthy(&self, services: &[&str]) {
        for service in services {
            wait_until(&format!("{service} to be healthy"), async || self.health(service)).await;
        }
    }

    /// Writes through the gateway; every write must succeed, whatever was done to a broker.
    fn write(&self, step: &str) {
        for index in 0..WRITES_PER_STEP {
            let written = self.evenkeel("gateway", &["put", &format!("{step}-{index}"), step]);
            assert!(written.status.success(), "{step}-{index}: {written:?}");
        }
    }

    fn check(&self, step: &str) {
        for index in 0..WRITES_PER_STEP {
            let read = self.evenkeel("gateway", &["get", &format!("{step}-{index}")]);
            let value = String::from_utf8_lossy(&read.stdout).into_owned();
            assert!(read.status.success() && value.trim_end() == step, "{step}-{index}: {read:?}");
        }
    }
}

/// Cuts off one broker of `compose.yml`, kills the second and restarts the third. No write may fail or be lost.
pub async fn survive_a_cut_and_a_kill(project: &mut impl Services) {
    project.wait_until_healthy(&SERVICES).await;
    project.write("healthy");

    project.disconnect("broker-1");
    project.write("cut");
    // It has no quorum but is alive, so nobody may restart it for that.
    let alive = project.evenkeel("broker-1", &["probe", "http"]);
    assert!(alive.status.success(), "{alive:?}");
    wait_until("broker-1 not to be ready", async || {
        let ready = project.evenkeel("broker-1", &["probe", "http", READINESS_URL]);
        if ready.status.code() == Some(10) { Ok(()) } else { Err(format!("{ready:?}")) }
    })
    .await;
    project.connect("broker-1");
    project.wait_until_healthy(&["broker-1"]).await;

    project.kill("broker-0").await;
    project.write("killed");
    project.start("broker-0");
    project.wait_until_healthy(&SERVICES).await;

    let waiting = ["--api", "http://gateway:8080", "pre-stop", "--broker", "2"];
    let waited = project.evenkeel("broker-2", &waiting);
    let reported = String::from_utf8_lossy(&waited.stderr);
    assert!(waited.status.success() && reported.contains("broker 2 is safe to restart"), "{waited:?}");
    project.restart("broker-2").await;
    project.wait_until_healthy(&SERVICES).await;
    // What it led has other leaders, and does not come back by itself.
    wait_until("broker 2 to be back and lead nothing", async || {
        let broker = project.broker(2).await?;
        let is_back = broker["reachable"] == true && broker["leaders"] == 0;
        if is_back { Ok(()) } else { Err(broker.to_string()) }
    })
    .await;
    let rebalanced = project.evenkeel("gateway", &["rebalance"]);
    assert!(rebalanced.status.success(), "{rebalanced:?}");
    for step in ["healthy", "cut", "killed"] {
        project.check(step);
    }
}
