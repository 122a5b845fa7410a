//! Cuts, the mark of a restore, and continuous backups.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_protocol::v1::{BatchDelete, GetRequest};
use evenkeel_protocol::v2::CutRequest;
use evenkeel_protocol::v2::records_client::RecordsClient;
use evenkeel_protocol::v3::backups_client::BackupsClient;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{
    BeginRestoreRequest, CampaignRequest, EndRestoreRequest, FollowerReport, ForgetFollowerRequest,
    GetRestoreRequest, ListRequest, StreamedRequest, StreamedRequests, WatchRequest,
};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Status};

use crate::fake_cluster::FakeCluster;
use crate::harness::{Harness, error_info, http, put};

async fn cut(harness: &Harness) -> Result<Vec<u64>, Status> {
    let cut = RecordsClient::new(harness.channel.clone()).cut(CutRequest {}).await?.into_inner();
    Ok(cut.positions.iter().map(|at| at.position).collect())
}

async fn start_current() -> Harness {
    let cluster = FakeCluster::start(1).await;
    cluster.adopt_uuid();
    let harness = Harness::in_front_of(cluster, |_| ()).await;
    harness.until_topology(|view| !view.cluster_uuid.is_empty()).await;
    harness
}

/// The findings of this kind.
async fn findings(harness: &Harness, kind: &str) -> Vec<Value> {
    let health = http("GET", harness.addresses.api, "/v1/health").await.json();
    let all = ["problems", "warnings"].into_iter().flat_map(|list| health[list].as_array().unwrap().clone());
    all.filter(|finding| finding["kind"] == kind).collect()
}

