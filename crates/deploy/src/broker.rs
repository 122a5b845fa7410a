//! What a deployment knows of a broker's settings. The caller reads and checks them, so this crate depends on neither
//! the broker nor the gateway, and compiles beside them.

use std::path::Path;
use std::time::Duration;

/// Default of `network.port`.
pub const PORT: u16 = 26_501;
/// Default of `network.monitoring_port`.
pub const MONITORING_PORT: u16 = 9600;
/// Default of `cluster.partitions`.
pub const PARTITIONS: u32 = 12;
/// Default of `cluster.replication_factor`.
pub const REPLICATION_FACTOR: u32 = 3;

/// The settings on which a deployment decides.
#[derive(Clone, Debug)]
pub struct Settings {
    pub cluster_id: String,
    pub node_id: u64,
    /// How many brokers `cluster.brokers` names.
    pub founders: usize,
    pub partitions: u32,
    pub replication_factor: u32,
    pub host: String,
    pub port: u16,
    pub data_directory: String,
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
