//! Queues log lines for a thread of their own, so that a reader that stops holds up nothing else.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Lines beyond this are dropped. As much again may be in the write that blocks.
const QUEUED_BYTES_MAX: usize = 1 << 20;

static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// How many lines this process has dropped, or failed to write.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

/// Each call of `write` is one line, and never blocks or fails.
#[derive(Default)]
pub struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    is_closed: bool,
    is_drained: bool,
}

impl LogQueue {
    /// Starts the thread that writes to `out`.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn start(out: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let drained = Arc::clone(&queue);
        std::thread::Builder::new().name("log-writer".to_owned()).spawn(move || drained.drain_to(out))?;
        Ok(queue)
    }

    /// Ends the log, with `last_line` even if the queue is full. Waits at most `timeout` until all is written.
    pub fn close(&self, last_line: Option<String>, timeout: Duration) {
        let mut state = self.state.lock();
        state.lines.extend(last_line.map(|line| format!("{line}\n").into_bytes()));
        state.is_closed = true;
        self.changed.notify_all();
        self.changed.wait_while_for(&mut state, |state| !state.is_drained, timeout);
    }

    fn drain_to(&self, mut out: impl Write) {
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, |state| state.lines.is_empty() && !state.is_closed);
            if state.lines.is_empty() {
                state.is_drained = true;
                self.changed.notify_all();
                return;
            }
            let lines = std::mem::take(&mut state.lines);
            state.bytes = 0;
            drop(state);
            // One at a time, so that the lines of processes that share a pipe stay whole.
            let failed = lines.iter().filter(|line| out.write_all(line).is_err()).count();
            DROPPED_LINES.fetch_add(failed as u64, Ordering::Relaxed);
        }
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.is_closed || state.bytes + line.len() > QUEUED_BYTES_MAX {
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
        } else {
            state.bytes += line.len();
            state.lines.push(line.to_vec());
            self.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_lines_are_dropped_and_counted_but_the_last_one_stays_last() {
        const LINES: usize = 4_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer).unwrap();
        let line = "x".repeat(1_023) + "\n";
        (1..LINES).for_each(|_| (&*queue).write_all(line.as_bytes()).unwrap());
        queue.close(Some("why".to_owned()), Duration::ZERO);
        (&*queue).write_all(b"late\n").unwrap();
        let log = io::read_to_string(reader).unwrap();
        assert!(log.ends_with("x\nwhy\n") && dropped_lines() > 1);
        assert_eq!(log.lines().count() + dropped_lines() as usize, LINES + 1);
    }
}
