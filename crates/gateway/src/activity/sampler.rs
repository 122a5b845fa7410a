//! Turns the topology and this gateway's latencies and failures into a sample.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use evenkeel_api::activity::{ActivitySample, BrokerSample};
use evenkeel_api::load as api;
use evenkeel_cluster::Load;
use evenkeel_cluster::topology::{ReplicaView, Topology};
use evenkeel_controller::clock::timestamp;
use evenkeel_controller::triggers::automatic::{AppendRate, Rate};
use evenkeel_protocol::NodeId;

use crate::latency::{Intervals, READS, WRITES};
use crate::metric_definitions::failures;

/// Remembers the counters of the previous sample.
pub(super) struct Sampler {
    appends: AppendRate,
    writes: Intervals<'static>,
    reads: Intervals<'static>,
    failures: u64,
}

impl Sampler {
    pub(super) fn new() -> Self {
        Self {
            appends: AppendRate::default(),
            writes: Intervals::of(&WRITES),
            reads: Intervals::of(&READS),
            failures: failures(),
        }
    }

    pub(super) fn sample(&mut self, view: &Topology, now: Instant, at: SystemTime) -> ActivitySample {
        let reachable = view.brokers.iter().filter(|broker| broker.reachable);
        let totals = reachable.map(|broker| (broker.node, broker.replicated_bytes_total)).collect();
        let append_bytes_per_second = match self.appends.observe(totals, now) {
            Rate::BytesPerS(rate) => Some(rate.round()),
            Rate::TooSoon | Rate::Unknown | Rate::NoBrokers => None,
        };
        let load = total_load(view);
        let failures_before = std::mem::replace(&mut self.failures, failures());
        let millis = |took: Duration| took.as_micros() as f64 / 1000.0;
        ActivitySample {
            at: timestamp(at),
            writes_per_second: load.map(|load| load.writes_per_second),
            reads_per_second: load.map(|load| load.reads_per_second),
            write_p99_ms: self.writes.next_p99().map(millis),
            read_p99_ms: self.reads.next_p99().map(millis),
            failed_requests: self.failures - failures_before,
            non_replicated_records: total_lag(view, view.brokers.iter().flat_map(|broker| &broker.replicas)),
            append_bytes_per_second,
            brokers: brokers(view),
        }
    }
}

/// `None` without leaders, and if one does not report its load.
fn total_load(view: &Topology) -> Option<api::Load> {
    let mut led = view.partitions.iter().filter(|partition| partition.leader.is_some()).peekable();
    led.peek()?;
    led.map(|partition| partition.load).sum::<Option<Load>>().map(Into::into)
}

/// In entries. `None` if any replica's lag is unknown, or no broker has reported the partitions.
fn total_lag<'a>(view: &Topology, replicas: impl IntoIterator<Item = &'a ReplicaView>) -> Option<u64> {
    view.partitions.first()?;
    replicas.into_iter().try_fold(0_u64, |sum, replica| Some(sum.saturating_add(replica.lag_entries?)))
}

fn brokers(view: &Topology) -> Vec<BrokerSample> {
    let mut led: BTreeMap<NodeId, (u32, Load)> =
        view.brokers.iter().map(|broker| (broker.node, Default::default())).collect();
    for partition in &view.partitions {
        if let Some((leaders, load)) = partition.leader.and_then(|node| led.get_mut(&node)) {
            *leaders += 1;
            *load = load.plus(partition.load.unwrap_or_default());
        }
    }
    let sample = |(node, (leaders, load)): (NodeId, (u32, Load))| BrokerSample {
        node_id: node.0,
        leaders,
        work: api::Load::from(load).work,
        non_replicated_records: view.broker(node).and_then(|broker| total_lag(view, &broker.replicas)),
    };
    led.into_iter().map(sample).collect()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use evenkeel_cluster::topology::{BrokerView, PartitionView};

    use super::*;

    /// Broker 0 leads two partitions. Broker 1 lags by 3 entries in each.
    fn view(replicated_bytes_total: u64) -> Topology {
        let broker = |node: u64| BrokerView {
            replicated_bytes_total,
            replicas: [1, 2]
                .map(|id| ReplicaView { lag_entries: Some(3 * node), ..ReplicaView::following(id) })
                .into(),
            ..BrokerView::reachable(node)
        };
        let load = Some(Load::per_second(10, 100, 0));
        let partition = |id| PartitionView { leader: Some(NodeId(0)), load, ..PartitionView::unknown(id) };
        Topology {
            brokers: [0, 1].map(broker).into(),
            partitions: [1, 2].map(partition).into(),
            ..Topology::default()
        }
    }

    #[test]
    fn a_sample_sums_up_the_cluster() {
        let (mut sampler, now) = (Sampler::new(), Instant::now());
        assert_eq!(sampler.sample(&view(1_000), now, UNIX_EPOCH).append_bytes_per_second, None);
        let sample = sampler.sample(&view(2_000), now + Duration::from_secs(5), UNIX_EPOCH);
        assert_eq!((sample.writes_per_second, sample.reads_per_second), (Some(200.0), Some(20.0)));
        assert_eq!((sample.non_replicated_records, sample.append_bytes_per_second), (Some(6), Some(400.0)));
        let led: Vec<_> = sample.brokers.iter().map(|broker| (broker.leaders, broker.work)).collect();
        assert_eq!(led, [(2, 420.0), (0, 0.0)]);
    }

    #[test]
    fn unknown_lag_is_not_shown_as_zero() {
        let lags = |view: &Topology| {
            let sample = Sampler::new().sample(view, Instant::now(), UNIX_EPOCH);
            let of_brokers: Vec<_> =
                sample.brokers.iter().map(|broker| broker.non_replicated_records).collect();
            (sample.non_replicated_records, of_brokers)
        };
        let mut view = view(0);
        assert_eq!(lags(&view), (Some(6), vec![Some(0), Some(6)]));
        view.brokers[1].replicas[0].lag_entries = None;
        assert_eq!(lags(&view), (None, vec![Some(0), None]));
        assert_eq!(lags(&Topology::default()), (None, vec![]));
    }

    #[test]
    fn unreported_load_is_not_shown_as_zero() {
        let mut mixed = view(0);
        mixed.partitions[1].load = None;
        assert_eq!(total_load(&mixed), None);
        assert_eq!(total_load(&Topology::default()), None);
    }
}
