//! A gateway's settings. `help` has their descriptions, and `validate` refuses values that cannot work.
//!
//! Limits are signed here so that a negative one reaches [`Options::validate`] and gets an error that names
//! the key and the remedy, instead of a parser's complaint about types.

mod help;
mod rebalance;
mod validate;

use std::collections::BTreeMap;
use std::time::Duration;

pub use evenkeel_cluster::topology::Contact;
use evenkeel_protocol::{NodeId, parse_broker};
use evenkeel_server::http::HostNames;
use evenkeel_server::traces::TracesOptions;
pub use evenkeel_transport::OptionsError;
use evenkeel_transport::{AuthOptions, Checked, ClusterRole, Security, TlsOptions};
use serde::{Deserialize, Serialize};

use self::rebalance::Automatic;
pub use self::rebalance::RebalanceOptions;
pub use self::validate::WRITE_BYTES_MAX;

/// Headroom in a message besides the payload. It also admits requests that slightly exceed a limit, so that
/// they get our error with its details and not the transport's.
const MESSAGE_BYTES_MARGIN: usize = 12 << 20;

/// All settings of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Where the brokers are.
    pub cluster: ClusterOptions,
    /// Where the gateway listens.
    pub network: NetworkOptions,
    /// Certificates of this gateway and of those that it trusts.
    pub tls: TlsOptions,
    /// Who may call.
    pub auth: AuthOptions,
    /// How writes wait while a partition changes leader.
    pub routing: RoutingOptions,
    /// What a request may carry.
    pub limits: LimitOptions,
    /// Automatic rebalancing.
    pub rebalance: RebalanceOptions,
    /// Where spans of traced requests are sent, and which requests are traced.
    pub traces: SampledTracesOptions,
}

/// Where the brokers are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterOptions {
    /// Some brokers as `NODE_ID=HOST:PORT`, with their gRPC ports. The others are discovered.
    pub brokers: Vec<String>,
    /// The UUID of the only cluster to serve; empty for any.
    pub uuid: String,
}

/// Where the gateway listens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkOptions {
    /// Address or name of the interface that all three listeners bind to.
    pub host: String,
    /// Other names of the HTTP ports, as browsers see them: those of a proxy.
    pub host_names: Vec<String>,
    /// gRPC.
    pub port: u16,
    /// HTTP API.
    pub api_port: u16,
    /// Monitoring and actuator.
    pub monitoring_port: u16,
    /// Whether others may reach it without TLS or authentication.
    pub insecure: bool,
    /// How long it goes on serving after it was asked to stop, while it reports that it is not ready.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub leave_delay: Duration,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            host: "127.0.0.1".into(),
            host_names: Vec::new(),
            port: 26500,
            api_port: 8080,
            monitoring_port: 9600,
            insecure: false,
            leave_delay: Duration::ZERO,
        }
    }
}

impl NetworkOptions {
    /// Names by which callers may address the HTTP ports.
    pub(crate) fn names(&self) -> Result<HostNames, OptionsError> {
        HostNames::new(&self.host, &self.host_names)
    }
}

/// How requests wait while a partition changes leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoutingOptions {
    /// How long a request may wait for a leader or a response before the client gets an error.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub park_timeout: Duration,
    /// Whether calls go through another broker while their own cannot be reached.
    pub relay: bool,
    /// Most bytes of writes that may be parked at once.
    pub parked_bytes_max: i64,
    /// Most calls (other than watches) in flight at once, and as many writes of all streams together.
    pub in_flight_max: i64,
    /// Whether a cluster that this gateway sees bootstrap serves no record until it is restored.
    pub await_restore: bool,
}

impl Default for RoutingOptions {
    fn default() -> Self {
        Self {
            park_timeout: Duration::from_secs(10),
            relay: true,
            parked_bytes_max: 64 << 20,
            in_flight_max: 4_096,
            await_restore: false,
        }
    }
}

/// What a request may carry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitOptions {
    /// Longest key.
    pub key_bytes_max: i64,
    /// Longest value.
    pub value_bytes_max: i64,
    /// Keys and values of one batch together.
    pub batch_bytes_max: i64,
    /// Most watches open at once.
    pub watchers_max: i64,
    /// How long a watcher may leave waiting changes unread before its watch is ended.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub slow_watcher_timeout: Duration,
    /// Most connections open at once, for gRPC and for the HTTP API each.
    pub connections_max: i64,
    /// Memory that the process may use; 0 for what the system allows.
    pub memory_bytes_max: i64,
    /// Threads that serve records, and the same number for the control plane; 0 for one per processor.
    pub threads: i64,
}

impl Default for LimitOptions {
    fn default() -> Self {
        Self {
            key_bytes_max: 1024,
            value_bytes_max: 1_048_576,
            batch_bytes_max: 4_194_304,
            watchers_max: 10_000,
            slow_watcher_timeout: Duration::from_secs(10),
            connections_max: 16_384,
            memory_bytes_max: 0,
            threads: 0,
        }
    }
}

