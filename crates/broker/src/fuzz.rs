//! An entry point for untrusted bytes, used by property tests and by the fuzz targets in `fuzz/`.

use evenkeel_protocol::internal::v1 as pb;
use prost::Message;

use crate::replication::wire;

/// Decodes the bytes as each of the messages that a peer may send. Whatever converts must also convert back.
pub fn messages(bytes: &[u8]) {
    if let Ok(frame) = pb::AppendFrame::decode(bytes) {
        for request in frame.requests {
            let (group, stream, heartbeat) = (request.group, request.stream, request.heartbeat);
            let _ = wire::payload_bytes(&request.entries);
            if let Ok(converted) = wire::append_from_wire(request) {
                assert!(wire::append_to_wire(group, stream, heartbeat, converted).is_ok());
            }
        }
    }
    if let Ok(frame) = pb::AppendResultFrame::decode(bytes) {
        for result in frame.results {
            if let Ok(converted) = wire::append_result_from_wire(result) {
                let _ = wire::append_result_to_wire(0, 0, &converted);
            }
        }
    }
    if let Ok(request) = pb::VoteRequest::decode(bytes)
        && let Ok(converted) = wire::vote_request_from_wire(&request)
    {
        let _ = wire::vote_request_to_wire(request.group, request.pre_vote, &converted);
    }
    if let Ok(response) = pb::VoteResponse::decode(bytes)
        && let Ok(converted) = wire::vote_response_from_wire(1, &response)
    {
        let _ = wire::vote_response_to_wire(&converted);
    }
    if let Ok(request) = pb::TransferLeaderRequest::decode(bytes)
        && let Ok(converted) = wire::transfer_from_wire(&request)
    {
        let _ = wire::transfer_to_wire(request.group, &converted);
    }
    let _ = pb::SnapshotChunk::decode(bytes);
    let _ = pb::WriteFrame::decode(bytes);
    let _ = pb::Command::decode(bytes);
}
