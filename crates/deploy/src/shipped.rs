//! Files of this release that a deployment installs.

/// Prometheus's alerting rules.
pub static ALERTS: &str = include_str!("../../../dashboards/rules/alerts.yml");
/// The recording rules on which the alerts depend.
pub static RECORDING: &str = include_str!("../../../dashboards/rules/recording.yml");
/// The broker's systemd unit.
pub static BROKER_UNIT: &str = include_str!("../../../deploy/evenkeel-broker.service");
