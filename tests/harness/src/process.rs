//! One process of the binary under test.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::exits::{Watched, tail, watching};
use crate::waiting::{WAIT_TIMEOUT, wait_until};

/// How the names of the variables begin that the binary reads.
const OWN_VARIABLES: [&str; 7] =
    ["EVENKEEL_", "ZEEBE_", "OTEL_", "TRACEPARENT", "NOTIFY_SOCKET", "WATCHDOG_", "KUBERNETES_SERVICE_"];
/// Does not exist, and not even root can create it. So tests cannot share contexts by accident.
const NO_CONFIG_HOME: &str = "/proc/self/no-config";

/// The binary under test.
pub fn binary() -> PathBuf {
    std::env::var_os("CARGO_BIN_EXE_evenkeel")
        .expect("Cargo names the binary: run this test through it")
        .into()
}

/// The binary under test, without any settings from this test's own environment.
fn command() -> Command {
    without_own_settings(Command::new(binary()))
}

/// Hides the variables that the binary reads, and the user's contexts with their credentials. A test that needs
/// contexts sets `XDG_CONFIG_HOME` itself.
fn without_own_settings(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if OWN_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command.env("XDG_CONFIG_HOME", NO_CONFIG_HOME);
    command
}

/// Runs a command of the binary to completion.
pub async fn evenkeel<S: Into<OsString>>(args: impl IntoIterator<Item = S>) -> Output {
    evenkeel_with(&[], args).await
}

/// The same, with these environment variables.
pub async fn evenkeel_with<S: Into<OsString>>(
    environment: &[(&str, String)],
    args: impl IntoIterator<Item = S>,
) -> Output {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let mut command = tokio::process::Command::from(command());
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    let output = command.args(&args).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = watching(&format!("{args:?}"), tokio::time::timeout(WAIT_TIMEOUT, output)).await;
    output.unwrap_or_else(|_| panic!("{args:?} still runs after {WAIT_TIMEOUT:?}")).unwrap()
}

/// Runs a command whose standard output nobody reads, and returns its exit code.
pub async fn evenkeel_unread<S: Into<OsString>>(args: impl IntoIterator<Item = S>) -> Option<i32> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = tokio::process::Command::from(command());
    let status = command.args(&args).stdin(Stdio::null()).stdout(writer).kill_on_drop(true).status();
    let status = watching(&format!("{args:?}"), tokio::time::timeout(WAIT_TIMEOUT, status)).await;
    status.unwrap_or_else(|_| panic!("{args:?} still runs after {WAIT_TIMEOUT:?}")).unwrap().code()
}

/// A shell for a line that an operator would type. There `evenkeel` is the binary under test, without any
/// settings from this test's own environment.
pub fn shell(line: &str) -> tokio::process::Command {
    let path = format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut shell = tokio::process::Command::from(without_own_settings(Command::new("sh")));
    shell.args(["-c", line]).env("PATH", path).stdin(Stdio::null()).kill_on_drop(true);
    shell
}

/// Waits for the first JSON object in the output of `evenkeel dev`.
pub async fn announcement(dev: &mut Process) -> Value {
    wait_until("dev's announcement", async || {
        assert!(dev.is_running(), "{}", dev.log());
        let log = dev.log();
        let object = log.find('{').map(|start| &log[start..]).unwrap_or_default();
        let mut values = serde_json::Deserializer::from_str(object).into_iter::<Value>();
        values.next().and_then(Result::ok).ok_or(log)
    })
    .await
}

/// Compiles a library that a process can load before all others, through `LD_PRELOAD` in its environment.
pub fn preloaded(folder: &Path, name: &str, source: &str) -> PathBuf {
    let (file, library) = (folder.join(format!("{name}.c")), folder.join(format!("{name}.so")));
    std::fs::write(&file, source).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&file).arg("-ldl").output();
    let compiled = compiled.unwrap();
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    library
}

/// A process that can be started again after it has ended. Dropping it kills it. If it fails unexpectedly,
/// every wait of its test panics.
#[derive(Debug)]
pub struct Process {
    pub name: String,
    /// What precedes the binary on the command line: a program that turns into it, and that program's
    /// arguments.
    pub launcher: Vec<OsString>,
    /// The binary that the process runs when it is started again.
    pub binary: PathBuf,
    args: Vec<OsString>,
    /// Variables that the process gets when it is started again.
    pub environment: Vec<(String, OsString)>,
    log: PathBuf,
    child: Option<Arc<Watched>>,
    is_paused: bool,
}

