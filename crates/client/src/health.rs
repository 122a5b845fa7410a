//! Asks the gateway behind a connection whether it can serve.

use std::time::Duration;

use evenkeel_protocol::v1::TopologyRequest;
use tonic::Code;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::credentials::Token;
use crate::rpc::{cluster, new_request};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const SERVING: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Serving,
    /// It is isolated, or about to stop.
    NotServing,
    Unknown,
}

pub(crate) async fn check(channel: Channel) -> Health {
    let checked = tokio::time::timeout(CHECK_TIMEOUT, async {
        let mut client = Grpc::new(channel);
        client.ready().await.ok()?;
        // prost encodes a number as a message with that one field, which is the form of this response.
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        Some(client.unary(new_request(()), path, ProstCodec::<(), i32>::default()).await)
    });
    match checked.await.ok().flatten() {
        Some(Ok(response)) if *response.get_ref() == SERVING => Health::Serving,
        Some(Ok(_)) => Health::NotServing,
        // A proxy may pass on only Evenkeel's own services.
        Some(Err(status)) if status.code() == Code::Unimplemented => Health::Serving,
        _ => Health::Unknown,
    }
}

/// A health check does not show that, because it needs no credentials. Any valid ones may read the topology.
pub(crate) async fn refuses_credentials(channel: Channel, token: Option<&Token>) -> bool {
    let mut request = new_request(TopologyRequest {});
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.current_header());
    }
    let read = tokio::time::timeout(CHECK_TIMEOUT, cluster(channel).topology(request)).await;
    matches!(read, Ok(Err(status)) if status.code() == Code::Unauthenticated)
}
