//! Writes, reads and lists while, and after, the partitions are doubled.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::v1::{Consistency, GetRequest, ListRequest, ListResponse, RequestId};
use evenkeel_protocol::v2::records_client::RecordsClient as RecordsV2;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::records_client::RecordsClient as RecordsV3;
use evenkeel_protocol::v3::streamed_response::Result as WriteResult;
use evenkeel_protocol::{TOKEN_FLOOR_MAX, v2, v3};
use tonic::{Response, Status};

use crate::fake_cluster::{FakeCluster, Manner};
use crate::harness::{Harness, error_info, put};

const PARENT: u32 = 1;
const CHILD: u32 = 2;
const ID: Option<RequestId> = Some(RequestId { client_id: 7, sequence: 1 });

/// One partition with two records. The first stays in it, and the second moves.
async fn one_partition() -> (Harness, [Bytes; 2]) {
    let harness = Harness::splittable(FakeCluster::start(1).await).await;
    let keys = [PARENT, CHILD].map(|partition| harness.key(partition, 2));
    keys.iter().for_each(|key| harness.cluster.put(PARENT, key.clone(), "old"));
    (harness, keys)
}

/// On the paused clock, the gateway has then done all that it can.
async fn idle() {
    tokio::time::sleep(Duration::from_secs(2)).await;
}

/// The result of a request that has to wait for `step`.
async fn only_after<T>(request: impl Future<Output = T>, step: impl FnOnce()) -> T {
    let mut request = Box::pin(request);
    tokio::select! {
        _ = &mut request => panic!("the request has not waited"),
        () = idle() => step(),
    }
    request.await
}

async fn write(
    harness: &Harness,
    operations: &[Operation],
    request_id: Option<RequestId>,
) -> Result<v3::WriteResponse, Status> {
    let operations = operations.iter().cloned().map(Into::into).collect();
    let request = v3::WriteRequest { operations, request_id, fence: None };
    RecordsV3::new(harness.channel.clone()).write(request).await.map(Response::into_inner)
}

/// Puts the keys as one batch on a stream.
async fn stream(
    harness: &Harness,
    keys: &[Bytes],
    request_id: Option<RequestId>,
) -> Result<v3::WriteResponse, String> {
    let operations = keys.iter().map(|key| put_of(key.clone()).into()).collect();
    let write = v3::StreamedRequest { operations, request_id, ..Default::default() };
    let requests = futures::stream::iter([v3::StreamedRequests { requests: vec![write] }]);
    let mut responses = harness.requests().stream(requests).await.unwrap().into_inner();
    match responses.message().await.unwrap().unwrap().responses.remove(0).result.unwrap() {
        WriteResult::Written(written) => Ok(written),
        WriteResult::Error(error) => Err(error.reason),
        other => panic!("{other:?}"),
    }
}

async fn list(
    harness: &Harness,
    partition_id: u32,
    page_size: i32,
    page_token: Bytes,
) -> Result<ListResponse, Status> {
    let request = ListRequest { partition_id, page_size, page_token, ..Default::default() };
    harness.records().list(request).await.map(Response::into_inner)
}

fn positions(page: &ListResponse) -> Vec<(u32, u64)> {
    page.positions.iter().map(|at| (at.partition_id, at.position)).collect()
}

fn put_of(key: Bytes) -> Operation {
    Operation::Put(v2::BatchPut { key, ..Default::default() })
}

