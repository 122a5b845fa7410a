//! A user's command, in a process group that does not outlive this process.
//!
//! The group's leader is a guard: this program, which only reads a pipe from its parent. When the pipe ends, the
//! guard kills its group. That covers a parent that gets SIGKILL, and the command's own children, which a
//! parent-death signal would not reach. The guard is reaped last, so the group's id is never another group's.

use std::io::{self, Read, Write};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_current_process_group, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// The only argument of a guard.
const GUARD_FLAG: &str = "--guard-process-group";
const GUARD_START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running command. Dropping this kills its group.
pub struct ProcessGroup {
    id: Pid,
    command: Child,
    /// Holds the pipe.
    _guard: Child,
}

impl ProcessGroup {
    pub async fn start(mut command: Command) -> io::Result<Self> {
        // This path still works after an upgrade has replaced the file.
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0("evenkeel").arg(GUARD_FLAG).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut guard = guard.spawn()?;
        let id = guard.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let (id, mut ready) =
            id.zip(guard.stdout.take()).ok_or_else(|| io::Error::other("its guard has ended"))?;
        tokio::time::timeout(GUARD_START_TIMEOUT, ready.read_u8()).await??;
        let command = command.process_group(id.as_raw_nonzero().get()).kill_on_drop(true).spawn()?;
        Ok(Self { id, command, _guard: guard })
    }

    /// Waits until the command has exited. Its children may still run.
    pub async fn exited(&mut self) -> io::Result<ExitStatus> {
        self.command.wait().await
    }

    /// Sends SIGTERM to the group, and SIGKILL once the command has exited or `grace` has passed.
    pub async fn stop(mut self, grace: Duration) -> io::Result<ExitStatus> {
        self.signal(Signal::TERM);
        let _ = tokio::time::timeout(grace, self.command.wait()).await;
        self.signal(Signal::KILL);
        // It may have left the group.
        let _ = self.command.start_kill();
        // No deadline: while the command exists, its shard must not be released.
        self.command.wait().await
    }

    fn signal(&self, signal: Signal) {
        // The group may be empty.
        let _ = kill_process_group(self.id, signal);
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Whether this process was started as a guard.
pub fn is_guard() -> bool {
    std::env::args_os().skip(1).eq([GUARD_FLAG]) && getpgrp() == getpid()
}

/// The whole life of a guard. It returns only if it cannot do its job.
pub fn guard() -> ExitCode {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() else {
        return ExitCode::FAILURE;
    };
    let _entered = runtime.enter();
    // Signals to the group are meant for the command.
    let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup(), SignalKind::quit()];
    let handlers: io::Result<Vec<_>> = kinds.into_iter().map(signal).collect();
    if handlers.is_ok() && io::stdout().write_all(b"\n").is_ok() {
        let _ = io::copy(&mut io::stdin().lock().take(1), &mut io::sink());
        let _ = kill_current_process_group(Signal::KILL);
    }
    ExitCode::FAILURE
}
