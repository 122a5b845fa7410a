//! Formats records: readable keys and values, or lossless JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use evenkeel_input::escape;
use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::{self};
use evenkeel_protocol::v2::Record;
use serde_json::{Map, Value, json};

use crate::output::format::Output;

/// Longest part of a value that a table shows.
const VALUE_CHARS_MAX: usize = 60;

/// Text with control characters escaped; other bytes as hexadecimal with a leading 0x.
pub fn readable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => escape(text).into_owned(),
        Err(_) => format!("0x{}", hex(bytes)),
    }
}

/// Like [`readable`], in quotes for a message.
pub fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", readable(bytes))
}

/// Like [`readable`], truncated to fit into a table.
pub fn shortened(bytes: &[u8]) -> String {
    let text = readable(bytes);
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// A value in a table or a line of this format.
pub fn shown_value(bytes: &[u8], output: Output) -> String {
    if output.is_abridged() { shortened(bytes) } else { readable(bytes) }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Inserts `bytes` as `name` if they are UTF-8, otherwise encoded as `nameBase64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), json!(text)),
        Err(_) => object.insert(format!("{name}Base64"), json!(STANDARD.encode(bytes))),
    };
}

/// `None` while the cluster has no UUID.
pub fn revision_text(revision: Option<v1::Revision>) -> Option<String> {
    revision.map(|revision| Revision::from(revision).to_string())
}

/// The record as the HTTP API shows it: `key` and `value` if they are text, otherwise `keyBase64` and
/// `valueBase64`.
pub fn record_json(record: &Record) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &record.key);
    insert_bytes(&mut object, "value", &record.value);
    object.insert("version".into(), json!(record.version));
    object.insert("revision".into(), json!(revision_text(record.revision)));
    if record.ttl_ms > 0 {
        object.insert("ttlMs".into(), json!(record.ttl_ms));
    }
    object.insert("position".into(), json!(record.position));
    object.insert("partitionId".into(), json!(record.partition_id));
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_is_shown_as_hexadecimal() {
        assert_eq!(readable("größe 1".as_bytes()), "größe 1");
        assert_eq!(readable(b"a\nb"), "a\\nb");
        assert_eq!(quoted(b"a\n\\b"), r#""a\n\b""#);
        assert_eq!(readable(&[0xff, 0x00]), "0xff00");
        assert_eq!(shortened("ü".repeat(70).as_bytes()).chars().count(), VALUE_CHARS_MAX + 1);
    }

    #[test]
    fn json_keeps_binary_values() {
        let record = Record { key: "k".into(), value: vec![0xff].into(), version: 2, ..Default::default() };
        let text = Value::Object(record_json(&record)).to_string();
        assert_eq!(
            text,
            r#"{"key":"k","partitionId":0,"position":0,"revision":null,"valueBase64":"/w==","version":2}"#
        );
    }
}