/// Traces, for a process in which they begin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SampledTracesOptions {
    /// `http://HOST:PORT` of a collector's OTLP port for gRPC. Empty for no traces.
    pub endpoint: String,
    /// Which share to trace of the requests that bring no trace of their own.
    pub sample_ratio: f64,
}

impl Default for SampledTracesOptions {
    fn default() -> Self {
        Self { endpoint: String::new(), sample_ratio: 0.01 }
    }
}

impl SampledTracesOptions {
    pub(crate) fn destination(&self) -> TracesOptions {
        TracesOptions { endpoint: self.endpoint.clone() }
    }
}

/// Checked limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest key.
    pub key_bytes_max: usize,
    /// Longest value.
    pub value_bytes_max: usize,
    /// Keys and values of one batch together.
    pub batch_bytes_max: usize,
}

impl Options {
    /// TLS and authentication, checked.
    ///
    /// # Errors
    /// The first setting that cannot work.
    pub fn security(&self) -> Result<Checked, OptionsError> {
        let security = evenkeel_transport::check(&self.tls, &self.auth)?;
        security.check_exposure(&self.network.host, self.network.insecure)?;
        Ok(security)
    }

    /// Reads the files of certificates, keys and tokens.
    ///
    /// # Errors
    /// The first file that cannot be used.
    pub fn read_files(&self) -> Result<Security, OptionsError> {
        Security::load(self.security()?, ClusterRole::Gateway)
    }

    /// A setting that has no effect given the others, and what to do about it. Not a reason to refuse to
    /// start.
    #[must_use]
    pub fn without_effect(&self) -> Option<OptionsError> {
        let RebalanceOptions { automatic, schedule, .. } = &self.rebalance;
        let is_unused = !schedule.is_empty() && *automatic != Automatic::Scheduled;
        let remedy = "set rebalance.automatic = \"scheduled\", or remove it";
        is_unused.then(|| refuse("rebalance.schedule", format!("{schedule:?}"), "has no effect", remedy))
    }

    /// The memory that the process may use, if that is configured.
    pub(crate) fn memory_bytes_max(&self) -> Option<u64> {
        u64::try_from(self.limits.memory_bytes_max).ok().filter(|given| *given > 0)
    }

    /// The largest message that clients may send.
    pub(crate) fn message_bytes_max(&self) -> usize {
        bound(self.limits.batch_bytes_max) + bound(self.limits.key_bytes_max) + MESSAGE_BYTES_MARGIN
    }

    /// The contact points, parsed, in order of node id.
    ///
    /// # Errors
    /// If there is none, one is malformed, or a node id or an address is given twice.
    pub fn contacts(&self) -> Result<Vec<Contact>, OptionsError> {
        const KEY: &str = "cluster.brokers";
        const SHAPE: &str = "write each broker as NODE_ID=HOST:PORT, such as 0=127.0.0.1:26501";
        let mut by_node: BTreeMap<NodeId, Contact> = BTreeMap::new();
        for text in &self.cluster.brokers {
            let Some((node, host, port)) = parse_broker(text) else {
                return Err(refuse(KEY, format!("\"{text}\""), "is not a contact point", SHAPE));
            };
            let contact = Contact { node, host, port };
            if let Some(other) = by_node
                .values()
                .find(|c| c.node == contact.node || (&c.host, c.port) == (&contact.host, contact.port))
            {
                let problem = format!("repeats \"{}={}:{}\"", other.node, other.host, other.port);
                let remedy = "name every broker once, with its own address";
                return Err(refuse(KEY, format!("\"{text}\""), problem, remedy));
            }
            by_node.insert(contact.node, contact);
        }
        if by_node.is_empty() {
            return Err(refuse(KEY, "[]", "names no broker", SHAPE));
        }
        Ok(by_node.into_values().collect())
    }

    pub(crate) fn request_limits(&self) -> Limits {
        Limits {
            key_bytes_max: bound(self.limits.key_bytes_max),
            value_bytes_max: bound(self.limits.value_bytes_max),
            batch_bytes_max: bound(self.limits.batch_bytes_max),
        }
    }
}

/// A validated limit as a size; at least 1.
pub(crate) fn bound(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(1).max(1)
}

