//! Files of this release that a deployment installs.

/// The broker's systemd unit.
pub static BROKER_UNIT: &str = include_str!("../../../deploy/evenkeel-broker.service");
