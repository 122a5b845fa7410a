//! A server's log: the filter from `EVENKEEL_LOG`, and the last line.

use std::fs::File;
use std::io::{IsTerminal, stderr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::for_people;
use evenkeel_server::log_queue::LogQueue;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// The filter that `EVENKEEL_LOG` extends. Libraries stay this quiet unless it names them: at `debug` they
/// log every message between processes, which buries Evenkeel's own lines.
const LOG_DEFAULT: &str = "info,lsm_tree=warn,openraft=error,openraft::raft=off,h2=warn,hyper=warn";

/// How long an exiting process waits for the reader of its log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Installs the global subscriber, which logs to standard error.
pub fn start_logging() -> Result<Arc<LogQueue>, Failure> {
    let directives = std::env::var("EVENKEEL_LOG").unwrap_or_default();
    let filter = log_filter(&directives).map_err(|error| {
        Failure::usage(format!(
            "environment variable EVENKEEL_LOG = {directives:?}: {error}; write for example info"
        ))
    })?;
    // Not `Stderr`, whose lock a blocked write would keep from all other threads.
    let queue = LogQueue::start(File::from(stderr().as_fd().try_clone_to_owned()?))?;
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Arc::clone(&queue))
        .with_ansi(stderr().is_terminal())
        .init();
    Ok(queue)
}

/// Ends the log, with the failure as its last line. Nothing is logged afterwards.
pub fn end_log(log: &LogQueue, failure: Option<&Failure>) {
    log.close(failure.map(|failure| for_people(format_args!("error: {failure}"))), FLUSH_TIMEOUT);
}

/// Of two directives for one target the later wins, so the user's own come last.
fn log_filter(directives: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(format!("{LOG_DEFAULT},{directives}"))
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    fn with_filter<T>(directives: &str, check: impl FnOnce() -> T) -> T {
        let subscriber = tracing_subscriber::fmt().with_env_filter(log_filter(directives).unwrap()).finish();
        tracing::subscriber::with_default(subscriber, check)
    }

    #[test]
    fn libraries_stay_quiet_until_they_are_named() {
        for (directives, expected) in [
            ("", [false, false]),
            ("debug", [true, false]),
            ("evenkeel=debug", [true, false]),
            ("h2=debug", [false, true]),
        ] {
            let logged = with_filter(directives, || {
                [
                    enabled!(target: "evenkeel_broker::election", Level::DEBUG),
                    enabled!(target: "h2::codec::framed_write", Level::DEBUG),
                ]
            });
            assert_eq!(logged, expected, "{directives}");
        }
    }

    #[tokio::test]
    async fn final_error_is_the_last_line() {
        const NAME: &str = "serve::logging::tests::final_error_is_the_last_line";
        const ENDS: &str = "THIS_PROCESS_ENDS";
        if std::env::var_os(ENDS).is_some() {
            let log = start_logging().unwrap();
            tracing::warn!("logged before");
            end_log(&log, Some(&Failure::failed("this is why")));
            std::thread::spawn(|| tracing::warn!("logged after")).join().unwrap();
            return;
        }
        let mut server = tokio::process::Command::new(std::env::current_exe().unwrap());
        server.args(["--exact", NAME, "--nocapture"]).env(ENDS, "1").env_remove("EVENKEEL_LOG");
        let log = String::from_utf8(server.output().await.unwrap().stderr).unwrap();
        assert!(log.contains("logged before"), "{log}");
        assert_eq!(log.lines().last(), Some("error: this is why"), "{log}");
    }
}
