//! gRPC stubs and message limits, shared by calls and streams.

use std::time::Duration;

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{BatchOperation, StreamedWrite, StreamedWrites, batch_operation};
use evenkeel_protocol::{v2, v3};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

/// Largest response that is accepted. A page of 1,000 small records fits many times over; gateways cut a page
/// of large ones short.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Most writes in one message of a stream.
pub(crate) const MESSAGE_WRITES_MAX: usize = 512;
/// Most bytes of operations in one message of a stream; the last write may exceed this.
pub(crate) const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// Most bytes that an operation takes on the wire besides its key and value.
const OPERATION_BYTES: usize = 60;

/// Where a proxy holds streams back or cuts them, requests are unary calls for this long.
pub(crate) const UNARY_FALLBACK: Duration = Duration::from_secs(30);

/// A request extension, for a request that may be sent on the shared stream instead.
#[derive(Clone, Copy)]
pub(crate) struct AttemptContext {
    pub(crate) timeout: Duration,
    /// How many other attempts are in flight. `None` if this one must be a call.
    pub(crate) sharing_with: Option<usize>,
}

/// A request extension: an earlier attempt of the call has timed out.
#[derive(Clone, Copy)]
pub(crate) struct AfterTimeout;

pub(crate) fn records(channel: Channel) -> RecordsClient<Channel> {
    RecordsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn records_v2(channel: Channel) -> v2::records_client::RecordsClient<Channel> {
    v2::records_client::RecordsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn records_v3(channel: Channel) -> v3::records_client::RecordsClient<Channel> {
    v3::records_client::RecordsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn requests(channel: Channel) -> v3::requests_client::RequestsClient<Channel> {
    v3::requests_client::RequestsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn elections(channel: Channel) -> v3::elections_client::ElectionsClient<Channel> {
    v3::elections_client::ElectionsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn pools(channel: Channel) -> PoolsClient<Channel> {
    PoolsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// An upper bound on the operation's encoded size.
pub(crate) fn bytes_of(operation: &BatchOperation) -> usize {
    let payload = match &operation.operation {
        Some(batch_operation::Operation::Put(put)) => put.key.len() + put.value.len(),
        Some(batch_operation::Operation::Delete(delete)) => delete.key.len(),
        None => 0,
    };
    payload + OPERATION_BYTES
}

/// Tells an isolated gateway to leave the connection open: this client looks for a better one itself.
pub(crate) fn new_request<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("evenkeel-reconnects", MetadataValue::from_static("true"));
    request
}

/// Removes the deadline: only opening a stream has one, not the stream as a whole.
pub(crate) fn without_deadline<M>(mut request: Request<M>) -> Request<M> {
    request.metadata_mut().remove("grpc-timeout");
    request
}

/// Another message with the same deadline and credentials.
pub(crate) fn like<M, N>(request: &Request<M>, message: N) -> Request<N> {
    Request::from_parts(request.metadata().clone(), request.extensions().clone(), message)
}

/// Takes writes, each with its size, until a message is full. `None` if there are none.
pub(crate) fn pack(mut waiting: impl Iterator<Item = (StreamedWrite, usize)>) -> Option<StreamedWrites> {
    let (mut writes, mut bytes) = (Vec::new(), 0);
    while writes.len() < MESSAGE_WRITES_MAX
        && bytes < MESSAGE_BYTES_MAX
        && let Some((write, size)) = waiting.next()
    {
        bytes += size;
        writes.push(write);
    }
    (!writes.is_empty()).then_some(StreamedWrites { writes })
}
