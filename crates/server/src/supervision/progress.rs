//! Whether the process has started, and whether its main loop is still running.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A main loop completes a round at least every second. If it has not for this long, it hangs, and only a
/// restart helps.
pub const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A cheap handle. The process's main loop calls [`Progress::beat`], and supervisors read the result.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    origin: Instant,
    /// When the last beat was, in milliseconds since `origin`.
    beat_ms: AtomicU64,
    started: watch::Sender<bool>,
    embedded: OnceLock<Progress>,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    /// For a process that has not started yet.
    #[must_use]
    pub fn new() -> Self {
        let (started, _) = watch::channel(false);
        Self(Arc::new(Inner {
            origin: Instant::now(),
            beat_ms: AtomicU64::new(0),
            started,
            embedded: OnceLock::new(),
        }))
    }

    /// The progress of a second server in this process, which then is alive only while both are.
    #[must_use]
    pub fn of_embedded_gateway(&self) -> Self {
        self.0.embedded.get_or_init(Self::new).clone()
    }

    /// Records that the main loop has completed a round.
    pub fn beat(&self) {
        let elapsed = u64::try_from(self.0.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.beat_ms.fetch_max(elapsed, Ordering::Relaxed);
    }

    /// Records that everything before serving is done, such as replaying the log. From now on the main loop
    /// must keep running.
    pub fn start(&self) {
        self.beat();
        self.0.started.send_replace(true);
    }

    /// Whether [`Progress::start`] has been called.
    #[must_use]
    pub fn has_started(&self) -> bool {
        *self.0.started.borrow()
    }

    /// Returns once the process has started.
    pub async fn started(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.started.subscribe().wait_for(|started| *started).await;
    }

    /// How long ago the main loop last completed a round.
    #[must_use]
    pub fn silence(&self) -> Duration {
        let beat = Duration::from_millis(self.0.beat_ms.load(Ordering::Relaxed));
        self.0.origin.elapsed().saturating_sub(beat)
    }

    /// Whether the process makes progress. Before it has started there is no main loop to judge by, and a
    /// restart would only make it begin again.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        (!self.has_started() || self.silence() < STALLED_AFTER)
            && self.0.embedded.get().is_none_or(Self::is_alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_process_is_alive_until_it_has_started_and_then_as_long_as_it_beats() {
        let progress = Progress::new();
        tokio::time::advance(STALLED_AFTER * 10).await;
        assert!(progress.is_alive() && !progress.has_started());

        progress.start();
        progress.started().await;
        tokio::time::advance(STALLED_AFTER - Duration::from_millis(1)).await;
        assert!(progress.is_alive());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(!progress.is_alive());

        progress.beat();
        assert!(progress.is_alive() && progress.silence() < Duration::from_millis(2));
    }
}
