//! Revisions and the conditions on them, over gRPC, HTTP and the command line.

use evenkeel_client::{ClusterUuid, Expect, ListQuery, Revision, WatchQuery};
use evenkeel_harness::{Cluster, HttpResponse, Spec, cli, send};
use evenkeel_protocol::v1::{Consistency, PutRequest, RequestId};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, batch_operation, streamed_response};
use http::Method;
use serde_json::Value;
use tonic::Code;
use tonic_types::StatusExt;

pub async fn start_with_uuid(spec: Spec) -> (Cluster, ClusterUuid) {
    let cluster = Cluster::start(spec).await;
    let uuid = cluster.topology().await.cluster_uuid.parse().unwrap();
    (cluster, uuid)
}

/// Backs a cluster up, ends it, and restores its records into a new one of the same shape.
pub async fn restored(cluster: Cluster) -> (Cluster, ClusterUuid) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup.jsonl");
    let backup = cli(&cluster, &["backup", file.to_str().unwrap()]).await;
    assert!(backup.status.success(), "{backup:?}");
    let spec = cluster.spec.clone();
    drop(cluster);
    let (cluster, uuid) = start_with_uuid(spec).await;
    let restore = cli(&cluster, &["restore", file.to_str().unwrap()]).await;
    assert!(restore.status.success(), "{restore:?}");
    (cluster, uuid)
}

