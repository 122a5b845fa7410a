//! The flags of `evenkeel deploy`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::polling::{TIMEOUT_DEFAULT, parse_timeout};

use super::remote::Ssh;
use crate::inventory::{Inventory, host};

const SSH_DEFAULT: &str = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=15";

/// How much of its work `install` does on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallMode {
    /// Only reports what differs.
    DryRun,
    /// Writes only tokens and certificates.
    CredentialsOnly,
    /// Writes whatever needs no start or restart.
    NoRestart,
    /// Also starts or restarts the broker. The caller has made sure that this is safe.
    Full,
    /// Only has the backup unit take a backup.
    TryBackup,
}

#[derive(Args, Debug)]
pub struct DeployArgs {
    /// Directory of `evenkeel init`
    #[arg(value_name = "DIR")]
    pub(super) directory: PathBuf,
    /// Check everything and show the plan; machines only cache the binary
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Restart every broker, one at a time
    #[arg(long)]
    pub(super) restart: bool,
    /// Upgrade or roll back to this binary; once for each architecture
    #[arg(long, value_name = "FILE")]
    pub(super) binary: Vec<PathBuf>,
    /// Let the cluster version rise after an upgrade, which rules out a rollback
    #[arg(long, alias = "finalise", conflicts_with = "binary")]
    pub(super) finalize: bool,
    /// Leave out this machine, as when it is down; may be repeated
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = host)]
    pub(super) skip: Vec<String>,
    /// Restart brokers although partitions with fewer than three replicas are unavailable meanwhile, or although no
    /// gateway responds and a restart is not known to be safe
    #[arg(long)]
    pub(super) allow_downtime: bool,
    /// After `evenkeel init --start-over`: move the old cluster's data into a subdirectory
    #[arg(long)]
    move_data_aside: bool,
    /// Shell command that takes a host and a command, and logs in as root or a user with sudo
    #[arg(long, value_name = "COMMAND", default_value = SSH_DEFAULT)]
    ssh: String,
    /// Timeout of each wait, such as 90s or 10m
    #[arg(long = "for", value_name = "DURATION", default_value = TIMEOUT_DEFAULT, value_parser = parse_timeout)]
    pub(super) timeout: Duration,
    #[command(flatten)]
    pub(super) shown: PrintArgs,
}

impl DeployArgs {
    pub(super) fn ssh<'a>(&'a self, inventory: &'a Inventory, host: &'a str) -> Ssh<'a> {
        Ssh { command: &self.ssh, host, destination: inventory.ssh_name(host), timeout: self.timeout }
    }

    /// The flags for `install`.
    pub(super) fn flags(&self, mode: InstallMode) -> Vec<&'static str> {
        let flag = match mode {
            InstallMode::DryRun => Some("--dry-run"),
            InstallMode::CredentialsOnly => Some("--credentials-only"),
            InstallMode::NoRestart => Some("--no-restart"),
            InstallMode::Full => None,
            InstallMode::TryBackup => Some("--try-backup"),
        };
        flag.into_iter().chain(self.move_data_aside.then_some("--move-data-aside")).collect()
    }
}
