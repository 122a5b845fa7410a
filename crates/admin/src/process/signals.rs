//! Signals that ask a process to stop.

use std::future::Future;
use std::io::IsTerminal;

use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;

/// Resolves on SIGINT or SIGTERM, with its name. The handlers are in place when this returns.
pub fn stop_requested() -> Result<impl Future<Output = &'static str> + Send + 'static, Failure> {
    let cannot = |error| Failure::failed(format!("signal handler: {error}"));
    let mut interrupt = signal(SignalKind::interrupt()).map_err(cannot)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(cannot)?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
        }
    })
}

/// For commands that have to clean up: resolves on SIGINT, SIGTERM or a closed terminal, with the failure to
/// report. The handlers are in place when this returns.
pub fn stopped_early() -> Result<impl Future<Output = Failure> + Send + 'static, Failure> {
    let (stop, closed) = (stop_requested()?, terminal_closed()?);
    Ok(async move {
        let signal = tokio::select! {
            signal = stop => signal,
            () = closed => "SIGHUP",
        };
        Failure::failed(format!("{signal}: stopped before the end"))
    })
}

/// Resolves when the terminal that this process was started in is closed. Without a terminal, SIGHUP asks for
/// files to be reloaded, which servers do by themselves; this is logged, and the process goes on. The handler
/// is in place when this returns.
pub fn terminal_closed() -> Result<impl Future<Output = ()> + Send + 'static, Failure> {
    let cannot = |error| Failure::failed(format!("signal handler: {error}"));
    let mut hangup = signal(SignalKind::hangup()).map_err(cannot)?;
    // Checked now, because a terminal that is closed no longer counts as one. A process that a script starts
    // with `&` has the terminal only as its standard error.
    let has_terminal = std::io::stdin().is_terminal() || std::io::stderr().is_terminal();
    Ok(async move {
        loop {
            hangup.recv().await;
            if has_terminal {
                return;
            }
            tracing::info!(
                "SIGHUP: nothing to do; certificates and tokens are read when they change, settings at the next start"
            );
        }
    })
}
