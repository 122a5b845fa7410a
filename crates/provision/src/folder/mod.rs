//! The folder of `evenkeel init`, which describes a cluster. Saving it rewrites all that is derived from it.

mod exporter_urls;
mod settings;
mod tokens;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::client::address::with_default_port;
use evenkeel_admin::prometheus_rules::{ALERTS, RECORDING};
use evenkeel_admin::toml_text;
use evenkeel_input::shell_word;

use crate::broker::{Ports, Reader};
use crate::bundle::{self, Bundle, Manifest};
use crate::error::Error;
use crate::files::{self, Access, Originals};
use crate::history::{self, CONTENT_DIGITS, Lineage};
use crate::inventory::Inventory;
use crate::{ca, git, prometheus, token_file};

pub(crate) const INVENTORY: &str = "cluster.toml";
pub(crate) const SETTINGS: &str = "settings.toml";
const HISTORY: &str = "history";
pub(crate) const BINARIES: &str = "binaries.sha256";
/// The files that belong in git and decide what is deployed.
const SOURCES: [&str; 5] = [INVENTORY, "settings*.toml", bundle::TOKENS, "*.crt", BINARIES];
const INVENTORY_HEADER: &str = "# Edit [backup] and `gateways` here, and change the rest with `evenkeel init`. A host's position is its node id.\n\n";
const SETTINGS_HEADER: &str = "# Settings of all brokers; settings-N.toml adds those of broker N. Apply them with `evenkeel deploy`.\n\
                               # `evenkeel broker --help` lists every key with its default.\n";
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Changes to the fields reach the disk with [`Folder::save`].
pub struct Folder {
    /// The path as the user wrote it, for messages.
    given: PathBuf,
    pub(crate) path: PathBuf,
    pub(crate) inventory: Inventory,
    /// The text of the token file.
    pub tokens: String,
    /// The text of `binaries.sha256`, which names the binaries that the brokers run.
    pub(crate) binaries: String,
    /// Every state that this copy has seen. It only grows.
    history: Vec<String>,
    /// The hosts of the bundles that were in the folder when it was opened. Git ignores bundles, so these include a host
    /// that a revert has taken out of `cluster.toml`.
    pub(crate) bundled_hosts: Vec<String>,
    /// New tokens that are not in their files yet, by holder.
    issued: BTreeMap<String, String>,
    /// The files that [`Self::save`] writes from the fields above.
    originals: Originals,
    reader: Reader,
    _lock: File,
}

/// Whether this is a folder with its secrets. A copy need not have the CA's key.
pub fn is_folder(path: &Path) -> bool {
    let has = |name| path.join(name).exists();
    has(INVENTORY) && has(bundle::TOKENS) && (has("ca.key") || has("operator.token"))
}

/// Reads a file that every folder has.
pub fn read(folder: &Path, name: &str) -> Result<String, Error> {
    let path = folder.join(name);
    files::read_if_present(&path)?.ok_or_else(|| {
        let remedy = if name.ends_with(".key") || name.ends_with(".token") {
            "copy it from where you keep the folder's secrets"
        } else if folder.join(INVENTORY).exists() {
            "restore it from git or another copy of the folder"
        } else {
            "name a directory that `evenkeel init` has made"
        };
        Error::Invalid(format!("{}: is missing; {remedy}", path.display()))
    })
}

impl Folder {
    pub(crate) fn new(path: &Path, inventory: Inventory, reader: Reader) -> Result<Self, Error> {
        let _lock = files::lock(path, LOCK_TIMEOUT)?;
        let absolute = std::path::absolute(path)?;
        Ok(Self {
            given: path.into(),
            originals: Originals::of(
                [INVENTORY, bundle::TOKENS, BINARIES, HISTORY].map(|name| absolute.join(name)),
            ),
            path: absolute,
            inventory,
            tokens: String::new(),
            binaries: String::new(),
            history: Vec::new(),
            bundled_hosts: Vec::new(),
            issued: BTreeMap::new(),
            reader,
            _lock,
        })
    }

