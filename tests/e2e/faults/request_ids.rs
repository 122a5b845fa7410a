//! A request id stands for one write.

use evenkeel_harness::{Cluster, RELAXED_PARK_TIMEOUT, Spec, all_led};
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::{
    BatchOperation, BatchPut, BatchRequest, Consistency, DeleteRequest, PutRequest, RequestId,
};
use tonic::{Code, Status};
use tonic_types::StatusExt;

const ID: Option<RequestId> = Some(RequestId { client_id: 7, sequence: 1 });

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), precondition: None, request_id: ID }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(response: Result<T, Status>) {
    let status = response.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    assert_eq!(status.get_details_error_info().unwrap().reason, "REQUEST_ID_REUSED");
}

/// The value and version of a record.
async fn stored(cluster: &Cluster, key: &'static str) -> Option<(bytes::Bytes, u64)> {
    let record = cluster.client().get(key, Consistency::default()).await.unwrap();
    record.map(|record| (record.value, record.version))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_different_write_under_a_used_id_is_refused() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let mut records = cluster.records();
    let first = records.put(put("order-1", "a")).await.unwrap().into_inner();
    assert_refused(records.put(put("order-2", "a")).await);
    assert_refused(records.put(put("order-1", "b")).await);
    let delete = DeleteRequest { key: "order-1".into(), precondition: None, request_id: ID };
    assert_refused(records.delete(delete).await);

    // The same operation is a retry, whichever call carries it.
    let same = Operation::Put(BatchPut { key: "order-1".into(), value: "a".into(), precondition: None });
    let batch = BatchRequest { operations: vec![BatchOperation { operation: Some(same) }], request_id: ID };
    assert_eq!(records.batch(batch).await.unwrap().into_inner().position, first.position);
    assert_eq!(stored(&cluster, "order-1").await, Some(("a".into(), 1)));
    assert_eq!(stored(&cluster, "order-2").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn reuse_is_refused_after_a_leader_change_and_a_restart() {
    let spec = Spec::new(3, 1).gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let mut records = cluster.records();
    let first = records.put(put("order-1", "a")).await.unwrap().into_inner();
    cluster.give(1, 1).await;
    assert_refused(records.put(put("order-2", "a")).await);

    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.restart(node);
    }
    cluster.wait_for("all leaders", all_led).await;
    assert_refused(records.put(put("order-2", "a")).await);
    assert_eq!(records.put(put("order-1", "a")).await.unwrap().into_inner().position, first.position);
    assert_eq!(stored(&cluster, "order-2").await, None);
}