async fn lock(cluster: &Cluster, method: Method, headers: &[(&str, &str)], body: &str) -> HttpResponse {
    send(method, &cluster.api("/v2/records/lock"), headers, body.to_owned()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_does_not_match_a_recreated_record() {
    let (cluster, uuid) = start_with_uuid(Spec::new(1, 2)).await;
    let client = cluster.client();
    let pipeline = client.pipeline(4);
    let mut watch = client.watch(WatchQuery::default()).await.unwrap();
    let mine = client.put_if("lock", "A", Expect::Absent).await.unwrap();
    client.delete("lock", None).await.unwrap();
    let theirs = pipeline.put_if("lock", "B", Expect::Absent).await.unwrap();
    assert_eq!((mine.version, theirs.version), (1, 1));
    let (stale, current) = (mine.revision.unwrap(), theirs.revision.unwrap());
    assert_eq!(Revision::from(current).cluster, uuid);

    let refusals = [
        client.delete_if("lock", stale).await.unwrap_err(),
        client.put_if("lock", "A", stale).await.unwrap_err(),
        pipeline.delete_if("lock", stale).await.unwrap_err(),
    ];
    for refused in refusals {
        assert!(refused.is_precondition_failed(), "{refused}");
        assert_eq!(
            refused.refusal().unwrap().metadata["current_revision"],
            Revision::from(current).to_string()
        );
    }
    let read = client.get("lock", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!((&read.value[..], read.revision), (&b"B"[..], Some(current)));
    assert_eq!(client.list(ListQuery::default()).await.unwrap().records, [read]);
    let mut watched = Vec::new();
    while watched.len() < 3 {
        let events = watch.next().await.unwrap().events;
        watched.extend(events.into_iter().map(|event| event.record.unwrap().revision));
    }
    assert_eq!(watched, [Some(stale), None, Some(current)]);

    assert!(pipeline.delete_if("lock", current).await.unwrap().existed);
    assert!(client.put_if("lock", "C", Expect::Present).await.unwrap_err().is_precondition_failed());
}

#[tokio::test(flavor = "multi_thread")]
async fn v2_uses_the_revision_as_its_etag() {
    let cluster = Cluster::start(Spec::new(1, 2)).await;
    assert_eq!(lock(&cluster, Method::PUT, &[("if-match", "*")], "A").await.status, 412);
    let mine = lock(&cluster, Method::PUT, &[("if-none-match", "*")], "A").await;
    let stale = mine.header("etag").unwrap();
    assert_eq!((mine.status.as_u16(), stale), (201, &*mine.json()["revision"].to_string()));
    let unchanged = lock(&cluster, Method::GET, &[("if-none-match", stale)], "").await;
    assert_eq!(
        (unchanged.status.as_u16(), unchanged.header("etag"), &*unchanged.text()),
        (304, Some(stale), "")
    );

    assert_eq!(lock(&cluster, Method::DELETE, &[("if-match", "*")], "").await.status, 200);
    assert_eq!(lock(&cluster, Method::GET, &[("if-none-match", stale)], "").await.status, 404);
    let theirs = lock(&cluster, Method::PUT, &[("if-none-match", "*")], "B").await;
    let current = theirs.header("etag").unwrap();
    for method in [Method::GET, Method::PUT, Method::DELETE] {
        assert_eq!(lock(&cluster, method, &[("if-match", stale)], "").await.status, 412);
    }
    for unusable in ["\"1\"", &format!("W/{current}"), &format!("{stale}, {current}")] {
        let refused = lock(&cluster, Method::DELETE, &[("if-match", unusable)], "").await;
        assert_eq!((refused.status.as_u16(), &refused.json()["reason"]), (400, &"BAD_PRECONDITION".into()));
    }
    assert_eq!(lock(&cluster, Method::GET, &[("if-none-match", stale)], "").await.text(), "B");

    let retried = [("if-match", current), ("idempotency-key", "once")];
    let first = lock(&cluster, Method::PUT, &retried, "C").await;
    let again = lock(&cluster, Method::PUT, &retried, "C").await;
    assert_eq!((first.status.as_u16(), first.json()), (200, again.json()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_writes_on_a_revision() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let revision = async |words: &[&str]| {
        let output = cli(&cluster, &[words, &["--output", "json"]].concat()).await;
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["revision"].as_str().unwrap().to_owned()
    };
    let stale = revision(&["put", "k", "1"]).await;
    let current = revision(&["put", "k", "2", "--if-revision", &stale]).await;
    assert_eq!(revision(&["get", "k"]).await, current);
    for (given, code, text) in [(&*stale, 1, &*current), ("2", 2, "not a revision")] {
        let refused = cli(&cluster, &["delete", "k", "--if-revision", given]).await;
        assert_eq!(refused.status.code(), Some(code), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(text), "{refused:?}");
    }
    assert!(cli(&cluster, &["delete", "k", "--if-revision", &current]).await.status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_from_before_a_restore_matches_nothing() {
    let (cluster, old_uuid) = start_with_uuid(Spec::new(1, 1)).await;
    let before = cluster.client().put("lock", "A", None).await.unwrap().revision.unwrap();
    let (cluster, new_uuid) = restored(cluster).await;
    let client = cluster.client();
    let record = client.get("lock", Consistency::Linearizable).await.unwrap().unwrap();
    // Brokers compare only the position.
    let same_position = Revision { cluster: old_uuid, ..record.revision.unwrap().into() };
    for stale in [before.into(), same_position] {
        let unary = client.delete_if("lock", stale).await.unwrap_err();
        let streamed = client.pipeline(1).delete_if("lock", stale).await.unwrap_err();
        for refused in [unary, streamed] {
            let names_both =
                [old_uuid, new_uuid].iter().all(|uuid| refused.to_string().contains(&uuid.to_string()));
            assert!(refused.is_precondition_failed() && names_both, "{refused}");
        }
        let tag = format!("\"{stale}\"");
        assert_eq!(lock(&cluster, Method::DELETE, &[("if-match", &tag)], "").await.status, 412);
        assert_eq!(lock(&cluster, Method::GET, &[("if-none-match", &tag)], "").await.text(), "A");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_request_id_is_not_retried() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let request_id = Some(RequestId { client_id: 7, sequence: 1 });
    let put = |key: &'static str| PutRequest { key: key.into(), request_id, ..PutRequest::default() };
    cluster.records().put(put("a")).await.unwrap();
    let unary = cluster.records().put(put("b")).await.unwrap_err();
    assert_eq!(unary.code(), Code::InvalidArgument);
    assert_eq!(unary.get_details_error_info().unwrap().reason, "REQUEST_ID_REUSED");
    assert!(unary.get_details_retry_info().is_none());

    let put = batch_operation::Operation::Put(BatchPut { key: "b".into(), ..BatchPut::default() });
    let write = StreamedRequest { operations: vec![put.into()], request_id, ..Default::default() };
    let writes = futures::stream::iter([StreamedRequests { requests: vec![write] }]);
    let mut results = RequestsClient::new(cluster.channel(0)).stream(writes).await.unwrap().into_inner();
    let result = results.message().await.unwrap().unwrap().responses.remove(0).result;
    let Some(streamed_response::Result::Error(error)) = result else { panic!("{result:?}") };
    assert_eq!((&*error.reason, error.retry_after_ms), ("REQUEST_ID_REUSED", None));
}
