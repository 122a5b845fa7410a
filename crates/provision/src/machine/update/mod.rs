//! Works out what a bundle changes on this machine, and refuses one that does not belong here.

mod identity;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::atomic_file::{self, Mode};

use self::identity::{check_lineage, identify, known_cas, trusted_cas};
use super::backups::Units;
use super::program::Program;
use super::report::Report;
use super::state::{Data, Machine, RECORD, Started};
use super::systemd::Service;
use super::user::User;
use crate::broker::{Check, Settings};
use crate::bundle::{
    self, Bundle, CA, CERTIFICATE, CONFIG_DIRECTORY, DATA_DIRECTORY, KEY, Manifest, PIN, SETTINGS, TOKENS,
};
use crate::error::Error;
use crate::settings_file::{self, Keys, MEMBERSHIP};
use crate::{files, token_file};

/// A broker reads these only while it has no data, so a change needs no restart.
const START_ONLY_KEYS: [&str; 2] = ["cluster.join", "cluster.pin_file"];

/// All that `apply` needs to bring the machine up to a bundle. It has passed every check.
pub struct Update {
    pub report: Report,
    pub manifest: Manifest,
    /// Certificates, key and tokens, which a running broker reloads.
    pub credentials: BTreeMap<&'static str, String>,
    /// The CAs, tokens and settings as the bundle has them, for the record.
    pub bundle_cas: BTreeSet<String>,
    pub bundle_tokens: String,
    pub bundle_settings: String,
    /// The bundle's settings, merged with the machine's own keys.
    pub settings_text: String,
    pub settings: Settings,
    /// The new text of the pin file; `None` leaves it as it is.
    pub pin: Option<String>,
    pub program: Program,
    pub data_directory: PathBuf,
    /// The broker's directories that its unit does not provide.
    pub extra_directories: Vec<PathBuf>,
    /// The backup units that the machine should have, and whether they or their directory have to be set up.
    pub backup_units: Units,
    pub changes_backups: bool,
    /// What the broker runs with, and what it should.
    pub started: Started,
    pub wanted: Started,
    /// How long the broker must stay down in a restart, so that the leases that it has granted under its old settings
    /// expire.
    pub pause: Duration,
}

impl Update {
    /// Compares the bundle with the machine, and writes nothing. Fails if the bundle does not belong here, or could
    /// not work.
    pub fn new(
        machine: &Machine,
        bundle: Bundle,
        binary: Option<&Path>,
        may_move_data: bool,
    ) -> Result<Self, Error> {
        let program =
            machine.service.as_ref().map_or_else(Program::own, |service| Program::choose(service, binary))?;
        let new = bundle_settings(machine, &bundle)?;
        let current = machine.settings()?;
        // A bundle from before a new CA would otherwise look like another cluster's.
        if bundle.manifest.lineage.history.contains(&machine.record.installed.origin) {
            check_lineage(machine, &bundle.manifest)?;
        }
        let mut report = identify(machine, &bundle, &new, current.as_ref(), may_move_data)?;
        report.version.clone_from(&program.version);
        report.is_recorded = check_lineage(machine, &bundle.manifest)?;

        let local_text = machine.read(SETTINGS)?;
        let local = local_text
            .as_ref()
            .map(|text| settings_file::parse(text, &machine.file(SETTINGS)))
            .transpose()?;
        let merged = merged_settings(machine, local.as_ref(), &new, &mut report)?;
        // An unchanged file keeps its comments.
        let settings_text = local_text
            .filter(|_| local.as_ref() == Some(&merged))
            .unwrap_or_else(|| settings_file::render(&merged));
        let revoked = Data::revoked_tokens(&machine.data_directory(current.as_ref()));
        let credentials = credentials(machine, &bundle, &revoked, &mut report)?;
        let settings = validate(machine, &merged, &credentials, &program)?;
        let data_directory = machine.data_directory(Some(&settings));
        let pause = match &current {
            Some(current) if report.replaces.is_none() => check_change(machine, current, &settings, &report)?,
            _ => Duration::ZERO,
        };
        if (&settings.cluster_id, settings.node_id) != (&report.cluster, report.node_id) {
            let file = machine.file("broker.env");
            return Err(Error::Invalid(format!(
                "{}: sets another cluster.id or cluster.node_id; remove that",
                file.display()
            )));
        }

        let Bundle { mut files, manifest } = bundle;
        let wanted = Started { settings: fingerprint(&merged, machine), restarts: manifest.restarts };
        let adopted =
            || Started { settings: fingerprint(local.as_ref().unwrap_or(&merged), machine), restarts: 0 };
        let mut update = Self {
            pin: pin(machine, &manifest, &report)?,
            backup_units: Units::default(),
            changes_backups: false,
            extra_directories: Vec::new(),
            bundle_cas: bundle::fingerprints(&files[CA]).collect(),
            bundle_tokens: files.remove(TOKENS).unwrap_or_default(),
            bundle_settings: settings_file::render(&new),
            started: machine.record.started.clone().unwrap_or_else(adopted),
            report,
            manifest,
            credentials,
            settings_text,
            settings,
            program,
            data_directory,
            wanted,
            pause,
        };
        update.report.listeners = update.settings.listeners.clone();
        update.report.present_listeners = current.map(|current| current.listeners);
        update.report.restarts = update.started.restarts;
        let Some(service) = &machine.service else { return Ok(update) };
        update.report.installed_version = update.program.installed_version(service);
        update.report.changes_binary = update.program.is_new_to(service);
        update
            .report
            .files
            .extend(machine.exposed_settings().iter().map(|name| format!("the permissions of {name}")));
        if service.is_up() {
            update.find_restart_reasons(
                service,
                &settings_file::differences(local.as_ref().unwrap_or(&merged), &merged),
            );
        }
        let user = User::for_checks();
        let mut problems = update.plan_start(machine, user);
        problems.extend(update.plan_backups(machine, user).err().map(|error| error.to_string()));
        if problems.is_empty() { Ok(update) } else { Err(Error::Invalid(problems.join("\n  "))) }
    }

