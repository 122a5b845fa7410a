//! The lag that brokers export, compared with their logs.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;

use super::*;
use crate::metric_definitions::FollowerGauges;

impl Cluster {
    /// The brokers that export the follower's lag, each with its gauges.
    fn exported_lags(&self, follower: u64) -> Vec<(usize, FollowerGauges)> {
        let of_broker = |(node, broker): (usize, &Broker)| {
            let observer = broker.observer.lock().clone()?;
            let replica = observer.gauges().find(|replica| replica.partition == PARTITION)?;
            Some((node, *replica.followers.iter().find(|lag| lag.node.0 == follower)?))
        };
        self.brokers.iter().enumerate().filter_map(of_broker).collect()
    }

    /// Checks that only `leader` exports the follower's lag, and that it is the difference between their logs.
    fn assert_true_lag(&self, leader: usize, follower: usize) {
        let [of_leader, of_follower] = [leader, follower].map(|node| self.brokers[node].log.group(PARTITION));
        let [last, has] = [&of_leader, &of_follower].map(|log| log.state().last_log_id.unwrap().index);
        let bytes = of_leader.bytes_after(None) - of_follower.bytes_after(None);
        assert!(last > has && has > 50, "the follower has {has} of {last} entries");
        let exported = self.exported_lags(follower as u64).into_iter();
        let exported: Vec<_> = exported.map(|(node, lag)| (node, lag.entries, lag.bytes)).collect();
        assert_eq!(exported, [(leader, (last - has) as f64, bytes as f64)]);
    }

    /// Also waits until the followers that can have the writes do.
    async fn write_many(&self, leader: usize, count: usize) {
        for _ in 0..count {
            assert!(matches!(self.write(leader).await, write_result::Result::Outcome(_)));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_leader_lags_by_what_it_has_missed() {
    let cluster = Cluster::start(3).await;
    cluster.write_many(0, 60).await;
    cluster.cut_off(0);
    let leader = cluster.leader_of(|epoch| epoch.node != NodeId(0)).await.node.0 as usize;
    // By then the old leader has noticed that it has no majority.
    sleep(Duration::from_secs(3)).await;
    cluster.write_many(leader, 24).await;
    cluster.assert_true_lag(leader, 0);
}

#[tokio::test(start_paused = true)]
async fn the_lag_of_a_lost_follower_outlasts_transfers() {
    let cluster = Cluster::start(3).await;
    cluster.write_many(0, 60).await;
    cluster.cut_off(2);
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        let response = cluster.step_down(from, &[to as u64]).await;
        assert_eq!(response.result(), StepDown::Transferred, "{response:?}");
        cluster.write_many(to, 8).await;
        cluster.assert_true_lag(to, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failover_makes_the_lag_of_a_lost_follower_unknown() {
    let cluster = Cluster::start(5).await;
    cluster.write_many(0, 5).await;
    cluster.cut_off(4);
    cluster.cut_off(0);
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
    sleep(Duration::from_secs(3)).await;
    let exported = cluster.exported_lags(4);
    assert!(
        matches!(exported[..], [(_, lag)] if lag.entries.is_nan() && lag.bytes.is_infinite()),
        "{exported:?}"
    );
}