fn refuse(
    key: &'static str,
    value: impl ToString,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> OptionsError {
    OptionsError { key, value: value.to_string(), problem: problem.into(), remedy: remedy.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut Options)) -> Result<(), OptionsError> {
        let mut options = Options::default();
        options.cluster.brokers = vec!["0=127.0.0.1:26501".into()];
        change(&mut options);
        options.validate()
    }

    #[test]
    fn every_bad_setting_is_named_with_its_value_and_remedy() {
        type Change = fn(&mut Options);
        let table: [(&str, Change); 27] = [
            ("cluster.brokers = []: names no broker", |o| o.cluster.brokers.clear()),
            ("cluster.brokers = \"0:1\": is not a contact", |o| o.cluster.brokers = vec!["0:1".into()]),
            ("cluster.brokers = \"0=::1:5\": is not a contact", |o| {
                o.cluster.brokers = vec!["0=::1:5".into()]
            }),
            ("cluster.brokers = \"0=b:2\": repeats \"0=a:1\"", |o| {
                o.cluster.brokers = vec!["0=a:1".into(), "0=b:2".into()];
            }),
            ("network.api_port = 26500: is also network.port", |o| o.network.api_port = 26500),
            ("network.host = \"\": is empty", |o| o.network.host.clear()),
            ("network.host_names = \"http://a\": is not a host's name", |o| {
                o.network.host_names = vec!["http://a".into()];
            }),
            ("network.host = \"0.0.0.0\": would serve other machines without TLS; set tls.", |o| {
                o.network.host = "0.0.0.0".into();
            }),
            ("tls.certificate_file = \"\": is missing while tls.ca_file is set", |o| {
                o.tls.ca_file = "ca.crt".into();
            }),
            ("network.leave_delay = 6m: is longer", |o| {
                o.network.leave_delay = Duration::from_secs(360);
            }),
            ("routing.park_timeout = 0s: is not", |o| o.routing.park_timeout = Duration::ZERO),
            ("routing.parked_bytes_max = -1: is out of range; set 1 to", |o| o.routing.parked_bytes_max = -1),
            ("limits.key_bytes_max = 0: is out of range; set 1 to 32768", |o| o.limits.key_bytes_max = 0),
            ("limits.watchers_max = -7: is out of range", |o| o.limits.watchers_max = -7),
            ("limits.connections_max = 0: is out of range", |o| o.limits.connections_max = 0),
            ("limits.memory_bytes_max = 1000: is less than the largest requests need; set ", |o| {
                o.limits.memory_bytes_max = 1000;
            }),
            ("limits.slow_watcher_timeout = 0s: is not", |o| o.limits.slow_watcher_timeout = Duration::ZERO),
            ("rebalance.schedule = \"\": is no cron expression", |o| {
                o.rebalance.automatic = Automatic::Scheduled
            }),
            ("rebalance.schedule = \"61 * * * *\": is no cron expression", |o| {
                o.rebalance.schedule = "61 * * * *".into()
            }),
            ("rebalance.schedule = \"0 0 3 * * * 2020\": is no cron expression", |o| {
                o.rebalance.schedule = "0 0 3 * * * 2020".into()
            }),
            ("rebalance.schedule = \"0 3 31 2 *\": is a time that never comes", |o| {
                o.rebalance.schedule = "0 3 31 2 *".into()
            }),
            ("rebalance.idle_bytes_per_s = 0: is a rate", |o| o.rebalance.idle_bytes_per_s = 0),
            ("rebalance.interval = 1ms: is out of range; set 1s to 7days", |o| {
                o.rebalance.interval = Duration::from_millis(1)
            }),
            ("rebalance.transfer_attempts_max = 0: is out of range; set 1 to 100", |o| {
                o.rebalance.transfer_attempts_max = 0
            }),
            ("rebalance.replication_timeout = 0s: is out of range; set 1ms to 1day", |o| {
                o.rebalance.replication_timeout = Duration::ZERO
            }),
            ("rebalance.leader_wait_timeout = 2days: is out of range; set 1ms to 1day", |o| {
                o.rebalance.leader_wait_timeout = Duration::from_secs(2 * 86_400)
            }),
            ("limits.batch_bytes_max = 9: is less than limits.value_bytes_max", |o| {
                o.limits.batch_bytes_max = 9
            }),
        ];
        for (expected, change) in table {
            let error = with(change).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(with(|_| ()), Ok(()));
    }

    #[test]
    fn an_unused_schedule_is_reported() {
        let mut options = Options::default();
        assert_eq!(options.without_effect(), None);
        options.rebalance.schedule = "0 3 * * *".into();
        let message = options.without_effect().unwrap().to_string();
        assert!(message.starts_with("rebalance.schedule = \"0 3 * * *\": has no effect; set"), "{message}");
        options.rebalance.automatic = Automatic::Scheduled;
        assert_eq!(options.without_effect(), None);
    }

    #[test]
    fn every_key_is_documented() {
        evenkeel_settings::check_docs::<Options>().unwrap();
    }

    #[test]
    fn the_documented_file_parses_and_an_unknown_key_does_not() {
        let text = "[cluster]\nbrokers = [\"0=a:1\", \"1=[::1]:2\"]\n[routing]\npark_timeout = \"3s\"\n";
        let options: Options = toml::from_str(text).unwrap();
        assert_eq!(options.routing.park_timeout, Duration::from_secs(3));
        assert_eq!(options.contacts().unwrap()[1].host, "[::1]");
        assert!(toml::from_str::<Options>("[routing]\nparking = 1\n").is_err());
    }
}
