//! Wakes watches when a leader changes. The topology changes with nearly every status of a broker, which is too
//! often for thousands of idle watches.

use evenkeel_cluster::topology::{PartitionView, SeenLeader, SharedTopology, Topology};
use tokio::sync::watch;

/// A signal for each change of any group's leader or epoch. It closes with the topology.
pub(super) fn signal(mut topology: watch::Receiver<SharedTopology>) -> watch::Receiver<()> {
    let (changed, signal) = watch::channel(());
    let mut known: Vec<_> = leaders(&topology.borrow_and_update()).collect();
    tokio::spawn(async move {
        while topology.changed().await.is_ok() && !changed.is_closed() {
            let now: Vec<_> = leaders(&topology.borrow_and_update()).collect();
            if now != known {
                known = now;
                changed.send_replace(());
            }
        }
    });
    signal
}

fn leaders(view: &Topology) -> impl Iterator<Item = SeenLeader> {
    view.system.iter().chain(&view.partitions).map(PartitionView::seen)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::records::reads::tests::led_by;

    #[tokio::test(start_paused = true)]
    async fn only_a_new_leader_wakes_watches() {
        let (publish, topology) = watch::channel(led_by(0));
        let mut signal = signal(topology);
        for (leader, wakes) in [(0, false), (1, true), (1, false), (0, true)] {
            publish.send_replace(led_by(leader));
            let woken = tokio::time::timeout(Duration::from_secs(1), signal.changed()).await;
            assert_eq!(matches!(woken, Ok(Ok(()))), wakes, "{leader}");
        }
    }
}
