//! The scrape configuration of a folder's cluster.

use crate::broker::Ports;
use crate::inventory::Inventory;

/// The text of `prometheus.yml`. Its paths are relative, so that its directory can be copied anywhere.
pub fn configuration(inventory: &Inventory, ports: &[Ports]) -> String {
    let name = &inventory.name;
    let target = |(node, host): (u64, &str)| {
        let port = ports[node as usize].monitoring;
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
