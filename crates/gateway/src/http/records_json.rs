//! Records and page tokens, as JSON and URLs carry them.
//!
//! Keys and values are bytes. If they are UTF-8 they are shown as text, in `key` and `value`; otherwise in
//! Base64, in `keyBase64` and `valueBase64`.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::{self, Record};
use serde_json::{Map, Value, json};

use crate::refusals::Refusal;

/// A record, with its value.
pub(crate) fn record_json(record: &Record) -> Value {
    let mut shown = Map::new();
    show_bytes(&mut shown, "key", &record.key);
    show_bytes(&mut shown, "value", &record.value);
    shown.insert("revision".to_owned(), revision_json(record.revision));
    describe(shown, record)
}

/// Null while the cluster has no UUID.
pub(crate) fn revision_json(revision: Option<v1::Revision>) -> Value {
    json!(revision.map(|revision| Revision::from(revision).to_string()))
}

/// A record that has been deleted.
pub(crate) fn deleted_json(record: &Record) -> Value {
    let mut shown = Map::new();
    show_bytes(&mut shown, "key", &record.key);
    describe(shown, record)
}

fn describe(mut shown: Map<String, Value>, record: &Record) -> Value {
    shown.insert("version".to_owned(), json!(record.version));
    shown.insert("position".to_owned(), json!(record.position));
    shown.insert("partitionId".to_owned(), json!(record.partition_id));
    Value::Object(shown)
}

fn show_bytes(shown: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => shown.insert(name.to_owned(), json!(text)),
        Err(_) => shown.insert(format!("{name}Base64"), json!(STANDARD.encode(bytes))),
    };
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
    use super::*;

    #[test]
    fn text_is_shown_as_text_and_other_bytes_in_base64() {
        let record = Record {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"\xff"),
            version: 3,
            position: 9,
            partition_id: 2,
            ..Default::default()
        };
        let expected = json!({"key": "a", "valueBase64": "/w==", "version": 3, "revision": null, "position": 9, "partitionId": 2});
        assert_eq!(record_json(&record), expected);
    }

    #[test]
    fn page_tokens_round_trip() {
        assert_eq!(token_text(b""), None);
        assert_eq!(page_token(token_text(b"\x01k?").unwrap().as_bytes()), Ok(Bytes::from_static(b"\x01k?")));
        assert!(page_token(b"not base64!").is_err());
    }
}
