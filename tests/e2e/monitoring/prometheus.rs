//! Prometheus and promtool, as Debian's package `prometheus` installs them.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use evenkeel_harness::{ClusterPorts, http, require, wait_until};
use http::Method;
use serde_json::Value;

use super::read;

/// Short, so that a test takes only seconds.
const SCRAPE_INTERVAL: &str = "500ms";

/// Runs promtool with this text on its standard input.
pub fn promtool(args: &[&str], input: &str) -> Output {
    require("promtool", "prometheus");
    let mut child = Command::new("promtool")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_owned();
    // promtool may write before it has read everything.
    let writer = std::thread::spawn(move || {
        // It may also end early. Its output then says why.
        let _ = stdin.write_all(input.as_bytes());
    });
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    output
}

/// A running Prometheus with our configuration. Dropping it kills it.
pub struct Prometheus {
    child: Child,
    url: String,
    log: PathBuf,
}

impl Prometheus {
    /// Starts it for the cluster with `deploy/prometheus.yml`, except for addresses and times.
    pub async fn start(folder: &Path, port: u16, cluster: &ClusterPorts) -> Self {
        let config = folder.join("prometheus.yml");
        std::fs::write(&config, configuration(cluster)).unwrap();
        let log = folder.join("prometheus.log");
        let output = std::fs::File::create(&log).unwrap();
        require("prometheus", "prometheus");
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("tsdb").display()))
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .arg("--log.level=warn")
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .unwrap();
        let prometheus = Self { child, url: format!("http://127.0.0.1:{port}"), log };
        wait_until("Prometheus to be ready", async || {
            let response = http(Method::GET, &format!("{}/-/ready", prometheus.url)).await?;
            if response.status.is_success() { Ok(()) } else { Err(response.text()) }
        })
        .await;
        prometheus
    }

    /// The result of an instant query: each sample's labels and value.
    pub async fn query(&self, query: &str) -> Result<Vec<(Value, f64)>, String> {
        let response = self.get(&format!("/api/v1/query?query={}", percent_encoded(query))).await;
        let response = response.map_err(|error| format!("{query}: {error}"))?;
        let samples = response["data"]["result"].as_array().ok_or_else(|| format!("{query}: {response}"))?;
        let value = |sample: &Value| sample["value"][1].as_str().and_then(|value| value.parse().ok());
        let sample = |sample: &Value| Some((sample["metric"].clone(), value(sample)?));
        Ok(samples.iter().filter_map(sample).collect())
    }

    /// Every rule, as Prometheus has understood it.
    pub async fn rules(&self) -> Result<Vec<Value>, String> {
        let response = self.get("/api/v1/rules").await?;
        let groups = response["data"]["groups"].as_array().cloned().unwrap_or_default();
        Ok(groups.iter().flat_map(|group| group["rules"].as_array().cloned().unwrap_or_default()).collect())
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let response = http(Method::GET, &format!("{}{path}", self.url)).await?;
        let json = response.json();
        if json["status"] == "success" { Ok(json) } else { Err(json.to_string()) }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            println!("--- prometheus\n{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Where operators put what Prometheus presents to brokers and gateways.
const CREDENTIALS: &str = "/etc/prometheus/evenkeel";

/// The configuration that operators install, with replacements. That each of them finds its place shows that
/// the file is still the same.
fn installed_configuration(replacements: &[(&str, &str)]) -> String {
    let mut text = read("deploy/prometheus.yml");
    let rules = super::at_root("dashboards/rules");
    let rules = ("- evenkeel/*.yml", &*format!("- {}/*.yml", rules.display()));
    for (from, to) in replacements.iter().chain([&rules]) {
        assert!(text.contains(from), "{from} is not in deploy/prometheus.yml");
        text = text.replace(from, to);
    }
    text
}

/// Writes that configuration, and the credentials that it names, to a directory. Returns its path.
pub fn write_installed_configuration(folder: &Path) -> PathBuf {
    for name in ["ca.crt", "prometheus.token"] {
        std::fs::write(folder.join(name), "").unwrap();
    }
    let path = folder.join("prometheus.yml");
    std::fs::write(&path, installed_configuration(&[(CREDENTIALS, folder.to_str().unwrap())])).unwrap();
    path
}

/// The configuration that operators install, for this cluster, which requires no credentials.
fn configuration(cluster: &ClusterPorts) -> String {
    let mut text = installed_configuration(&[
        ("scheme: https", "scheme: http"),
        ("    tls_config: { ca_file: /etc/prometheus/evenkeel/ca.crt }\n", ""),
        ("    authorization: { credentials_file: /etc/prometheus/evenkeel/prometheus.token }\n", ""),
        // Nobody receives a test's alerts.
        ("localhost:9093", "127.0.0.1:1"),
    ]);
    let mut replace = |from: &str, to: &str| {
        assert!(text.contains(from), "{from} is not in deploy/prometheus.yml");
        text = text.replace(from, to);
    };
    for (node, (_, monitoring)) in cluster.brokers.iter().enumerate() {
        replace(&format!("broker-{node}.example.net:9600"), &format!("127.0.0.1:{monitoring}"));
    }
    for (index, [.., monitoring]) in cluster.gateways.iter().enumerate() {
        replace(&format!("gateway-{index}.example.net:9600"), &format!("127.0.0.1:{monitoring}"));
    }
    replace("scrape_interval: 5s", &format!("scrape_interval: {SCRAPE_INTERVAL}"));
    replace("evaluation_interval: 5s", &format!("evaluation_interval: {SCRAPE_INTERVAL}"));
    text
}

fn percent_encoded(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    text.bytes()
        .map(|byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
