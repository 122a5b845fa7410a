//! The stored form of a change's request. A field that the HTTP type gains does not compile until it is listed here.
//!
//! Gateways of 0.3.0 refuse unknown fields in it, and in its moves and priorities. So skip anything new, and store it
//! beside the request, in `ChangeHead`.

use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(remote = "ChangeRequest", default = "ChangeRequest::default", rename_all = "camelCase")]
pub(super) struct StoredRequest {
    add: Vec<u64>,
    remove: Vec<u64>,
    replication_factor: Option<u32>,
    leader_zones: Option<Vec<String>>,
    even_out: bool,
    keep_replicas: bool,
    force: bool,
    moves: Vec<ReplicaMove>,
    priorities: Vec<PriorityChange>,
    partitions: Option<u32>,
    #[serde(skip)]
    break_batches: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = concat!(
        r#"{"add":[3],"remove":[0],"replicationFactor":3,"leaderZones":["a"],"evenOut":true,"keepReplicas":false,"#,
        r#""force":false,"moves":[{"partitionId":1,"from":0,"to":3,"priority":null}],"#,
        r#""priorities":[{"partitionId":2,"nodeId":1,"priority":5}],"partitions":6}"#
    );

    fn read(json: &str) -> ChangeRequest {
        StoredRequest::deserialize(&mut serde_json::Deserializer::from_str(json)).unwrap()
    }

    #[test]
    fn the_stored_form_is_fixed() {
        let request = ChangeRequest { break_batches: true, ..read(STORED) };
        let mut written = Vec::new();
        StoredRequest::serialize(&request, &mut serde_json::Serializer::new(&mut written)).unwrap();
        assert_eq!(String::from_utf8(written).unwrap(), STORED);
    }

    #[test]
    fn fields_may_be_missing_or_unknown() {
        assert_eq!(read(r#"{"more":true}"#), ChangeRequest::default());
    }
}
