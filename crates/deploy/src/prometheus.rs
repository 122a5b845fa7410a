//! The scrape configuration of a folder's cluster.

use crate::broker;
use crate::inventory::Inventory;

/// Prometheus finds relative paths beside the file.
pub fn configuration(inventory: &Inventory) -> String {
    let (name, port) = (&inventory.name, broker::MONITORING_PORT);
    let target = |(node, host)| {
        format!(
            "      - targets: [\"{host}:{port}\"]\n        labels: {{ cluster: \"{name}\", namespace: default, pod: broker-{node} }}\n"
        )
    };
    let targets: String = inventory.members().map(target).collect();
    format!(
        r#"# Derived from ../cluster.toml, and rewritten with it.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [recording.yml, alerts.yml]
alerting:
  alertmanagers:
    - static_configs: [{{ targets: ["localhost:9093"] }}]
scrape_configs:
  - job_name: evenkeel-broker
    scheme: https
    tls_config: {{ ca_file: ca.crt }}
    authorization: {{ credentials_file: prometheus.token }}
    static_configs:
{targets}"#
    )
}
