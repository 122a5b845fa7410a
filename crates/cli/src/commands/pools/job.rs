//! A user's command and all that it starts, under a [guard].
//!
//! This process is a subreaper too. If the guard is killed or suspended, it ends the job itself.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout, timeout_at};

use super::descendants::{self, Family};
use super::guard::{self, Ending, Orders, uptime_ms};

/// How often the guard is told when the lease ends.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// How long after the grace period a guard may take. The shortest timeout leaves twice as long.
const GUARD_MARGIN: Duration = Duration::from_millis(50);

/// The children that are no orphans of a job: the guards, and any that a shell has left to this process.
static SPARED: LazyLock<Mutex<HashSet<Pid>>> =
    LazyLock::new(|| Mutex::new(Family::read().iter().flat_map(Family::own_children).collect()));

/// A running job. If this is dropped, the guard ends it.
pub struct Job {
    guard: Child,
    guard_id: Pid,

    grace: Duration,
    /// Both ends of each pipe stay open, since the guard opens its own by their paths.
    lease: (PipeReader, PipeWriter),
    ending: (PipeReader, PipeWriter),
}

impl Job {
    /// `prepare` sets the environment and the input, which the command inherits.
    pub fn start(
        words: &[OsString],

        grace: Duration,
        prepare: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let (lease, ending) = (io::pipe()?, io::pipe()?);
        rustix::io::ioctl_fionbio(&lease.1, true)?;
        let path = |end: &dyn AsRawFd| format!("/proc/{}/fd/{}", std::process::id(), end.as_raw_fd());
        let orders =
            serde_json::to_string(&Orders { lease: path(&lease.0), ending: path(&ending.1), grace })?;
        // This path still works after an upgrade has replaced the file. `pkill evenkeel` must miss the guard.
        let mut command = Command::new("/proc/self/exe");
        prepare(command.arg0("job-guard").arg(guard::FLAG).arg(orders).args(words).process_group(0));
        let mut spared = SPARED.lock();
        let guard = command.spawn()?;
        let guard_id = guard.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let guard_id = guard_id.ok_or_else(|| io::Error::other("its guard has ended"))?;
        spared.insert(guard_id);
        Ok(Self { guard, guard_id, grace, lease, ending })
    }

    /// Lets the job run until it ends. It runs only while this is awaited.
    pub async fn run(&mut self, lease_left: impl Fn() -> Duration) {
        loop {
            // The clock comes first, so that a pause in between shortens the lease.
            let now = uptime_ms();
            let left = lease_left();
            if left.is_zero() {
                return;
            }
            // The pipe is full only if the guard is suspended.
            let _ = rustix::io::write(&self.lease.1, &(now + left.as_millis() as u64).to_be_bytes());
            if timeout(RENEWAL_INTERVAL, self.guard.wait()).await.is_ok() {
                return;
            }
        }
    }

    /// Returns once none of the job's processes is left.
    pub async fn stop(self) -> Ending {
        let Self { mut guard, guard_id, grace, lease: (_lease, renewals), ending: (ending, report), .. } =
            self;
        let kill_at = Instant::now() + grace;
        drop(renewals);
        if guard.id().is_some() {
            let _ = kill_process(guard_id, Signal::CONT);
        }
        if timeout_at(kill_at + GUARD_MARGIN, guard.wait()).await.is_err() {
            let _ = guard.start_kill();
        }
        let status = guard.wait().await;
        SPARED.lock().remove(&guard_id);
        drop(report);
        if let Ok(ending) = serde_json::from_reader(ending) {
            return ending;
        }
        descendants::end(kill_at, || SPARED.lock().clone(), |_, _| {}).await;
        match status {
            Ok(status) if status.signal().is_some() => Ending::Exited(status.into_raw()),
            _ => Ending::NotStarted("its guard has failed; check that /proc is mounted".to_owned()),
        }
    }
}
