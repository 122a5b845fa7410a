//! What is on a machine: the operator's files, the broker's data, and the record of the last installation.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::systemd::{self, Service};
use crate::broker::{Check, Reader, Settings};
use crate::bundle::{CA, CONFIG_DIRECTORY, DATA_DIRECTORY, SETTINGS, TOKENS};
use crate::error::Error;
use crate::files::{self, Access, Originals};
use crate::history::Installed;
use crate::settings_file;

/// The settings before `install` rewrote a file that the operator had edited.
pub const PREVIOUS_SETTINGS: &str = "broker.toml.previous";
pub const RECORD: &str = "installed.json";
/// Where `deploy` keeps the binaries that it has sent, named by their SHA-256.
pub const BINARY_CACHE: &str = "/usr/local/lib/evenkeel";
const IDENTITY: &str = "identity.json";
/// The names in a data directory, up to their first dot.
const DATA_STEMS: [&str; 16] = [
    "identity",
    "layout",
    "map",
    "map-copy",
    "replicas",
    "rebuilding",
    "watermarks",
    "revoked-tokens",
    "rebuild-unfinished",
    "drained",
    "exporting-paused",
    "exporting-soft-paused",
    "reserve",
    "lock",
    "log",
    "state",
];
const LOCK: &str = "/run/evenkeel-install.lock";

/// What the last bundle had. The operator has made whatever differs from that. Release 0.4.0 left no record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    #[serde(flatten)]
    pub installed: Installed,
    /// The bundle's settings and tokens, without the machine's edits: the base of the next three-way merge.
    pub settings: String,
    pub tokens: Option<String>,
    /// The fingerprints of the bundle's CAs. Any other that the machine trusts is the operator's, and stays.
    pub cas: BTreeSet<String>,
    /// The broker's unit as it was written. One that differs from it is the operator's, and stays.
    pub unit: String,
    /// `None` until the first installation that keeps a record. The broker is then assumed to run with its present
    /// files.
    pub started: Option<Started>,
    /// The UUID of the cluster with which `deploy` has tried the backup unit. Files alone do not show that: they may be
    /// another machine's, or from before a restore.
    pub backup_tried_with: Option<String>,
    /// When `deploy` last saw the backup unit succeed without leaving a file, as when a drop-in ships it away.
    pub backup_proven_at: Option<SystemTime>,
}

/// What the running broker was started with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// A digest of the settings and variables. Empty if they are unknown, as during a restart.
    pub settings: String,
    /// The number of the last `--restart` that this start satisfies.
    pub restarts: u64,
}

/// The identity that a broker has stored in its data directory.
pub struct Data {
    pub cluster: String,
    pub node: u64,
    pub uuid: Option<String>,
    /// False while the broker has never been part of a cluster.
    pub has_map: bool,
}

/// The machine on which this runs. Unless `--root` is given, no other `install` or `uninstall` runs while this value
/// lives.
pub struct Machine {
    root: PathBuf,
    /// The broker's service as it was when the machine was opened; `None` with `--root`.
    pub service: Option<Service>,
    /// Changes reach the disk with [`Self::save_record`].
    pub record: Record,
    /// The contents of `broker.env`, which override the settings.
    pub variables: Vec<(String, String)>,
    /// The files that an installation merges with the bundle's.
    originals: Originals,
    reader: Reader,
    _lock: Option<File>,
}

impl Machine {
    /// Locks the machine, and reads its state. That waits for an installation that an interrupted `deploy` has left running.
    pub fn open(root: Option<&Path>, timeout: Duration, reader: Reader) -> Result<Self, Error> {
        let (service, _lock) = match root {
            Some(_) => (None, None),
            None => {
                systemd::check()?;
                // With the login's umask, the services might be unable to enter the directories that are created here.
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
                files::write(Path::new(LOCK), "", Access::PRIVATE)?;
                let lock = files::lock(Path::new(LOCK), timeout)?;
                (Some(Service::query()?), Some(lock))
            }
        };
        let root = std::path::absolute(root.unwrap_or(Path::new("/")))?;
        let directory = root.join(CONFIG_DIRECTORY.trim_start_matches('/'));
        let originals = Originals::of([SETTINGS, TOKENS, CA].map(|name| directory.join(name)));
        let mut machine = Self {
            root,
            service,
            record: Record::default(),
            variables: Vec::new(),
            originals,
            reader,
            _lock,
        };
        if let Some(text) = machine.read(RECORD)? {
            machine.record = serde_json::from_str(&text).map_err(|error| {
                Error::Invalid(format!("{}: {error}; delete it", machine.file(RECORD).display()))
            })?;
        }
        machine.variables = settings_file::variables(&machine.read("broker.env")?.unwrap_or_default());
        if machine.has_unrecorded_start()
            && let Some(started) = &mut machine.record.started
        {
            started.settings.clear();
        }
        Ok(machine)
    }

    /// Whether somebody else has started the broker since the last installation, and its settings were edited after that.
    /// Neither the record nor the files then tell what it runs with.
    fn has_unrecorded_start(&self) -> bool {
        let modified = |name| self.file(name).metadata().and_then(|found| found.modified()).ok();
        let started_at = self.service.as_ref().and_then(|service| service.started_at);
        // A deleted `broker.env` shows only in its directory's time, and in the variables that the process still has.
        let has_variables = self.service.as_ref().is_some_and(Service::has_variables);
        let variables_at = modified("broker.env").or_else(|| modified(".").filter(|_| has_variables));
        modified(RECORD) < started_at && started_at < modified(SETTINGS).max(variables_at)
    }

