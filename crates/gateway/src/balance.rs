//! Exports which partitions are balanced. That may take a plan, so it runs on the control plane.

use std::time::Duration;

use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_controller::balance::judge;
use tokio::sync::watch;

use crate::{clock, metric_definitions};

/// The pause after each update is so many times as long as the update took, within the limits below.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Follows the topology until the gateway stops.
pub(crate) async fn export(mut topology: watch::Receiver<SharedTopology>) {
    let mut shown = Vec::new();
    loop {
        let (began, view) = (clock::now(), topology.borrow_and_update().clone());
        shown = update(&view, &shown);
        // Release the shared topology before sleeping, or its next update would have to copy it.
        drop(view);
        let took = clock::now().saturating_duration_since(began);
        tokio::time::sleep((took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        if topology.changed().await.is_err() {
            return;
        }
    }
}

/// Sets the gauges that differ from `shown`, and returns all values in order of partition.
fn update(topology: &Topology, shown: &[bool]) -> Vec<bool> {
    let balance = judge(topology);
    let now: Vec<bool> =
        topology.partitions.iter().map(|view| balance.accepts(view.id, view.leader)).collect();
    for (at, (view, is_balanced)) in topology.partitions.iter().zip(&now).enumerate() {
        if shown.get(at) != Some(is_balanced) {
            metric_definitions::partition_balanced(view.id).set(f64::from(u8::from(*is_balanced)));
        }
    }
    now
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{BrokerView, PartitionView, ReplicaView};
    use evenkeel_protocol::NodeId;
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    /// Two partitions on two brokers. Broker 0 is the preferred leader of both.
    fn led_by(leaders: [Option<u64>; 2], priority_election: bool) -> Topology {
        let broker = |node| BrokerView {
            replicas: [1, 2].map(ReplicaView::following).into(),
            ..BrokerView::reachable(node)
        };
        let partition = |(id, leader): (u32, Option<u64>)| PartitionView {
            leader: leader.map(NodeId),
            preferred_leader: Some(NodeId(0)),
            replicas: vec![NodeId(0), NodeId(1)],
            ..PartitionView::unknown(id)
        };
        let partitions = (1..).zip(leaders).map(partition).collect();
        Topology { priority_election, brokers: vec![broker(0), broker(1)], partitions, ..Topology::default() }
    }

    #[test]
    fn the_gauge_follows_the_policy_in_effect() {
        let (recorder, mut shown) = (PrometheusBuilder::new().build_recorder(), Vec::new());
        for (leaders, priority_election, balanced) in [
            ([Some(0), Some(0)], true, 2),
            ([Some(0), Some(0)], false, 1),
            ([Some(0), Some(1)], false, 2),
            ([Some(0), Some(1)], true, 1),
            ([None, Some(1)], true, 0),
        ] {
            shown = metrics::with_local_recorder(&recorder, || {
                update(&led_by(leaders, priority_election), &shown)
            });
            let text = recorder.handle().render();
            let count = |value: &str| text.lines().filter(|line| line.ends_with(value)).count();
            assert_eq!((count("} 1"), count("} 0")), (balanced, 2 - balanced), "{leaders:?}: {text}");
        }
    }
}
