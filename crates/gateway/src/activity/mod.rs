//! The last hour of the cluster, for the console's charts. Kept in memory, so a restarted gateway begins with
//! none.

mod failovers;
mod sampler;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::activity::{Activity, ActivitySample, Failover};
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::clock::timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use self::failovers::{FailoverDetector, Loss};
use self::sampler::Sampler;
use crate::clock;

pub(crate) const SECONDS_KEPT: u32 = 3_600;
const INTERVAL_SECONDS: u32 = 5;
const SAMPLES_MAX: usize = (SECONDS_KEPT / INTERVAL_SECONDS) as usize;
const FAILOVERS_MAX: usize = 256;
/// What a broker loses within this time is one failover.
const FAILOVER_SPAN: Duration = Duration::from_secs(10);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ActivityLog {
    low_load_bytes_per_second: u64,
    kept: Arc<Mutex<Kept>>,
}

/// Oldest first.
#[derive(Debug, Default)]
struct Kept {
    samples: VecDeque<(SystemTime, ActivitySample)>,
    failovers: VecDeque<(SystemTime, Failover)>,
}

impl ActivityLog {
    pub(crate) fn new(low_load_bytes_per_second: u64) -> Self {
        Self { low_load_bytes_per_second, kept: Arc::default() }
    }

    /// Samples the topology and watches it for failovers, until it is no longer published.
    pub(crate) async fn follow(self, mut topology: watch::Receiver<SharedTopology>) {
        let (mut sampler, mut detector) = (Sampler::new(), FailoverDetector::default());
        let mut tick = tokio::time::interval(Duration::from_secs(INTERVAL_SECONDS.into()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_due = tokio::select! {
                biased;
                _ = tick.tick() => true,
                changed = topology.changed() => if changed.is_ok() { false } else { return },
            };
            let (view, now) = (topology.borrow_and_update().clone(), SystemTime::now());
            for loss in detector.observe(&view, now) {
                self.add_loss(loss);
            }
            if is_due {
                self.add_sample(now, sampler.sample(&view, clock::now(), now));
            }
        }
    }

    fn add_sample(&self, at: SystemTime, sample: ActivitySample) {
        push_bounded(&mut self.kept.lock().samples, at, sample, SAMPLES_MAX);
    }

    fn add_loss(&self, Loss { node, at }: Loss) {
        let failovers = &mut self.kept.lock().failovers;
        let apart = |other: SystemTime| at.duration_since(other).unwrap_or_else(|early| early.duration());
        let same =
            failovers.iter_mut().rfind(|(began, one)| one.node_id == node.0 && apart(*began) < FAILOVER_SPAN);
        if let Some((_, failover)) = same {
            failover.partitions += 1;
        } else {
            let failover = Failover { at: timestamp(at), node_id: node.0, partitions: 1 };
            push_bounded(failovers, at, failover, FAILOVERS_MAX);
        }
    }

    /// What happened within `span` before `now`.
    pub(crate) fn last(&self, span: Duration, now: SystemTime) -> Activity {
        let kept = self.kept.lock();
        Activity {
            now: timestamp(now),
            interval_ms: u64::from(INTERVAL_SECONDS) * 1000,
            low_load_bytes_per_second: self.low_load_bytes_per_second,
            samples: within(&kept.samples, span, now),
            failovers: within(&kept.failovers, span, now),
        }
    }
}

/// Keeps the order of time, also if the clock was set back.
fn push_bounded<T>(kept: &mut VecDeque<(SystemTime, T)>, at: SystemTime, item: T, most: usize) {
    if kept.len() == most {
        kept.pop_front();
    }
    kept.insert(kept.partition_point(|(other, _)| *other <= at), (at, item));
}

fn within<T: Clone>(kept: &VecDeque<(SystemTime, T)>, span: Duration, now: SystemTime) -> Vec<T> {
    let recent = kept.iter().filter(|(at, _)| now.duration_since(*at).is_ok_and(|age| age <= span));
    recent.map(|(_, item)| item.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use evenkeel_protocol::NodeId;

    use super::*;

    fn time(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn an_hour_of_samples_is_kept() {
        let log = ActivityLog::new(1);
        for at in (0..=7_200).step_by(5).map(time) {
            log.add_sample(at, ActivitySample { at: timestamp(at), ..ActivitySample::default() });
        }
        let all = log.last(Duration::MAX, time(7_200)).samples;
        assert_eq!((all.len(), &all[0].at), (720, &timestamp(time(3_605))));
        assert_eq!(log.last(Duration::from_secs(12), time(7_200)).samples, all[717..]);
    }

    #[test]
    fn a_brokers_losses_at_one_time_are_one_failover() {
        let log = ActivityLog::new(1);
        for (node, at) in [(1, 100), (2, 101), (1, 99), (1, 102), (1, 200)] {
            log.add_loss(Loss { node: NodeId(node), at: time(at) });
        }
        let failovers = log.last(Duration::MAX, time(200)).failovers;
        let lost: Vec<_> = failovers.iter().map(|failover| (failover.node_id, failover.partitions)).collect();
        assert_eq!(lost, [(1, 3), (2, 1), (1, 1)]);
    }
}
