//! `evenkeel init`: creates a cluster's folder, and changes its machines.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, ValueEnum};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::contexts::{self, Contexts};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_admin::toml_text;
use evenkeel_api::changes::MapBrokerState;
use evenkeel_input::shell_word;
use serde_json::json;

use crate::broker::{self, Reader};
use crate::bundle::{self, Backup};
use crate::ca::{self, Ca};
use crate::error::Error;
use crate::files::Access;
use crate::folder::{Folder, INVENTORY};
use crate::inventory::{Inventory, host};
use crate::machine::{backups, systemd};
use crate::{certificates, context, settings_file, ssh_alias, start_over};

/// The keys that are about one machine's addresses, and so do not pass to its replacement.
const ADDRESS_KEYS: [&str; 3] = ["network.host", "network.advertised_address", "network.host_names"];
/// The holders and roles of a new folder's tokens, besides those that the folder issues for its own use.
const TOKENS: [(&str, &str); 2] = [("app", "write"), ("prometheus", "metrics")];

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("change").args(["add", "replace", "remove", "refresh"]).conflicts_with_all(["host", "partitions", "start_over"])))]
pub struct InitArgs {
    /// Directory for all files; its name is that of the cluster and of the context
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Name or address of a machine; once for each, or comma-separated
    #[arg(long, required_unless_present_any = ["change", "start_over", "backup"], value_delimiter = ',', value_parser = host)]
    host: Vec<String>,
    /// Add a machine to the cluster of this directory
    #[arg(long, value_name = "HOST", value_parser = host)]
    add: Option<String>,
    /// Replace a machine, dead or alive, with that of --with
    #[arg(long, value_name = "HOST", requires = "with", value_parser = host)]
    replace: Option<String>,
    /// The new machine for --replace
    #[arg(long, value_name = "HOST", requires = "replace", conflicts_with_all = ["host", "add", "remove", "refresh", "start_over"], value_parser = host)]
    with: Option<String>,
    /// Remove a machine, dead or alive
    #[arg(long, value_name = "HOST", value_parser = host)]
    remove: Option<String>,
    /// Only rewrite the bundles, after you have edited a file
    #[arg(long)]
    refresh: bool,
    /// After the loss of most machines: describe a new, empty cluster with the same CA, tokens and settings, on the same
    /// machines or those of --host
    #[arg(long)]
    start_over: bool,
    /// Number of partitions, which can only be doubled later [default: 12, or that of cluster.toml]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// How the machines take backups, also for a directory that exists [default: scheduled, or as before]
    #[arg(long, value_enum, value_name = "MODE")]
    backup: Option<BackupMode>,
    /// Validity of the certificates, such as 90d
    #[arg(long, default_value = "397d", value_name = "DURATION", value_parser = ca::parse_validity)]
    valid_for: Duration,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BackupMode {
    /// The first machine backs up every minute, and the others daily
    Follow,
    /// Each machine backs up daily
    Scheduled,
    /// No backups
    Off,
}

pub async fn run(args: &InitArgs, reader: Reader) -> Result<(), Error> {
    let contexts = Contexts::read(&contexts::file()?)?;
    let is_new = !args.host.is_empty() && !args.start_over;
    if is_new {
        create(args, &std::path::absolute(&args.directory)?, &contexts, reader)?;
    } else if let Some(count) = args.partitions.filter(|_| !args.start_over) {
        return Err(Error::Invalid(format!(
            "--partitions is for a new cluster; to double those of a running one, run `evenkeel cluster set-partitions \
             {count}`"
        )));
    }
    let mut folder = Folder::open(&args.directory, reader)?;
    if !is_new {
        folder.announce();
    }
    if let Some(mode) = args.backup {
        set_backup_mode(&mut folder.inventory, mode);
    }
    check_schedule(&folder.inventory)?;
    let hosts_before = folder.inventory.hosts.clone();
    let mut added = None;
    let mut text =
        match (args.add.as_ref().or(args.with.as_ref()), args.remove.as_ref().or(args.replace.as_ref())) {
            _ if is_new => {
                format!(
                    "keep {} off the servers: it has the CA's key and the tokens",
                    args.directory.display()
                )
            }
            _ if args.start_over => {
                let hosts: Vec<String> =
                    args.host.iter().map(|name| enter_host(&mut folder.inventory, name)).collect();
                Box::pin(start_over::describe(&mut folder, &hosts, args.partitions, args.valid_for)).await?
            }
            (None, None) => "the bundles are up to date".to_owned(),
            (new, old) => {
                let (node, text) = change_machines(args, &mut folder, new, old).await?;
                added = node;
                text
            }
        };
    folder.save()?;
    if args.start_over {
        start_over::finish(&folder)?;
    }
    if let Some((_, host)) = folder.inventory.continuous_backup().filter(|_| !args.refresh) {
        text += &format!("; {host} runs the continuous backup");
    }
    context::save(&folder, &hosts_before)?;
    let Inventory { name, .. } = &folder.inventory;
    text += &if args.start_over {
        format!(
            ". Next:\n{}",
            start_over::next_steps(
                &folder.word(),
                &start_over::data_directory(&folder)?,
                &context::flags(&folder)?
            )
        )
    } else {
        format!(". Next:\n  evenkeel deploy {}", folder.word())
    };
    let listed = folder.inventory.members().filter(|(node, _)| added.is_none_or(|added| added == *node));
    let bundles: Vec<_> = listed
        .map(|(node, host)| json!({"nodeId": node, "host": host, "file": folder.bundle_file(node).to_string_lossy()}))
        .collect();
    Ok(args.shown.output.show(|| text, || json!({"context": name, "bundles": bundles}))?)
}

/// Makes the check of `deploy`, if this machine has systemd too.
fn check_schedule(inventory: &Inventory) -> Result<(), Error> {
    let edited = inventory.backup.as_ref().filter(|backup| backup.schedule != Backup::default().schedule);
    match edited {
        Some(backup) if systemd::execute("systemd-analyze", &["--version"]).is_ok() => {
            backups::check_schedule(backup)
        }
        _ => Ok(()),
    }
}

/// Switches the backups, and keeps their other settings, also while they are off.
fn set_backup_mode(inventory: &mut Inventory, mode: BackupMode) {
    if let Some(old) = inventory.backup.as_ref().filter(|old| old.follow && mode != BackupMode::Follow) {
        note(format_args!(
            "note: after the deployment, run `evenkeel backup forget {}`, or the cluster warns that its continuous backup is behind",
            old.directory
        ));
    }
    let Inventory { backup, disabled_backup, .. } = inventory;
    let section = Backup {
        follow: mode == BackupMode::Follow,
        ..backup.take().or(disabled_backup.take()).unwrap_or_default()
    };
    match mode {
        BackupMode::Off => *disabled_backup = Some(section).filter(|section| *section != Backup::default()),
        _ => *backup = Some(section),
    }
}

/// Adds `new` and removes `old`. Returns the node id of `new`, and what has changed.
async fn change_machines(
    args: &InitArgs,
    folder: &mut Folder,
    new: Option<&String>,
    old: Option<&String>,
) -> Result<(Option<u64>, String), Error> {
    // Fails now, and not after a certificate has been written.
    folder.bundles()?;
    let new = new.map(|name| enter_host(&mut folder.inventory, name));
    let replaced = old.map(|host| folder.inventory.node_at(host)).transpose()?;
    if let Some(host) =
        new.as_ref().filter(|host| replaced.is_some() && folder.inventory.node_at(host).ok() == replaced)
    {
        return Err(Error::Invalid(format!(
            "{host} cannot replace itself; if it has lost its disk or its system, `evenkeel deploy {}` sets it up again",
            folder.word()
        )));
    }
    let mut added = None;
    let mut changes = Vec::new();
    let known = folder.inventory.hosts.clone();
    if let Some(host) = &new {
        let node = add(folder, host).await?;
        added = Some(node);
        changes.push(format!("{host} is to be broker {node}"));
    }
    if let Some(host) = old {
        folder.inventory.remove(host)?;
        changes.push(format!("{host} is to leave"));
        if let Some(warning) = folder.inventory.lack_of_machines() {
            note(warning);
        }
    }
    folder.check_settings()?;
    // A machine whose removal is taken back has its certificate and settings already.
    if let Some(node) = added.filter(|node| *node as usize == known.len()) {
        certificates::issue(folder, node, args.valid_for)?;
        let earlier_self = known.iter().rposition(|host| Some(host) == new.as_ref()).map(|node| node as u64);
        if let Some(predecessor) = earlier_self.or(replaced) {
            inherit_settings(folder, predecessor, node).await?;
        }
    }
    Ok((added, changes.join(", and ")))
}

/// The host for a name on the command line. An alias of ssh stays in use for logging in.
fn enter_host(inventory: &mut Inventory, name: &str) -> String {
    if let Ok(node) = inventory.node_at(name) {
        return inventory.hosts[node as usize].clone();
    }
    let Some(host) = ssh_alias::host_behind(name) else { return name.to_owned() };
    note(format_args!("note: only ssh knows the name {name}, so brokers and clients will connect to {host}"));
    inventory.ssh.insert(host.clone(), name.to_owned());
    host
}

/// Gives a new broker its predecessor's own settings, above all its zone, unless the operator has written others.
async fn inherit_settings(folder: &Folder, predecessor: u64, node: u64) -> Result<(), Error> {
    let name = format!("settings-{node}.toml");
    let hosts = &folder.inventory.hosts;
    let mut keys = folder.own_settings(&format!("settings-{predecessor}.toml"))?;
    if hosts[predecessor as usize] != hosts[node as usize] {
        keys.retain(|key, _| !ADDRESS_KEYS.contains(&key.as_str()));
    }
    // The zone may have been set on the machine.
    if !folder.settings_of(predecessor)?.contains_key("cluster.zone") && folder.inventory.uuid.is_some() {
        let brokers = ask(folder, async |api| api.map().await).await.unwrap_or_default().brokers;
        let found =
            brokers.into_iter().find(|broker| broker.node_id == predecessor && !broker.zone.is_empty());
        keys.extend(found.map(|broker| ("cluster.zone".to_owned(), broker.zone.into())));
    }
    let own = folder.own_settings(&name)?;
    let inherited: Vec<&str> =
        keys.keys().map(String::as_str).filter(|key| !own.contains_key(*key)).collect();
    if inherited.is_empty() {
        return Ok(());
    }
    note(format_args!(
        "note: {name} takes over {} from broker {predecessor}; edit it if the new machine differs",
        inherited.join(", ")
    ));
    // Settings may have the passwords of exporters.
    folder.edit(&name, Access::PRIVATE, |before| {
        let mut keys = keys.clone();
        keys.extend(folder.own_settings(&name)?);
        Ok(toml_text::updated(before, &settings_file::table(&keys)).map_err(std::io::Error::other)?)
    })
}

/// Moves the staged files into place. A directory that exists is kept, since it may be somebody's working directory.
fn publish(staged: &Path, directory: &Path) -> std::io::Result<()> {
    if !directory.exists() {
        return std::fs::rename(staged, directory);
    }
    let mut names =
        staged.read_dir()?.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == INVENTORY);
    // The directory may belong to somebody else. Keys and tokens are private in any case.
    let _ = std::fs::set_permissions(directory, staged.metadata()?.permissions());
    names.iter().try_for_each(|name| std::fs::rename(staged.join(name), directory.join(name)))
}