    pub fn open(path: &Path, reader: Reader) -> Result<Self, Error> {
        read(path, INVENTORY)?;
        let mut folder = Self::new(path, Inventory::default(), reader)?;
        let wrong = |name: &str, problem: &str| {
            Error::Invalid(format!("{}: {problem}; correct it", path.join(name).display()))
        };
        folder.inventory =
            Inventory::parse(&folder.read(INVENTORY)?).map_err(|problem| wrong(INVENTORY, &problem))?;
        if folder.inventory.founders == 0 {
            folder.adopt()?;
        }
        folder.tokens = folder.read(bundle::TOKENS)?;
        token_file::check(&folder.tokens).map_err(|problem| {
            Error::Invalid(format!("{}: {problem}", path.join(bundle::TOKENS).display()))
        })?;
        folder.binaries = files::read_if_present(&path.join(BINARIES))?.unwrap_or_default();
        folder.check_untracked_settings()?;
        folder.load_history()?;
        folder.narrow_prometheus_token();
        let bundles = files::names_in(path)
            .into_iter()
            .filter(|name| name.starts_with("broker-") && name.ends_with(".tar"));
        folder.bundled_hosts = bundles
            .flat_map(|name| File::open(path.join(name)).and_then(Bundle::unpack))
            .map(|bundle| bundle.manifest.host)
            .collect();
        Ok(folder)
    }

    /// A revert or a checkout takes entries out of the file. Git's log and the bundles, which git ignores, still have them.
    fn load_history(&mut self) -> Result<(), Error> {
        let text = files::read_if_present(&self.path.join(HISTORY))?;
        self.history = history::parse(text.as_deref().unwrap_or_default());
        let committed = |revisions| history::parse(&git::lines_ever_in(&self.path, HISTORY, revisions));
        history::merge(&mut self.history, committed(&["HEAD"]));
        let mut on_other_branches = committed(&["--branches", "--remotes", "^HEAD"]);
        on_other_branches.retain(|entry| !self.history.contains(entry));
        for node in 0..self.inventory.hosts.len() as u64 {
            let Ok(Bundle { manifest, .. }) = File::open(self.bundle_file(node)).and_then(Bundle::unpack)
            else {
                continue;
            };
            // Bundles that another branch has left say nothing about what this one has seen.
            if !manifest.lineage.history.iter().any(|entry| on_other_branches.contains(entry)) {
                history::merge(&mut self.history, manifest.lineage.history);
            }
        }
        // The state before this command's changes may be the deployed one. If it is invalid, saving reports that.
        if text.is_none()
            && let Ok((_, history)) = self.derive()
        {
            self.history = history;
        }
        Ok(())
    }

    /// Release 0.4.0 recorded the cluster's shape only in the bundles.
    fn adopt(&mut self) -> Result<(), Error> {
        let path = self.bundle_file(0);
        let unusable = |error: &dyn std::fmt::Display| {
            Error::Invalid(format!(
                "{}: {error}; put it back, or add to {INVENTORY} the number of `founders`, and their `partitions` and \
                 `replication_factor`",
                path.display()
            ))
        };
        let first = File::open(&path).and_then(Bundle::unpack).map_err(|error| unusable(&error))?;
        let settings =
            self.reader.parse(&first.files[bundle::SETTINGS]).map_err(|problem| unusable(&problem))?;
        if !(1..=self.inventory.hosts.len()).contains(&settings.founders) {
            return Err(unusable(&"names other founders than the hosts"));
        }
        self.inventory.founders = settings.founders;
        self.inventory.partitions = settings.partitions;
        self.inventory.replication_factor = settings.replication_factor;
        self.inventory.first_tokens = first.manifest.first_tokens;
        Ok(())
    }

    /// Names the cluster that a command is about to change.
    pub(crate) fn announce(&self) {
        evenkeel_admin::output::target::announce(
            Some(&self.inventory.cluster_id()),
            &[],
            Some(&self.inventory.name),
        );
    }

    /// The path, for a suggested command.
    pub fn word(&self) -> String {
        shell_word(self.given.as_os_str().as_encoded_bytes())
    }

