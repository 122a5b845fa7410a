//! Both compose files, without a Docker engine: Compose resolves them, and runc runs their services in the image.

use std::collections::BTreeMap;
use std::process::Output;
use std::time::Duration;

use evenkeel_harness::{slot, wait_until};
use serde_json::{Value, json};

use super::bridge::Bridge;
use super::container_checks::{READINESS_URL, SERVICES, Services, survive_a_cut_and_a_kill};
use super::runc::{Container, Image, items, stdout, strings};
use super::tools::{at_root, command, compose_program, run};

const BROKERS: [&str; 3] = ["broker-0", "broker-1", "broker-2"];
/// Transferring leaders takes at most 10 s, and closing the WAL 5 s.
const SHUTDOWN_MAX: Duration = Duration::from_secs(15);

/// The services of a file, with the default for every variable.
fn resolve(file: &str) -> Value {
    let program = compose_program();
    let mut compose = command(program[0], &program[1..]);
    compose.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME"));
    compose.arg("--file").arg(at_root(file)).args(["config", "--format", "json"]);
    let project: Value = serde_json::from_str(&run(&mut compose)).unwrap();
    assert_eq!(project["name"], "evenkeel", "{file}: the names of users' volumes begin with this");
    project["services"].clone()
}

/// Checks the keys that only an engine would apply, and refuses those that these tests would ignore.
fn check_service(name: &str, service: &Value, image: &Image) {
    let fixed = json!({
        "image": image.name,
        "entrypoint": null,
        "restart": "unless-stopped",
        "read_only": true,
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "networks": {"cluster": null},
    });
    for (key, value) in fixed.as_object().unwrap() {
        assert_eq!(&service[key], value, "{key} of {name}");
    }
    let used = ["command", "environment", "healthcheck", "ports", "stop_grace_period", "tmpfs", "volumes"];
    for key in service.as_object().unwrap().keys() {
        assert!(fixed.get(key).is_some() || used.contains(&key.as_str()), "no test covers {key} of {name}");
    }
    let grace = humantime::parse_duration(service["stop_grace_period"].as_str().unwrap()).unwrap();
    assert!(grace > SHUTDOWN_MAX, "{name} is killed after {grace:?}");
    assert_eq!(strings(&service["healthcheck"]["test"]).last(), Some(&READINESS_URL), "{name}");
}

/// The addresses behind the published ports, as `service:port`.
fn published_ports(services: &Value) -> BTreeMap<u16, String> {
    let mut targets = BTreeMap::new();
    for (name, service) in services.as_object().unwrap() {
        for port in items(&service["ports"]) {
            assert_eq!(port["host_ip"], "127.0.0.1", "{name} does not authenticate its callers");
            let published: u16 = port["published"].as_str().unwrap().parse().unwrap();
            let other = targets.insert(published, format!("{name}:{}", port["target"]));
            assert_eq!(other, None, "{name} also publishes {published}");
        }
    }
    targets
}

/// Evenkeel's services of a compose file. The containers come first, so that they are dropped first.
struct Project {
    containers: BTreeMap<&'static str, Container>,
    published: BTreeMap<u16, String>,
    bridge: Bridge,
    image: Image,
}

impl Project {
    async fn up(file: &str, names: &'static [&'static str]) -> Self {
        let services = resolve(file);
        let published = published_ports(&services);
        let image = Image::build();
        let bridge = Bridge::new(names);
        std::fs::write(image.root.join("etc/hosts"), bridge.hosts_file()).unwrap();
        let mut containers = BTreeMap::new();
        for &name in names {
            check_service(name, &services[name], &image);
            let network = bridge.namespace_path(name);
            containers.insert(name, Container::start(&image, name, &services[name], Some(&network)));
        }
        let project = Self { containers, published, bridge, image };
        project.wait_until_healthy(names).await;
        project.check_settings().await;
        project
    }

    /// Finds the wrong settings with which every service still becomes healthy.
    async fn check_settings(&self) {
        for (name, container) in &self.containers {
            assert!(!container.process.log().contains("has no effect"), "{name} has an unused setting");
            // As Prometheus does.
            self.get(&format!("{name}:9600"), "/metrics").unwrap();
        }
        self.get(&self.published[&9600], "/metrics").unwrap();
        stdout(&self.client(26500, &["put", "order-1", "paid"])).unwrap();
        for (node, name) in BROKERS.into_iter().enumerate() {
            let mut stored = std::fs::read_dir(self.image.volume(name)).unwrap();
            assert!(stored.next().is_some(), "{name} keeps its data outside its volume");
            wait_until(&format!("{name} to be reachable"), async || {
                let broker = self.broker(node).await?;
                if broker["reachable"] == true { Ok(()) } else { Err(broker.to_string()) }
            })
            .await;
        }
    }

    fn get(&self, address: &str, path: &str) -> Result<String, String> {
        stdout(&self.evenkeel("broker-1", &["probe", "http", &format!("http://{address}{path}")]))
    }

    /// Runs a command against the gateway behind a published port.
    fn client(&self, port: u16, args: &[&str]) -> Output {
        self.evenkeel("broker-1", &[&["--gateway", self.published[&port].as_str()], args].concat())
    }

    fn container(&mut self, service: &str) -> &mut Container {
        self.containers.get_mut(service).unwrap()
    }
}

impl Services for Project {
    fn evenkeel(&self, service: &str, args: &[&str]) -> Output {
        self.containers[service].evenkeel(args)
    }

    fn health(&self, service: &str) -> Result<(), String> {
        self.containers[service].health()
    }

    fn disconnect(&self, service: &str) {
        self.bridge.disconnect(service);
    }

    fn connect(&self, service: &str) {
        self.bridge.connect(service);
    }

    async fn kill(&mut self, service: &str) {
        self.container(service).kill().await;
    }

    fn start(&mut self, service: &str) {
        self.container(service).process.restart();
    }

    async fn restart(&mut self, service: &str) {
        self.container(service).stop().await;
        self.start(service);
    }

    async fn broker(&self, node: usize) -> Result<Value, String> {
        let body = self.get(&self.published[&8080], "/cluster/v2/brokers")?;
        Ok(serde_json::from_str::<Value>(&body).unwrap()["brokers"][node].clone())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, runc, iproute2, Compose 2 or newer, readelf and the static binary"]
async fn the_resolved_services_survive_a_cut_and_a_kill() {
    let _slot = slot().await;
    let mut project = Project::up("deploy/compose/compose.yml", &SERVICES).await;
    survive_a_cut_and_a_kill(&mut project).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, runc, iproute2, Compose 2 or newer, readelf and the static binary"]
async fn every_embedded_gateway_serves_its_published_port() {
    let _slot = slot().await;
    let mut project = Project::up("deploy/compose/embedded.yml", &BROKERS).await;
    stdout(&project.client(26500, &["put", "order-2", "shipped"])).unwrap();
    project.container("broker-0").stop().await;
    for port in [26510, 26520] {
        assert_eq!(stdout(&project.client(port, &["get", "order-2"])).unwrap(), "shipped");
    }
}
