//! The folder of `evenkeel init`, which describes a cluster. Saving it rewrites all that is derived from it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::client::address::with_default_port;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::contexts::{self, Context, Contexts};
use evenkeel_admin::output::note;
use evenkeel_admin::prometheus_rules::{ALERTS, RECORDING};
use evenkeel_input::shell_word;
use evenkeel_transport::Tokens;

use crate::broker::{Check, Reader};
use crate::bundle::{self, Bundle, Manifest};
use crate::error::Error;
use crate::files::{self, Access};
use crate::inventory::Inventory;
use crate::settings_file::{self, Keys, MEMBERSHIP};
use crate::{prometheus, token_file};

pub(crate) const INVENTORY: &str = "cluster.toml";
const SETTINGS: &str = "settings.toml";
const HISTORY: &str = "history";
const HISTORY_DIGITS: usize = 16;
const INVENTORY_HEADER: &str =
    "# Edit [backup] here, and change the rest with `evenkeel init`. A host's position is its node id.\n\n";
const SETTINGS_HEADER: &str = "# Settings of all brokers; settings-N.toml adds those of broker N. Apply them with `evenkeel deploy`.\n\
                               # `evenkeel broker --help` lists every key with its default.\n";
/// The context, the bundles and the scrape configuration rely on these.
const FIXED_KEYS: [&str; 9] = [
    "cluster.pin_file",
    "network.port",
    "network.monitoring_port",
    "gateway.port",
    "gateway.api_port",
    "tls.certificate_file",
    "tls.key_file",
    "tls.ca_file",
    "auth.tokens_file",
];
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Changes to the fields reach the disk with [`Folder::save`].
pub struct Folder {
    /// As the user wrote it.
    given: PathBuf,
    pub(crate) path: PathBuf,
    pub(crate) inventory: Inventory,
    /// The text of the token file.
    pub tokens: String,
    /// New tokens, by holder.
    issued: BTreeMap<String, String>,
    reader: Reader,
    _lock: File,
}

pub fn is_folder(path: &Path) -> bool {
    [INVENTORY, bundle::TOKENS, "ca.key"].iter().all(|name| path.join(name).exists())
}

/// Reads a file that every folder has.
pub fn read(folder: &Path, name: &str) -> Result<String, Error> {
    let path = folder.join(name);
    files::read_if_present(&path)?.ok_or_else(|| {
        Error::Invalid(format!(
            "{}: is missing; name a directory that `evenkeel init` has made",
            path.display()
        ))
    })
}

impl Folder {
    pub(crate) fn new(
        path: &Path,
        inventory: Inventory,
        tokens: String,
        reader: Reader,
    ) -> Result<Self, Error> {
        let _lock = files::lock(path, LOCK_TIMEOUT)?;
        Ok(Self {
            given: path.into(),
            path: std::path::absolute(path)?,
            inventory,
            tokens,
            issued: BTreeMap::new(),
            reader,
            _lock,
        })
    }

    pub fn open(path: &Path, reader: Reader) -> Result<Self, Error> {
        read(path, INVENTORY)?;
        let mut folder = Self::new(path, Inventory::default(), String::new(), reader)?;
        let wrong = |name: &str, problem: &str| {
            Error::Invalid(format!("{}: {problem}; correct it", path.join(name).display()))
        };
        folder.inventory =
            toml::from_str(&folder.read(INVENTORY)?).map_err(|error| wrong(INVENTORY, error.message()))?;
        if folder.inventory.founders == 0 {
            folder.adopt()?;
        }
        folder.inventory.check().map_err(|problem| wrong(INVENTORY, &problem))?;
        folder.tokens = folder.read(bundle::TOKENS)?;
        folder.tokens.parse::<Tokens>().map_err(|error| wrong(bundle::TOKENS, &error.to_string()))?;
        Ok(folder)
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
        self.inventory.founders = settings.founders;
        self.inventory.partitions = settings.partitions;
        self.inventory.replication_factor = settings.replication_factor;
        self.inventory.first_tokens = first.manifest.first_tokens;
        Ok(())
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
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>, access: Access) -> Result<(), Error> {
        let owner = Access::of(&self.path).filter(|_| rustix::process::geteuid().is_root());
        files::write(&self.path.join(name), content, Access { mode: access.mode, ..owner.unwrap_or(access) })
    }

