//! `evenkeel broker` and `evenkeel gateway`: the servers, from their settings to an orderly end.

use std::fmt::Display;
use std::future::Future;
use std::io::Read;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, Subcommand};
use evenkeel_broker::BrokerError;
use evenkeel_gateway::GatewayError;
use evenkeel_server::supervision::{Progress, Systemd};
use evenkeel_settings::{Settings, SettingsArgs, SettingsError, environment};
use futures::FutureExt;
use tokio::sync::oneshot;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::writer::OptionalWriter;

use crate::output::outcome::{EXIT_USAGE, Failure, note};
use crate::processes::file_limit;
use crate::processes::pid_file::PidFile;
use crate::processes::rebuild::{self, RebuildArgs};
use crate::processes::signals::{stop_requested, terminal_closed};

/// What is logged unless `EVENKEEL_LOG` says otherwise. Libraries stay this quiet unless it names them: at
/// `debug` they log every message between processes, which buries our own lines.
const LOG_DEFAULT: &str = "info,lsm_tree=warn,openraft=error,openraft::raft=off,h2=warn,hyper=warn";
/// Servers bound every step of their own shutdown; this is for one that hangs all the same. A gateway has
/// `network.leave_delay` on top of it.
const SHUTDOWN_MAX: Duration = Duration::from_secs(20);
/// How long a server that has ended may go on writing, for example the last table of a broker's state.
/// Anything not in that table by then is in the log, which is closed or as a crash would leave it.
const LAST_WRITES_MAX: Duration = Duration::from_secs(5);
/// Whether this process has said why it ends. That is its last line, whatever its threads still want to log.
static END_IS_TOLD: AtomicBool = AtomicBool::new(false);

#[derive(Args, Debug)]
pub struct ServeArgs<T: Settings> {
    /// TOML file with the settings below; variables override it, flags override both
    #[arg(long, value_name = "FILE", env = "EVENKEEL_CONFIG")]
    config: Option<PathBuf>,
    /// File that holds the process id while this runs
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// Stop when standard input ends: for a parent that must not leave this behind
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
    #[command(flatten)]
    settings: SettingsArgs<T>,
    /// What follows from them, once somebody has asked: a file that is a pipe can be read only once.
    #[arg(skip)]
    loaded: Option<Result<T, SettingsError>>,
}

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BrokerArgs {
    #[command(subcommand)]
    instead: Option<Instead>,
    #[command(flatten)]
    serve: ServeArgs<evenkeel_broker::Options>,
}

/// What to do with a broker instead of running it.
#[derive(Debug, Subcommand)]
enum Instead {
    /// Discard replicas of a stopped broker, damaged or not, so that it fetches them from its peers when it
    /// starts
    Rebuild(Box<RebuildArgs>),
}

impl BrokerArgs {
    /// The configured number of threads.
    pub fn threads(&mut self) -> usize {
        // A subcommand that runs instead reads the settings itself.
        if self.instead.is_some() { 0 } else { self.serve.threads(|options| options.limits.threads) }
    }
}

impl<T: Settings> ServeArgs<T> {
    fn load(&mut self) -> Result<T, SettingsError> {
        let load = || self.settings.load(self.config.as_deref(), environment());
        self.loaded.take().unwrap_or_else(load)
    }

    /// The configured number of threads. Invalid settings are reported when the server starts.
    pub fn threads(&mut self, of: impl Fn(&T) -> usize) -> usize {
        let loaded = self.load();
        self.loaded.insert(loaded).as_ref().map_or(1, of)
    }
}

pub async fn broker(args: BrokerArgs) -> Result<(), Failure> {
    match args.instead {
        Some(Instead::Rebuild(rebuild)) => rebuild::run(*rebuild),
        None => {
            serve(args.serve, evenkeel_broker::run, BrokerError::is_configuration, |_| SHUTDOWN_MAX).await
        }
    }
}

pub async fn gateway(args: ServeArgs<evenkeel_gateway::Options>) -> Result<(), Failure> {
    serve(args, evenkeel_gateway::run, GatewayError::is_configuration, gateway_stop_max).await
}

/// How long a gateway may take to stop.
fn gateway_stop_max(options: &evenkeel_gateway::Options) -> Duration {
    // Whether it is a usable value is checked later.
    options.network.leave_delay.saturating_add(SHUTDOWN_MAX)
}

