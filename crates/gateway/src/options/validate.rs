//! Refuses settings that cannot work.

use std::time::Duration;

use evenkeel_protocol::ClusterUuid;
use evenkeel_settings::THREADS_MAX;

use super::{Options, OptionsError, refuse};
use crate::memory::Memory;

/// Longest time between being asked to stop and starting to.
const LEAVE_DELAY_MAX: Duration = Duration::from_secs(300);
/// Longest time that a write may be parked. Beyond that, a client would have given up long ago.
const PARK_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Longest time that a slow watcher may hold what waits for it.
const SLOW_WATCHER_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Largest value or batch: brokers replicate a write in one message, with headroom for what wraps it.
pub const WRITE_BYTES_MAX: i64 = 32 << 20;

impl Options {
    /// Refuses settings that cannot work.
    ///
    /// # Errors
    /// The first setting that cannot work, with its value and the remedy.
    pub fn validate(&self) -> Result<(), OptionsError> {
        self.contacts()?;
        self.pinned_cluster()?;
        self.rebalance.validate()?;
        evenkeel_server::traces::check_endpoint(&self.traces.destination())?;
        evenkeel_server::traces::check_ratio(self.traces.sample_ratio)?;
        self.validate_network()?;
        self.validate_limits()
    }

    /// `cluster.uuid`.
    pub(crate) fn pinned_cluster(&self) -> Result<Option<ClusterUuid>, OptionsError> {
        let text = &self.cluster.uuid;
        ClusterUuid::from_setting(text)
            .map_err(|remedy| refuse("cluster.uuid", format!("{text:?}"), "is not a UUID", remedy))
    }

    fn validate_network(&self) -> Result<(), OptionsError> {
        let network = &self.network;
        if network.host.is_empty() {
            return Err(refuse("network.host", "\"\"", "is empty", "give an address, such as 127.0.0.1"));
        }
        network.names()?;
        self.security()?;
        let ports = [
            ("network.port", network.port),
            ("network.api_port", network.api_port),
            ("network.monitoring_port", network.monitoring_port),
        ];
        for (i, (key, port)) in ports.iter().enumerate() {
            if let Some((other, _)) = ports[..i].iter().find(|(_, earlier)| *port != 0 && earlier == port) {
                return Err(refuse(
                    key,
                    port,
                    format!("is also {other}"),
                    "give every listener its own port",
                ));
            }
        }
        if network.leave_delay > LEAVE_DELAY_MAX {
            return Err(refuse(
                "network.leave_delay",
                humantime::format_duration(network.leave_delay),
                "is longer than anybody waits for a process to end",
                format!("set at most {}", humantime::format_duration(LEAVE_DELAY_MAX)),
            ));
        }
        Ok(())
    }

    fn validate_limits(&self) -> Result<(), OptionsError> {
        let problem = "is not a time that a client waits";
        check_timeout("routing.park_timeout", self.routing.park_timeout, PARK_TIMEOUT_MAX, problem)?;
        let bounds = [
            ("routing.parked_bytes_max", self.routing.parked_bytes_max, 1, 1 << 40),
            ("routing.in_flight_max", self.routing.in_flight_max, 1, 1 << 24),
            ("limits.key_bytes_max", self.limits.key_bytes_max, 1, 1 << 15),
            ("limits.value_bytes_max", self.limits.value_bytes_max, 1, WRITE_BYTES_MAX),
            ("limits.batch_bytes_max", self.limits.batch_bytes_max, 1, WRITE_BYTES_MAX),
            ("limits.watchers_max", self.limits.watchers_max, 1, 1 << 24),
            ("limits.connections_max", self.limits.connections_max, 1, 1 << 20),
            ("limits.memory_bytes_max", self.limits.memory_bytes_max, 0, i64::MAX),
            ("limits.threads", self.limits.threads, 0, THREADS_MAX as i64),
        ];
        for (key, value, least, most) in bounds {
            if value < least || value > most {
                let remedy = format!("set {least} to {most}");
                return Err(refuse(key, value, "is out of range", remedy));
            }
        }
        let (timeout, problem) =
            (self.limits.slow_watcher_timeout, "is not a time that a slow watcher is waited for");
        check_timeout("limits.slow_watcher_timeout", timeout, SLOW_WATCHER_TIMEOUT_MAX, problem)?;
        if self.limits.batch_bytes_max < self.limits.value_bytes_max {
            return Err(refuse(
                "limits.batch_bytes_max",
                self.limits.batch_bytes_max,
                format!("is less than limits.value_bytes_max = {}", self.limits.value_bytes_max),
                "let a batch hold at least one value",
            ));
        }
        let needed = Memory::needed(self.message_bytes_max());
        if self.memory_bytes_max().is_some_and(|given| given < needed) {
            return Err(refuse(
                "limits.memory_bytes_max",
                self.limits.memory_bytes_max,
                "is less than the largest requests need",
                format!(
                    "set {needed} or more, 0 for what the system allows, or lower limits.batch_bytes_max"
                ),
            ));
        }
        Ok(())
    }
}

fn check_timeout(
    key: &'static str,
    timeout: Duration,
    max: Duration,
    problem: &str,
) -> Result<(), OptionsError> {
    if timeout.is_zero() || timeout > max {
        let remedy = format!("set more than 0 and at most {}", humantime::format_duration(max));
        return Err(refuse(key, humantime::format_duration(timeout), problem, remedy));
    }
    Ok(())
}
