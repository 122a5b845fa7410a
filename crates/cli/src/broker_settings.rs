//! The settings of `evenkeel broker`: the broker's own, and `[gateway]` for the gateway inside it.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_broker::{Options, Validated, config};
use evenkeel_gateway as gateway;
use evenkeel_server::traces::TracesOptions;
use evenkeel_settings::Settings;
use evenkeel_transport::{AuthOptions, TlsOptions};
use serde::{Deserialize, Serialize};

/// How a gateway's keys begin, and how they begin in a broker's settings. The others are the broker's own.
const EMBEDDED_KEYS: [(&str, &str); 7] = [
    ("network.port", "gateway.port"),
    ("network.api_port", "gateway.api_port"),
    ("network.leave_delay", "gateway.leave_delay"),
    ("traces.sample_ratio", "gateway.trace_sample_ratio"),
    ("routing.", "gateway.routing."),
    ("limits.", "gateway.limits."),
    ("rebalance.", "gateway.rebalance."),
];

/// The sections of [`Options`] are repeated, since serde's `flatten` would read neither units nor numbers as text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BrokerSettings {
    pub cluster: config::ClusterOptions,
    pub network: config::NetworkOptions,
    pub tls: TlsOptions,
    pub auth: AuthOptions,
    pub data: config::DataOptions,
    pub raft: config::RaftOptions,
    pub transfer: config::TransferOptions,
    pub limits: config::LimitOptions,
    pub partitioning: config::PartitioningOptions,
    pub exporters: Vec<config::exporters::ExporterOptions>,
    pub traces: TracesOptions,
    pub gateway: EmbeddedOptions,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EmbeddedOptions {
    pub enable: bool,
    pub port: u16,
    pub api_port: u16,
    #[serde(with = "evenkeel_input::serde_duration")]
    pub leave_delay: Duration,
    trace_sample_ratio: f64,
    routing: gateway::RoutingOptions,
    limits: gateway::LimitOptions,
    rebalance: gateway::RebalanceOptions,
}

impl Default for EmbeddedOptions {
    fn default() -> Self {
        let gateway::Options { network, routing, limits, rebalance, traces, .. } =
            gateway::Options::default();
        let gateway::NetworkOptions { port, api_port, leave_delay, .. } = network;
        Self {
            enable: false,
            port,
            api_port,
            leave_delay,
            trace_sample_ratio: traces.sample_ratio,
            routing,
            limits,
            rebalance,
        }
    }
}

impl Settings for BrokerSettings {
    const DOCS: &'static [(&'static str, &'static str)] = &[(
        "gateway.enable",
        "Run a gateway in this process, with the broker's host, TLS, tokens and monitoring port",
    )];
    const TABLE_LISTS: &'static [&'static str] = Options::TABLE_LISTS;

    fn docs() -> &'static [(&'static str, &'static str)] {
        static ALL: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
            let mut all = [Options::DOCS, BrokerSettings::DOCS].concat();
            for (own, embedded) in EMBEDDED_KEYS {
                let keys = gateway::Options::DOCS.iter().filter(|(key, _)| key.starts_with(own));
                all.extend(keys.map(|(key, help)| (&*key.replacen(own, embedded, 1).leak(), *help)));
            }
            all
        });
        &ALL
    }

    fn note_given(&mut self, key: &'static str) {
        self.cluster.note_given(key);
    }
}

impl BrokerSettings {
    pub fn split(self) -> (Options, EmbeddedOptions) {
        let options = Options {
            cluster: self.cluster,
            network: self.network,
            tls: self.tls,
            auth: self.auth,
            data: self.data,
            raft: self.raft,
            transfer: self.transfer,
            limits: self.limits,
            partitioning: self.partitioning,
            exporters: self.exporters,
            traces: self.traces,
        };
        (options, self.gateway)
    }

    /// The broker's options and, if it is enabled, the gateway's. Reads no files.
    pub fn validate(self) -> Result<(Options, Validated, Option<gateway::Options>), Failure> {
        let (broker, embedded) = self.split();
        let validated = broker.validate().map_err(|error| Failure::usage(error.to_string()))?;
        let gateway = embedded.enable.then(|| embedded.inside(&broker, &validated)).transpose()?;
        Ok((broker, validated, gateway))
    }

    /// Validates the settings, and the files that they name.
    pub fn check(self) -> Result<(), Failure> {
        let (broker, validated, _) = self.validate()?;
        broker.read_files(&validated).map(drop).map_err(|error| Failure::usage(error.to_string()))
    }
}

impl EmbeddedOptions {
    fn inside(self, broker: &Options, validated: &Validated) -> Result<gateway::Options, Failure> {
        let Self { enable: _, port, api_port, leave_delay, trace_sample_ratio, routing, limits, rebalance } =
            self;
        if let Some((key, port)) = [("gateway.port", port), ("gateway.api_port", api_port)]
            .into_iter()
            .find(|(_, port)| *port == broker.network.port)
        {
            return Err(Failure::usage(format!(
                "{key} = {port}: is also network.port; give every listener its own port"
            )));
        }
        let others = validated
            .brokers
            .iter()
            .filter(|(node, address)| **node != validated.node && **address != validated.address);
        let contacts = others.chain([(&validated.node, &validated.address)]);
        let brokers = contacts.map(|(node, address)| format!("{node}={address}")).collect();
        let config::NetworkOptions { host, host_names, monitoring_port, insecure, .. } =
            broker.network.clone();
        let mut options = gateway::Options {
            cluster: gateway::ClusterOptions { brokers, uuid: broker.cluster.uuid.clone() },
            network: gateway::NetworkOptions {
                host,
                host_names,
                port,
                api_port,
                monitoring_port,
                insecure,
                leave_delay,
            },
            tls: broker.tls.clone(),
            auth: broker.auth.clone(),
            routing,
            limits,
            rebalance,
            ..gateway::Options::default()
        };
        options.traces.sample_ratio = trace_sample_ratio;
        options.validate().map_err(|error| Failure::usage(with_embedded_keys(&error)))?;
        Ok(options)
    }
}

/// A gateway's error, with its keys as a broker's settings have them.
pub fn with_embedded_keys(error: &impl Display) -> String {
    EMBEDDED_KEYS.iter().fold(error.to_string(), |text, (own, embedded)| text.replace(own, embedded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_settings_are_read_back() {
        let text = evenkeel_settings::render(&BrokerSettings::default()).unwrap();
        assert_eq!(toml::from_str::<BrokerSettings>(&text).unwrap().split().0, Options::default());
    }

    #[test]
    fn errors_name_the_embedded_keys() {
        for (line, expected) in [
            ("port = 26501", "gateway.port = 26501: is also network.port"),
            ("api_port = 9600", "is also gateway.api_port"),
            ("limits.watchers_max = 0", "gateway.limits.watchers_max = 0"),
        ] {
            let text = format!("cluster.replication_factor = 1\n[gateway]\nenable = true\n{line}");
            let refused = toml::from_str::<BrokerSettings>(&text).unwrap().check().unwrap_err();
            assert!(refused.message.contains(expected), "{refused}");
        }
    }
}
