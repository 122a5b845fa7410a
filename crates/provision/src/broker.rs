//! What a deployment knows of a broker's settings. The caller reads and checks them, so this crate depends on neither
//! the broker nor the gateway, and compiles beside them.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Default of `cluster.partitions`.
pub const PARTITIONS: u32 = 12;
/// Default of `cluster.replication_factor`.
pub const REPLICATION_FACTOR: u32 = 3;

/// The ports on which a broker's process listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ports {
    pub broker: u16,
    pub monitoring: u16,
    pub gateway: u16,
    pub api: u16,
    /// Whether the process runs a gateway. Otherwise it opens neither `gateway` nor `api`.
    pub has_gateway: bool,
}

impl Ports {
    /// The ports of an installed broker whose settings change none.
    pub const DEFAULT: Self =
        Self { broker: 26_501, monitoring: 9600, gateway: 26_500, api: 8080, has_gateway: true };

    /// The address of the gateway on this host, without the port if that is the default.
    pub fn gateway_at(&self, host: &str) -> String {
        if self.gateway == Self::DEFAULT.gateway {
            host.to_owned()
        } else {
            format!("{host}:{}", self.gateway)
        }
    }

    /// Each open port, with the key that sets it.
    pub fn open(&self) -> Vec<(&'static str, u16)> {
        let mut ports = vec![("network.port", self.broker), ("network.monitoring_port", self.monitoring)];
        if self.has_gateway {
            ports.extend([("gateway.port", self.gateway), ("gateway.api_port", self.api)]);
        }
        ports
    }
}

/// Where a broker's process listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listeners {
    /// `network.host`, without the brackets of an IPv6 address.
    pub host: String,
    pub ports: Ports,
}

impl Default for Listeners {
    fn default() -> Self {
        Self { host: "0.0.0.0".into(), ports: Ports::DEFAULT }
    }
}

/// The settings on which a deployment decides.
#[derive(Clone, Debug)]
pub struct Settings {
    pub cluster_id: String,
    pub node_id: u64,
    /// How many brokers `cluster.brokers` names.
    pub founders: usize,
    pub partitions: u32,
    pub replication_factor: u32,
    pub listeners: Listeners,
    pub data_directory: String,
    pub free_bytes_min: u64,
    /// The directories to which exporters write.
    pub export_directories: Vec<String>,
    pub heartbeat_interval: Duration,
    pub lease: Duration,
}

/// How far settings are checked. Each level includes those before it.
#[derive(Clone, Copy, Debug)]
pub enum Check {
    /// Every key is known, and its value has the right type.
    Keys,
    /// The values are valid together.
    Values,
    /// The certificates and tokens that they name can be used.
    Files,
}

/// Reads settings as the broker does. An error is a message for the operator.
pub trait SettingsReader {
    /// Reads a file, with these environment variables over it.
    fn load(&self, file: &Path, variables: &[(String, String)], check: Check) -> Result<Settings, String>;

    /// Reads TOML that `evenkeel init` has written.
    fn parse(&self, text: &str) -> Result<Settings, String>;
}

/// The reader that the commands of this crate are given.
pub type Reader = &'static dyn SettingsReader;
