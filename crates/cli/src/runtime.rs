//! The process's tokio runtime.
//!
//! One thread gets the current-thread scheduler. It runs tasks in the order in which they became ready, so
//! frames, batches and system calls coalesce everything that is ready. The multi-thread scheduler runs a
//! newly woken task next, so its output leaves alone, and each wake-up may wake a thread. Several threads
//! only pay off if each has a processor.

use std::num::NonZero;
use std::thread::available_parallelism;

use evenkeel_admin::failure::Failure;
use evenkeel_settings::THREADS_MAX;
use tokio::runtime::{Builder, Runtime};

/// Starts a runtime with this many threads, or with one per processor that this process may use if it is 0.
pub fn start(threads: usize) -> Result<Runtime, Failure> {
    let threads = if threads == 0 { available_parallelism().map_or(1, NonZero::get) } else { threads };
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let started = builder.worker_threads(threads.min(THREADS_MAX)).enable_all().build();
    started.map_err(|error| Failure::new(1, format!("cannot start the runtime: {error}")))
}