    pub fn below_root(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// A file beside the settings.
    pub fn file(&self, name: &str) -> PathBuf {
        self.below_root(CONFIG_DIRECTORY).join(name)
    }

    pub fn read(&self, name: &str) -> Result<Option<String>, Error> {
        files::read_if_present(&self.file(name))
    }

    /// Writes a file beside the settings, unless somebody has edited what it was merged from.
    pub fn write(&mut self, name: &str, text: &str, access: Access) -> Result<(), Error> {
        let path = self.file(name);
        self.originals.write(&path, text, access)
    }

    /// The settings as the broker would read them now; `None` without a file.
    pub fn settings(&self) -> Result<Option<Settings>, Error> {
        let file = self.file(SETTINGS);
        file.exists().then(|| self.load_settings(&file, Check::Keys)).transpose()
    }

    /// Reads a file as the broker would, with this machine's variables.
    pub fn load_settings(&self, file: &Path, check: Check) -> Result<Settings, Error> {
        self.reader.load(file, &self.variables, check).map_err(Error::Invalid)
    }

    /// The data directory of these settings. A relative one begins at the root, a service's working directory.
    pub fn data_directory(&self, settings: Option<&Settings>) -> PathBuf {
        settings.map_or_else(
            || self.below_root(DATA_DIRECTORY),
            |settings| self.root.join(&settings.data_directory),
        )
    }

    /// The settings files that every user may read, although they may have the passwords of exporters.
    pub fn exposed_settings(&self) -> Vec<&'static str> {
        let is_exposed =
            |name: &&str| Access::of(&self.file(name)).is_some_and(|access| access.mode & 0o004 != 0);
        [SETTINGS, PREVIOUS_SETTINGS].into_iter().filter(is_exposed).collect()
    }

    pub fn save_record(&self) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(&self.record).map_err(std::io::Error::other)?;
        files::write(&self.file(RECORD), text, Access::PRIVATE)
    }
}

impl Data {
    /// `None` also for a file that cannot be read, which the broker judges.
    pub fn read(directory: &Path) -> Option<Self> {
        let identity: Value = files::read_if_present(&directory.join(IDENTITY)).ok()??.parse().ok()?;
        Some(Self {
            cluster: identity["cluster_id"].as_str()?.to_owned(),
            node: identity["node_id"].as_u64()?,
            uuid: identity["cluster"]["uuid"].as_str().map(str::to_owned),
            has_map: directory.join("map.json").exists(),
        })
    }

    /// The hashes of the tokens that the broker knows to be revoked, whatever its token file says now.
    pub fn revoked_tokens(directory: &Path) -> BTreeSet<String> {
        let read = || {
            let stored: Value =
                files::read_if_present(&directory.join("revoked-tokens.json")).ok()??.parse().ok()?;
            serde_json::from_value(stored["revoked"].clone()).ok()
        };
        read().unwrap_or_default()
    }

    /// The entries that a broker has made in its data directory. Others, such as backups, may share its disk. The
    /// identity is last, so that an interrupted move or deletion can be repeated.
    pub fn names(directory: &Path) -> Vec<String> {
        let mut names = files::names_in(directory);
        names.retain(|name| {
            let (stem, rest) = name.split_once('.').unwrap_or((name, ""));
            DATA_STEMS.contains(&stem) && !rest.contains("jsonl")
        });
        names.sort_by_key(|name| name == IDENTITY);
        names
    }

    /// Moves all data into a new subdirectory, since the directory may be a mount point. Returns that.
    pub fn move_aside(directory: &Path) -> Result<PathBuf, Error> {
        // One that an interrupted move has left lacks the identity, which goes last.
        let mut candidates = (1..u32::MAX).map(|number| directory.join(format!("replaced-{number}")));
        let aside = candidates.find(|path| !path.join(IDENTITY).exists()).unwrap_or_default();
        let attempt = || -> std::io::Result<()> {
            std::fs::create_dir_all(&aside)?;
            let names = Self::names(directory);
            names.iter().try_for_each(|name| std::fs::rename(directory.join(name), aside.join(name)))?;
            File::open(&aside)?.sync_all()?;
            File::open(directory)?.sync_all()
        };
        attempt().map_err(|error| files::failed(directory, error))?;
        Ok(aside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_of_a_brokers_files_and_no_others_are_its_data() {
        let page = include_str!("../../../../docs/internals/storage.md");
        let table =
            page.split_once("## Data directory").unwrap().1.trim_start().split("\n\n").next().unwrap();
        let paths =
            table.lines().flat_map(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2));
        let (directory, others) =
            (tempfile::tempdir().unwrap(), ["backups", "lost+found", "state.jsonl.zst"]);
        paths.chain(others).for_each(|path| std::fs::create_dir_all(directory.path().join(path)).unwrap());
        assert_eq!(Data::names(directory.path()).last().unwrap(), IDENTITY);
        files::remove(&Data::move_aside(directory.path()).unwrap()).unwrap();
        assert_eq!(files::names_in(directory.path()), others);
    }
}
