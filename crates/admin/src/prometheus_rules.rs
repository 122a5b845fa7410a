//! The Prometheus rules of `dashboards/rules`, which `init` and `dev` write beside their scrape configurations.

/// The alerts.
pub static ALERTS: &str = include_str!("../../../dashboards/rules/alerts.yml");
/// The recording rules, which the alerts and the dashboard need.
pub static RECORDING: &str = include_str!("../../../dashboards/rules/recording.yml");
