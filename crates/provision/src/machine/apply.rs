//! Carries out an update. After an interruption at any point, a new update does the rest.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::time::Duration;

use evenkeel_admin::output::note;

use super::directories;
use super::state::{Data, Machine, PREVIOUS_SETTINGS};
use super::systemd::{self, AWAIT_RESTORE, DIRECTORIES_DROP_IN, Service, UNIT};
use super::update::Update;
use super::user::User;
use crate::bundle::{BACKUP_TOKEN, CA, CERTIFICATE, CONFIG_DIRECTORY, KEY, PIN, SETTINGS, TOKENS};
use crate::error::Error;
use crate::files::{self, Access};
use crate::start_over;

/// Writes the files, and starts or restarts the broker if it must.
///
/// Without `may_restart`, settings and program that need a restart are not written either: after a crash, the broker
/// would start with them out of turn. Returns whether the machine is up to the bundle.
pub fn apply(
    machine: &mut Machine,
    update: &Update,
    may_restart: bool,
    timeout: Duration,
) -> Result<bool, Error> {
    let report = &update.report;
    if !may_restart && !report.is_installed {
        return Ok(false);
    }
    let owner = machine.service.is_some().then(User::create).transpose()?;
    let was_running = machine.service.as_ref().is_some_and(Service::is_up);
    if report.replaces.is_some() {
        if machine.service.as_ref().is_some_and(|service| service.program.is_some()) {
            systemd::systemctl(&["stop", UNIT])?;
        }
        let directory = &update.data_directory;
        if let Some(data) = Data::read(directory)
            .filter(|data| (&data.cluster, data.node) != (&report.cluster, report.node_id))
        {
            let aside = Data::move_aside(directory)?;
            note(format_args!(
                "the data of broker {} of cluster {} is now in {}",
                data.node,
                data.cluster,
                aside.display()
            ));
            if data.has_map && data.cluster != report.cluster {
                note(format_args!(
                    "unless you have saved that data since its broker last ran, run `{}` there, and give the file to \
                     `evenkeel restore` with --survivors",
                    start_over::save_command(&aside.to_string_lossy())
                ));
            }
        }
    }
    if update.changes_backups || !report.has_data {
        machine.record.backup_proven_at = None;
    }
    write_credentials(machine, update, owner)?;
    let needs_start = machine.service.is_some()
        && (!was_running || report.replaces.is_some() || !report.restart_for.is_empty());
    if needs_start && !may_restart {
        return Ok(false);
    }
    if let Some(started) = machine.record.started.as_mut().filter(|_| needs_start) {
        // If this start fails or is interrupted, the broker may run with the old settings or the new ones.
        started.settings.clear();
        machine.save_record()?;
    }
    write_settings(machine, update, owner)?;
    let Some(owner) = owner else { return Ok(true) };
    write_service(machine, update, owner)?;
    if needs_start {
        systemd::systemctl(&["stop", UNIT])?;
        std::thread::sleep(update.pause);
    }
    if needs_start || may_restart {
        start(update, timeout)?;
        machine.record.started = Some(update.wanted.clone());
        machine.save_record()?;
    }
    Ok(true)
}

/// Writes only the tokens and certificates.
pub fn apply_credentials(machine: &mut Machine, update: &Update) -> Result<(), Error> {
    let owner = machine.service.is_some().then(User::create).transpose()?;
    write_credentials(machine, update, owner)
}

/// Only root and the services may read a secret.
fn secret(owner: Option<User>) -> Access {
    owner.map_or(Access::PRIVATE, |owner| Access { mode: 0o640, user: None, group: Some(owner.group) })
}

