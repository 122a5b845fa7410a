//! The units that take a machine's backups: a timer, or the service of a continuous backup.

use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use super::directories;
use super::systemd::{self, PACKAGED_PROGRAM, POLL_INTERVAL, execute, systemctl, unit_path};
use super::unit_edits::{is_edited, with_checksum};
use super::user::User;
use crate::broker::Listeners;
use crate::bundle::Backup;
use crate::error::Error;
use crate::files::{self, Access};

const SERVICE: &str = "evenkeel-backup.service";
const TIMER: &str = "evenkeel-backup.timer";
const CONTINUOUS: &str = "evenkeel-backup-follow.service";
/// Where [`SERVICE`] records how its last run has ended. A continuous backup needs no record: it runs again at each boot.
pub const STATUS_DIRECTORY: &str = "/var/lib/evenkeel-backup-status";

/// A continuous backup that resumes its chain writes nothing until its next cut, which may be hours away. It also writes a
/// segment when it stops, so a trial restarts it after each of these times.
const RESTART_AFTER: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(15)];
/// How many digits of the cluster's UUID are in the name of a backup.
const UUID_DIGITS: usize = 8;

/// How a machine takes backups.
pub enum Role<'a> {
    Scheduled,
    /// The service reads its credentials only at its start, so a change of the digest `inputs` restarts it.
    Continuous {
        inputs: &'a str,
    },
}

