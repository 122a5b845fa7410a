//! Shows how far a long pass over a backup has come: with a bar on a terminal, and otherwise in lines for a log.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use evenkeel_admin::import::writers::lines_bar;
use evenkeel_admin::output::{bar, note};
use indicatif::ProgressBar;

const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Ends when it is dropped.
pub struct Progress {
    pub bar: ProgressBar,
    _running: mpsc::Sender<()>,
}

impl Progress {
    /// `done` is a verb such as "checked".
    pub fn of_lines(done: &'static str) -> Self {
        let bar = bar(&format!("{done} {{pos}} lines  {{per_sec}}  {{elapsed}}"));
        Self::new(bar, move |lines| format!("{done} {lines} lines"))
    }

    pub fn of_records(total: u64) -> Self {
        let bar = lines_bar();
        bar.set_length(total);
        Self::new(bar, move |records| format!("restored {records} of {total} records"))
    }

    fn new(bar: ProgressBar, line: impl Fn(u64) -> String + Send + 'static) -> Self {
        let (running, ended) = mpsc::channel();
        if bar.is_hidden() {
            let bar = bar.clone();
            // A thread, because a pass blocks the runtime. Without one there are only no lines.
            let _ = std::thread::Builder::new().spawn(move || {
                while ended.recv_timeout(LINE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    note(line(bar.position()));
                }
            });
        }
        Self { bar, _running: running }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