#[tokio::test(start_paused = true)]
async fn only_moving_keys_wait_for_the_end_of_a_seal() {
    for owner in [PARENT, CHILD] {
        let (harness, [stays, moves]) = one_partition().await;
        let cluster = &harness.cluster;
        cluster.add_children();
        cluster.seal(PARENT);
        assert_eq!(
            harness.records().put(put(&stays, "new")).await.unwrap().into_inner().partition_id,
            PARENT
        );
        let get = async |consistency: Consistency| {
            let request = GetRequest { key: moves.clone(), consistency: consistency.into() };
            harness.records().get(request).await.unwrap().into_inner().partition_id
        };
        let apply =
            async |operation: Operation| write(&harness, &[operation], None).await.unwrap().partition_id;
        let requests = Box::pin(futures::future::join5(
            apply(put_of(moves.clone())),
            apply(Operation::Get(v2::BatchKey { key: moves.clone(), precondition: None })),
            async { stream(&harness, std::slice::from_ref(&moves), None).await.unwrap().partition_id },
            get(Consistency::default()),
            get(Consistency::Stale),
        ));
        let end = || if owner == CHILD { cluster.activate(PARENT) } else { cluster.unseal(PARENT) };
        assert_eq!(<[u32; 5]>::from(only_after(requests, end).await), [owner; 5]);
        assert_eq!(cluster.version(owner, &moves), Some(3));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_in_doubt_applies_once_though_the_parent_has_no_leader() {
    let (harness, [_, moves]) = one_partition().await;
    let cluster = &harness.cluster;
    cluster.add_children();
    cluster.set_leader(PARENT, Some(1));
    cluster.set_manner(1, Manner::ApplyAndDoubt);
    let step = || {
        cluster.set_leader(PARENT, None);
        cluster.split(PARENT);
    };
    let written = only_after(write(&harness, &[put_of(moves.clone())], None), step).await.unwrap();
    assert_eq!((written.partition_id, cluster.version(CHILD, &moves)), (CHILD, Some(2)));
}

#[tokio::test(start_paused = true)]
async fn a_lasting_seal_refuses_a_write_unless_it_is_in_doubt() {
    let (harness, [_, moves]) = one_partition().await;
    let (cluster, batch) = (&harness.cluster, [put_of(moves)]);
    cluster.add_children();
    cluster.seal(PARENT);
    let refused = error_info(&write(&harness, &batch, None).await.unwrap_err());
    assert_eq!((&*refused.reason, &*refused.metadata["last_setback"]), ("NO_LEADER", "misrouted"));
    cluster.set_manner(0, Manner::ApplyAndDoubt);
    let doubted = only_after(write(&harness, &batch, None), || cluster.set_manner(0, Manner::Proper)).await;
    assert_eq!(error_info(&doubted.unwrap_err()).reason, "OUTCOME_UNKNOWN");
}

#[tokio::test(start_paused = true)]
async fn a_parted_batch_is_refused_unless_it_was_applied() {
    let (harness, keys) = one_partition().await;
    let batch = keys.clone().map(put_of);
    let applied = write(&harness, &batch, ID).await.unwrap();
    harness.cluster.add_children();
    harness.cluster.seal(PARENT);
    let parked = only_after(write(&harness, &batch, None), || harness.cluster.activate(PARENT)).await;
    assert_eq!(error_info(&parked.unwrap_err()).reason, "SEVERAL_PARTITIONS");
    assert_eq!(write(&harness, &batch, ID).await.unwrap(), applied);
    assert_eq!(stream(&harness, &keys, ID).await.unwrap().position, applied.position);
    for id in [None, Some(RequestId { client_id: 8, sequence: 1 })] {
        assert_eq!(error_info(&write(&harness, &batch, id).await.unwrap_err()).reason, "SEVERAL_PARTITIONS");
        assert_eq!(stream(&harness, &keys, id).await.unwrap_err(), "SEVERAL_PARTITIONS");
    }
}

#[tokio::test(start_paused = true)]
async fn parted_touches_are_refused_like_any_other_batch() {
    let (harness, keys) = one_partition().await;
    harness.cluster.double();
    idle().await;
    let batch = keys.map(|key| Operation::Touch(v2::BatchKey { key, precondition: None }));
    for id in [None, ID] {
        assert_eq!(error_info(&write(&harness, &batch, id).await.unwrap_err()).reason, "SEVERAL_PARTITIONS");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_list_of_a_named_partition_ends_at_its_split() {
    let (harness, mut keys) = one_partition().await;
    let of_all = list(&harness, 0, 1, Bytes::new()).await.unwrap();
    let of_parent = list(&harness, PARENT, 1, Bytes::new()).await.unwrap();
    harness.cluster.double();
    let second = list(&harness, 0, 1, of_all.next_page_token).await.unwrap();
    keys.sort();
    assert_eq!([&of_all.records[0].key, &second.records[0].key], keys.each_ref());
    assert_eq!(positions(&second), [(PARENT, 2), (CHILD, Refounding::INDEX_STEP)]);
    let refused = list(&harness, PARENT, 1, of_parent.next_page_token).await.unwrap_err();
    assert_eq!(error_info(&refused).reason, "POSITION_NOT_AVAILABLE");
}

#[tokio::test(start_paused = true)]
async fn a_list_needs_no_leader_of_a_waiting_child() {
    let (harness, _) = one_partition().await;
    harness.cluster.add_children();
    harness.cluster.set_leader(CHILD, None);
    idle().await;
    let first = (CHILD, Refounding::INDEX_STEP);
    for (partition, records, expected) in [(0, 2, vec![(PARENT, 2), first]), (CHILD, 0, vec![first])] {
        let page = list(&harness, partition, 10, Bytes::new()).await.unwrap();
        assert_eq!((page.records.len(), positions(&page)), (records, expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_is_behind_leaves_no_child_out() {
    let (harness, _) = one_partition().await;
    let cluster = &harness.cluster;
    cluster.add_children();
    idle().await;
    cluster.freeze_statuses(true);
    cluster.split(PARENT);
    let (before, mut records) = (cluster.position(CHILD), RecordsV2::new(harness.channel.clone()));
    let requests = Box::pin(futures::future::join3(
        list(&harness, 0, 10, Bytes::new()),
        list(&harness, CHILD, 10, Bytes::new()),
        records.raise_tokens(v2::RaiseTokensRequest { last_token: TOKEN_FLOOR_MAX }),
    ));
    let (all, of_child, raised) = only_after(requests, || cluster.freeze_statuses(false)).await;
    raised.unwrap();
    assert_eq!([all, of_child].map(|page| page.unwrap().records.len()), [2, 1]);
    assert_eq!(cluster.position(CHILD), before + 1);
}

#[tokio::test(start_paused = true)]
async fn no_rule_is_declared_during_a_doubling() {
    let (harness, _) = one_partition().await;
    let mut records = RecordsV2::new(harness.channel.clone());
    let rule = v2::Colocation { prefix: "orders/".into(), segments: 1 };
    harness.cluster.add_children();
    idle().await;
    let refused = records.colocate(rule.clone()).await.unwrap_err();
    assert_eq!(error_info(&refused).reason, "SPLIT_UNFINISHED");
    assert!(refused.message().contains("set-partitions 2"), "{refused:?}");
    assert_eq!(harness.cluster.routing(PARENT), None);
    harness.cluster.split(PARENT);
    harness.cluster.finish_doubling();
    idle().await;
    records.colocate(rule.clone()).await.unwrap();
    assert_eq!(harness.cluster.routing(CHILD).unwrap().rules, [rule]);
}