/// The value of `EVENKEEL_GATEWAY` with which a unit reaches the gateway on its own machine.
///
/// The machine's name may not lead there: Debian resolves it to 127.0.1.1, and behind NAT it is another machine's
/// address. The unit then connects to the listener, and a second variable has the name that the certificate must have.
pub fn own_gateway(name: &str, Listeners { host, ports }: &Listeners) -> String {
    let bare_name = name.trim_matches(['[', ']']);
    let Ok(listener) = host.parse::<IpAddr>() else { return ports.gateway_at(name) };
    let is_served = |address: IpAddr| {
        address == listener
            || listener.is_unspecified()
                && (address.is_ipv4() || listener.is_ipv6())
                && TcpListener::bind((address, 0)).is_ok()
    };
    if (bare_name, 0).to_socket_addrs().is_ok_and(|mut found| found.any(|found| is_served(found.ip()))) {
        return ports.gateway_at(name);
    }
    let address = match listener {
        IpAddr::V4(ip) if ip.is_unspecified() => "127.0.0.1".to_owned(),
        IpAddr::V6(ip) if ip.is_unspecified() => "[::1]".to_owned(),
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    format!("{} EVENKEEL_CLI_TLS_SERVER_NAME={bare_name}", ports.gateway_at(&address))
}

/// The units that a machine should have; by default none.
#[derive(Debug, Default)]
pub struct Units {
    /// Names and texts. The last is the one to start.
    files: Vec<(&'static str, String)>,
    pub directory: PathBuf,
}

impl Units {
    pub fn new(backup: &Backup, role: &Role<'_>, host: &str, gateways: &str, program: &Path) -> Self {
        let fill = |template: &str| {
            template
                .replace(PACKAGED_PROGRAM, &program.to_string_lossy())
                .replace("@SCHEDULE@", &backup.schedule)
                .replace("@EVERY@", &backup.every.replace(' ', ""))
                .replace("@GATEWAYS@", gateways)
                .replace("@HOST@", host)
                .replace("@KEEP@", &backup.keep.to_string())
                .replace("@DIRECTORY@", &backup.directory)
        };
        let files = match role {
            Role::Scheduled => vec![
                (SERVICE, fill(include_str!("../../../../deploy/evenkeel-backup.service"))),
                (TIMER, fill(include_str!("../../../../deploy/evenkeel-backup.timer"))),
            ],
            Role::Continuous { inputs } => {
                let text = fill(include_str!("../../../../deploy/evenkeel-backup-follow.service"));
                vec![(CONTINUOUS, text.replace("@INPUTS@", inputs))]
            }
        };
        let files = files.into_iter().map(|(name, text)| (name, with_checksum(&text))).collect();
        Self { files, directory: backup.directory.clone().into() }
    }

    /// The unit that is enabled and started: the timer, or the continuous service.
    fn started(&self) -> Option<&'static str> {
        self.files.last().map(|(name, _)| *name)
    }

    /// The units of an earlier installation that the machine should no longer have.
    pub fn obsolete(&self) -> impl Iterator<Item = &'static str> {
        let is_wanted = |name: &str| self.files.iter().any(|(wanted, _)| *wanted == name);
        [CONTINUOUS, TIMER, SERVICE].into_iter().filter(move |name| !is_wanted(name) && is_generated(name))
    }

    /// Whether the machine has these texts already.
    pub fn are_written(&self) -> bool {
        self.files.iter().all(|(name, text)| files::has_content(&unit_path(name), text.as_bytes()))
    }

    /// Whether none of the machine's present units writes to this directory.
    pub fn has_new_directory(&self) -> bool {
        let line = format!("\nReadWritePaths={}\n", self.directory.display());
        ![SERVICE, CONTINUOUS].into_iter().filter_map(generated_text).any(|text| text.contains(&line))
    }

    /// The unit that [`Self::install`] would write, start or remove; `None` if there is nothing to do. A unit that
    /// keeps failing counts as started here, and [`Self::has_worked`] reports it.
    pub fn change(&self) -> Option<String> {
        let is_started =
            |name| systemd::property(name, "ActiveState").is_ok_and(|state| state.starts_with("activ"));
        self.started()
            .filter(|name| !self.are_written() || !is_started(name) || !systemd::is_enabled(name))
            .map(str::to_owned)
            .or_else(|| Some(format!("{} (to end its backups)", self.obsolete().next()?)))
    }

    /// The complete backup files in the directory: those of this cluster, and the others.
    pub fn backups(&self, uuid: Option<&str>) -> (Vec<String>, Vec<String>) {
        let own = uuid.and_then(|uuid| uuid.get(..UUID_DIGITS));
        let list = || files::names_in(&self.directory);
        // Root may not read a share.
        let names = User::for_checks().run(|| Ok(list())).unwrap_or_default().max(list()).into_iter();
        let backups = names.filter(|name| name.starts_with("evenkeel-2") && !name.ends_with(".partial"));
        backups.partition(|name| own.is_some_and(|own| name.contains(&format!("Z-{own}"))))
    }

    /// Whether the service has succeeded since it or its drop-ins were changed, and has not failed since. The evidence is
    /// a backup in the directory, or the time of the last trial.
    pub fn has_worked(&self, uuid: Option<&str>, proven_at: Option<SystemTime>) -> bool {
        let Some((service, _)) = self.files.first() else { return false };
        let modified = |path: PathBuf| path.metadata().and_then(|found| found.modified()).ok();
        let drop_ins = systemd::property(service, "DropInPaths").unwrap_or_default();
        let changed_at = drop_ins
            .split_whitespace()
            .map(PathBuf::from)
            .chain([unit_path(service)])
            .filter_map(modified)
            .max();
        let written_at =
            self.backups(uuid).0.into_iter().filter_map(|name| modified(self.directory.join(name))).max();
        uuid.is_some() && written_at.max(proven_at) > changed_at && self.failed_service().is_none()
    }

    /// Has the service take a backup now, and waits for its result.
    pub fn prove(&self, uuid: Option<&str>, timeout: Duration) -> Result<(), Error> {
        let Some(&(service, _)) = self.files.first() else { return Ok(()) };
        let before = self.backups(uuid).0;
        let began = Instant::now();
        let mut restarts =
            RESTART_AFTER.into_iter().filter(|_| service == CONTINUOUS && !before.is_empty()).peekable();
        systemctl(&["daemon-reload"])?;
        if has_failed(service) {
            systemctl(&["stop", service])?;
            // It lifts the limit on starts, and fails only if systemd has forgotten the unit already.
            let _ = systemctl(&["reset-failed", service]);
        }
        systemctl(&["start", "--no-block", service])?;
        let problem = loop {
            if !systemd::has_job(service)? {
                if has_failed(service) {
                    break "has failed".to_owned();
                }
                if service == SERVICE
                    || self.backups(uuid).0.iter().any(|name| before.binary_search(name).is_err())
                {
                    // The unit may have been unable to overwrite an earlier failure, as on a full disk.
                    return files::remove(&result_file());
                }
                if restarts.next_if(|after| began.elapsed() >= *after).is_some() {
                    systemctl(&["restart", "--no-block", service])?;
                }
            }
            if began.elapsed() >= timeout {
                break format!(
                    "is still running after {}, and --for waits longer",
                    humantime::format_duration(timeout)
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        Err(Error::Program(format!("the backup {problem}; {}", systemd::end_of_log(service))))
    }

    /// A unit that is in the way of these, because the operator has written, edited or masked it. `keep` is the folder's.
    pub fn foreign(&self, keep: u32) -> Option<&'static str> {
        [SERVICE, TIMER, CONTINUOUS].into_iter().find(|name| match generated_text(name) {
            Some(text) => is_edited(&text, keep),
            None => unit_path(name).exists() && self.files.iter().any(|(wanted, _)| wanted == name),
        })
    }

    /// The service, if the machine has it and its last run has failed.
    pub fn failed_service(&self) -> Option<&'static str> {
        let (service, _) = *self.files.first()?;
        (has_failed(service) || service == SERVICE && has_recorded_failure()).then_some(service)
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

    pub fn install(&self, user: User) -> Result<(), Error> {
        self.remove_obsolete()?;
        let Some(started) = self.started() else { return Ok(()) };
        directories::prepare(&self.directory, user, 0o755)?;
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

fn result_file() -> PathBuf {
    Path::new(STATUS_DIRECTORY).join("result")
}

fn has_recorded_failure() -> bool {
    result_file().exists() && !files::has_content(&result_file(), b"success\n")
}

/// Whether the last run since the boot has failed.
fn has_failed(service: &str) -> bool {
    !systemd::property(service, "Result").is_ok_and(|result| result == "success")
}

/// Whether `install` has written this unit. Operators may have their own under the same name.
fn is_generated(name: &str) -> bool {
    generated_text(name).is_some()
}

fn generated_text(name: &str) -> Option<String> {
    files::read_if_present(&unit_path(name))
        .ok()?
        .filter(|text| text.starts_with("# Written by `evenkeel install`"))
}

pub fn check_schedule(backup: &Backup) -> Result<(), Error> {
    let problem = match execute("systemd-analyze", &["calendar", "--", &backup.schedule]) {
        Ok(shown) if shown.contains("Next elapse: never") => {
            format!("{:?} never comes; write a time that recurs", backup.schedule)
        }
        Ok(_) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(Error::Invalid(format!("backup.schedule in cluster.toml: {problem}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_connects_to_the_listener_if_the_name_leads_elsewhere() {
        let at = |host: &str| {
            own_gateway("127.0.1.1", &Listeners { host: host.into(), ports: crate::broker::Ports::DEFAULT })
        };
        assert_eq!(at("0.0.0.0"), "127.0.1.1");
        assert_eq!(at("127.0.0.7"), "127.0.0.7 EVENKEEL_CLI_TLS_SERVER_NAME=127.0.1.1");
    }

    #[test]
    fn a_continuous_backup_replaces_the_timer() {
        let (backup, program) =
            (Backup { every: "1m 30s".into(), ..Backup::default() }, Path::new("/opt/evenkeel"));
        let scheduled = Units::new(&backup, &Role::Scheduled, "a", "a", program);
        let continuous = Units::new(&backup, &Role::Continuous { inputs: "1f" }, "a", "a,[::2]", program);
        assert_eq!((scheduled.started(), continuous.started()), (Some(TIMER), Some(CONTINUOUS)));
        let [(_, text)] = &continuous.files[..] else { panic!("{continuous:?}") };
        let command =
            "=/opt/evenkeel backup --directory /var/backups/evenkeel --follow --every 1m30s --keep 7\n";
        assert!(text.contains(command) && text.contains("EVENKEEL_GATEWAY=a,[::2] "), "{text}");
        assert!(scheduled.files.iter().chain(&continuous.files).all(|(_, text)| !text.contains('@')));
    }
}
