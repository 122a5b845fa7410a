//! `evenkeel broker` and `evenkeel gateway`: run a server, from loading its settings to its shutdown.

mod embedded;
mod logging;
mod rebuild;

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::process::file_limit;
use evenkeel_admin::process::pid_file::PidFile;
use evenkeel_admin::process::signals::{stop_requested, terminal_closed};
use evenkeel_gateway::GatewayError;
use evenkeel_server::log_queue::LogQueue;
use evenkeel_server::supervision::{Progress, Systemd};
use evenkeel_settings::{Loaded, Settings, SettingsArgs};
use futures::{FutureExt, TryFutureExt};
use tokio::sync::oneshot;

use crate::broker_settings::BrokerSettings;
use crate::runtime::{embedded_threads, processors};
use crate::serve::logging::{end_log, start_logging};
use crate::serve::rebuild::RebuildArgs;
use crate::server_settings;

/// The target of this module's log lines. Operators' filters name it, so it does not follow the crate's name.
const LOG_TARGET: &str = "evenkeel::serve";

/// Backstop for a shutdown that hangs, although servers bound each step. A gateway also gets
/// `network.leave_delay`.
const SHUTDOWN_MAX: Duration = Duration::from_secs(20);
/// How long a stopped server may keep writing, for example a broker's last table. Anything not flushed by
/// then is in the WAL, which is closed or as a crash would leave it.
const LAST_WRITES_MAX: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct ServeArgs<T: Settings> {
    /// TOML file with the settings below; variables override it, flags override both
    #[arg(long, value_name = "FILE", env = "EVENKEEL_CONFIG")]
    config: Option<PathBuf>,
    /// Write the process id to this file
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// Stop when standard input closes, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
    #[command(flatten)]
    settings: SettingsArgs<T>,
    /// The loaded settings, cached because a file that is a pipe can be read only once.
    #[arg(skip)]
    loaded: Option<Result<Loaded<T>, Failure>>,
}

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BrokerArgs {
    #[command(subcommand)]
    action: Option<BrokerAction>,
    #[command(flatten)]
    serve: ServeArgs<BrokerSettings>,
}

/// Subcommands of `broker`.
#[derive(Debug, Subcommand)]
enum BrokerAction {
    /// Discard replicas of a stopped broker, damaged or not, so that it fetches them from its peers when it
    /// starts
    Rebuild(Box<RebuildArgs>),
}

impl BrokerArgs {
    /// The configured number of threads.
    pub fn threads(&mut self) -> usize {
        // A subcommand that runs instead reads the settings itself.
        if self.action.is_some() {
            return 0;
        }
        self.serve.threads(|BrokerSettings { gateway, limits, .. }| {
            if gateway.enable { embedded_threads(limits.threads, processors()) } else { limits.threads }
        })
    }
}

impl<T: Settings> ServeArgs<T> {
    fn load(&mut self) -> Result<Loaded<T>, Failure> {
        let load = || server_settings::load(&self.settings, self.config.as_deref());
        self.loaded.take().unwrap_or_else(load)
    }

    /// The configured number of threads. Invalid settings are reported when the server starts.
    pub fn threads(&mut self, of: impl Fn(&T) -> usize) -> usize {
        let loaded = self.load();
        self.loaded.insert(loaded).as_ref().map_or(1, |loaded| of(&loaded.settings))
    }
}

pub async fn broker(args: BrokerArgs) -> Result<(), Failure> {
    match args.action {
        Some(BrokerAction::Rebuild(rebuild)) => rebuild::run(*rebuild),
        None => serve(args.serve, embedded::run, broker_stop_max).await,
    }
}

pub async fn gateway(args: ServeArgs<evenkeel_gateway::Options>) -> Result<(), Failure> {
    let failed = |error: GatewayError| embedded::failure(error.is_configuration(), error.to_string());
    let run =
        |options, progress, shutdown| evenkeel_gateway::run(options, progress, shutdown).map_err(failed);
    serve(args, run, gateway_stop_max).await
}

fn broker_stop_max(BrokerSettings { gateway, .. }: &BrokerSettings) -> Duration {
    if gateway.enable { gateway.leave_delay.saturating_add(SHUTDOWN_MAX * 2) } else { SHUTDOWN_MAX }
}

/// How long a gateway may take to stop.
fn gateway_stop_max(options: &evenkeel_gateway::Options) -> Duration {
    // Whether it is a usable value is checked later.
    options.network.leave_delay.saturating_add(SHUTDOWN_MAX)
}

