//! The broker's service, and the calls to systemd.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use rustix::time::{ClockId, clock_gettime};

use crate::command::output_of;
use crate::error::Error;
use crate::files;
use crate::shipped::BROKER_UNIT;

pub const UNIT: &str = "evenkeel-broker.service";
pub const PACKAGED_PROGRAM: &str = "/usr/bin/evenkeel";
pub const LOCAL_PROGRAM: &str = "/usr/local/bin/evenkeel";
/// The drop-in for directories outside `/var/lib/evenkeel`.
pub const DIRECTORIES_DROP_IN: &str = "evenkeel-broker.service.d/evenkeel-directories.conf";
/// What that drop-in has besides, at the first start of a cluster that was started over.
pub const AWAIT_RESTORE: &str = "# Written by `evenkeel install`, after `evenkeel init --start-over`.\n[Service]\n\
    Environment=EVENKEEL_GATEWAY_ROUTING_AWAIT_RESTORE=true\n";
const UNITS: &str = "/etc/systemd/system";
const PACKAGED_UNITS: &str = "/usr/lib/systemd/system";
/// The unit of release 0.4.0 differs only by this line.
const PIN_LINE: &str = "ReadWritePaths=-/etc/evenkeel/cluster.pin\n";
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the port of a broker that waits for its peers must accept connections before the start counts. If another
/// process has the port, the broker exits within this time.
const LISTENS_FOR: Duration = Duration::from_secs(2);

/// The broker's service, as systemd reports it.
#[derive(Default)]
pub struct Service {
    active_state: String,
    sub_state: String,
    /// 0 without a process.
    pub pid: u32,
    /// Whether systemd has restarted the process since the service was started.
    has_crashed: bool,
    /// When the present or last process was started.
    pub started_at: Option<SystemTime>,
    /// The program of `ExecStart`; `None` without a unit.
    pub program: Option<PathBuf>,
}

impl Service {
    pub fn query() -> Result<Self, Error> {
        let shown = execute(
            "systemctl",
            &[
                "show",
                "--property=ActiveState,SubState,MainPID,NRestarts,ExecMainStartTimestampMonotonic,ExecStart",
                UNIT,
            ],
        )?;
        let value = |key: &str| shown.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        Ok(Self {
            active_state: value("ActiveState=").into(),
            sub_state: value("SubState=").into(),
            pid: value("MainPID=").parse().unwrap_or(0),
            has_crashed: value("NRestarts=").parse().is_ok_and(|count: u64| count > 0),
            started_at: value("ExecMainStartTimestampMonotonic=").parse().ok().and_then(wall_time),
            program: value("ExecStart={ path=").split_once(" ;").map(|(path, _)| path.into()),
        })
    }

    /// Whether the broker has told systemd that it is ready.
    pub fn is_serving(&self) -> bool {
        self.active_state == "active"
    }

    /// Whether it has a process, also while that replays its WAL or waits for its peers.
    pub fn is_running(&self) -> bool {
        self.is_serving() || self.sub_state == "start"
    }

    /// Whether the process serves, or is on its first attempt to. One that keeps exiting counts as stopped, so that
    /// the answer does not depend on the moment.
    pub fn is_up(&self) -> bool {
        self.is_serving() || self.is_running() && !self.has_crashed
    }

    /// Whether the process was started with any of Evenkeel's variables.
    pub fn has_variables(&self) -> bool {
        let environment = std::fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(b"EVENKEEL_"))
    }

    /// Whether the process is known to run another program. Until it serves, it may still be systemd's own child, and
    /// it may exit at any time.
    pub fn runs_other_than(&self, program: &Path) -> bool {
        self.is_serving()
            && files::compare(Path::new(&format!("/proc/{}/exe", self.pid)), program)
                .is_ok_and(|is_same| !is_same)
    }
}

fn wall_time(monotonic_us: u64) -> Option<SystemTime> {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).ok()?;
    SystemTime::now().checked_sub(now.checked_sub(Duration::from_micros(monotonic_us))?)
}

