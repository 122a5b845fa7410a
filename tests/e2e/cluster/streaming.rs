//! Only those who may write can write on a request stream.

use evenkeel_client::v1::RequestId;
use evenkeel_harness::{Cluster, READER, Secured, Spec, WRITER, wait_until};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, batch_operation, streamed_response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_needs_the_write_role_to_write_and_ends_with_its_token() {
    let secured = Secured::new().await;
    let cluster = Cluster::start(Spec::new(3, 2).secured(&secured)).await;
    let write = |sequence: u64| {
        let put = BatchPut { key: "k".into(), value: "v".into(), ..BatchPut::default() };
        let request = StreamedRequest {
            tag: sequence,
            operations: vec![batch_operation::Operation::Put(put).into()],
            request_id: Some(RequestId { client_id: 1, sequence }),
            ..StreamedRequest::default()
        };
        StreamedRequests { requests: vec![request] }
    };
    let open = async |name: &str| {
        let (messages, receiver) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("authorization", secured.token(name).header().clone());
        let dialer = secured.tls(None).grpc();
        let url = format!("{}://127.0.0.1:{}", dialer.scheme(), cluster.ports.gateways[0][0]);
        let mut requests = RequestsClient::new(dialer.channel(&Endpoint::from_shared(url).unwrap()));
        messages.send(write(1)).await.unwrap();
        let mut answers = requests.stream(request).await.unwrap().into_inner();
        let first = answers.message().await.unwrap().unwrap().responses.remove(0);
        assert_eq!(first.tag, 1);
        (first.result.unwrap(), messages, answers)
    };
    let (refused, ..) = open(READER).await;
    let streamed_response::Result::Error(error) = refused else { panic!("{refused:?}") };
    assert_eq!(Code::from(error.code), Code::PermissionDenied);
    let (written, messages, mut answers) = open(WRITER).await;
    assert!(matches!(written, streamed_response::Result::Written(_)), "{written:?}");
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
