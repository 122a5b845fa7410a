//! What is on a machine: the operator's files, the broker's data, and the record of the last installation.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::systemd::{self, Service};
use crate::broker::{Check, Reader, Settings};
use crate::bundle::{CONFIG_DIRECTORY, DATA_DIRECTORY, SETTINGS};
use crate::error::Error;
use crate::files::{self, Access};
use crate::settings_file;

pub const RECORD: &str = "installed.json";
/// Where `deploy` keeps the binaries that it has sent, named by their SHA-256.
pub const BINARY_CACHE: &str = "/usr/local/lib/evenkeel";
const IDENTITY: &str = "identity.json";
const LOCK: &str = "/run/evenkeel-install.lock";

/// What the last bundle had. The operator has made whatever differs from that. Release 0.4.0 left no record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// The length of its history, and the first and the last entry.
    pub generation: usize,
    pub origin: String,
    pub state: String,
    pub settings: String,
    pub tokens: Option<String>,
    pub unit: String,
    pub started: Option<Started>,
}

/// What the running broker was started with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// A digest of the settings and variables.
    pub settings: String,
    pub restarts: u64,
}

/// Whose data a directory has.
pub struct Data {
    pub cluster: String,
    pub node: u64,
    pub uuid: Option<String>,
    /// False while the broker has never been part of a cluster.
    pub has_map: bool,
}

pub struct Machine {
    root: PathBuf,
    /// `None` with `--root`.
    pub service: Option<Service>,
    pub record: Record,
    pub variables: Vec<(String, String)>,
    reader: Reader,
    _lock: Option<File>,
}

impl Machine {
    /// Waits for an installation that an interrupted `deploy` has left running.
    pub fn open(root: Option<&Path>, timeout: Duration, reader: Reader) -> Result<Self, Error> {
        let (service, _lock) = match root {
            Some(_) => (None, None),
            None => {
                systemd::check()?;
                files::write(Path::new(LOCK), "", Access::PRIVATE)?;
                let lock = files::lock(Path::new(LOCK), timeout)?;
                (Some(Service::query()?), Some(lock))
            }
        };
        let root = std::path::absolute(root.unwrap_or(Path::new("/")))?;
        let mut machine =
            Self { root, service, record: Record::default(), variables: Vec::new(), reader, _lock };
        if let Some(text) = machine.read(RECORD)? {
            machine.record = serde_json::from_str(&text).map_err(|error| {
                Error::Invalid(format!("{}: {error}; delete it", machine.file(RECORD).display()))
            })?;
        }
        machine.variables = settings_file::variables(&machine.read("broker.env")?.unwrap_or_default());
        Ok(machine)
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

    /// The settings as the broker would read them now; `None` without a file.
    pub fn settings(&self) -> Result<Option<Settings>, Error> {
        let file = self.file(SETTINGS);
        file.exists().then(|| self.load_settings(&file, Check::Keys)).transpose()
    }

    /// Reads a file as the broker would, with this machine's variables.
    pub fn load_settings(&self, file: &Path, check: Check) -> Result<Settings, Error> {
        self.reader.load(file, &self.variables, check).map_err(Error::Invalid)
    }

    /// A service's working directory is the root.
    pub fn data_directory(&self, settings: Option<&Settings>) -> PathBuf {
        settings.map_or_else(
            || self.below_root(DATA_DIRECTORY),
            |settings| self.root.join(&settings.data_directory),
        )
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

    /// Moves all data into a new subdirectory, since the directory may be a mount point. Returns that.
    pub fn move_aside(directory: &Path) -> Result<PathBuf, Error> {
        // One that an interrupted move has left lacks the identity, which goes last.
        let mut candidates = (1..u32::MAX).map(|number| directory.join(format!("replaced-{number}")));
        let aside = candidates.find(|path| !path.join(IDENTITY).exists()).unwrap_or_default();
        let attempt = || -> std::io::Result<()> {
            std::fs::create_dir_all(&aside)?;
            let mut names = directory
                .read_dir()?
                .map(|entry| entry.map(|entry| entry.file_name()))
                .collect::<Result<Vec<_>, _>>()?;
            names.retain(|name| name != "lost+found" && !name.as_encoded_bytes().starts_with(b"replaced-"));
            names.sort_by_key(|name| name == IDENTITY);
            names.iter().try_for_each(|name| std::fs::rename(directory.join(name), aside.join(name)))?;
            File::open(&aside)?.sync_all()?;
            File::open(directory)?.sync_all()
        };
        attempt().map_err(|error| files::failed(directory, error))?;
        Ok(aside)
    }
}
