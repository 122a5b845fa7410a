//! Counts the bytes that a thread writes. lsm-tree does not report them.

use std::io;

/// Bytes that this thread has written, to any file.
pub(super) fn written_by_this_thread() -> io::Result<u64> {
    counter_of_this_thread("wchar: ")
}

pub(super) fn counter_of_this_thread(label: &str) -> io::Result<u64> {
    let reported = std::fs::read_to_string("/proc/thread-self/io")?;
    let bytes = reported.lines().find_map(|line| line.strip_prefix(label)?.parse().ok());
    bytes.ok_or_else(|| io::Error::other("the system does not report a thread's input and output"))
}

/// Adds to a counter what this thread writes until the value is dropped.
pub(super) struct CountedWrites {
    counter: &'static str,
    before: Option<u64>,
}

impl CountedWrites {
    pub(super) fn begin(counter: &'static str) -> Self {
        Self { counter, before: written_by_this_thread().ok() }
    }
}

impl Drop for CountedWrites {
    fn drop(&mut self) {
        if let (Some(before), Ok(now)) = (self.before, written_by_this_thread()) {
            metrics::counter!(self.counter).increment(now - before);
        }
    }
}