async fn serve<T: Settings, S: Future<Output = Result<(), E>>, E: Display>(
    mut args: ServeArgs<T>,
    run: impl FnOnce(T, Progress, Shutdown) -> S,
    is_configuration: impl Fn(&E) -> bool,
    stop_max: impl Fn(&T) -> Duration,
) -> Result<(), Failure> {
    let options = args.load().map_err(|error| Failure::usage(error.to_string()))?;
    let stop_max = stop_max(&options);
    start_logging()?;
    match file_limit::raise() {
        Some(files) => tracing::debug!("may have {files} files and connections open"),
        None => tracing::debug!("may have any number of files and connections open"),
    }
    let _pid_file = args.pid_file.as_deref().map(PidFile::write).transpose()?;
    let signal = stop_requested()?;
    let closed = terminal_closed()?;
    let parent = if args.stop_with_stdin { stdin_ended().boxed() } else { std::future::pending().boxed() };
    let (ask_to_stop, stop) = oneshot::channel();
    let shutdown: Shutdown = stop.map(|_| ()).boxed();
    let progress = Progress::new();
    let systemd = Systemd::from_environment();
    if let Some(systemd) = &systemd {
        // Until the process ends, so that a server that hangs while it stops is noticed too.
        tokio::spawn(systemd.clone().report(progress.clone()));
    }
    // Boxed because it is large, so that it shares no stack with the rest of this command.
    let server = Box::pin(run(options, progress, shutdown));
    tokio::pin!(signal, server);
    let ended = tokio::select! {
        ended = &mut server => Some(ended),
        name = &mut signal => { tracing::info!("{name}: stopping"); None }
        () = closed => { tracing::info!("SIGHUP, the terminal is closed: stopping"); None }
        () = parent => { tracing::info!("the parent process is gone: stopping"); None }
    };
    let failure =
        |error: E| Failure::new(if is_configuration(&error) { EXIT_USAGE } else { 1 }, error.to_string());
    let ended = match ended {
        Some(ended) => ended.map_err(failure),
        None => {
            if let Some(systemd) = &systemd {
                systemd.stopping(stop_max);
            }
            let _ = ask_to_stop.send(());
            let again = stop_requested()?;
            tokio::select! {
                ended = tokio::time::timeout(stop_max, server) => match ended {
                    Ok(ended) => ended.map_err(failure),
                    Err(_) => {
                        Err(Failure::new(1, format!("did not stop within {stop_max:?}: ended as it was")))
                    }
                },
                name = again => {
                    note(format_args!("{name} again: ended at once"));
                    Err(Failure::new(1, "ended before everything was handed over"))
                }
            }
        }
    };
    // Reported now, before anything is dropped that may wait for a disk.
    let ended = ended.map_err(|failure| {
        tell_end(&failure);
        Failure::told(failure.code)
    });
    end_within(LAST_WRITES_MAX, ended.as_ref().err().map_or(0, |failure| failure.code));
    ended
}

/// Says why the process ends. Nothing is logged from then on.
fn tell_end(failure: &Failure) {
    // While this is locked, no other line can come in between.
    let _alone = std::io::stderr().lock();
    END_IS_TOLD.store(true, Ordering::Relaxed);
    note(format_args!("error: {failure}"));
}

/// Where log lines go.
fn log_writer() -> OptionalWriter<std::io::StderrLock<'static>> {
    let stderr = std::io::stderr().lock();
    (!END_IS_TOLD.load(Ordering::Relaxed)).then_some(stderr).into()
}

/// Ends the process after `patience`, even if threads are still waiting for a disk or a name server that
/// hangs.
fn end_within(patience: Duration, code: u8) {
    std::thread::spawn(move || {
        std::thread::sleep(patience);
        std::process::exit(code.into());
    });
}

/// Resolves when the server has to stop.
pub type Shutdown = futures::future::BoxFuture<'static, ()>;

/// Resolves when standard input ends. A thread waits for it, so that it never keeps the process from ending.
fn stdin_ended() -> impl Future<Output = ()> + Send + 'static {
    let (tell, told) = oneshot::channel();
    std::thread::spawn(move || {
        let mut sink = [0; 256];
        let mut stdin = std::io::stdin().lock();
        while stdin.read(&mut sink).is_ok_and(|count| count > 0) {}
        let _ = tell.send(());
    });
    told.map(|_| ())
}

