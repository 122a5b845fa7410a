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

/// The number of processors that this process may use.
pub fn processors() -> usize {
    available_parallelism().map_or(1, NonZero::get)
}

/// The threads of a broker, or of the gateway inside it. Unless `configured`, the two divide the processors.
pub fn embedded_threads(configured: usize, processors: usize) -> usize {
    if configured == 0 { processors.div_ceil(2) } else { configured }
}

/// Starts a runtime with this many threads, or with one per processor that this process may use if it is 0.
pub fn start(threads: usize) -> Result<Runtime, Failure> {
    let threads = if threads == 0 { processors() } else { threads };
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let started = builder.worker_threads(threads.min(THREADS_MAX)).enable_all().build();
    started.map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_and_its_gateway_divide_the_processors() {
        assert_eq!([1, 2, 3, 16, 128].map(|processors| embedded_threads(0, processors)), [1, 1, 2, 8, 64]);
        assert_eq!(embedded_threads(5, 2), 5);
    }
}
