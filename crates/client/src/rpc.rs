//! gRPC stubs and message limits, shared by calls and streams.

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::{v2, v3};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

/// Largest response that is accepted. A page of 1,000 small records fits many times over; gateways cut a page
/// of large ones short.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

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
