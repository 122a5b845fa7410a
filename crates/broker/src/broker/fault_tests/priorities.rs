//! Who leads after an election that a lower priority has won.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;

use super::*;

/// Longer than a winner waits for a higher priority.
const LONG: Duration = Duration::from_secs(10);

impl Cluster {
    /// Cuts broker 0 off after a write that only `winner` has got. Returns its epoch, and how long the election took.
    async fn elect(&self, winner: usize) -> (Epoch, Duration) {
        self.cut(move |from, to| from == 0 && to != winner);
        self.write(0).await;
        self.cut_off(0);
        let began = Instant::now();
        let won = self.leader_of(|epoch| epoch.node != NodeId(0)).await;
        assert_eq!(won.node.0, winner as u64);
        (won, began.elapsed())
    }

    async fn final_leader(&self, since: Epoch) -> Epoch {
        sleep(LONG).await;
        self.leader_of(|epoch| epoch >= since).await
    }

    async fn set_drained(&self, node: usize, drained: bool) {
        BrokerClient::new(self.channel(node)).set_drained(pb::SetDrainedRequest { drained }).await.unwrap();
    }

    /// Does what a gateway does for brokers that have started.
    async fn undrained(self, nodes: std::ops::Range<usize>) -> Self {
        for node in nodes {
            self.set_drained(node, false).await;
        }
        self
    }
}

#[tokio::test(start_paused = true)]
async fn the_winner_serves_at_once_and_then_transfers_but_not_to_the_lost_leader() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    let (won, took) = cluster.elect(2).await;
    assert!(took < Options::default().raft.stagger, "{took:?}: it waited for its turn");
    assert!(matches!(cluster.write(2).await, write_result::Result::Outcome(_)));
    cluster.heal();
    assert_eq!(cluster.final_leader(won).await, Epoch { term: won.term + 1, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_lost_leader_that_is_back_before_the_election_ends_is_no_target() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    cluster.slow_disks([2], Duration::from_millis(200));
    cluster.cut_off(0);
    sleep(Duration::from_millis(45)).await;
    cluster.heal();
    let won = cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
    assert_eq!(cluster.final_leader(won).await, won);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_failed_is_no_target() {
    let cluster = Cluster::start(5).await.undrained(0..5).await;
    cluster.cut_off(1);
    cluster.cut_off(0);
    let won = cluster.leader_of(|epoch| epoch.node == NodeId(2)).await;
    cluster.heal();
    assert_eq!(cluster.final_leader(won).await, won);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_is_drained_after_the_election_is_no_target() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    let (won, _) = cluster.elect(2).await;
    cluster.set_drained(1, true).await;
    assert_eq!(cluster.final_leader(won).await, won);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_may_have_been_drained_while_it_was_down_is_no_target() {
    let cluster = Cluster::start(3).await;
    let (won, _) = cluster.elect(2).await;
    assert_eq!(cluster.final_leader(won).await, won);
}

#[tokio::test(start_paused = true)]
async fn a_drained_winner_transfers_to_a_lower_priority() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    cluster.set_drained(1, true).await;
    let (won, _) = cluster.elect(1).await;
    assert_eq!(cluster.final_leader(won).await.node, NodeId(2));
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_not_undone() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    let before = cluster.leader_of(|_| true).await;
    assert_eq!(cluster.step_down(0, &[2]).await.result(), StepDown::Transferred);
    assert_eq!(cluster.final_leader(before).await, Epoch { term: before.term + 1, node: NodeId(2) });
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_transfer_overrules_the_priorities() {
    let cluster = Cluster::start(3).await.undrained(0..3).await;
    let (won, _) = cluster.elect(2).await;
    assert_eq!(cluster.step_down(2, &[2]).await.result(), StepDown::AlreadyLeader);
    assert_eq!(cluster.final_leader(won).await, won);
}

#[tokio::test(start_paused = true)]
async fn without_priority_election_the_winner_stays() {
    let cluster =
        Cluster::with(3, |options| options.raft.priority_election = false).await.undrained(0..3).await;
    let (won, _) = cluster.elect(2).await;
    assert_eq!(cluster.final_leader(won).await, won);
}
