//! The image, and the cluster of the compose file, on a real Docker engine.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Output};

use evenkeel_harness::{http, require, wait_until};
use http::Method;
use serde_json::Value;

use super::tools::{answers, at_root, command, output, run, static_binary};

/// What the image may hold besides the binary, whose size depends on how it was built.
const EXTRA_BYTES_MAX: u64 = 1 << 20;
const SERVICES: [&str; 4] = ["broker-0", "broker-1", "broker-2", "gateway"];
const WRITES_PER_STEP: usize = 10;
const LIVENESS_URL: &str = "http://127.0.0.1:9600/actuator/health/liveness";
const READINESS_URL: &str = "http://127.0.0.1:9600/actuator/health/readiness";

/// `docker compose`, or the program that came before it.
fn compose_program() -> Vec<&'static str> {
    let known: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
    let found = known.into_iter().find(|words| {
        let args: Vec<&str> = words[1..].iter().copied().chain(["version"]).collect();
        answers(words[0], &args)
    });
    found.expect("this test needs Compose: install Debian's package `docker-compose`").to_vec()
}

fn docker<const N: usize>(args: [&str; N]) -> Command {
    command("docker", args)
}

fn inspect(kind: &str, what: &str) -> Value {
    let text = run(&mut docker([kind, "inspect", what]));
    serde_json::from_str::<Value>(&text).unwrap()[0].clone()
}

/// An image for this test alone. Dropping it removes it.
struct Image {
    tag: String,
}

impl Image {
    fn build() -> Self {
        assert!(
            answers("docker", &["version"]),
            "this test needs a Docker engine that answers `docker version`"
        );
        require("readelf", "binutils");
        let binary = static_binary();
        let tag = format!("evenkeel-test:{}-{}", std::process::id(), rand::random::<u32>());
        let mut build = command(at_root("deploy/image/build.sh"), [binary.as_os_str()]);
        assert_eq!(run(build.arg(&tag)).trim(), tag);
        Self { tag }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // The image may still be in use by something that could not be removed, which was reported.
        let _ = output(&mut docker(["image", "rm", "--force", &self.tag]));
    }
}

#[test]
#[ignore = "needs a Docker engine, readelf and the static binary"]
fn the_image_is_small_and_not_root() {
    let image = Image::build();
    let shown = inspect("image", &image.tag);
    let bytes = shown["Size"].as_u64().unwrap();
    let binary = std::fs::metadata(static_binary()).unwrap().len();
    assert!(bytes < binary + EXTRA_BYTES_MAX, "{bytes}, of which the binary takes {binary}");
    let config = &shown["Config"];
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
    let mut version = docker(["run", "--rm", "--read-only", "--network=none", &image.tag, "--version"]);
    assert!(run(&mut version).starts_with("evenkeel "));
}

/// The cluster part of the compose file, as a project of its own. Dropping it removes the containers, the
/// network and the volumes.
struct Project {
    compose: Vec<&'static str>,
    name: String,
    image: String,
    /// By service; a container keeps its id when it is started again.
    containers: BTreeMap<&'static str, String>,
}

impl Project {
    fn up(compose: Vec<&'static str>, image: &Image) -> Self {
        // Processes in different containers of one engine may have the same id.
        let name = format!("evenkeel-test-{}-{}", std::process::id(), rand::random::<u32>());
        let mut project = Self { compose, name, image: image.tag.clone(), containers: BTreeMap::new() };
        run(project.compose(&["up", "--detach"]).args(SERVICES));
        for service in SERVICES {
            let id = run(&mut project.compose(&["ps", "--quiet", service]));
            assert!(!id.trim().is_empty(), "{service} has no container");
            project.containers.insert(service, id.trim().to_owned());
        }
        project
    }

    fn compose(&self, args: &[&str]) -> Command {
        let mut compose = command(self.compose[0], &self.compose[1..]);
        compose.args(["--project-name", &self.name, "--file"]).arg(at_root("deploy/compose/compose.yml"));
        // Lets the system choose the ports.
        compose
            .env("EVENKEEL_IMAGE", &self.image)
            .env("EVENKEEL_GRPC_PORT", "0")
            .env("EVENKEEL_HTTP_PORT", "0")
            .env("EVENKEEL_MONITORING_PORT", "0");
        compose.args(args);
        compose
    }

    fn container(&self, service: &str) -> String {
        self.containers[service].clone()
    }

    fn network(&self) -> String {
        format!("{}_cluster", self.name)
    }

    /// Runs the binary in a service's container.
    fn evenkeel(&self, service: &str, args: &[&str]) -> Output {
        let mut exec = docker(["exec", &self.container(service), "/evenkeel"]);
        output(exec.args(args))
    }

    async fn wait_until_healthy(&self, services: &[&str]) {
        for service in services {
            wait_until(&format!("{service} to be healthy"), async || {
                let state = inspect("container", &self.container(service))["State"].clone();
                if state["Health"]["Status"] == "healthy" { Ok(()) } else { Err(state.to_string()) }
            })
            .await;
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

    /// A broker as the API reports it.
    async fn broker(&self, node: usize) -> Result<Value, String> {
        let address = run(&mut self.compose(&["port", "gateway", "8080"]));
        let response = http(Method::GET, &format!("http://{}/cluster/v2/brokers", address.trim())).await?;
        Ok(response.json()["brokers"][node].clone())
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = output(&mut self.compose(&["logs", "--tail", "40"]));
            let _ = std::io::stderr().write_all(&logs.stdout);
        }
        let down = output(&mut self.compose(&["down", "--volumes", "--timeout", "1"]));
        if !down.status.success() {
            let _ = std::io::stderr().write_all(&down.stderr);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Docker engine, Compose, readelf and the static binary"]
async fn the_compose_cluster_survives_a_network_cut_and_a_kill() {
    let compose = compose_program();
    let image = Image::build();
    let project = Project::up(compose, &image);
    project.wait_until_healthy(&SERVICES).await;
    project.write("healthy");

    let cut = project.container("broker-1");
    run(&mut docker(["network", "disconnect", &project.network(), &cut]));
    project.write("cut");
    // It has no quorum but is alive, so nobody may restart it for that.
    let alive = project.evenkeel("broker-1", &["probe", "http"]);
    assert!(alive.status.success(), "{alive:?}");
    wait_until("broker-1 not to be ready", async || {
        let ready = project.evenkeel("broker-1", &["probe", "http", READINESS_URL]);
        if ready.status.code() == Some(10) { Ok(()) } else { Err(format!("{ready:?}")) }
    })
    .await;
    run(&mut docker(["network", "connect", "--alias", "broker-1", &project.network(), &cut]));
    project.wait_until_healthy(&["broker-1"]).await;

    run(&mut docker(["kill", &project.container("broker-0")]));
    project.write("killed");
    run(&mut project.compose(&["start", "broker-0"]));
    project.wait_until_healthy(&SERVICES).await;

    let waiting = ["--api", "http://gateway:8080", "pre-stop", "--broker", "2"];
    let waited = project.evenkeel("broker-2", &waiting);
    let reported = String::from_utf8_lossy(&waited.stderr);
    assert!(waited.status.success() && reported.contains("broker 2 is safe to restart"), "{waited:?}");
    run(&mut project.compose(&["restart", "broker-2"]));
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
