//! The part of an update that needs systemd: what the broker and the backups require of the machine.

use evenkeel_admin::backup_headroom;

use super::Update;
use crate::bundle::{BACKUP_TOKEN, CA};
use crate::error::Error;
use crate::files;
use crate::machine::backups::{self, Role, Units};
use crate::machine::directories::{self, Readiness};
use crate::machine::ports;
use crate::machine::report::BackupState;
use crate::machine::state::Machine;
use crate::machine::systemd::{self, UNIT};
use crate::machine::user::User;

impl Update {
    /// Finds the broker's directories, and tries what it will need at its next start. Returns the problems.
    pub(super) fn plan_start(&mut self, machine: &Machine, user: User) -> Vec<String> {
        let exports = self
            .settings
            .export_directories
            .iter()
            .map(|path| ("exporters.directory", machine.below_root(path)));
        let all: Vec<_> =
            [("data.directory", self.data_directory.clone())].into_iter().chain(exports).collect();
        self.extra_directories =
            all.iter().map(|(_, path)| path.clone()).filter(|path| !directories::is_provided(path)).collect();
        if self.report.is_serving && !systemd::is_enabled(UNIT) {
            self.report.files.push(format!("{UNIT} (to start at boot)"));
        }
        if self.report.is_serving && !self.report.needs_restart() {
            return Vec::new();
        }
        let mut problems =
            ports::problems(&self.settings.listeners, self.report.node_id, &self.manifest.host);
        if systemd::property(UNIT, "LoadState").is_ok_and(|state| state == "masked") {
            problems.push(format!("{UNIT} is masked; run `systemctl unmask {UNIT}` there"));
        }
        let needed = self.settings.free_bytes_min;
        if let Some(free) = directories::free_bytes(&self.data_directory)
            .filter(|free| *free < needed && !self.report.has_data)
        {
            problems.push(format!(
                "data.directory = {:?}: has {} MiB free, and the broker refuses writes below {} MiB; use a larger disk, or lower data.free_bytes_min",
                self.data_directory, free >> 20, needed >> 20
            ));
        }
        for (key, path) in all {
            let checked = if !directories::is_provided(&path) {
                directories::check(&path, user).map(drop)
            } else if self.report.has_data {
                // A broker with data starts even on a full disk.
                Ok(())
            } else {
                directories::check_file_system(&path)
            };
            problems.extend(checked.err().map(|problem| format!("{key} = {path:?}: {problem}")));
        }
        problems
    }

    fn wanted_backup_units(&self) -> Units {
        let Self { manifest, credentials, program, settings, .. } = self;
        let Some(backup) = &manifest.backup else { return Units::default() };
        let inputs = [Some(&program.version), credentials.get(CA), credentials.get(BACKUP_TOKEN)];
        let inputs = files::digest(inputs.into_iter().flatten().map(String::as_str).collect::<String>());
        let (role, gateways) = if manifest.followed.is_empty() {
            (Role::Scheduled, &manifest.gateways)
        } else {
            (Role::Continuous { inputs: &inputs }, &manifest.followed)
        };
        let is_local = gateways.is_empty() || gateways.len() == 1 && settings.listeners.ports.has_gateway;
        let gateways = if is_local {
            backups::own_gateway(&manifest.host, &settings.listeners)
        } else {
            gateways.join(",")
        };
        Units::new(backup, &role, &manifest.host, &gateways, &program.path)
    }

    /// Refuses a new schedule or directory that cannot work. Trouble with the directory that the machine already uses is
    /// only reported, so that it holds up no revocation and no repair of the broker.
    pub(super) fn plan_backups(&mut self, machine: &Machine, user: User) -> Result<(), Error> {
        let units = self.wanted_backup_units();
        let report = &mut self.report;
        if let Some(name) = self.manifest.backup.as_ref().and_then(|backup| units.foreign(backup.keep)) {
            report.kept.push(name.to_owned());
            report.own_backup_unit = Some(systemd::unit_path(name).display().to_string());
            if let Some(service) = units.failed_service() {
                report.backup = BackupState::Blocked(format!(
                    "its own {service} has failed; correct it, and start it again"
                ));
            }
            return Ok(());
        }
        let mut change = units.change();
        if let Some(backup) = &self.manifest.backup {
            let found = directories::check(&units.directory, user)
                .and_then(|found| {
                    backup_headroom::check_directory(&units.directory)
                        .map(|()| found)
                        .map_err(|error| error.to_string())
                })
                .map_err(|problem| format!("backup.directory = {:?}: {problem}", backup.directory));
            if !units.are_written() {
                backups::check_schedule(backup)?;
            }
            if units.has_new_directory() {
                found.clone().map_err(Error::Invalid)?;
            }
            if found == Ok(Readiness::Unprepared) {
                change.get_or_insert_with(|| format!("the directory {}", backup.directory));
            }
            let uuid = report.uuid.as_deref();
            let (own, foreign) = units.backups(uuid);
            report.has_only_foreign_backups = own.is_empty() && !foreign.is_empty();
            let is_tried = change.is_none() && machine.record.backup_tried_with == report.uuid;
            report.backup = match found {
                Err(problem) => BackupState::Blocked(problem),
                Ok(_) if is_tried && units.has_worked(uuid, machine.record.backup_proven_at) => {
                    BackupState::Proven
                }
                Ok(_) => BackupState::Unproven,
            };
        }
        (self.backup_units, self.changes_backups) = (units, change.is_some());
        report.files.extend(change);
        Ok(())
    }
}