    fn find_restart_reasons(&mut self, service: &Service, changed: &BTreeSet<&str>) {
        let Self { report, program, started, wanted, .. } = self;
        report.is_serving = service.is_serving() && report.replaces.is_none();
        if report.changes_binary {
            report.restart_for.push(format!("a binary of release {}", program.version));
        }
        if started.settings != wanted.settings {
            let keys: Vec<&str> =
                changed.iter().copied().filter(|key| !START_ONLY_KEYS.contains(key)).collect();
            report.restart_for.push(if keys.is_empty() { "its settings".into() } else { keys.join(", ") });
        }
        if started.restarts < wanted.restarts {
            report.restart_for.push("--restart".into());
        }
    }
}

/// The bundle's settings, with their paths below the machine's root.
fn bundle_settings(machine: &Machine, bundle: &Bundle) -> Result<Keys, Error> {
    let mut keys = settings_file::parse(&bundle.files[SETTINGS], Path::new("the bundle's broker.toml"))?;
    for value in keys.values_mut() {
        if let Some(path) = value
            .as_str()
            .filter(|path| path.starts_with(CONFIG_DIRECTORY) || path.starts_with(DATA_DIRECTORY))
        {
            *value = machine.below_root(path).to_string_lossy().into_owned().into();
        }
    }
    Ok(keys)
}

/// The bundle's settings with the keys that were edited on this machine: a three-way merge, whose base is the last
/// bundle.
fn merged_settings(
    machine: &Machine,
    local: Option<&Keys>,
    new: &Keys,
    report: &mut Report,
) -> Result<Keys, Error> {
    let Some(local) = local else { return Ok(new.clone()) };
    let mut base = settings_file::parse(&machine.record.settings, &machine.file(RECORD))?;
    // These keys follow the bundle even if they differ from the base: a predecessor or release 0.4.0 has written them.
    let derived = if report.replaces.is_some() {
        &MEMBERSHIP[..]
    } else if base.is_empty() {
        &START_ONLY_KEYS[..]
    } else {
        &[]
    };
    base.retain(|key, _| !derived.contains(&key.as_str()));
    base.extend(local.clone().into_iter().filter(|(key, _)| derived.contains(&key.as_str())));
    let merged = settings_file::merge(&base, local, new);
    let own = settings_file::differences(&merged, new).into_iter();
    report.kept.extend(own.map(str::to_owned));
    let overrides = |name: &&String| {
        new.keys().any(|key| **name == format!("EVENKEEL_{}", key.replace('.', "_").to_uppercase()))
    };
    report.kept.extend(
        machine
            .variables
            .iter()
            .map(|(name, _)| name)
            .filter(overrides)
            .map(|name| format!("{name} in broker.env")),
    );
    Ok(merged)
}