/// If two levels are given for the same modules, the later one counts.
fn log_filter(asked: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(format!("{LOG_DEFAULT},{asked}"))
}

fn start_logging() -> Result<(), Failure> {
    let asked = std::env::var("EVENKEEL_LOG").unwrap_or_default();
    let filter = log_filter(&asked).map_err(|error| {
        Failure::usage(format!(
            "environment variable EVENKEEL_LOG = {asked:?}: {error}; write for example info"
        ))
    })?;
    let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let logging = tracing_subscriber::fmt().with_env_filter(filter).with_writer(log_writer).with_ansi(ansi);
    // A line that cannot be written, because of a full disk or a pipe that nobody reads, is lost. Reporting
    // that on standard error would fail as well, and panic in the code that was logging.
    logging.log_internal_errors(false).init();
    Ok(())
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
    async fn a_server_that_has_ended_does_not_stay_for_a_thread_that_hangs() {
        const NAME: &str =
            "processes::serve::tests::a_server_that_has_ended_does_not_stay_for_a_thread_that_hangs";
        const HANGS: &str = "THIS_PROCESS_HANGS";
        if std::env::var_os(HANGS).is_some() {
            end_within(Duration::from_millis(10), 7);
            loop {
                std::thread::park();
            }
        }
        let mut server = tokio::process::Command::new(std::env::current_exe().unwrap());
        let ended = server.args(["--exact", NAME]).env(HANGS, "1").kill_on_drop(true).status();
        let ended = tokio::time::timeout(Duration::from_secs(60), ended).await.unwrap().unwrap();
        assert_eq!(ended.code(), Some(7));
    }

    #[tokio::test]
    async fn why_a_server_ends_is_its_last_line_whatever_its_threads_still_log() {
        const NAME: &str =
            "processes::serve::tests::why_a_server_ends_is_its_last_line_whatever_its_threads_still_log";
        const ENDS: &str = "THIS_PROCESS_ENDS";
        if std::env::var_os(ENDS).is_some() {
            start_logging().unwrap();
            tracing::warn!("logged before");
            tell_end(&Failure::new(1, "this is why"));
            std::thread::spawn(|| tracing::warn!("logged after")).join().unwrap();
            return;
        }
        let mut server = tokio::process::Command::new(std::env::current_exe().unwrap());
        server.args(["--exact", NAME, "--nocapture"]).env(ENDS, "1").env_remove("EVENKEEL_LOG");
        let told = String::from_utf8(server.output().await.unwrap().stderr).unwrap();
        assert!(told.contains("logged before"), "{told}");
        assert_eq!(told.lines().last(), Some("error: this is why"), "{told}");
    }

    #[test]
    fn a_gateway_that_is_to_leave_slowly_has_time_to_stop_after_that() {
        let mut options = evenkeel_gateway::Options::default();
        options.network.leave_delay = Duration::from_secs(300);
        assert!(gateway_stop_max(&options) > options.network.leave_delay);
    }

    #[test]
    fn libraries_stay_quiet_until_they_are_named() {
        for (asked, expected) in [
            ("", [false, false]),
            ("debug", [true, false]),
            ("evenkeel=debug", [true, false]),
            ("h2=debug", [false, true]),
        ] {
            let subscriber = tracing_subscriber::fmt().with_env_filter(log_filter(asked).unwrap()).finish();
            let logged = tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "evenkeel_broker::leadership::elector", tracing::Level::DEBUG),
                    tracing::enabled!(target: "h2::codec::framed_write", tracing::Level::DEBUG),
                ]
            });
            assert_eq!(logged, expected, "{asked}");
        }
    }

    #[test]
    fn settings_are_read_once_since_their_file_may_be_a_pipe() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"[limits]\nthreads = 3\n").unwrap();
        let mut args = Line::parse_from(["gateway", "--config", file.path().to_str().unwrap()]).args;
        assert_eq!(args.threads(|options| options.limits.threads as usize), 3);
        drop(file);
        assert_eq!(args.load().unwrap().limits.threads, 3);
    }
}
