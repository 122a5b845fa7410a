//! Reads a broker's settings for `init`, `deploy`, `install` and the other commands that use a cluster's folder.

use std::path::Path;

use evenkeel_provision::broker::{Check, Listeners, Ports, Settings, SettingsReader};
use evenkeel_settings::parse_toml;

use crate::broker_settings::BrokerSettings;

/// Reads settings as this release's broker does.
pub struct OwnRelease;

impl SettingsReader for OwnRelease {
    fn load(&self, file: &Path, variables: &[(String, String)], check: Check) -> Result<Settings, String> {
        let loaded: BrokerSettings =
            evenkeel_settings::load(Some(file), variables.to_vec(), &clap::ArgMatches::default())
                .map_err(|error| error.to_string())?;
        let settings = for_deployment(&loaded);
        let checked = match check {
            Check::Keys => Ok(()),
            Check::Values => loaded.validate().map(drop),
            Check::Files => loaded.check(),
        };
        checked.map(|()| settings).map_err(|failure| failure.message)
    }

    fn parse(&self, text: &str) -> Result<Settings, String> {
        parse_toml(text).map(|parsed| for_deployment(&parsed)).map_err(|error| error.problem)
    }
}

fn for_deployment(
    BrokerSettings { cluster, network, data, raft, gateway, exporters, .. }: &BrokerSettings,
) -> Settings {
    Settings {
        cluster_id: cluster.id.clone(),
        node_id: cluster.node_id,
        founders: cluster.brokers.len(),
        partitions: cluster.partitions,
        replication_factor: cluster.replication_factor,
        listeners: Listeners {
            host: network.host.trim_matches(['[', ']']).to_owned(),
            ports: Ports {
                broker: network.port,
                monitoring: network.monitoring_port,
                gateway: gateway.port,
                api: gateway.api_port,
                has_gateway: gateway.enable,
            },
        },
        export_directories: exporters
            .iter()
            .map(|exporter| exporter.directory.clone())
            .filter(|path| !path.is_empty())
            .collect(),
        data_directory: data.directory.clone(),
        free_bytes_min: data.free_bytes_min,
        heartbeat_interval: raft.heartbeat_interval,
        lease: raft.lease,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_provision::broker::{PARTITIONS, REPLICATION_FACTOR};

    use super::*;

    #[test]
    fn deployments_assume_the_brokers_defaults() {
        let defaults = for_deployment(&BrokerSettings::default());
        assert_eq!(defaults.listeners.ports, Ports { has_gateway: false, ..Ports::DEFAULT });
        assert_eq!((defaults.partitions, defaults.replication_factor), (PARTITIONS, REPLICATION_FACTOR));
    }
}
