//! How much of its lease a leader uses for reads. Pure.
//!
//! Every request declares it. A follower whose connection to the leader closes waits only that long before it
//! helps to elect another. A leader with a distant majority needs the whole lease, since responses are old when they
//! arrive. So the measured distance chooses what to declare, and safety rests on the declaration alone.
//!
//! A leader without lease reads declares one too, because it is also the time that the leader gets to reconnect.

use std::time::{Duration, Instant};

use crate::config::RaftOptions;

#[derive(Clone, Copy, Debug, Default)]
pub enum ReadLease {
    /// No request has declared less.
    #[default]
    Whole,
    Short(Duration),
    /// Requests have declared the whole lease `since` then, and `short` before.
    Growing {
        short: Duration,
        since: Instant,
    },
}

/// 175 ms by default. It outlasts a heartbeat interval, or idle leaders would have to ask a majority for most reads.
pub fn short_lease(options: &RaftOptions) -> Duration {
    (options.lease * 7 / 20).max(options.heartbeat_interval * 7 / 4).min(options.lease)
}

impl ReadLease {
    /// From now on requests declare `short`, or else the whole lease.
    pub fn declare(&mut self, short: Option<Duration>, now: Instant) {
        match (short, *self) {
            (Some(short), _) => *self = Self::Short(short),
            (None, Self::Short(short)) => *self = Self::Growing { short, since: now },
            (None, _) => {}
        }
    }

    /// As in a request.
    pub fn declared_ms(self) -> u32 {
        match self {
            Self::Short(short) => u32::try_from(short.as_micros().div_ceil(1000)).unwrap_or(0),
            Self::Whole | Self::Growing { .. } => 0,
        }
    }

    /// A request that is younger than this has declared at least its age.
    pub fn covered(self, now: Instant) -> Duration {
        match self {
            Self::Whole => Duration::MAX,
            Self::Short(short) => short,
            Self::Growing { short, since } => short.max(now.saturating_duration_since(since)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_lease_covers_only_later_requests() {
        let (mut lease, short, start) =
            (ReadLease::default(), short_lease(&RaftOptions::default()), Instant::now());
        lease.declare(Some(short), start);
        assert_eq!((lease.declared_ms(), lease.covered(start + short * 9)), (175, short));
        lease.declare(None, start);
        lease.declare(None, start + short);
        assert_eq!(
            (lease.declared_ms(), lease.covered(start), lease.covered(start + short * 2)),
            (0, short, short * 2)
        );
    }
}
