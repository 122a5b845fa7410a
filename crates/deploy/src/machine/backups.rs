//! The units that take a machine's backups: a timer, or a service that follows the cluster.

use std::os::unix::fs::chown;
use std::path::Path;

use super::systemd::{PACKAGED_PROGRAM, execute, systemctl, unit_path};
use crate::bundle::Backup;
use crate::error::Error;
use crate::files::{self, Access};

const SERVICE: &str = "evenkeel-backup.service";
const TIMER: &str = "evenkeel-backup.timer";
const FOLLOWER: &str = "evenkeel-backup-follow.service";

/// How a machine takes backups.
pub enum Role<'a> {
    /// Through its own gateway.
    Scheduled { host: &'a str },
    /// Through any of these, so that it outlasts its own broker. A change of `inputs` restarts it.
    Follower { gateways: &'a [String], inputs: &'a str },
}

/// The units that a machine should have; by default none.
#[derive(Debug, Default)]
pub struct Units {
    /// Names and texts. The last is the one to start.
    files: Vec<(&'static str, String)>,
    directory: String,
}

impl Units {
    pub fn new(backup: &Backup, role: &Role<'_>, program: &Path) -> Self {
        let fill = |template: &str| {
            template
                .replace(PACKAGED_PROGRAM, &program.to_string_lossy())
                .replace("@SCHEDULE@", &backup.schedule)
                .replace("@EVERY@", &backup.every.replace(' ', ""))
                .replace("@KEEP@", &backup.keep.to_string())
                .replace("@DIRECTORY@", &backup.directory)
        };
        let files = match role {
            Role::Scheduled { host } => vec![
                (
                    SERVICE,
                    fill(include_str!("../../../../deploy/evenkeel-backup.service")).replace("@HOST@", host),
                ),
                (TIMER, fill(include_str!("../../../../deploy/evenkeel-backup.timer"))),
            ],
            Role::Follower { gateways, inputs } => {
                let text = fill(include_str!("../../../../deploy/evenkeel-backup-follow.service"));
                vec![(FOLLOWER, text.replace("@GATEWAYS@", &gateways.join(",")).replace("@INPUTS@", inputs))]
            }
        };
        Self { files, directory: backup.directory.clone() }
    }

    fn started(&self) -> Option<&'static str> {
        self.files.last().map(|(name, _)| *name)
    }

    /// Those of an earlier installation.
    fn obsolete(&self) -> impl Iterator<Item = &'static str> {
        let is_wanted = |name: &str| self.files.iter().any(|(wanted, _)| *wanted == name);
        [FOLLOWER, TIMER, SERVICE].into_iter().filter(move |name| !is_wanted(name) && is_generated(name))
    }

    /// The unit to name in a plan; `None` if the machine has these already.
    pub fn change(&self) -> Option<&'static str> {
        let is_written =
            |(name, text): &(&str, String)| files::has_content(&unit_path(name), text.as_bytes());
        let is_current =
            |name: &&str| self.files.iter().all(is_written) && systemctl(&["is-active", name]).is_ok();
        self.started().filter(|name| !is_current(name)).or_else(|| self.obsolete().next())
    }

    /// One of them that the operator has written.
    pub fn foreign(&self) -> Option<&'static str> {
        self.files.iter().map(|(name, _)| *name).find(|name| unit_path(name).exists() && !is_generated(name))
    }

    pub fn remove_obsolete(&self) -> Result<(), Error> {
        for name in self.obsolete() {
            // A scheduled backup that is running may finish.
            if name != SERVICE {
                systemctl(&["disable", "--now", name])?;
            }
            files::remove(&unit_path(name))?;
            systemctl(&["daemon-reload"])?;
        }
        Ok(())
    }

    pub fn install(&self, (user, group): (u32, u32)) -> Result<(), Error> {
        self.remove_obsolete()?;
        let Some(started) = self.started() else { return Ok(()) };
        let directory = Path::new(&self.directory);
        // One that is in use for something else keeps its owner.
        let prepare = || {
            std::fs::create_dir_all(directory)?;
            let is_empty = directory.read_dir()?.flatten().all(|entry| entry.file_name() == "lost+found");
            if is_empty { chown(directory, Some(user), Some(group)) } else { Ok(()) }
        };
        prepare().map_err(|error| files::failed(directory, error))?;
        // Before the files change, so that an interruption does not leave the old unit running under the new text.
        if is_generated(started) {
            systemctl(&["stop", started])?;
        }
        for (name, text) in &self.files {
            files::write(&unit_path(name), text, Access::PUBLIC)?;
        }
        systemctl(&["enable", started])?;
        // It is ordered after the broker, which may be waiting for its peers.
        systemctl(&["start", "--no-block", started])
    }
}

/// Whether `install` has written this unit. Operators may have their own under the same name.
fn is_generated(name: &str) -> bool {
    files::read_if_present(&unit_path(name))
        .is_ok_and(|text| text.is_some_and(|text| text.starts_with("# Written by `evenkeel install`")))
}

pub fn check_schedule(backup: &Backup) -> Result<(), Error> {
    execute("systemd-analyze", &["calendar", "--", &backup.schedule])
        .map(drop)
        .map_err(|error| Error::Invalid(format!("backup.schedule in cluster.toml: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_replaces_the_timer() {
        let (backup, program) =
            (Backup { every: "1m 30s".into(), ..Backup::default() }, Path::new("/opt/evenkeel"));
        let scheduled = Units::new(&backup, &Role::Scheduled { host: "a" }, program);
        let gateways = ["a".to_owned(), "[::2]".to_owned()];
        let follower = Units::new(&backup, &Role::Follower { gateways: &gateways, inputs: "1f" }, program);
        assert_eq!((scheduled.started(), follower.started()), (Some(TIMER), Some(FOLLOWER)));
        let [(_, text)] = &follower.files[..] else { panic!("{follower:?}") };
        let command =
            "=/opt/evenkeel backup --directory /var/backups/evenkeel --follow --every 1m30s --keep 7\n";
        assert!(text.contains(command) && text.contains("EVENKEEL_GATEWAY=a,[::2] "), "{text}");
        assert!(scheduled.files.iter().chain(&follower.files).all(|(_, text)| !text.contains('@')));
    }
}
