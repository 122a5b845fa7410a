//! Ends a subreaper's descendants. They stay its descendants, whatever groups or sessions they make.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The children of every process, including those that are not reaped yet.
pub struct Family(HashMap<Pid, Vec<Pid>>);

impl Family {
    pub fn read() -> io::Result<Self> {
        let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
        let mut children = HashMap::<_, Vec<_>>::new();
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let Some(child) = entry.file_name().to_str().and_then(pid) else { continue };
            // It may have gone. Its name, which ends at the last parenthesis, may hold any bytes.
            let stat = std::fs::read(entry.path().join("stat")).unwrap_or_default();
            let parent = String::from_utf8_lossy(&stat)
                .rsplit(')')
                .next()
                .and_then(|rest| pid(rest.split_whitespace().nth(1)?));
            if let Some(parent) = parent {
                children.entry(parent).or_default().push(child);
            }
        }
        Ok(Self(children))
    }

    pub fn own_children(&self) -> Vec<Pid> {
        self.0.get(&getpid()).cloned().unwrap_or_default()
    }

    /// Signals these processes and all below them, parents first.
    fn signal(mut self, mut processes: Vec<Pid>, signals: &[Signal]) {
        while let Some(process) = processes.pop() {
            for signal in signals {
                let _ = kill_process(process, *signal);
            }
            processes.extend(self.0.remove(&process).unwrap_or_default());
        }
    }
}

/// Sends SIGTERM to all descendants, and SIGKILL from `kill_at` on. The children in `spared()` and their own
/// descendants are left alone. `reaped` gets each child's wait status.
///
/// It has no deadline: while a process exists, its shard must not be released.
pub async fn end(kill_at: Instant, spared: impl Fn() -> HashSet<Pid>, mut reaped: impl FnMut(Pid, i32)) {
    // A stopped process handles SIGTERM only once it continues.
    let mut gentle: &[Signal] = &[Signal::TERM, Signal::CONT];
    loop {
        if let Ok(family) = Family::read() {
            let (mut children, spared) = (family.own_children(), spared());
            children.retain(|child| !spared.contains(child));
            // A child stays until it is reaped below, and its orphans are children by then. So none is missed.
            if children.is_empty() {
                return;
            }
            let signals =
                if Instant::now() >= kill_at { &[Signal::KILL] } else { std::mem::take(&mut gentle) };
            family.signal(children.clone(), signals);
            for child in children {
                if let Ok(Some((_, status))) = waitpid(Some(child), WaitOptions::NOHANG) {
                    reaped(child, status.as_raw());
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
