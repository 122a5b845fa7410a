//! Idle partitions send nothing, also with TTLs or while a broker is down.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::v1::Role;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

impl Cluster {
    async fn put_with_ttl(&self, key: &'static str, ttl: Duration) {
        let put = BatchPut { key: key.into(), ttl_ms: Some(ttl.as_millis() as u64), ..Default::default() };
        let response = self.write_command(0, &command(Operation::Put(put))).await;
        assert!(matches!(response, write_result::Result::Outcome(_)), "{response:?}");
    }

    fn expires_in(&self, node: usize, key: &str) -> Option<Duration> {
        let record = self.seen_by(node).unwrap().reader.get(key.as_bytes()).unwrap();
        record.map(|record| Duration::from_millis(record.expires_in_ms))
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_quiesces_without_a_broker_which_returns_and_leads() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let messages = || metric_sum(&recorder, "atomix_raft_messages_received_total");
    let cluster = Cluster::start(3).await;
    cluster.cut_off(0);
    let elected = cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
    sleep(SECOND / 2).await;
    let before = messages();
    sleep(SECOND * 10).await;
    assert_eq!(messages() - before, 0.0);
    for _ in 0..20 {
        assert!(matches!(cluster.read(1).await, Some(Get::Found(_))));
        sleep(SECOND / 10).await;
    }
    assert_eq!(messages() - before, 0.0, "reads leave it quiesced");

    cluster.heal();
    sleep(SECOND).await;
    let [returned, leader] = [0, 1].map(|node| cluster.seen_by(node).unwrap());
    assert_eq!((returned.follows, returned.applied), (Some(elected), leader.applied));
    assert_eq!(cluster.step_down(1, &[0]).await.result(), StepDown::Transferred);
}

#[tokio::test(start_paused = true)]
async fn a_quiesced_leader_notices_the_loss_of_its_last_follower() {
    let cluster = Cluster::start(3).await;
    for (node, role) in [(2, Role::Leader), (1, Role::Candidate)] {
        cluster.cut_off(node);
        sleep(SECOND * 4).await;
        let statuses =
            BrokerClient::new(cluster.channel(0)).watch_status(pb::WatchStatusRequest::default()).await;
        let status = statuses.unwrap().into_inner().message().await.unwrap().unwrap();
        assert_eq!(
            status.replicas.iter().find(|replica| replica.partition_id == PARTITION).unwrap().role(),
            role
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unlogged_time_shortens_no_later_ttl() {
    let cluster = Cluster::start(3).await;
    cluster.put_with_ttl("long", HOUR).await;
    let before = cluster.seen_by(0).unwrap().appended;
    sleep(SECOND * 20).await;
    assert_eq!(cluster.seen_by(0).unwrap().appended, before);
    cluster.put_with_ttl("short", SECOND * 5).await;
    sleep(SECOND * 5).await;
    assert!(cluster.expires_in(0, "short").is_some());
    sleep(SECOND * 2).await;
    assert_eq!(cluster.expires_in(0, "short"), None);
}

#[tokio::test(start_paused = true)]
async fn a_distant_majority_stretches_no_idle_ttl() {
    let cluster =
        Cluster::with(3, |options| (options.cluster.partitions, options.raft.lease) = (1, SECOND)).await;
    cluster.network.0.lock().latency.set(Duration::from_millis(150)).unwrap();
    sleep(SECOND * 30).await;
    cluster.put_with_ttl("long", HOUR).await;
    sleep(SECOND * 60).await;
    let counted = HOUR - cluster.expires_in(0, "long").unwrap();
    assert!((SECOND * 56..SECOND * 61).contains(&counted), "{counted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_keeps_unlogged_time_and_a_crash_loses_a_hundredth_of_the_ttl() {
    let cluster = Cluster::start(3).await;
    cluster.put_with_ttl("long", HOUR).await;
    let deadline = Instant::now() + HOUR;
    let error = |node| cluster.expires_in(node, "long").unwrap().abs_diff(deadline - Instant::now());
    sleep(SECOND * 20).await;
    assert!(error(0) < SECOND, "{:?}", error(0));
    assert_eq!(cluster.step_down(0, &[1]).await.result(), StepDown::Transferred);
    let before = cluster.seen_by(0).unwrap().reader.clock_ms();
    sleep(SECOND * 50).await;
    assert!(before > 19_000 && error(1) < SECOND, "{before}, {:?}", error(1));
    cluster.cut_off(1);
    cluster.leader_of(|epoch| epoch.node == NodeId(0)).await;
    assert!(error(0) < HOUR / 100, "{:?}", error(0));
}
