//! The settings of a folder's brokers: those that follow from `cluster.toml`, with the operator's over them.

use super::{Folder, INVENTORY, SETTINGS, SOURCES, exporter_urls};
use crate::broker::{Check, Ports, Settings};
use crate::error::Error;
use crate::settings_file::{self, Keys, MEMBERSHIP};
use crate::{files, git};

/// The bundles rely on these.
const FIXED_KEYS: [&str; 5] =
    ["cluster.pin_file", "tls.certificate_file", "tls.key_file", "tls.ca_file", "auth.tokens_file"];

impl Folder {
    /// The operator's keys in one file.
    pub(crate) fn own_settings(&self, name: &str) -> Result<Keys, Error> {
        let path = self.given.join(name);
        let Some(text) = files::read_if_present(&path)? else { return Ok(Keys::new()) };
        self.reader.load(&path, &[], Check::Keys).map_err(Error::Invalid)?;
        let keys = settings_file::parse(&text, &path)?;
        match MEMBERSHIP.into_iter().chain(FIXED_KEYS).find(|key| keys.contains_key(*key)) {
            Some(key) => Err(Error::Invalid(format!(
                "{}: {key} follows from {INVENTORY} and the installation, and cannot be set here; remove it",
                path.display()
            ))),
            None => Ok(keys),
        }
    }

    /// The operator's keys for one broker.
    pub(crate) fn settings_of(&self, node: u64) -> Result<Keys, Error> {
        let mut keys = self.own_settings(SETTINGS)?;
        keys.extend(self.own_settings(&format!("settings-{node}.toml"))?);
        Ok(keys)
    }

    fn load(&self, text: &str, check: Check) -> Result<Settings, Error> {
        let trial = tempfile::NamedTempFile::new()?;
        std::fs::write(&trial, text)?;
        self.reader.load(trial.path(), &[], check).map_err(Error::Invalid)
    }

    /// The ports of every host, by node id.
    pub(crate) fn ports(&self) -> Result<Vec<Ports>, Error> {
        (0..self.inventory.hosts.len())
            .map(|node| self.ports_with(&format!("settings-{node}.toml")))
            .collect()
    }

    /// The ports of a broker whose own settings are in this file.
    pub(crate) fn ports_with(&self, name: &str) -> Result<Ports, Error> {
        let mut keys = self.own_settings(SETTINGS)?;
        keys.extend(self.own_settings(name)?);
        keys.entry("gateway.enable".into()).or_insert(true.into());
        Ok(self.load(&settings_file::render(&keys), Check::Keys)?.listeners.ports)
    }

    pub(super) fn settings(&self, node: u64, ports: &[Ports]) -> Result<String, Error> {
        let mut keys = self.inventory.settings(node, ports);
        keys.extend(self.settings_of(node)?);
        exporter_urls::check_not_committed(&self.given)?;
        exporter_urls::insert(&self.given, &mut keys)?;
        let text = settings_file::render(&keys);
        self.load(&text, Check::Values)?;
        Ok(text)
    }

    /// Enters the settings files that other copies will not get through git into `cluster.toml`.
    pub(super) fn list_untracked_settings(&mut self) {
        let path = &self.path;
        let listed = &mut self.inventory.untracked_settings;
        // Tidying up must not change a clean checkout: the machines then could not record its commit.
        if !listed.is_empty() && !git::are_committed(path, &SOURCES) {
            listed.retain(|name| path.join(name).exists() && !git::tracks(path, name));
        }
        let mut untracked = git::untracked(path, "settings*.toml");
        // Before the folder's first commit, nothing is tracked.
        untracked.retain(|_| git::tracks(path, INVENTORY));
        listed.extend(untracked);
    }

    /// Fails if the committed folder needs a settings file that is neither here nor was ever in git.
    pub(super) fn check_untracked_settings(&self) -> Result<(), Error> {
        let is_missing =
            |name: &&String| !self.path.join(name).exists() && git::commits(&self.path, &[name]).is_empty();
        match self.inventory.untracked_settings.iter().find(is_missing) {
            Some(name) if git::are_committed(&self.path, &[INVENTORY]) => Err(Error::Invalid(format!(
                "{}: is in use, but is not in git and not here; get it from whoever wrote it, or from where you keep the folder's \
                 secrets. To drop its settings, create it empty. If a commit has deleted it, run `git fetch --unshallow`",
                self.given.join(name).display()
            ))),
            _ => Ok(()),
        }
    }

    /// A note for each file that is named like settings, but that no broker gets.
    pub(crate) fn unused_settings(&self) -> Vec<String> {
        let is_used = |name: &str| {
            name == SETTINGS
                || self.inventory.present().any(|(node, _)| name == format!("settings-{node}.toml"))
        };
        let members: Vec<String> =
            self.inventory.members().map(|(node, host)| format!("{node} for {host}")).collect();
        let describe = |name| {
            format!(
                "{} applies to no machine; delete it, or move its keys to settings-N.toml, where N is {}",
                self.given.join(name).display(),
                members.join(", ")
            )
        };
        let names = files::names_in(&self.path).into_iter();
        names
            .filter(|name| name.starts_with("settings") && name.ends_with(".toml") && !is_used(name))
            .map(describe)
            .collect()
    }

    /// Fails unless the settings of every member are valid.
    pub(crate) fn check_settings(&self) -> Result<(), Error> {
        let ports = self.ports()?;
        self.inventory.members().try_for_each(|(node, _)| self.settings(node, &ports).map(drop))
    }
}
