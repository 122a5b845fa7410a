//! Makes threads that write and merge tables yield to everything that somebody waits for.
//!
//! Writing a table takes its thread a few hundred milliseconds of pure computation. Brokers of one cluster
//! fill their tables at the same pace, so on a small machine these threads become busy together and would
//! hold up every hop of every write. The scheduler can give preference to the others once it is told.
//! But once it lets such a thread run, it does so until the next tick at least: 4 ms and more, during which
//! others wait. So these threads also take short breaks by themselves, and work that nobody waits for rests
//! between its steps.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Work between two breaks.
const STRETCH: Duration = Duration::from_micros(500);
/// Any sleep gives the processor up. `sched_yield` would also give up the thread's share of it.
const BREAK: Duration = Duration::from_micros(10);

/// Work between two rests.
pub(crate) const STEP: Duration = Duration::from_millis(2);
/// A rest is this many times as long as the step before it.
const REST_STEPS: u32 = 3;

/// Added to the nice value: about a tenth of the processor while others want it, all of it otherwise.
pub(crate) const NICENESS: i32 = 10;

thread_local! {
    /// When the next break is due, on threads that were lowered.
    static NEXT_BREAK: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Lowers the priority of the calling thread, and of all threads that it starts from then on. If that fails
/// the priority stays as it is: this is no more than a courtesy.
pub(crate) fn lower_this_thread() {
    NEXT_BREAK.set(Some(Instant::now()));
    // Linux keeps nice values per thread, and `None` is the caller.
    let lowered = rustix::process::getpriority_process(None)
        .and_then(|nice| rustix::process::setpriority_process(None, nice + NICENESS));
    if let Err(error) = lowered {
        tracing::debug!(%error, "a background thread keeps its priority");
    }
}

/// Takes a break if one is due. Does nothing on a thread that was not lowered.
pub(crate) fn let_others_run() {
    if NEXT_BREAK.get().is_some_and(|due| Instant::now() >= due) {
        std::thread::sleep(BREAK);
        NEXT_BREAK.set(Some(Instant::now() + STRETCH));
    }
}

/// Sleeps after a step of work, so that the calling thread takes a quarter of a core.
pub(crate) fn rest_after(worked: Duration) {
    // A step that took long was preempted, and has partly rested already.
    std::thread::sleep(worked.min(2 * STEP) * REST_STEPS);
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    #[test]
    fn only_the_thread_that_asks_is_lowered() {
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