impl Process {
    pub fn start<S: Into<OsString>>(
        name: impl Into<String>,
        args: impl IntoIterator<Item = S>,
        log: &Path,
    ) -> Self {
        Self::start_under(Vec::new(), name, args, log)
    }

    /// Starts the process through another program, which must turn into it, so that the process id stays the
    /// same.
    pub fn start_under<S: Into<OsString>>(
        launcher: Vec<OsString>,
        name: impl Into<String>,
        args: impl IntoIterator<Item = S>,
        log: &Path,
    ) -> Self {
        let mut process = Self::new(name, args, log);
        process.launcher = launcher;
        process.restart();
        process
    }

    /// A process that does not run until [`Self::restart`].
    pub fn new<S: Into<OsString>>(
        name: impl Into<String>,
        args: impl IntoIterator<Item = S>,
        log: &Path,
    ) -> Self {
        Self {
            name: name.into(),
            launcher: Vec::new(),
            binary: binary(),
            args: args.into_iter().map(Into::into).collect(),
            environment: Vec::new(),
            log: log.to_owned(),
            child: None,
            is_paused: false,
        }
    }

    /// Starts the process (again) with the same arguments. Its output is appended to the same log.
    pub fn restart(&mut self) {
        assert!(!self.is_running(), "{} still runs", self.name);
        let output = OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        let errors = output.try_clone().unwrap();
        let mut command = match self.launcher.split_first() {
            None => without_own_settings(Command::new(&self.binary)),
            Some((program, args)) => {
                let mut launcher = without_own_settings(Command::new(program));
                launcher.args(args).arg(&self.binary);
                launcher
            }
        };
        command
            .envs(self.environment.iter().cloned())
            .args(&self.args)
            .stdin(Stdio::piped())
            .stdout(output)
            .stderr(errors);
        self.child = Some(Watched::new(&self.name, &self.log, command.spawn().unwrap()));
        self.is_paused = false;
    }

    /// Overrides a setting, given by its dotted path, from the next start on. The process's file stays as it is.
    pub fn set(&mut self, key: &str, value: impl ToString) {
        let variable = format!("EVENKEEL_{}", key.replace('.', "_").to_uppercase());
        self.environment.push((variable, value.to_string().into()));
    }

    pub fn is_running(&mut self) -> bool {
        self.child.as_ref().is_some_and(|child| child.exit_status().is_none())
    }

    /// Whether it runs, and the test has neither paused it nor expects it to end.
    pub fn is_available(&self) -> bool {
        !self.is_paused
            && self.child.as_ref().is_some_and(|child| !child.may_exit() && child.exit_status().is_none())
    }

    /// Lets the process fail without failing the test, until it is started again.
    pub fn expect_exit(&self) {
        self.child.iter().for_each(|child| child.expect_exit());
    }

    /// kill -9; the process is gone when this returns.
    pub fn kill(&mut self) {
        if let Some(child) = self.child.take() {
            child.kill();
        }
    }

    /// For use after a SIGSTOP: a thread that runs on another CPU continues for a moment.
    pub fn wait_until_stopped(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let id = self.pid().as_raw_pid();
        let tasks = format!("/proc/{id}/task");
        let runs = |task: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            // The state follows the name in brackets; a thread that has ended has none.
            stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['T', 't', 'Z', 'X']))
        };
        while std::fs::read_dir(&tasks).unwrap().any(|task| runs(task.unwrap())) {
            assert!(Instant::now() < deadline, "{} does not stop", self.name);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn signal(&mut self, signal: Signal) {
        // The process has not been waited for yet, so the id is still ours.
        assert!(self.is_running(), "{} does not run", self.name);
        match signal {
            Signal::STOP | Signal::CONT => self.is_paused = signal == Signal::STOP,
            Signal::TERM | Signal::INT | Signal::KILL => self.expect_exit(),
            _ => {}
        }
        kill_process(self.pid(), signal).unwrap();
    }

    /// The id of the running process.
    pub fn pid(&self) -> Pid {
        self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name)).pid()
    }

    /// Waits until the process has ended, and returns how.
    pub async fn ended(&mut self) -> ExitStatus {
        let what = format!("the end of {}", self.name);
        let child = self.child.as_ref().unwrap();
        child.expect_exit();
        let status =
            wait_until(&what, async || child.exit_status().ok_or_else(|| "it still runs".to_owned())).await;
        self.child = None;
        status
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }

    pub fn print_log(&self) {
        println!("--- {} (last lines)\n{}", self.name, self.log_tail());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
