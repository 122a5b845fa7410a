//! The image, and the cluster of the compose file, on a real Docker engine.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Output};

use evenkeel_harness::{http, require};
use http::Method;
use serde_json::Value;

use super::container_checks::{SERVICES, Services, check_image, survive_a_cut_and_a_kill};
use super::tools::{answers, at_root, command, compose_program, output, run, static_binary};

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
    check_image(&shown["Config"], shown["Size"].as_u64().unwrap());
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
}

impl Services for Project {
    fn evenkeel(&self, service: &str, args: &[&str]) -> Output {
        let mut exec = docker(["exec", &self.container(service), "/evenkeel"]);
        output(exec.args(args))
    }

    fn health(&self, service: &str) -> Result<(), String> {
        let state = inspect("container", &self.container(service))["State"].clone();
        if state["Health"]["Status"] == "healthy" { Ok(()) } else { Err(state.to_string()) }
    }

    fn disconnect(&self, service: &str) {
        run(&mut docker(["network", "disconnect", &self.network(), &self.container(service)]));
    }

    fn connect(&self, service: &str) {
        run(&mut docker([
            "network",
            "connect",
            "--alias",
            service,
            &self.network(),
            &self.container(service),
        ]));
    }

    async fn kill(&mut self, service: &str) {
        run(&mut docker(["kill", &self.container(service)]));
    }

    fn start(&mut self, service: &str) {
        run(&mut self.compose(&["start", service]));
    }

    async fn restart(&mut self, service: &str) {
        run(&mut self.compose(&["restart", service]));
    }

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
    let mut project = Project::up(compose, &image);
    survive_a_cut_and_a_kill(&mut project).await;
}
