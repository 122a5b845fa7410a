//! What `install` finds on a machine and would do there. It is the command's JSON output, and `deploy` plans with it.

use serde::{Deserialize, Serialize};

use crate::broker::Listeners;
use crate::bundle::{CA, CERTIFICATE, KEY, TOKENS};

/// The installer of another release may leave out fields. Their defaults ask for no step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    pub cluster: String,
    pub node_id: u64,
    /// The release that the broker is to run.
    pub version: String,
    /// The release that the service has now, if it has a program that runs.
    pub installed_version: Option<String>,
    /// Whether the machine has this broker's settings.
    pub is_installed: bool,
    /// Whether the machine's record has this state of the folder already.
    pub is_recorded: bool,
    /// Whether the broker has replayed its WAL and runs. It may still lack a quorum.
    pub is_serving: bool,
    /// Whether the broker's data directory has been part of a cluster.
    pub has_data: bool,
    /// The UUID of that cluster.
    pub uuid: Option<String>,
    /// The files that change without a restart.
    pub files: Vec<String>,
    /// Why the broker must restart. Empty if it does not run.
    pub restart_for: Vec<String>,
    /// The number of the last `--restart` that the broker has had.
    pub restarts: u64,
    /// Whether the service has another binary than it should.
    pub changes_binary: bool,
    /// Whether a token stops working.
    pub revokes: bool,
    /// The tokens that stop working for good.
    pub revoked_tokens: Vec<String>,
    /// The tokens that stop working until their lines return.
    pub dropped_tokens: Vec<String>,
    /// Where the machine's own edits override the bundle, or add to it.
    pub kept: Vec<String>,
    /// The earlier broker whose place this one takes.
    pub replaces: Option<String>,
    /// The bundle's token file with this machine's edits, if there are any.
    pub edited_tokens: Option<String>,
    /// Where the broker is to listen.
    pub listeners: Listeners,
    /// Where it listens by its present settings.
    pub present_listeners: Option<Listeners>,
    pub backup: BackupState,
    /// The path of a backup unit that the operator has written or edited. While there is one, all backup units stay as they are.
    pub own_backup_unit: Option<String>,
    /// Whether the backup directory has backups of another cluster, and none of this one.
    pub has_only_foreign_backups: bool,
}

/// What is known about the machine's backup unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackupState {
    /// The folder asks for no backups, or the unit is the operator's own.
    #[default]
    Unmanaged,
    /// It has not succeeded since it was changed, or its last run has failed.
    Unproven,
    Proven,
    /// It cannot work, for this reason, and `install` cannot change that.
    Blocked(String),
}

impl Report {
    /// Whether a serving broker has to restart.
    pub fn needs_restart(&self) -> bool {
        self.is_serving && !self.restart_for.is_empty()
    }

    /// Whether a file changes that the running broker has to reload.
    pub fn changes_credentials(&self) -> bool {
        self.files.iter().any(|name| [CA, CERTIFICATE, KEY, TOKENS].contains(&name.as_str()))
    }

    /// Whether the broker already listens where it should.
    pub fn listens_as_wanted(&self) -> bool {
        self.is_serving && self.keeps_listeners()
    }

    /// Whether the broker's present settings have the addresses and ports that it should have.
    pub fn keeps_listeners(&self) -> bool {
        self.present_listeners.as_ref() == Some(&self.listeners)
    }
}