/// The bundle's credentials, with the machine's own CAs and tokens. `revoked` are the hashes that the broker refuses for good.
fn credentials(
    machine: &Machine,
    bundle: &Bundle,
    revoked: &BTreeSet<String>,
    report: &mut Report,
) -> Result<BTreeMap<&'static str, String>, Error> {
    let mut texts = bundle.files.clone();
    texts.remove(SETTINGS);
    let known = &known_cas(bundle) | &machine.record.cas;
    let own_cas =
        trusted_cas(machine).into_iter().filter(|(found, _)| !known.contains(found)).map(|(_, text)| text);
    texts.insert(CA, bundle::certificates(&bundle.files[CA]).map(|(_, text)| text).chain(own_cas).collect());
    // A bundle of release 0.4.0 may be older than a renewal.
    for name in [CERTIFICATE, KEY].into_iter().filter(|_| bundle.manifest.lineage.history.is_empty()) {
        texts.extend(machine.read(name)?.map(|text| (name, text)));
    }
    if let Some(local) = machine.read(TOKENS)?.filter(|text| !text.trim().is_empty()) {
        let base = machine.record.tokens.as_ref().unwrap_or(&bundle.manifest.first_tokens);
        let new = &bundle.files[TOKENS];
        let local = token_file::repaired(base, local);
        let merged =
            token_file::revoke(&token_file::merge(base, &local, new), |entry| revoked.contains(entry.hash));
        let (text, deleted) = token_file::without_deleted(base, &local, &merged);
        let lacking = |name| format!("tokens without {name} (revoke that token, or put its line back there)");
        report.kept.extend(deleted.iter().map(lacking));
        (report.revoked_tokens, report.dropped_tokens) = token_file::withdrawn(&local, &text);
        report.revokes = !report.revoked_tokens.is_empty() || !report.dropped_tokens.is_empty();
        report.edited_tokens = (!token_file::are_equivalent(&merged, new)).then_some(merged);
        texts.insert(
            TOKENS,
            if token_file::are_equivalent(&text, &local) {
                local
            } else {
                format!("{text}# Written by `evenkeel install`.\n")
            },
        );
    }
    let changed =
        texts.iter().filter(|(name, text)| !files::has_content(&machine.file(name), text.as_bytes()));
    report.files.extend(changed.map(|(name, _)| (*name).to_owned()));
    Ok(texts)
}

/// Tries the settings with the new credentials, as the broker would at its start.
fn validate(
    machine: &Machine,
    settings: &Keys,
    credentials: &BTreeMap<&str, String>,
    program: &Program,
) -> Result<Settings, Error> {
    let trial = tempfile::tempdir()?;
    let mut keys = settings.clone();
    for (name, text) in credentials {
        let path = machine.file(name);
        let copy = trial.path().join(name);
        atomic_file::replace(&copy, text.as_bytes(), Mode::PRIVATE)?;
        for value in keys.values_mut().filter(|value| value.as_str() == path.to_str()) {
            *value = copy.to_string_lossy().into_owned().into();
        }
    }
    let file = trial.path().join(SETTINGS);
    atomic_file::replace(&file, settings_file::render(&keys).as_bytes(), Mode::PRIVATE)?;
    let checked = machine
        .load_settings(&file, Check::Files)
        .and_then(|loaded| program.validate(&file, &machine.variables).map(|()| loaded));
    let directory = machine.below_root(CONFIG_DIRECTORY);
    checked.map_err(|error| {
        let problem =
            error.to_string().replace(&*trial.path().to_string_lossy(), &directory.to_string_lossy());
        let origin = if problem.contains("tls.") {
            "\n  the certificates come from the folder, where `evenkeel tls renew DIR` makes new ones"
        } else {
            ""
        };
        Error::Invalid(problem + origin)
    })
}

/// Refuses changes that a restart cannot make safely. Returns how long the broker must stay down.
fn check_change(
    machine: &Machine,
    old: &Settings,
    new: &Settings,
    report: &Report,
) -> Result<Duration, Error> {
    let from = machine.data_directory(Some(old));
    let to = machine.data_directory(Some(new));
    if report.has_data && Data::read(&to).is_none() {
        return Err(Error::Invalid(format!(
            "data.directory: {} has none of the data in {}; stop the broker and move that first",
            to.display(),
            from.display()
        )));
    }
    let port = old.listeners.ports.broker;
    if report.has_data && new.listeners.ports.broker != port {
        return Err(Error::Invalid(format!(
            "network.port: the other brokers know this one at port {port}, and would lose it during the change; keep that \
             port in settings-{}.toml. Only a new machine can get another",
            report.node_id
        )));
    }
    if new.lease >= old.lease || !report.has_data {
        return Ok(Duration::ZERO);
    }
    if old.heartbeat_interval * 2 >= new.lease {
        return Err(Error::Invalid(
            "raft.lease: first deploy a raft.heartbeat_interval below half of the new lease".into(),
        ));
    }
    // A leader that misses the restart relies on the old lease.
    Ok(old.lease)
}

/// A digest of all that the broker reads only when it starts. If it changes, the broker needs a restart.
fn fingerprint(settings: &Keys, machine: &Machine) -> String {
    let lines = settings
        .iter()
        .filter(|(key, _)| !START_ONLY_KEYS.contains(&key.as_str()))
        .map(|(key, value)| format!("{key} = {value}\n"));
    files::digest(
        lines
            .chain(machine.variables.iter().map(|(name, value)| format!("{name}={value}\n")))
            .collect::<String>(),
    )
}

/// A machine that has lost everything must not bootstrap, so it gets the pin from the folder.
fn pin(machine: &Machine, manifest: &Manifest, report: &Report) -> Result<Option<String>, Error> {
    let line = manifest.uuid.as_ref().map(|uuid| format!("{uuid} {}\n", report.cluster));
    Ok(match machine.read(PIN)? {
        Some(text) if report.replaces.is_none() => line.filter(|_| text.trim().is_empty()),
        _ => Some(line.unwrap_or_default()),
    })
}
