//! Records and page tokens, as JSON and URLs carry them.
//!
//! Keys and values are bytes. If they are UTF-8 they are shown as text, in `key` and `value`; otherwise in
//! Base64, in `keyBase64` and `valueBase64`.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use evenkeel_api::records::Record;
use evenkeel_protocol::v1;
use evenkeel_protocol::{Revision, v2};

use crate::refusals::Refusal;

/// A record with its value.
pub(crate) fn record_json(record: &v2::Record) -> Record {
    let (value, value_base64) = text_or_base64(&record.value);
    Record {
        value,
        value_base64,
        ttl_ms: (record.ttl_ms > 0).then_some(record.ttl_ms),
        expires_in_ms: (record.ttl_ms > 0).then_some(record.expires_in_ms),
        revision: Some(revision_text(record.revision)),
        ..deleted_json(record)
    }
}

/// A deleted record has neither a value nor a revision.
pub(crate) fn deleted_json(record: &v2::Record) -> Record {
    let (key, key_base64) = text_or_base64(&record.key);
    let v2::Record { partition_id, position, version, .. } = *record;
    Record { key, key_base64, partition_id, position, version, ..Record::default() }
}

/// `None` while the cluster has no UUID.
pub(crate) fn revision_text(revision: Option<v1::Revision>) -> Option<String> {
    revision.map(|revision| Revision::from(revision).to_string())
}

/// One of the two is set.
pub(crate) fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

/// A page token as text; `None` for the empty one, which marks the last page.
pub(crate) fn token_text(token: &[u8]) -> Option<String> {
    (!token.is_empty()).then(|| URL_SAFE_NO_PAD.encode(token))
}

/// Decodes a page token from such a text.
pub(crate) fn page_token(text: &[u8]) -> Result<Bytes, Refusal> {
    URL_SAFE_NO_PAD.decode(text).map(Bytes::from).map_err(|_| {
        let problem =
            "pageToken is not the nextPageToken of a page; leave it out to begin with the first page";
        Refusal::invalid("BAD_PAGE_TOKEN", "pageToken", problem)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_is_shown_as_text_and_other_bytes_in_base64() {
        let record = v2::Record {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"\xff"),
            version: 3,
            position: 9,
            partition_id: 2,
            ..Default::default()
        };
        let expected = json!({"key": "a", "valueBase64": "/w==", "version": 3, "revision": null, "position": 9, "partitionId": 2});
        assert_eq!(json!(record_json(&record)), expected);
    }

    #[test]
    fn page_tokens_round_trip() {
        assert_eq!(token_text(b""), None);
        assert_eq!(page_token(token_text(b"\x01k?").unwrap().as_bytes()), Ok(Bytes::from_static(b"\x01k?")));
        assert!(page_token(b"not base64!").is_err());
    }
}
