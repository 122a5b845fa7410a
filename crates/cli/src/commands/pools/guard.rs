//! The guard: this program once more, as the parent and subreaper of a user's command.
//!
//! Its own parent sends it the end of the lease through a pipe, again and again. The guard ends the whole job
//! when the command exits, the pipe closes, or that time comes. So the job ends in time even if the parent is
//! killed or suspended. Last, the guard writes an [`Ending`] to a second pipe.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, set_child_subreaper, wait};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::descendants;

/// The first argument of a guard. Its [`Orders`] and the command follow.
pub const FLAG: &str = "--guard-job";
/// Timers stand still while the machine is suspended, so the clock is read this often.
const CLOCK_INTERVAL: Duration = Duration::from_millis(500);
/// Signals to the guard's group are meant for the command.
const IGNORED: [Signal; 9] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
];

#[derive(Serialize, Deserialize)]
pub struct Orders {
    /// The path of the pipe with the ends of the lease, each a big-endian [`uptime_ms`].
    pub lease: String,
    /// The path of the pipe for the [`Ending`].
    pub ending: String,
    pub grace: Duration,
}

/// How a job has ended. None of its processes is left.
#[derive(Debug, Serialize, Deserialize)]
pub enum Ending {
    /// The command's wait status.
    Exited(i32),
    LeaseEnded,
    NotStarted(String),
}

/// A clock that all processes share, and that runs while the machine is suspended.
pub fn uptime_ms() -> u64 {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default().as_millis() as u64
}

/// The whole life of a guard. `None` if this process is none.
pub fn run() -> Option<ExitCode> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let [_, flag, orders, program, arguments @ ..] = &arguments[..] else { return None };
    let orders: Orders = serde_json::from_slice(orders.as_encoded_bytes()).ok().filter(|_| flag == FLAG)?;
    let guarded = || -> io::Result<()> {
        let report = File::options().write(true).open(&orders.ending)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ending = runtime.block_on(guard(&orders, Command::new(program).args(arguments)));
        Ok(serde_json::to_writer(
            report,
            &ending.unwrap_or_else(|error| Ending::NotStarted(error.to_string())),
        )?)
    };
    Some(guarded().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// Fails only before the command has started.
async fn guard(orders: &Orders, command: &mut Command) -> io::Result<Ending> {
    set_child_subreaper(Some(getpid()))?;
    for ignored in IGNORED {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    let mut exits = signal(SignalKind::child())?;
    let mut lease = pipe::OpenOptions::new().open_receiver(&orders.lease)?;
    let mut lease_ends = lease.read_u64().await?;
    if lease_ends <= uptime_ms() {
        return Ok(Ending::LeaseEnded);
    }
    let main = Pid::from_child(&command.spawn()?);
    let (mut status, mut has_lapsed) = (None, false);
    while status.is_none() && !has_lapsed {
        let left = Duration::from_millis(lease_ends.saturating_sub(uptime_ms()));
        tokio::select! {
            biased;
            // Each is written and read whole, so a cancelled read loses nothing.
            renewed = lease.read_u64() => match renewed {
                Ok(ends) => lease_ends = ends,
                Err(_) => break,
            },
            _ = exits.recv(), if !left.is_zero() => while let Ok(Some((child, ended))) = wait(WaitOptions::NOHANG) {
                status = status.or((child == main).then(|| ended.as_raw()));
            },
            () = sleep(left.min(CLOCK_INTERVAL)) => has_lapsed = lease_ends <= uptime_ms(),
        }
    }
    let late = Duration::from_millis(uptime_ms().saturating_sub(lease_ends));
    let reaped = |child, ended| status = status.or((child == main).then_some(ended));
    descendants::end(Instant::now() + orders.grace.saturating_sub(late), HashSet::new, reaped).await;
    Ok(status.filter(|_| !has_lapsed).map_or(Ending::LeaseEnded, Ending::Exited))
}