/// Creates the folder. It is staged first, so bad input leaves nothing behind.
fn create(args: &InitArgs, directory: &Path, contexts: &Contexts, reader: Reader) -> Result<(), Error> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if directory
        .read_dir()
        .is_ok_and(|mut entries| entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == ".git")))
    {
        return Err(Error::Invalid(format!(
            "{}: is not empty, and nothing is overwritten; name a new directory, or add a machine with --add",
            directory.display()
        )));
    }
    if contexts.contexts.get(&name).is_some_and(|known| known.ca != Some(directory.join(bundle::CA))) {
        return Err(Error::Invalid(format!(
            "there is a context {name:?} already; choose another name, or run `evenkeel context remove {}`",
            shell_word(&name)
        )));
    }
    let mut inventory = Inventory {
        name,
        partitions: args.partitions.unwrap_or(broker::PARTITIONS),
        backup: Some(Backup::default()),
        ..Inventory::default()
    };
    let hosts: Vec<String> = args.host.iter().map(|name| enter_host(&mut inventory, name)).collect();
    inventory.set_founders(&hosts)?;
    let unwritable = |error| {
        Error::Invalid(format!("{}: {error}; name a directory that can be created", directory.display()))
    };
    let parent = directory.parent().filter(|_| !directory.exists()).unwrap_or(directory);
    std::fs::create_dir_all(parent).map_err(unwritable)?;
    let private = std::fs::Permissions::from_mode(0o700);
    let staged = tempfile::Builder::new().permissions(private).tempdir_in(parent).map_err(unwritable)?;
    Ca::create(staged.path(), &inventory.name)?;
    let mut folder = Folder::new(staged.path(), inventory, reader)?;
    for (holder, roles) in TOKENS {
        folder.issue(holder, roles)?;
    }
    certificates::issue_all(&folder, args.valid_for)?;
    folder.save()?;
    publish(staged.path(), directory).map_err(unwritable)?;
    // A deleted folder of this name may have left its context, with other machines.
    let ca = Some(directory.join(bundle::CA));
    Contexts::edit(&contexts::file()?, |contexts| {
        contexts.contexts.retain(|name, context| *name != folder.inventory.name || context.ca != ca);
        Ok(())
    })
}

/// `None` if the folder's cluster does not respond.
async fn ask<T>(folder: &Folder, request: impl AsyncFnOnce(&ClusterApi) -> Result<T, Failure>) -> Option<T> {
    let api = context::connection(folder).ok()?.cluster_api().ok()?;
    with_timeout(EXTRAS_TIMEOUT, request(&api)).await.ok()
}

/// Adds a host, and returns its node id. A listed host can be added again if its broker has left, also through `evenkeel cluster` or by self-healing.
async fn add(folder: &mut Folder, host: &str) -> Result<u64, Error> {
    if let Ok(node) = folder.inventory.node_at(host) {
        let map = ask(folder, async |api| api.map().await).await;
        if map.is_some_and(|map| {
            map.brokers.iter().any(|found| found.node_id == node && found.state == MapBrokerState::Left)
        }) {
            folder.inventory.mark_left(node);
        }
    }
    folder.inventory.add(host)
}
