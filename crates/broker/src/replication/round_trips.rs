//! The round trip to a peer. Pure.

use std::collections::VecDeque;
use std::time::Duration;

/// About two seconds of node heartbeats.
const SAMPLES_MAX: usize = 20;

/// The latest round trips of node heartbeats, which wait for no disk and no partition.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    recent: VecDeque<Duration>,
    floor: Option<Duration>,
}

impl RoundTrips {
    pub(super) fn record(&mut self, took: Duration) {
        self.recent.truncate(SAMPLES_MAX - 1);
        self.recent.push_front(took);
        self.floor = Some(self.floor.map_or(took, |floor| floor.min(took)));
    }

    /// The shortest ever. Congestion can delay all recent heartbeats too, but does not raise this.
    pub(super) fn floor(&self) -> Duration {
        self.floor.unwrap_or_default()
    }

    /// Load delays some heartbeats, and distance delays all.
    pub(super) fn shortest(&self) -> Duration {
        self.recent.iter().copied().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_counts() {
        let mut trips = RoundTrips::default();
        let [near, far] = [1, 70].map(Duration::from_millis);
        trips.record(near);
        (1..SAMPLES_MAX).for_each(|_| trips.record(far));
        assert_eq!(trips.shortest(), near);
        trips.record(far);
        assert_eq!((trips.shortest(), trips.floor()), (far, near));
    }
}
