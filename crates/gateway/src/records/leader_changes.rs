//! Wakes watches when a leader or an owner changes. The topology changes with nearly every status of a broker, which
//! is too often for thousands of idle watches.

use evenkeel_cluster::Owners;
use evenkeel_cluster::topology::{PartitionView, SeenLeader, SharedTopology, Topology};
use tokio::sync::watch;

/// A signal for each change of any group's leader or epoch, or of the owners. It closes with the topology.
pub(super) fn signal(mut topology: watch::Receiver<SharedTopology>) -> watch::Receiver<()> {
    let (changed, signal) = watch::channel(());
    let mut known = routes(&topology.borrow_and_update());
    tokio::spawn(async move {
        while topology.changed().await.is_ok() && !changed.is_closed() {
            let now = routes(&topology.borrow_and_update());
            if now != known {
                known = now;
                changed.send_replace(());
            }
        }
    });
    signal
}

fn routes(view: &Topology) -> (Owners, Vec<SeenLeader>) {
    (view.owners(), view.system.iter().chain(&view.partitions).map(PartitionView::seen).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::records::reads::tests::led_by;

    #[tokio::test(start_paused = true)]
    async fn only_a_new_leader_or_owner_wakes_watches() {
        let (publish, topology) = watch::channel(led_by(0));
        let mut signal = signal(topology);
        for (leader, wakes) in [(0, false), (1, true), (1, false), (0, true)] {
            publish.send_replace(led_by(leader));
            let woken = tokio::time::timeout(Duration::from_secs(1), signal.changed()).await;
            assert_eq!(matches!(woken, Ok(Ok(()))), wakes, "{leader}");
        }
        publish.send_modify(|view| std::sync::Arc::make_mut(view).grown = Some(Owners::new(1, 2, [])));
        assert!(matches!(tokio::time::timeout(Duration::from_secs(1), signal.changed()).await, Ok(Ok(()))));
    }
}