#[tokio::test(start_paused = true)]
async fn a_cut_holds_writes_only_if_they_move() {
    let harness = Harness::start(4).await;
    harness.cluster.put(2, "a", "1");
    assert_eq!(cut(&harness).await.unwrap(), [0, 1, 0, 0]);
    assert_eq!(harness.cluster.with_cuts(|cuts| cuts.asked), 0);

    harness.cluster.with_cuts(|cuts| cuts.are_busy = true);
    let positions = cut(&harness).await.unwrap();
    assert_eq!(positions, [1, 2, 3, 4].map(|id| harness.cluster.position(id)));
    assert_eq!(harness.cluster.with_cuts(|cuts| (cuts.asked, cuts.holds)), (3, [0; 3]));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn nobody_holds_unless_every_leader_can() {
    let obstacles: [(fn(&FakeCluster), _, _); 2] = [
        (
            |cluster| cluster.with_cuts(|cuts| cuts.cooldown_ms = 500),
            Code::Unavailable,
            "a tenth of the time",
        ),
        (|cluster| cluster.kill(2), Code::Unavailable, "partition 3 has no leader"),
    ];
    for (obstruct, code, problem) in obstacles {
        let harness = Harness::start(3).await;
        harness.cluster.with_cuts(|cuts| cuts.are_busy = true);
        obstruct(&harness.cluster);
        let refused = cut(&harness).await.unwrap_err();
        assert!(refused.code() == code && refused.message().contains(problem), "{refused:?}");
        assert_eq!(harness.cluster.with_cuts(|cuts| cuts.asked), 0, "{problem}");
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_restore_stops_locks_at_every_gateway() {
    let harness = start_current().await;
    let begin = BeginRestoreRequest { restore_id: 7, source: "monday".into() };
    BackupsClient::new(harness.channel.clone()).begin_restore(begin).await.unwrap();
    let cluster = harness.cluster.clone();
    harness.stop().await;

    let harness = Harness::in_front_of(cluster, |_| ()).await;
    let mut backups = BackupsClient::new(harness.channel.clone());
    let unfinished = backups.get_restore(GetRestoreRequest {}).await.unwrap().into_inner();
    assert_eq!(unfinished.source.as_deref(), Some("monday"));
    assert_eq!(findings(&harness, "RESTORING").await[0]["state"], "unhealthy");
    let status = http("GET", harness.addresses.api, "/cluster/v2/status").await;
    assert_eq!((status.status, status.json()["status"].as_str()), (200, Some("DEGRADED")));

    let campaign =
        CampaignRequest { key: "leader".into(), ttl_ms: 5_000, wait_ms: 3_000, ..Default::default() };
    let began = Instant::now();
    let refused = ElectionsClient::new(harness.channel.clone()).campaign(campaign).await.unwrap_err();
    assert_eq!((refused.code(), error_info(&refused).reason.as_str()), (Code::Unavailable, "RESTORING"));
    assert!(began.elapsed().as_millis() >= 3_000, "the candidate has not waited");

    for (restore_id, marks) in [(8, (true, true)), (0, (true, false)), (7, (false, false))] {
        let request = EndRestoreRequest { restore_id, ..Default::default() };
        let ended = backups.end_restore(request).await.unwrap().into_inner();
        assert_eq!((ended.was_marked, ended.is_marked), marks, "{restore_id}");
        assert_eq!(findings(&harness, "RESTORING").await.len(), usize::from(marks.1));
    }
    harness.stop().await;
}

#[tokio::test]
async fn each_partition_keeps_its_last_repair() {
    let cluster = FakeCluster::start(2).await;
    cluster.adopt_uuid();
    let harness = Harness::in_front_of(cluster, |_| ()).await;
    harness.until_topology(|view| !view.cluster_uuid.is_empty()).await;
    let mut backups = BackupsClient::new(harness.channel.clone());
    let long = "x".repeat(257);
    let all = [(1, "early", true), (2, "other", true), (1, "late", true), (0, "", false), (1, &long, false)];
    for (partition, text, is_valid) in all {
        let repairs = [(partition, text.to_owned())].into();
        let ended = backups.end_restore(EndRestoreRequest { repairs, ..Default::default() }).await;
        assert_eq!(ended.err().map(|status| status.code()), (!is_valid).then_some(Code::InvalidArgument));
    }
    let stored = backups.get_restore(GetRestoreRequest {}).await.unwrap().into_inner().repairs;
    assert_eq!(stored, [(1, "late".to_owned()), (2, "other".to_owned())].into());
    harness.stop().await;
}

/// The reasons with which a get, a put, a list, a watch and a write on a stream are refused.
async fn refusals(harness: &Harness, is_restore: bool) -> [Option<String>; 5] {
    fn request<M>(message: M, is_restore: bool) -> Request<M> {
        let mut request = Request::new(message);
        if is_restore {
            request.metadata_mut().insert(evenkeel_protocol::RESTORE, 1.into());
        }
        request
    }
    let reason = |status: Status| error_info(&status).reason;
    let get = GetRequest { key: "a".into(), ..Default::default() };
    let delete = Operation::Delete(BatchDelete { key: "a".into(), precondition: None });
    let requests = vec![StreamedRequest { operations: vec![delete.into()], ..Default::default() }];
    let requests = request(futures::stream::iter([StreamedRequests { requests }]), is_restore);
    let mut responses = harness.requests().stream(requests).await.unwrap().into_inner();
    let streamed = match responses.message().await.unwrap().unwrap().responses.remove(0).result {
        Some(Streamed::Error(error)) => Some(error.reason),
        _ => None,
    };
    [
        harness.records().get(request(get, is_restore)).await.err().map(reason),
        harness.records().put(request(put(&"a".into(), "1"), is_restore)).await.err().map(reason),
        harness.records_v3().list(request(ListRequest::default(), is_restore)).await.err().map(reason),
        harness.records_v3().watch(request(WatchRequest::default(), is_restore)).await.err().map(reason),
        streamed,
    ]
}

#[tokio::test(start_paused = true)]
async fn an_empty_cluster_serves_only_its_restore_even_without_a_system_leader() {
    let (served, refused) = ([const { None }; 5], [(); 5].map(|()| Some("RESTORING".to_owned())));
    let harness = start_current().await;
    for (restore_id, source, expected) in [(6, "{}", &served), (7, r#"{"closes": true}"#, &refused)] {
        let begin = BeginRestoreRequest { restore_id, source: source.into() };
        BackupsClient::new(harness.channel.clone()).begin_restore(begin).await.unwrap();
        assert_eq!(refusals(&harness, false).await, *expected, "{source}");
    }
    let cluster = harness.cluster.clone();
    harness.stop().await;

    let harness = Harness::in_front_of(cluster, |_| ()).await;
    assert_eq!(refusals(&harness, false).await, refused);
    harness.cluster.set_leader(0, None);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(refusals(&harness, false).await, refused);
    assert_eq!(refusals(&harness, true).await, served);
    assert_eq!(http("GET", harness.addresses.api, "/v2/records/a").await.status, 503);

    harness.cluster.set_leader(0, Some(1));
    let abandon = EndRestoreRequest::default();
    BackupsClient::new(harness.channel.clone()).end_restore(abandon).await.unwrap();
    harness.cluster.set_leader(0, None);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(refusals(&harness, false).await, served);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn no_lock_slips_through_an_election_of_the_system_group() {
    let harness = start_current().await;
    assert!(findings(&harness, "RESTORING").await.is_empty());
    harness.cluster.set_leader(0, None);
    // As if through another gateway, just before.
    harness.cluster.put(0, "pools/restore", r#"{"id": 7}"#);
    sleep(Duration::from_millis(500)).await;
    let campaign = CampaignRequest { key: "leader".into(), ttl_ms: 5_000, ..Default::default() };
    let mut elections = ElectionsClient::new(harness.channel.clone());
    let (refused, ()) = tokio::join!(elections.campaign(campaign), async {
        sleep(Duration::from_secs(1)).await;
        harness.cluster.set_leader(0, Some(1));
    });
    assert_eq!(error_info(&refused.unwrap_err()).reason, "RESTORING");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_is_not_marked_before_the_cluster_has_its_uuid() {
    let harness = Harness::start(1).await;
    let begin = BeginRestoreRequest { restore_id: 7, source: String::new() };
    let refused = BackupsClient::new(harness.channel.clone()).begin_restore(begin).await.unwrap_err();
    assert_eq!(error_info(&refused).reason, "NO_TOPOLOGY");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn each_follower_is_behind_until_it_cuts_or_is_forgotten() {
    const HOUR_MS: u64 = 3_600_000;
    let harness = start_current().await;
    let (cluster_uuid, backups) =
        (harness.topology().await.cluster_uuid, BackupsClient::new(harness.channel.clone()));
    let report = async |name: &str, cut_at_unix_ms: u64| {
        let report = FollowerReport {
            cluster_uuid: cluster_uuid.clone(),
            name: name.into(),
            every_ms: HOUR_MS,
            cut_at_unix_ms,
        };
        backups.clone().report_follower(report).await.map(drop).map_err(|status| error_info(&status).reason)
    };
    let forget =
        async |name: &str| backups.clone().forget_follower(ForgetFollowerRequest { name: name.into() }).await;
    let behind = async || findings(&harness, "BACKUP_BEHIND").await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    for (name, cut_at) in
        [("/near", now - 4 * HOUR_MS), ("/far", now - 4 * HOUR_MS), ("/new", 0), ("/far", 0)]
    {
        report(name, cut_at).await.unwrap();
    }
    assert_eq!(behind().await.iter().map(|finding| &finding["state"]).collect::<Vec<_>>(), ["healthy"; 2]);
    report("/near", now).await.unwrap();
    assert!(behind().await[0]["fix"].as_str().unwrap().contains("backup forget '/far'"));
    forget("/far").await.unwrap();
    assert!(behind().await.is_empty());

    let unknown = forget("/far").await.unwrap_err();
    assert!(unknown.code() == Code::NotFound && unknown.message().contains("/near"), "{unknown:?}");
    assert_eq!(report("two\nlines", now).await.unwrap_err(), "BAD_FOLLOWER");
    for number in 2..16 {
        report(&number.to_string(), now).await.unwrap();
    }
    assert_eq!(report("16", now).await.unwrap_err(), "TOO_MANY_FOLLOWERS");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn continuous_backups_with_one_path_are_known_apart_and_their_cuts_confirmed() {
    let harness = start_current().await;
    let (cluster_uuid, backups) =
        (harness.topology().await.cluster_uuid, BackupsClient::new(harness.channel.clone()));
    let report = async |name: &str, every_ms, cut_at_unix_ms| {
        let report = FollowerReport {
            cluster_uuid: cluster_uuid.clone(),
            name: name.into(),
            every_ms,
            cut_at_unix_ms,
        };
        backups.clone().report_follower(report).await.map(drop).map_err(|status| error_info(&status).reason)
    };
    let forget =
        async |name: &str| backups.clone().forget_follower(ForgetFollowerRequest { name: name.into() }).await;
    // The first is the second before its upgrade.
    for (name, cut) in [("/backup", 10), ("a:/backup#1", 20), ("b:/backup#2", 30)] {
        report(name, 60_000, cut).await.unwrap();
    }
    assert_eq!(findings(&harness, "BACKUP_BEHIND").await.len(), 2);
    for (cut, is_known) in [(10, true), (20, true), (15, false), (15, false), (40, false)] {
        assert_eq!(
            report("a:/backup#1", 0, cut).await.err().as_deref(),
            (!is_known).then_some("UNKNOWN_CUT"),
            "{cut}"
        );
    }
    assert!(forget("/backup").await.unwrap_err().message().contains("b:/backup#2"));
    forget("b:/backup#2").await.unwrap();
    forget("/backup").await.unwrap();
    assert!(findings(&harness, "BACKUP_BEHIND").await.is_empty());
    harness.stop().await;
}