    pub fn add_token(&mut self, holder: &str, token: String, line: &str) {
        self.tokens = token_file::append(&self.tokens, line);
        self.issued.insert(holder.to_owned(), token);
    }

    fn token(&self, holder: &str) -> Result<Option<String>, Error> {
        match self.issued.get(holder) {
            Some(token) => Ok(Some(token.clone())),
            None => files::read_if_present(&self.token_path(holder)),
        }
    }

    /// Replaces the tokens of `deploy` and of backups if they are missing or revoked. Returns their holders.
    pub fn issue_own_tokens(&mut self) -> Result<Vec<&'static str>, Error> {
        let backup = self.inventory.backup.is_some().then_some(("backup", "read"));
        let mut holders = Vec::new();
        for (holder, roles) in [("operator", "write,operate")].into_iter().chain(backup) {
            if !self.token(holder)?.is_some_and(|token| token_file::accepts(&self.tokens, &token)) {
                let (token, line) = token_file::generate(holder, roles)?;
                self.add_token(holder, token, &line);
                holders.push(holder);
            }
        }
        Ok(holders)
    }

    /// The operator's keys in one file.
    fn own_settings(&self, name: &str) -> Result<Keys, Error> {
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

    fn settings(&self, node: u64) -> Result<String, Error> {
        let mut keys = self.inventory.settings(node);
        keys.extend(self.own_settings(SETTINGS)?);
        keys.extend(self.own_settings(&format!("settings-{node}.toml"))?);
        let (text, trial) = (settings_file::render(&keys), tempfile::NamedTempFile::new()?);
        std::fs::write(&trial, &text)?;
        self.reader.load(trial.path(), &[], Check::Values).map_err(Error::Invalid)?;
        Ok(text)
    }

    /// Fails unless the settings of every member are valid.
    pub(crate) fn check_settings(&self) -> Result<(), Error> {
        self.inventory.members().try_for_each(|(node, _)| self.settings(node).map(drop))
    }

    /// The members' bundles, as [`Self::save`] would write them.
    pub(crate) fn bundles(&mut self) -> Result<BTreeMap<u64, Bundle>, Error> {
        self.issue_own_tokens()?;
        let Inventory { restarts, left, former_ids, former_cas, first_tokens, backup, .. } =
            self.inventory.clone();
        let shared =
            Manifest { restarts, left, former_ids, former_cas, first_tokens, backup, ..Manifest::default() };
        let (mut bundles, mut packed) = (BTreeMap::new(), Vec::new());
        for (node, host) in self.inventory.members() {
            let mut files = BTreeMap::from([
                (bundle::SETTINGS, self.settings(node)?),
                (bundle::CA, self.read(bundle::CA)?),
                (bundle::CERTIFICATE, self.read(&format!("broker-{node}.crt"))?),
                (bundle::KEY, self.read(&format!("broker-{node}.key"))?),
                (bundle::TOKENS, self.tokens.clone()),
            ]);
            if shared.backup.is_some() {
                files.extend(self.token("backup")?.map(|token| (bundle::BACKUP_TOKEN, token)));
            }
            let mut manifest = Manifest { host: host.to_owned(), ..shared.clone() };
            if self.inventory.follower() == Some((node, host)) {
                manifest.followed.extend(self.inventory.members().map(|(_, host)| host.to_owned()));
            }
            let bundle = Bundle { files, manifest };
            packed.extend(bundle.pack()?);
            bundles.insert(node, bundle);
        }
        let state = files::digest(packed)[..HISTORY_DIGITS].to_owned();
        let recorded = files::read_if_present(&self.path.join(HISTORY))?.unwrap_or_default();
        let mut history: Vec<String> = recorded.split_whitespace().map(str::to_owned).collect();
        if history.last() != Some(&state) {
            history.push(state);
        }
        for Bundle { manifest, .. } in bundles.values_mut() {
            (manifest.history, manifest.uuid) = (history.clone(), self.inventory.uuid.clone());
        }
        Ok(bundles)
    }

    /// Writes nothing unless all bundles can be derived.
    pub fn save(&mut self) -> Result<(), Error> {
        let bundles = self.bundles()?;
        let inventory = toml::to_string(&self.inventory).map_err(std::io::Error::other)?;
        for (holder, token) in std::mem::take(&mut self.issued) {
            self.write(&format!("{holder}.token"), token, Access::PRIVATE)?;
        }
        self.write(bundle::TOKENS, &self.tokens, Access::PUBLIC)?;
        self.write(INVENTORY, format!("{INVENTORY_HEADER}{inventory}"), Access::PUBLIC)?;
        if !self.path.join(SETTINGS).exists() {
            self.write(SETTINGS, SETTINGS_HEADER, Access::PUBLIC)?;
        }
        if let Some(any) = bundles.values().next() {
            self.write(HISTORY, any.manifest.history.join("\n") + "\n", Access::PUBLIC)?;
        }
        for node in 0..self.inventory.hosts.len() as u64 {
            match bundles.get(&node) {
                Some(bundle) => self.write(&format!("broker-{node}.tar"), bundle.pack()?, Access::PRIVATE)?,
                None => files::remove(&self.bundle_file(node))?,
            }
        }
        self.save_prometheus()
    }

    fn save_prometheus(&self) -> Result<(), Error> {
        self.write("prometheus/prometheus.yml", prometheus::configuration(&self.inventory), Access::PUBLIC)?;
        self.write("prometheus/alerts.yml", ALERTS, Access::PUBLIC)?;
        self.write("prometheus/recording.yml", RECORDING, Access::PUBLIC)?;
        self.write("prometheus/ca.crt", self.read(bundle::CA)?, Access::PUBLIC)?;
        self.token("prometheus")?
            .map_or(Ok(()), |token| self.write("prometheus/prometheus.token", token, Access::PRIVATE))
    }

    /// The user's context for this folder, brought up to its machines. Gateways at other hosts stay, unless they are
    /// in `gone`. Also returns whether the name is free for it.
    fn context(&self, contexts: &Contexts, gone: &[String]) -> (Context, bool) {
        let ca = self.path.join(bundle::CA);
        let known = contexts.contexts.get(&self.inventory.name);
        let is_own = |known: &&Context| {
            known
                .ca
                .as_ref()
                .is_some_and(|its| *its == ca || its.canonicalize().ok() == ca.canonicalize().ok())
        };
        let (own, is_free) = (known.filter(is_own), known.is_none_or(|known| is_own(&known)));
        let token_file = Some(self.path.join("operator.token"));
        let mut context = own.cloned().unwrap_or_else(|| Context {
            ca: Some(ca.clone()),
            token_file,
            ..Context::default()
        });
        let machines: Vec<String> =
            self.inventory.hosts.iter().chain(gone).map(|host| with_default_port(host)).collect();
        context.gateway.retain(|gateway| !machines.contains(gateway));
        context.gateway.extend(self.inventory.members().map(|(_, host)| with_default_port(host)));
        (context, is_free)
    }

    pub(crate) fn save_context(&self, gone: &[String]) -> Result<(), Error> {
        let (file, name) = (contexts::file()?, &self.inventory.name);
        let before = Contexts::read(&file)?;
        let (context, is_free) = self.context(&before, gone);
        if !is_free {
            note(format_args!("note: the context {name} belongs to another directory, and is left as it is"));
            return Ok(());
        }
        let mut contexts = before.clone();
        if contexts.contexts.insert(name.clone(), context).is_none() && contexts.contexts.len() == 1 {
            contexts.current = Some(name.clone());
            note(format_args!(
                "note: {name} is now the current context, so commands without --context or --gateway go to that cluster"
            ));
            contexts::warn_of_overrides();
        }
        if contexts == before { Ok(()) } else { Ok(contexts.write(&file)?) }
    }

    /// Reaches this folder's cluster, whatever context or variables are in effect.
    pub(crate) fn connection(&self) -> Result<Connection, Error> {
        let (context, _) = self.context(&Contexts::read(&contexts::file()?)?, &[]);
        Ok(Context { token_file: Some(self.path.join("operator.token")), ..context }.connection())
    }
}