fn write_credentials(machine: &mut Machine, update: &Update, owner: Option<User>) -> Result<(), Error> {
    let (user, group) = owner.map(|owner| (owner.id, owner.group)).unzip();
    let directory = machine.below_root(CONFIG_DIRECTORY);
    let prepare = || {
        fs::create_dir_all(&directory)?;
        if group.is_some() {
            chown(&directory, None, group)?;
            fs::set_permissions(
                &directory,
                Permissions::from_mode(directory.metadata()?.permissions().mode() | 0o050),
            )?;
        }
        Ok::<_, std::io::Error>(())
    };
    prepare().map_err(|error| files::failed(&directory, error))?;
    let secret = secret(owner);
    machine.exposed_settings().into_iter().try_for_each(|name| set_owner(machine, name, secret))?;
    // A broker that reloads between the key and the certificate keeps its old pair.
    for (name, access) in [
        (CA, Access::PUBLIC),
        (KEY, secret),
        (CERTIFICATE, Access::PUBLIC),
        (TOKENS, Access::PUBLIC),
        (BACKUP_TOKEN, secret),
    ] {
        if let Some(text) = update.credentials.get(name) {
            machine.write(name, text, access)?;
            set_owner(machine, name, access)?;
        }
    }
    let pin = Access { user, ..Access::PUBLIC };
    update.pin.as_ref().map_or(Ok(()), |text| files::write(&machine.file(PIN), text, pin))?;
    set_owner(machine, PIN, pin)?;
    let record = &mut machine.record;
    record.installed = record.installed.after(&update.manifest.lineage);
    record.cas.clone_from(&update.bundle_cas);
    record.tokens = Some(update.bundle_tokens.clone());
    record.started = Some(update.started.clone());
    machine.save_record()
}

/// Gives a file to the service, also if its content has not changed, as after `--root /`.
fn set_owner(machine: &Machine, name: &str, Access { mode, user, group }: Access) -> Result<(), Error> {
    if user.or(group).is_none() {
        return Ok(());
    }
    let path = machine.file(name);
    let changed =
        chown(&path, user, group).and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode)));
    changed.map_err(|error| files::failed(&path, error))
}

fn write_settings(machine: &mut Machine, update: &Update, owner: Option<User>) -> Result<(), Error> {
    // It may have the passwords of exporters.
    let access = secret(owner);
    if let Some(before) = machine
        .read(SETTINGS)?
        .filter(|before| *before != update.settings_text && *before != machine.record.settings)
    {
        files::write(&machine.file(PREVIOUS_SETTINGS), before, access)?;
    }
    machine.write(SETTINGS, &update.settings_text, access)?;
    set_owner(machine, SETTINGS, access)?;
    machine.record.settings.clone_from(&update.bundle_settings);
    machine.save_record()
}

/// Writes the program, the units and their directories. A changed unit takes effect at the broker's next start.
fn write_service(machine: &mut Machine, update: &Update, owner: User) -> Result<(), Error> {
    let program = &update.program;
    if program.is_managed {
        files::copy(&program.source, &program.path, Access::PROGRAM)?;
        if let Some(text) = systemd::unit(&program.path, &machine.record.unit)? {
            files::write(&systemd::unit_path(UNIT), text, Access::PUBLIC)?;
        }
        machine.record.unit = systemd::own_unit(&program.path);
        machine.save_record()?;
    }
    let extra = &update.extra_directories;
    let drop_in = systemd::unit_path(DIRECTORIES_DROP_IN);
    extra.iter().try_for_each(|directory| directories::prepare(directory, owner, 0o700))?;
    let mut text = if extra.is_empty() { String::new() } else { directories::drop_in(extra) };
    // Every release rewrites this file, so a rollback leaves no setting that it does not know.
    text.extend(update.manifest.is_unborn_successor().then_some(AWAIT_RESTORE));
    if text.is_empty() {
        files::remove(&drop_in)?;
    } else {
        files::write(&drop_in, text, Access::PUBLIC)?;
    }
    systemd::systemctl(&["enable", "--no-reload", UNIT])?;
    systemd::systemctl(&["daemon-reload"])?;
    if update.changes_backups { update.backup_units.install(owner) } else { Ok(()) }
}

fn start(update: &Update, timeout: Duration) -> Result<(), Error> {
    let listeners = &update.settings.listeners;
    let waits_at = (!update.report.has_data).then_some((listeners.host.as_str(), listeners.ports.broker));
    let service = systemd::start(waits_at, timeout)?;
    let program = &update.program;
    if program.is_managed && service.runs_other_than(&program.path) {
        return Err(Error::Program(format!(
            "the broker does not run {}; remove the ExecStart that overrides it",
            program.path.display()
        )));
    }
    Ok(())
}