    pub(crate) fn bundle_file(&self, node: u64) -> PathBuf {
        self.given.join(format!("broker-{node}.tar"))
    }

    pub fn token_path(&self, holder: &str) -> PathBuf {
        self.given.join(format!("{holder}.token"))
    }

    pub(crate) fn read(&self, name: &str) -> Result<String, Error> {
        read(&self.given, name)
    }

    /// Under sudo, files stay those of the folder's owner.
    fn owned(&self, access: Access) -> Access {
        let owner = Access::of(&self.path).filter(|_| rustix::process::geteuid().is_root());
        Access { mode: access.mode, ..owner.unwrap_or(access) }
    }

    /// For content that does not depend on what the file holds.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>, access: Access) -> Result<(), Error> {
        files::write(&self.path.join(name), content, self.owned(access))
    }

    /// See [`files::edit`].
    pub(crate) fn edit(
        &self,
        name: &str,
        access: Access,
        change: impl FnMut(&str) -> Result<String, Error>,
    ) -> Result<(), Error> {
        files::edit(&self.path.join(name), self.owned(access), change)
    }

    /// Writes one of the files that were read when the folder was opened.
    fn write_back(&mut self, name: &str, text: String) -> Result<(), Error> {
        let access = self.owned(Access::PUBLIC);
        self.originals.write(&self.path.join(name), &text, access)
    }

    /// The members' bundles, as [`Self::save`] would write them.
    pub(crate) fn bundles(&mut self) -> Result<BTreeMap<u64, Bundle>, Error> {
        self.issue_own_tokens()?;
        Ok(self.derive()?.0)
    }

    /// The bundles with what git knows of this copy. That stays out of their files, which each commit would outdate.
    pub(crate) fn bundles_to_install(&mut self) -> Result<BTreeMap<u64, Bundle>, Error> {
        let mut bundles = self.bundles()?;
        let commits = git::commits(&self.path, &SOURCES);
        let commit = commits.first().filter(|_| git::are_committed(&self.path, &SOURCES));
        for Bundle { manifest, .. } in bundles.values_mut() {
            (manifest.lineage.commit, manifest.lineage.commits) = (commit.cloned(), commits.clone());
        }
        Ok(bundles)
    }

    /// The gateways through which backups read.
    fn gateways(&self, ports: &[Ports]) -> Vec<String> {
        let members = self.inventory.members().map(|(node, host)| (host, ports[node as usize]));
        let embedded =
            members.filter(|(_, ports)| ports.has_gateway).map(|(host, ports)| ports.gateway_at(host));
        embedded.chain(self.inventory.gateways.iter().map(|gateway| with_default_port(gateway))).collect()
    }

    /// The bundles, and the history that ends with their state.
    fn derive(&self) -> Result<(BTreeMap<u64, Bundle>, Vec<String>), Error> {
        let ports = self.ports()?;
        let Inventory { restarts, left, former_ids, former_cas, first_tokens, backup, .. } =
            self.inventory.clone();
        let shared =
            Manifest { restarts, left, former_ids, former_cas, first_tokens, backup, ..Manifest::default() };
        let mut bundles = BTreeMap::new();
        let mut packed = Vec::new();
        for (node, host) in self.inventory.members() {
            let mut files = BTreeMap::from([
                (bundle::SETTINGS, self.settings(node, &ports)?),
                (bundle::CA, self.read(bundle::CA)?),
                (bundle::CERTIFICATE, self.read(&format!("broker-{node}.crt"))?),
                (bundle::KEY, self.read(&format!("broker-{node}.key"))?),
                (bundle::TOKENS, self.tokens.clone()),
            ]);
            if ca::is_foreign_key(&files[bundle::KEY], &self.path.join(format!("broker-{node}.crt"))) {
                return Err(Error::Invalid(format!(
                    "{}: is not the key of broker-{node}.crt, so one of the two is out of date; fetch the current secrets and \
                     certificates, or make new ones with `evenkeel tls renew {}`",
                    self.given.join(format!("broker-{node}.key")).display(),
                    self.word()
                )));
            }
            if shared.backup.is_some() {
                files.extend(self.token("backup")?.map(|token| (bundle::BACKUP_TOKEN, token)));
            }
            let mut manifest = Manifest { host: host.to_owned(), ..shared.clone() };
            if self.inventory.continuous_backup() == Some((node, host)) {
                manifest.followed = self.gateways(&ports);
                if manifest.followed.is_empty() {
                    manifest.followed.extend(self.inventory.members().map(|(_, host)| host.to_owned()));
                }
            } else if !ports[node as usize].has_gateway {
                manifest.gateways = self.gateways(&ports);
            }
            let bundle = Bundle { files, manifest };
            packed.extend(bundle.pack()?);
            bundles.insert(node, bundle);
        }
        packed.extend(self.binaries.split_whitespace().flat_map(str::bytes));
        let mut history = self.history.clone();
        history::advance(&mut history, &files::digest(packed)[..CONTENT_DIGITS]);
        for Bundle { manifest, .. } in bundles.values_mut() {
            manifest.lineage = Lineage { history: history.clone(), ..Lineage::default() };
            manifest.uuid.clone_from(&self.inventory.uuid);
        }
        Ok((bundles, history))
    }

    /// Whether the folder is in git, and has changes that the other copies need.
    pub(crate) fn needs_commit(&self) -> bool {
        !git::commits(&self.path, &SOURCES).is_empty()
            && !git::are_committed(&self.path, &[&SOURCES[..], &[HISTORY]].concat())
    }

    /// Writes nothing unless all bundles can be derived, and nobody has edited what the fields were read from.
    pub fn save(&mut self) -> Result<(), Error> {
        self.originals.check()?;
        self.issue_own_tokens()?;
        let (bundles, history) = self.derive()?;
        self.list_untracked_settings();
        let before = self.read(INVENTORY).unwrap_or_else(|_| INVENTORY_HEADER.to_owned());
        let inventory = toml_text::updated(&before, &self.inventory).map_err(std::io::Error::other)?;
        for (holder, token) in std::mem::take(&mut self.issued) {
            self.write(&format!("{holder}.token"), token, Access::PRIVATE)?;
        }
        self.write_back(bundle::TOKENS, self.tokens.clone())?;
        if Inventory::parse(&before).ok().as_ref() != Some(&self.inventory) {
            self.write_back(INVENTORY, inventory)?;
        }
        if !self.binaries.is_empty() {
            self.write_back(BINARIES, self.binaries.clone())?;
        }
        // A team that commits its keys, perhaps encrypted, must not lose the next ones.
        if !self.path.join(".gitignore").exists() && !git::tracks(&self.path, "*.key") {
            self.write(".gitignore", git::IGNORED, Access::PUBLIC)?;
        }
        for (name, text) in [(SETTINGS, SETTINGS_HEADER), (".gitattributes", git::ATTRIBUTES)] {
            if !self.path.join(name).exists() {
                self.write(name, text, Access::PUBLIC)?;
            }
        }
        assert!(history.starts_with(&self.history), "a copy never forgets a state that it has seen");
        self.write_back(HISTORY, history.join("\n") + "\n")?;
        self.history = history;
        for node in 0..self.inventory.hosts.len() as u64 {
            match bundles.get(&node) {
                Some(bundle) => self.write(&format!("broker-{node}.tar"), bundle.pack()?, Access::PRIVATE)?,
                None => files::remove(&self.bundle_file(node))?,
            }
        }
        self.save_prometheus()
    }

    fn save_prometheus(&self) -> Result<(), Error> {
        self.write(
            "prometheus/prometheus.yml",
            prometheus::configuration(&self.inventory, &self.ports()?),
            Access::PUBLIC,
        )?;
        self.write("prometheus/alerts.yml", ALERTS, Access::PUBLIC)?;
        self.write("prometheus/recording.yml", RECORDING, Access::PUBLIC)?;
        self.write("prometheus/ca.crt", self.read(bundle::CA)?, Access::PUBLIC)?;
        self.token("prometheus")?
            .map_or(Ok(()), |token| self.write("prometheus/prometheus.token", token, Access::PRIVATE))
    }
}
