//! What a run reports about partitions whose transfer went wrong half-way: leaders that change or are too
//! new, targets that do not win, and writes that nobody answers.
//!
//! Brokers are paused and resumed at certain moments. A connection to a paused process is given up after a
//! second or two. If that happens first, the test starts again.

use evenkeel_harness::{
    Cluster, ENDLESS_LEASE, PARTITIONS, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, leaders, partition_of,
    pending, terms, transferring, wait_until,
};
use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::internal::v1::raft_server::{Raft, RaftServer};
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{
    AppendFrame, AppendResultFrame, ClockReading, Introduction, LogId, ProbeRequest, ProbeResponse,
    ProposeRequest, ProposeResponse, RaftVote, ReadClockRequest, SnapshotChunk, SnapshotResult,
    StandingRequest, StandingResponse, StepDownRequest, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse, WatchStatusRequest,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::{Value, json};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

/// The result of partition 1, and that of the run.
fn reported(run: &Value) -> [&str; 2] {
    [&partition_of(run, 1)["result"], &run["result"]].map(|value| value.as_str().unwrap())
}

/// For a run that must succeed: a target may be silent for longer than the usual attempts take. A longer
/// probe timeout would not do, because dry runs would then last until a pause is noticed.
fn relaxed_request() -> Value {
    json!({"maxTransferAttempts": 20})
}

/// Waits until a run would move partition 1.
async fn until_movable(cluster: &Cluster) {
    let api = cluster.rebalance_api(0);
    wait_until("partition 1 to be planned", async || {
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) == [1] { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
}

/// One partition whose preferred leader is broker 2, followed by brokers 1 and 0. Broker 0 leads the system
/// group, and is never paused.
fn spec() -> Spec {
    Spec::new(3, 1).fixed(&[&["2=3", "1=2", "0=1"]]).broker("raft.lease", RELAXED_LEASE)
}

/// One partition with a replica on each of four brokers, so that a majority is three. Broker 1 is its
/// preferred leader. The system group is on brokers 0 to 2.
async fn four_replicas_led_by_broker_0() -> Cluster {
    let layout: [&[&str]; 1] = [&["1=4", "0=3", "2=2", "3=1"]];
    let spec = Spec::new(4, 1)
        .fixed(&layout)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let cluster = Cluster::start_balanced(spec).await;
    cluster.give(1, 0).await;
    until_movable(&cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_writes_and_a_target_without_quorum_fail_a_transfer() {
    let mut cluster = four_replicas_led_by_broker_0().await;
    let api = cluster.rebalance_api(0);
    let client = cluster.client();
    let attempt =
        json!({"maxTransferAttempts": 1, "leaderWaitTimeout": "PT0.2S", "replicationTimeout": "PT0.5S"});
    let before = terms(&cluster.topology().await);
    // A target that has noticed whom it no longer reaches accepts nothing.
    let noticed = |run: &Value| match reported(run) {
        ["UNREACHABLE", _] => Err(run.to_string()),
        _ => Ok(()),
    };

    // The leader and the target are healthy, but there is no majority: what is proposed now stays unanswered.
    // Repeats the set-up until the run wins its race with the detection of the paused brokers.
    wait_until("a run with a write that nobody answers", async || {
        cluster.pause(2);
        cluster.pause(3);
        let stuck = tokio::spawn({
            let client = client.clone();
            async move { client.put("k", "stuck", None).await }
        });
        wait_until("a write that is proposed and not committed", async || {
            match cluster.scrape_broker(0).await?.sum("atomix_non_committed_entries", &PARTITIONS) {
                0.0 => Err("nothing".to_owned()),
                _ => Ok(()),
            }
        })
        .await;
        let run = api.run_to_the_end(&attempt).await;
        assert_eq!(terms(&cluster.topology().await), before, "who led before leads on");
        cluster.resume(2);
        cluster.resume(3);
        stuck.await.unwrap().unwrap();
        cluster.wait_until_caught_up(2).await;
        cluster.wait_until_caught_up(3).await;
        noticed(&run)?;
        assert_eq!(reported(&run), ["PAUSE_FAILED", "FAILED"], "{run}");
        let partition = partition_of(&run, 1);
        assert_eq!((&partition["currentLeader"], &partition["gapMs"]), (&json!("0"), &json!(null)), "{run}");
        Ok(())
    })
    .await;

    // Nothing is in flight, so the gate closes. But two votes out of four are no majority.
    // Repeats the set-up until the run wins its race with the detection of the paused brokers.
    wait_until("a run without a majority", async || {
        cluster.pause(2);
        cluster.pause(3);
        let run = api.run_to_the_end(&attempt).await;
        cluster.resume(2);
        cluster.resume(3);
        noticed(&run)?;
        assert_eq!(reported(&run), ["TIMEOUT_NOW_EXHAUSTED", "FAILED"], "{run}");
        assert!(partition_of(&run, 1)["phases"]["electionMs"].as_f64().is_some_and(|ms| ms > 0.0), "{run}");
        Ok(())
    })
    .await;
    // Served by the old leader or by the target: both campaign as soon as there is a majority.
    client.put("k", "served again", None).await.unwrap();
    cluster.give(1, 1).await;
}

/// The term and the last log index of partition 1, as its leader knows them.
async fn last_entry(cluster: &Cluster, leader: usize) -> (u64, u64) {
    let request = WatchStatusRequest::default();
    let statuses = cluster.broker_service(leader).watch_status(request).await.unwrap().into_inner();
    // First comes what was published last, then the current status.
    let status = statuses.skip(1).next().await.unwrap().unwrap();
    let replica = status.replicas.iter().find(|replica| replica.partition_id == 1).unwrap();
    assert_eq!(replica.leader, Some(leader as u64));
    (replica.term, replica.last_log_index)
}

/// Makes broker `to` campaign as if `leader` handed over to it.
async fn send_timeout_now(cluster: &Cluster, to: u64, leader: u64, term: u64, last_index: u64) {
    let url = format!("http://127.0.0.1:{}", cluster.ports.brokers[usize::try_from(to).unwrap()].0);
    let mut broker = RaftClient::connect(url).await.unwrap();
    let request = TransferLeaderRequest {
        group: 1,
        from_leader: Some(RaftVote { term, node_id: leader, committed: true }),
        to_node_id: to,
        last_log_id: Some(LogId { term, node_id: leader, index: last_index }),
        positions: Vec::new(),
    };
    let response = broker.transfer_leader(request).await.unwrap().into_inner();
    assert_eq!(response.rejection, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_deposed_mid_transfer_is_reported_as_changed() {
    let mut cluster = Cluster::start_balanced(spec().broker("transfer.probe_timeout", "30s")).await;
    let api = cluster.rebalance_api(0);
    // Repeats the set-up until the election falls within the transfer.
    wait_until("a transfer to be held up for long enough", async || {
        cluster.give(1, 1).await;
        until_movable(&cluster).await;
        // Broker 1 waits for the response to its probe.
        cluster.pause(2);
        let id = api.start(&json!({"maxTransferAttempts": 1})).await;
        // Or already over, if the pause was noticed first.
        let begun = |run: &Value| transferring(run) == [1] || run["finishedAt"].is_string();
        api.wait_for(id, "to be under way", begun).await;
        let (term, last) = last_entry(&cluster, 1).await;
        send_timeout_now(&cluster, 0, 1, term, last).await;
        let run = api.finished(id).await;
        cluster.resume(2);
        cluster.wait_until_caught_up(2).await;
        match reported(&run) {
            ["LEADER_CHANGED", "FAILED"] => {}
            ["UNREACHABLE", _] => return Err(run.to_string()),
            _ => panic!("{run}"),
        }
        assert_eq!(leaders(&cluster.topology().await)[&1], 0, "{run}");
        assert_eq!(partition_of(&run, 1)["currentLeader"], "0", "{run}");
        Ok(())
    })
    .await;
    let run = api.run_to_the_end(&json!({})).await;
    assert_eq!(reported(&run), ["TRANSFERRED", "COMPLETED"], "{run}");
}

/// A fake broker that votes for anybody who asks, is willing to lead, and accepts no entries.
pub struct VotesOnly;

impl VotesOnly {
    /// Takes the place of this broker, which must not be running.
    pub async fn play(cluster: &Cluster, node: usize) {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", cluster.ports.brokers[node].0)).await;
        let connections = TcpListenerStream::new(listener.unwrap());
        let server = tonic::transport::Server::builder().add_service(RaftServer::new(Self));
        tokio::spawn(server.serve_with_incoming(connections));
    }
}

fn unsupported<T>() -> Result<Response<T>, Status> {
    Err(Status::unavailable("it only votes"))
}

#[tonic::async_trait]
impl Raft for VotesOnly {
    type ExchangeStream = BoxStream<'static, Result<AppendResultFrame, Status>>;

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        let VoteRequest { vote, .. } = request.into_inner();
        Ok(Response::new(VoteResponse { vote, granted: true, ..Default::default() }))
    }

    async fn propose(&self, _: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        Err(Status::unavailable("only votes"))
    }

    async fn read_clock(&self, _: Request<ReadClockRequest>) -> Result<Response<ClockReading>, Status> {
        Err(Status::unavailable("only votes"))
    }

    async fn exchange(
        &self,
        frames: Request<Streaming<AppendFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Ok(Response::new(frames.into_inner().filter_map(|_| std::future::ready(None)).boxed()))
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        unsupported()
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotResult>, Status> {
        unsupported()
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: true, ..Default::default() }))
    }

    async fn standing(&self, _: Request<StandingRequest>) -> Result<Response<StandingResponse>, Status> {
        unsupported()
    }

    async fn introduce(&self, _: Request<Introduction>) -> Result<Response<Introduction>, Status> {
        unsupported()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_is_initializing_until_it_commits() {
    // Broker 1 is the preferred leader of the only partition, which has four replicas: three are a majority.
    let layout: [&[&str]; 1] = [&["1=4", "0=3", "2=2", "3=1"]];
    let spec = Spec::new(4, 1).fixed(&layout).broker("raft.lease", ENDLESS_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    // Three votes make broker 0 the leader, but only two brokers accept its first entry.
    cluster.kill(3);
    VotesOnly::play(&cluster, 3).await;
    let (term, last) = last_entry(&cluster, 1).await;
    cluster.pause(2);
    send_timeout_now(&cluster, 0, 1, term, last).await;
    cluster.wait_for("broker 0 to have won", |view| leaders(view).get(&1) == Some(&0)).await;
    until_movable(&cluster).await;
    let run = api.run_to_the_end(&json!({"maxTransferAttempts": 2})).await;
    assert_eq!(reported(&run), ["LEADER_INITIALIZING", "FAILED"], "{run}");
    assert_eq!(partition_of(&run, 1)["currentLeader"], "0", "{run}");

    cluster.resume(2);
    cluster.client().put("k", "committed", None).await.unwrap();
    let run = api.run_to_the_end(&relaxed_request()).await;
    assert_eq!(reported(&run), ["TRANSFERRED", "COMPLETED"], "{run}");
}

/// Makes this broker lead the system group.
pub async fn give_system_group(cluster: &Cluster, to: u64) {
    wait_until("the system group to be led where it shall be", async || {
        let mut reported = Vec::new();
        for node in 0..cluster.brokers.len() {
            let ask = StepDownRequest { partition_id: 0, candidates: vec![to], ..Default::default() };
            let response =
                cluster.broker_service(node).step_down(ask).await.map_err(|status| status.to_string())?;
            reported.push(response.into_inner().result());
        }
        if reported.contains(&StepDown::AlreadyLeader) { Ok(()) } else { Err(format!("{reported:?}")) }
    })
    .await;
}