async fn serve<T: Settings, S: Future<Output = Result<(), Failure>>>(
    mut args: ServeArgs<T>,
    run: impl FnOnce(T, Progress, Shutdown) -> S,
    stop_max: impl Fn(&T) -> Duration,
) -> Result<(), Failure> {
    let Loaded { settings: options, warnings } = args.load()?;
    let stop_max = stop_max(&options);
    let _pid_file = args.pid_file.as_deref().map(PidFile::write).transpose()?;
    let stop_trigger = stop_trigger(args.stop_with_stdin)?;
    let log = start_logging()?;
    for warning in warnings {
        tracing::warn!(target: LOG_TARGET, "{warning}");
    }
    match file_limit::raise() {
        Some(files) => tracing::debug!(target: LOG_TARGET, "may have {files} files and connections open"),
        None => tracing::debug!(target: LOG_TARGET, "may have any number of files and connections open"),
    }
    let (request_stop, stop) = oneshot::channel();
    let progress = Progress::new();
    let systemd = Systemd::from_environment();
    if let Some(systemd) = &systemd {
        // Runs until the process exits, so that a server that hangs while stopping is noticed too.
        tokio::spawn(systemd.clone().report(progress.clone()));
    }
    // Boxed because the future is large.
    let mut server = Box::pin(run(options, progress, stop.map(|_| ()).boxed()));
    let result = tokio::select! {
        result = &mut server => result,
        cause = stop_trigger => {
            tracing::info!(target: LOG_TARGET, "{cause}: stopping");
            if let Some(systemd) = &systemd {
                systemd.stopping(stop_max);
            }
            let _ = request_stop.send(());
            await_shutdown(&mut server, stop_max).await
        }
    };
    // Before the server is dropped, which may block on a disk.
    finish(result, &log)
}

/// Resolves with the cause when the server has to stop. The signal handlers are in place when this returns.
fn stop_trigger(with_stdin: bool) -> Result<impl Future<Output = &'static str>, Failure> {
    let (signal, closed) = (stop_requested()?, terminal_closed()?);
    let parent_exited = if with_stdin { stdin_ended().boxed() } else { std::future::pending().boxed() };
    Ok(async {
        tokio::select! {
            name = signal => name,
            () = closed => "SIGHUP, the terminal is closed",
            () = parent_exited => "the parent process is gone",
        }
    })
}

/// Waits for a stopping server, until `timeout` or a second signal.
async fn await_shutdown(
    server: impl Future<Output = Result<(), Failure>>,
    timeout: Duration,
) -> Result<(), Failure> {
    let again = stop_requested()?;
    tokio::select! {
        result = tokio::time::timeout(timeout, server) => result.unwrap_or_else(|_| {
            Err(Failure::failed(format!("did not stop within {timeout:?}: exiting anyway")))
        }),
        name = again => {
            tracing::warn!(target: LOG_TARGET, "{name} again: exiting at once");
            Err(Failure::failed("exited before the shutdown was complete"))
        }
    }
}

/// Reports the server's result, and bounds how long the process may outlive it.
fn finish(result: Result<(), Failure>, log: &LogQueue) -> Result<(), Failure> {
    end_log(log, result.as_ref().err());
    let result = result.map_err(|failure| Failure::silent(failure.code));
    exit_within(LAST_WRITES_MAX, result.as_ref().err().map_or(0, |failure| failure.code));
    result
}

/// Exits after `timeout`, even if threads are still blocked on a disk or a name server.
fn exit_within(timeout: Duration, code: u8) {
    std::thread::spawn(move || {
        std::thread::sleep(timeout);
        std::process::exit(code.into());
    });
}

/// Resolves when the server has to stop.
pub type Shutdown = futures::future::BoxFuture<'static, ()>;

/// Resolves when standard input ends. A thread waits for it, so that it never keeps the process from ending.
fn stdin_ended() -> impl Future<Output = ()> + Send + 'static {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut sink = [0; 256];
        let mut stdin = std::io::stdin().lock();
        while stdin.read(&mut sink).is_ok_and(|count| count > 0) {}
        let _ = sender.send(());
    });
    receiver.map(|_| ())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ServeArgs<evenkeel_gateway::Options>,
    }

    #[tokio::test]
    async fn hung_thread_does_not_delay_exit() {
        const NAME: &str = "serve::tests::hung_thread_does_not_delay_exit";
        const HANGS: &str = "THIS_PROCESS_HANGS";
        if std::env::var_os(HANGS).is_some() {
            exit_within(Duration::from_millis(10), 7);
            loop {
                std::thread::park();
            }
        }
        let mut server = tokio::process::Command::new(std::env::current_exe().unwrap());
        let ended = server.args(["--exact", NAME]).env(HANGS, "1").kill_on_drop(true).status();
        let ended = tokio::time::timeout(Duration::from_secs(60), ended).await.unwrap().unwrap();
        assert_eq!(ended.code(), Some(7));
    }

    #[test]
    fn gateway_stop_timeout_exceeds_leave_delay() {
        let mut options = evenkeel_gateway::Options::default();
        options.network.leave_delay = Duration::from_secs(300);
        assert!(gateway_stop_max(&options) > options.network.leave_delay);
    }

    #[test]
    fn settings_are_read_only_once() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"[limits]\nthreads = 3\n").unwrap();
        let mut args = Line::parse_from(["gateway", "--config", file.path().to_str().unwrap()]).args;
        assert_eq!(args.threads(|options| options.limits.threads as usize), 3);
        drop(file);
        assert_eq!(args.load().unwrap().settings.limits.threads, 3);
    }
}
