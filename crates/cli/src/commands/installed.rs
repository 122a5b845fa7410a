//! `evenkeel dashboards|alerts|systemd print`: this version's files for an operator to install.

use clap::{Subcommand, ValueEnum};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::write_out;
use evenkeel_admin::prometheus_rules::{ALERTS, RECORDING};
use evenkeel_provision::shipped::BROKER_UNIT;

const DASHBOARD: &str = include_str!("../../../../dashboards/evenkeel.json");
const GATEWAY_UNIT: &str = include_str!("../../../../deploy/evenkeel-gateway.service");

#[derive(Debug, Subcommand)]
pub enum Dashboards {
    /// Print the Grafana dashboard (JSON)
    Print,
}

#[derive(Debug, Subcommand)]
pub enum Alerts {
    /// Print the Prometheus rules (YAML)
    Print {
        /// Which rules
        #[arg(value_enum, default_value_t)]
        rules: Rules,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Rules {
    /// Alerts
    #[default]
    Alerts,
    /// Recording rules, which the alerts depend on
    Recording,
}

#[derive(Debug, Subcommand)]
pub enum Systemd {
    /// Print the unit file of a server
    Print {
        /// Which unit
        #[arg(value_enum)]
        unit: Unit,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Unit {
    /// evenkeel-broker.service
    Broker,
    /// evenkeel-gateway.service
    Gateway,
}

pub fn dashboards(Dashboards::Print: Dashboards) -> Result<(), Failure> {
    write_out(DASHBOARD.as_bytes())
}

pub fn alerts(Alerts::Print { rules }: Alerts) -> Result<(), Failure> {
    write_out(match rules {
        Rules::Alerts => ALERTS.as_bytes(),
        Rules::Recording => RECORDING.as_bytes(),
    })
}

pub fn systemd(Systemd::Print { unit }: Systemd) -> Result<(), Failure> {
    write_out(match unit {
        Unit::Broker => BROKER_UNIT.as_bytes(),
        Unit::Gateway => GATEWAY_UNIT.as_bytes(),
    })
}