/// Fails unless this is root on a machine with systemd.
pub fn check() -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::Invalid(
            "only root can change a service; use sudo, or change only files with --root DIR".into(),
        ));
    }
    if !Path::new("/run/systemd/system").exists() {
        return Err(Error::Invalid(
            "systemd does not run here; change only the files with --root /, and run the broker yourself"
                .into(),
        ));
    }
    Ok(())
}

pub fn unit_path(name: &str) -> PathBuf {
    Path::new(UNITS).join(name)
}

/// This release's unit.
pub fn own_unit(program: &Path) -> String {
    BROKER_UNIT.replace(PACKAGED_PROGRAM, &program.to_string_lossy())
}

/// The unit that belongs in `/etc`; `None` if the package's serves. One that the operator has edited since it was
/// `written` only follows the program.
pub fn unit(program: &Path, written: &str) -> Result<Option<String>, Error> {
    let is_own = |text: &str| {
        let own = [PACKAGED_PROGRAM, LOCAL_PROGRAM].map(|program| own_unit(Path::new(program)));
        text == written || own.iter().any(|own| text == own || text == own.replace(PIN_LINE, ""))
    };
    Ok(match files::read_if_present(&unit_path(UNIT))? {
        Some(text) if !is_own(&text) => Some(text.replace(PACKAGED_PROGRAM, &program.to_string_lossy())),
        None if program == Path::new(PACKAGED_PROGRAM) && Path::new(PACKAGED_UNITS).join(UNIT).exists() => {
            None
        }
        _ => Some(own_unit(program)),
    })
}

/// Starts the broker, and waits until it serves. One that `waits_at` an address need only listen there: without data
/// it waits for peers, which may be installed later.
pub fn start(waits_at: Option<(&str, u16)>, timeout: Duration) -> Result<Service, Error> {
    systemctl(&["start", "--no-block", UNIT])?;
    let began = Instant::now();
    let mut listens_since = None;
    let mut first_pid = 0;
    let problem = loop {
        let is_queued = has_job(UNIT)?;
        let service = Service::query()?;
        if first_pid == 0 {
            first_pid = service.pid;
        }
        if service.pid != first_pid || !service.is_running() && !is_queued {
            break "has exited".to_owned();
        }
        if service.is_running() && waits_at.is_some_and(|address| TcpStream::connect(address).is_ok()) {
            listens_since.get_or_insert_with(Instant::now);
        }
        if service.is_serving() || listens_since.is_some_and(|since| since.elapsed() >= LISTENS_FOR) {
            return Ok(service);
        }
        if began.elapsed() >= timeout {
            break format!("is still starting after {}", humantime::format_duration(timeout));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    Err(Error::Program(format!("the broker {problem}; {}", end_of_log(UNIT))))
}

/// The last lines of a unit's log, for an error.
pub fn end_of_log(unit: &str) -> String {
    let log = execute("journalctl", &["--unit", unit, "--lines=8", "--output=cat", "--no-pager"])
        .unwrap_or_default();
    format!("`journalctl --unit {unit}` ends with:\n{}", log.trim_end())
}

/// The value of one property of a unit.
pub fn property(unit: &str, name: &str) -> Result<String, Error> {
    Ok(execute("systemctl", &["show", "--value", "--property", name, unit])?.trim().to_owned())
}

/// Whether the unit starts at boot.
pub fn is_enabled(unit: &str) -> bool {
    systemctl(&["is-enabled", unit]).is_ok()
}

/// Whether a start or a stop of the unit is queued or running.
pub fn has_job(unit: &str) -> Result<bool, Error> {
    Ok(!execute("systemctl", &["list-jobs", "--no-legend", unit])?.trim().is_empty())
}

pub fn systemctl(arguments: &[&str]) -> Result<(), Error> {
    execute("systemctl", arguments).map(drop)
}

/// Runs a program to its end, and returns its standard output. An error has its standard error.
pub fn execute(program: &str, arguments: &[&str]) -> Result<String, Error> {
    // sudo may pass on a user's PATH.
    let path = format!(
        "{}:/usr/sbin:/usr/bin:/sbin:/bin",
        std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".into())
    );
    output_of(Command::new(program).args(arguments).env("PATH", path)).map_err(|problem| {
        let words = arguments.join(" ");
        Error::Program(format!("{program} {words}: {problem}; correct that, and run this again"))
    })
}
