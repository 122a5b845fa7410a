//! Moves of one replica. The test takes the gateway's part: it writes the map, and asks for the steps.

use evenkeel_cluster::map::{ClusterMap, GroupEntry, Placed};
use evenkeel_protocol::Priority;
use evenkeel_protocol::internal::v1::change_members_request::Step;
use evenkeel_protocol::internal::v1::change_members_response::Result as Changed;
use evenkeel_protocol::internal::v1::membership_client::MembershipClient;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;

use super::*;

const DEADLINE: Duration = Duration::from_secs(120);

/// A cluster whose partition begins on its first brokers, and its map.
struct Mover {
    cluster: Cluster,
    map: ClusterMap,
}

async fn eventually<T>(what: &str, mut found: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = found().await {
            return found;
        }
        assert!(began.elapsed() < DEADLINE, "{what}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn status(cluster: &Cluster, node: usize) -> pb::BrokerStatus {
    let statuses =
        BrokerClient::new(cluster.channel(node)).watch_status(pb::WatchStatusRequest::default()).await;
    statuses.unwrap().into_inner().message().await.unwrap().unwrap()
}

impl Mover {
    async fn start(brokers: usize, replicas: u32, set: impl Fn(&mut Options)) -> Self {
        let configure = |options: &mut Options| {
            options.cluster.replication_factor = replicas;
            set(options);
        };
        let cluster = Cluster::with(brokers, configure).await;
        for node in 0..brokers {
            let has_uuid = async || (!status(&cluster, node).await.cluster_uuid.is_empty()).then_some(());
            eventually("the cluster has a UUID", has_uuid).await;
        }
        let request = pb::GetMapRequest { known_version: 0, or_seed: true };
        let seed = MembershipClient::new(cluster.channel(0)).get_map(request).await.unwrap().into_inner();
        let mut map = ClusterMap::decode(&seed).unwrap().unwrap();
        map.head.cluster_uuid = Some(status(&cluster, 0).await.cluster_uuid.parse().unwrap());
        let mut mover = Self { cluster, map };
        mover.publish(|_| {}).await;
        mover
    }

    async fn publish(&mut self, change: impl FnOnce(&mut GroupEntry)) {
        self.map.head.version += 1;
        change(&mut self.map.groups[PARTITION as usize]);
        for node in 0..self.cluster.brokers.len() {
            MembershipClient::new(self.cluster.channel(node)).put_map(self.map.encode()).await.unwrap();
        }
    }

    async fn set_target(&mut self, from: u64, to: u64) {
        let incoming = Placed { node: NodeId(to), priority: Priority(9), since: self.map.head.version + 1 };
        let replace = |placed: &Placed| if placed.node.0 == from { incoming } else { *placed };
        self.publish(|group| group.target = Some(group.replicas.iter().map(replace).collect())).await;
    }

    async fn replica(&self, node: usize) -> Option<pb::ReplicaStatus> {
        status(&self.cluster, node)
            .await
            .replicas
            .into_iter()
            .find(|replica| replica.partition_id == PARTITION)
    }

    /// The leader, and its members.
    async fn members(&self) -> (Epoch, pb::GroupMembers) {
        let reported = async || {
            let leader = self.cluster.leader_of(|_| true).await;
            Some((leader, self.replica(leader.node.0 as usize).await?.members?))
        };
        eventually("the leader reports its members", reported).await
    }

    async fn request(&self, step: Step) -> (usize, pb::ChangeMembersRequest) {
        let (Epoch { term, node }, members) = self.members().await;
        let (members_id, map_version, step) = (members.id, self.map.head.version, Some(step));
        (
            node.0 as usize,
            pb::ChangeMembersRequest { partition_id: PARTITION, term, members_id, map_version, step },
        )
    }

    async fn send(&self, (leader, request): (usize, pb::ChangeMembersRequest)) -> Changed {
        let response = MembershipClient::new(self.cluster.channel(leader)).change_members(request).await;
        response.unwrap().into_inner().result()
    }

    /// Repeats a step until it is committed, and then once more.
    async fn take(&self, step: Step) {
        let committed = async || {
            let request = self.request(step).await;
            (self.send(request).await == Changed::Committed).then_some(request)
        };
        let request = eventually("the step is committed", committed).await;
        assert_ne!(self.send(request).await, Changed::Committed, "{step:?} took effect twice");
    }

    async fn finish(&self, from: u64, to: u64) {
        self.take(swap(from, to)).await;
        let is_over = async || {
            let (_, members) = self.members().await;
            (members.committed && members.next_voters.is_empty() && members.voters.contains(&to))
                .then_some(())
        };
        eventually("the leader leaves joint consensus", is_over).await;
    }

    async fn settle(&mut self, from: u64) {
        self.publish(|group| group.replicas = group.target.take().unwrap()).await;
        let is_deleted = async || self.cluster.seen_by(from as usize).is_none().then_some(());
        eventually("the old replica is deleted", is_deleted).await;
    }

    async fn move_replica(&mut self, from: u64, to: u64) {
        self.set_target(from, to).await;
        self.take(Step::AddLearner(to)).await;
        self.finish(from, to).await;
        self.settle(from).await;
    }
}

fn swap(from: u64, to: u64) -> Step {
    Step::Swap(pb::Swap { promote: Some(to), remove: Some(from) })
}

#[tokio::test(start_paused = true)]
async fn a_leader_moves_away_and_back_with_one_transfer_each() {
    for replicas in [1, 3] {
        let mut mover = Mover::start(4, replicas, |_| {}).await;
        let before = mover.cluster.leader_of(|_| true).await;
        mover.cluster.write(0).await;
        for (moves, from, to) in [(1, 0, 3), (2, 3, 0)] {
            mover.move_replica(from, to).await;
            let (leader, members) = mover.members().await;
            assert_eq!(leader, Epoch { term: before.term + moves, node: NodeId(to) });
            assert_eq!(members.voters.len(), replicas as usize, "{members:?}");
            assert!(matches!(
                mover.cluster.read(to as usize).await,
                Some(Get::Found(pb::Found { record: Some(_), .. }))
            ));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_does_not_lead_and_a_removed_replica_disturbs_nobody() {
    let mut mover = Mover::start(4, 3, |_| {}).await;
    let before = mover.cluster.leader_of(|_| true).await;
    mover.set_target(2, 3).await;
    mover.take(Step::AddLearner(3)).await;
    let has_caught_up = async || mover.replica(3).await.filter(|replica| !replica.recovering);
    assert!(eventually("the learner catches up", has_caught_up).await.learner);
    assert_eq!(mover.cluster.step_down(0, &[3]).await.result(), StepDown::NotMember);
    mover.finish(2, 3).await;
    // Broker 2 hears no leader, and its map still places it.
    sleep(Duration::from_secs(10)).await;
    assert_eq!(mover.cluster.leader_of(|_| true).await, before);
    mover.settle(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_swap_waits_for_its_learner_and_a_wrong_map_deletes_nothing() {
    let mut mover = Mover::start(4, 3, |_| {}).await;
    mover.cluster.cut(|from, to| [from, to] == [0, 3]);
    mover.set_target(2, 3).await;
    mover.take(Step::AddLearner(3)).await;
    mover.publish(|group| group.replicas = group.target.take().unwrap()).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(mover.send(mover.request(swap(2, 3)).await).await, Changed::NotReady);
    assert!(mover.cluster.seen_by(2).is_some(), "it is still a voter");
    assert!(matches!(mover.cluster.write(0).await, write_result::Result::Outcome(_)));
}

#[tokio::test(start_paused = true)]
async fn a_learner_catches_up_although_its_snapshot_outlasts_the_log() {
    let short_log_and_low_limit = |options: &mut Options| {
        let raft = &mut options.raft;
        (raft.snapshot_after_entries, raft.log_entries_kept) = (10, 5);
        (raft.catch_up_bytes_per_s_max, raft.catch_up_bytes_per_s_min) = (100_000, 1);
    };
    let mut mover = Mover::start(4, 3, short_log_and_low_limit).await;
    // openraft purges at least 256 entries at once.
    for key in 0..300 {
        let put = BatchPut {
            key: format!("k{key}").into(),
            value: vec![7; 1_000].into(),
            precondition: None,
            ttl_ms: None,
        };
        mover.cluster.write_command(0, &command(Operation::Put(put))).await;
    }
    mover.cluster.keep_full(0, 1, &put());
    let began = Instant::now();
    mover.set_target(2, 3).await;
    mover.take(Step::AddLearner(3)).await;
    let added_at = mover.cluster.seen_by(0).unwrap().appended;
    mover.finish(2, 3).await;
    let written = mover.cluster.seen_by(0).unwrap().appended - added_at;
    assert!(written > 256, "only {written} entries were written meanwhile");
    assert!(began.elapsed() > Duration::from_secs(2), "the rate limit applies to a learner");
    assert_eq!(mover.cluster.seen_by(3).unwrap().reader.records_count(), 301);
}

#[tokio::test(start_paused = true)]
async fn only_a_planned_move_beside_clients_begins_slowly() {
    for (has_clients, has_lost_voter, is_slow) in
        [(true, false, true), (false, false, false), (true, true, false)]
    {
        let low_minimum = |options: &mut Options| {
            let raft = &mut options.raft;
            (raft.snapshot_after_entries, raft.log_entries_kept, raft.move_bytes_per_s_min) =
                (10, 5, 200_000);
        };
        let mut mover = Mover::start(4, 3, low_minimum).await;
        for key in 0..300 {
            let put = BatchPut {
                key: format!("k{key}").into(),
                value: vec![7; 4_000].into(),
                precondition: None,
                ttl_ms: None,
            };
            mover.cluster.write_command(0, &command(Operation::Put(put))).await;
        }
        // Their expiries are the broker's own entries, like those of a split.
        for key in 1..=40 {
            let put =
                BatchPut { key: format!("t{key}").into(), ttl_ms: Some(500 * key), ..Default::default() };
            mover.cluster.write_command(0, &command(Operation::Put(put))).await;
        }
        if has_clients {
            mover.cluster.keep_busy(0, 1, &put());
        }
        if has_lost_voter {
            mover.cluster.cut(|from, to| [from, to] == [0, 2]);
        }
        mover.set_target(2, 3).await;
        mover.take(Step::AddLearner(3)).await;
        let began = Instant::now();
        let is_copied = async || mover.cluster.seen_by(3).filter(|seen| seen.reader.records_count() >= 300);
        eventually("the learner has the records", is_copied).await;
        let took = began.elapsed();
        assert_eq!(took > Duration::from_secs(5), is_slow, "{has_clients} {has_lost_voter}: {took:?}");
    }
}
