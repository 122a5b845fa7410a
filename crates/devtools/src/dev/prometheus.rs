//! The scrape configuration of a development cluster.

use std::path::PathBuf;

use anyhow::Context;
use evenkeel_admin::atomic_file::{self, Mode};
use evenkeel_admin::prometheus_rules::{ALERTS, RECORDING};

use crate::local_cluster::Plan;

const DIRECTORY: &str = "prometheus";
const CONFIGURATION_FILE: &str = "prometheus.yml";

/// The targets have files of their own, because Prometheus rereads those when a broker is added. It finds relative paths
/// beside this file.
const CONFIGURATION: &str = "\
# Written by `evenkeel dev` at each start.
global:
  scrape_interval: 1s
  evaluation_interval: 5s
rule_files: [recording.yml, alerts.yml]
scrape_configs:
  - job_name: evenkeel-broker
    file_sd_configs: [{ files: [brokers.yml] }]
  - job_name: evenkeel-gateway
    file_sd_configs: [{ files: [gateways.yml] }]
";

pub fn configuration_file(plan: &Plan) -> PathBuf {
    plan.data_dir.join(DIRECTORY).join(CONFIGURATION_FILE)
}

/// Writes the configuration, the rules and the targets.
pub fn write(plan: &Plan) -> anyhow::Result<()> {
    let brokers = plan.ports.brokers.iter().enumerate();
    let brokers: String = brokers.map(|(node, (_, port))| target(&format!("broker-{node}"), *port)).collect();
    let files = [
        (CONFIGURATION_FILE, CONFIGURATION),
        ("recording.yml", RECORDING),
        ("alerts.yml", ALERTS),
        ("brokers.yml", &brokers),
        ("gateways.yml", &target("gateway-0", plan.ports.monitoring)),
    ];
    let directory = plan.data_dir.join(DIRECTORY);
    let written = std::fs::create_dir_all(&directory).and_then(|()| {
        files.iter().try_for_each(|(name, text)| {
            atomic_file::replace(&directory.join(name), text.as_bytes(), Mode::Masked(0o666))
        })
    });
    written.with_context(|| format!("cannot write Prometheus's configuration to {}", directory.display()))
}

/// With the labels that the dashboard's variables offer.
fn target(pod: &str, port: u16) -> String {
    format!(
        "- targets: [\"127.0.0.1:{port}\"]\n  labels: {{ cluster: dev, namespace: default, pod: {pod} }}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_cluster::Ports;

    #[test]
    fn an_added_broker_becomes_a_target() {
        let directory = tempfile::tempdir().unwrap();
        let ports = Ports { gateway: 1, api: 2, monitoring: 3, brokers: vec![(10, 20)] };
        let mut plan = Plan::new(1, 1, directory.path().to_owned(), ports);
        write(&plan).unwrap();
        plan.ports.brokers.push((11, 21));
        write(&plan).unwrap();
        let read = |name| std::fs::read_to_string(configuration_file(&plan).with_file_name(name)).unwrap();
        assert_eq!(read("brokers.yml"), target("broker-0", 20) + &target("broker-1", 21));
        assert!(read("gateways.yml").contains("\"127.0.0.1:3\""));
    }
}
