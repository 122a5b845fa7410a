//! Makes the threads that write and compact tables yield the CPU to foreground work.
//!
//! Writing a table takes a few hundred milliseconds of CPU time. The brokers of a cluster fill their
//! memtables at the same rate, so on a small machine these threads become busy together and would delay every
//! hop of every write. Once the scheduler runs such a thread, it does so until the next tick: 4 ms or more. So
//! these threads yield by themselves, and work that nothing waits for pauses between its steps.
//!
//! They keep their nice value, because writes may come to wait for them, and only a privileged thread can take
//! a higher one back.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Work between two breaks.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// Any sleep gives the CPU up. `sched_yield` would also give up the thread's share of it.
const BREAK: Duration = Duration::from_micros(10);

/// Work between two pauses.
pub(crate) const STEP: Duration = Duration::from_millis(2);
/// A pause is this many times as long as the step before it.
const PAUSE_FACTOR: u32 = 3;

/// Added to the nice value: about a tenth of the CPU while others want it, all of it otherwise.
const NICENESS: i32 = 10;

thread_local! {
    /// When the next break is due, on threads that take breaks.
    static NEXT_BREAK: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes the calling thread yield in [`yield_if_due`]. It keeps its share of the CPU.
pub(crate) fn take_breaks() {
    NEXT_BREAK.set(Some(Instant::now()));
}

/// Lowers the priority of the calling thread, and of all threads that it starts afterwards. Best effort.
pub(crate) fn lower_this_thread() {
    take_breaks();
    // Linux keeps nice values per thread, and `None` is the caller.
    let lowered = rustix::process::getpriority_process(None)
        .and_then(|nice| rustix::process::setpriority_process(None, nice + NICENESS));
    if let Err(error) = lowered {
        tracing::debug!(%error, "a background thread keeps its priority");
    }
}

/// Takes a break if one is due, and returns how long it lasted: milliseconds on a busy machine. Does nothing
/// on a thread that does not [`take_breaks`].
pub(crate) fn yield_if_due() -> Duration {
    let Some(due) = NEXT_BREAK.get() else { return Duration::ZERO };
    let began = Instant::now();
    if began < due {
        return Duration::ZERO;
    }
    std::thread::sleep(BREAK);
    let ended = Instant::now();
    NEXT_BREAK.set(Some(ended + TIME_SLICE));
    ended - began
}

/// Sleeps after a step of work, so that the calling thread takes a quarter of a core.
pub(crate) fn pause_after(worked: Duration) {
    // A step that took long was preempted, which counts as part of the pause.
    std::thread::sleep(worked.min(2 * STEP) * PAUSE_FACTOR);
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    #[test]
    fn only_the_calling_thread_is_lowered() {
        let before = getpriority_process(None).unwrap();
        let lowered = std::thread::spawn(|| {
            super::lower_this_thread();
            getpriority_process(None).unwrap()
        });
        // The system allows no more than 19.
        assert_eq!(lowered.join().unwrap(), (before + super::NICENESS).min(19));
        assert_eq!(getpriority_process(None).unwrap(), before);
    }
}
