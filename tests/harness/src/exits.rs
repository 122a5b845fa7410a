//! Ends a test's waits as soon as one of its processes fails.

use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::runtime::{self, Handle};

/// How many lines of a log a failed test prints.
const LOG_LINES_SHOWN: usize = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The processes of all tests. Each test has a runtime of its own.
static WATCHED: Mutex<Vec<(runtime::Id, Weak<Watched>)>> = Mutex::new(Vec::new());

/// One start of a process.
#[derive(Debug)]
pub struct Watched {
    name: String,
    log: PathBuf,
    child: Mutex<Child>,
    may_exit: AtomicBool,
}

impl Watched {
    pub fn new(name: &str, log: &Path, child: Child) -> Arc<Self> {
        let (name, log) = (name.to_owned(), log.to_owned());
        let this = Arc::new(Self { name, log, child: child.into(), may_exit: false.into() });
        let mut all = WATCHED.lock();
        all.retain(|(_, watched)| watched.strong_count() > 0);
        all.extend(Handle::try_current().map(|test| (test.id(), Arc::downgrade(&this))));
        this
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child.lock())
    }

    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.child.lock().try_wait().unwrap()
    }

    pub fn expect_exit(&self) {
        self.may_exit.store(true, Ordering::SeqCst);
    }

    pub fn may_exit(&self) -> bool {
        self.may_exit.load(Ordering::SeqCst)
    }

    pub fn kill(&self) {
        self.expect_exit();
        let mut child = self.child.lock();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn failure(&self) -> Option<String> {
        let status = self.exit_status().filter(|status| !status.success() && !self.may_exit())?;
        Some(format!("{} ended unexpectedly ({status}); its last lines:\n{}", self.name, tail(&self.log)))
    }
}

/// The last lines of a log.
pub fn tail(log: &Path) -> String {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

/// Awaits `wait`, and panics if a process of this test fails meanwhile.
pub async fn watching<T>(what: &str, wait: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        value = wait => value,
        failure = first_failure() => panic!("while waiting for {what}, {failure}"),
    }
}

async fn first_failure() -> String {
    let test = Handle::current().id();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let own: Vec<_> = WATCHED
            .lock()
            .iter()
            .filter(|(of, _)| *of == test)
            .filter_map(|(_, own)| own.upgrade())
            .collect();
        if let Some(failure) = own.iter().find_map(|watched| watched.failure()) {
            return failure;
        }
    }
}
