//! Writes on streams, with real processes: through killed leaders and gateways, and only for those who may
//! write.

use evenkeel_client::v1::records_client::RecordsClient;
use evenkeel_client::v1::{
    BatchOperation, BatchPut, RequestId, StreamedWrite, StreamedWrites, batch_operation,
};
use evenkeel_harness::{Cluster, READER, Secured, Spec, WRITER, wait_until};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_when_its_write_role_is_revoked() {
    let secured = Secured::new().await;
    let cluster = Cluster::start(Spec::new(3, 2).secured(&secured)).await;
    let write = |sequence: u64| {
        let put = BatchPut { key: "k".into(), value: "v".into(), precondition: None };
        let operation = BatchOperation { operation: Some(batch_operation::Operation::Put(put)) };
        let request_id = Some(RequestId { client_id: 1, sequence });
        StreamedWrites {
            writes: vec![StreamedWrite {
                tag: sequence,
                operations: vec![operation],
                request_id,
                timeout_ms: 0,
            }],
        }
    };
    let open = async |name: &str| {
        let (messages, receiver) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("authorization", secured.token(name).header().clone());
        let dialer = secured.tls(None).grpc();
        let url = format!("{}://127.0.0.1:{}", dialer.scheme(), cluster.ports.gateways[0][0]);
        let mut records = RecordsClient::new(dialer.channel(&Endpoint::from_shared(url).unwrap()));
        records.write_stream(request).await.map(|answers| (messages, answers.into_inner()))
    };
    assert_eq!(open(READER).await.err().map(|status| status.code()), Some(Code::PermissionDenied));
    let (messages, mut answers) = open(WRITER).await.unwrap();
    messages.send(write(1)).await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().results[0].tag, 1);
    secured.remove_token(WRITER);
    let mut sequence = 1;
    wait_until("the stream of the removed token to end", async || {
        sequence += 1;
        // The channel is closed once the stream has ended.
        let _ = messages.send(write(sequence)).await;
        match answers.message().await {
            Err(status) if status.code() == Code::Unauthenticated => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
