//! A partition's changes as lines of JSON, which is what every exporter sends.
//!
//! ```text
//! {"type":"put","partitionId":1,"position":17,"change":0,"version":1,"key":"a","value":"1","clusterUuid":"…"}
//! {"type":"delete","partitionId":1,"position":18,"change":0,"version":1,"key":"a","clusterUuid":"…"}
//! {"type":"gap","partitionId":1,"afterPosition":18,"firstPosition":900,"clusterUuid":"…"}
//! ```
//!
//! All changes of one write share its position. `change` numbers them, so that a receiver does not mistake
//! the second for a duplicate of the first. Positions begin again in a new cluster, which may export to the same files and
//! receivers. So each line names its cluster.
//!
//! Keys and values that are not UTF-8 are in `keyBase64` and `valueBase64`. A *gap* marks changes that were
//! no longer retained, and are lost to this exporter.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use evenkeel_protocol::v1::watch_event;
use evenkeel_protocol::v2::WatchEvent;
use evenkeel_protocol::{ClusterUuid, PartitionId, Position};
use serde_json::{Map, Value, json};

/// Lines that go together, in order.
#[derive(Clone, Debug)]
pub struct Batch {
    pub partition: PartitionId,
    /// Position of the first line.
    pub first: Position,
    /// Everything up to here is in this batch or earlier ones.
    pub up_to: Position,
    /// Each line with its line feed.
    pub lines: Bytes,
    pub count: usize,
}

/// The lines of these changes, with all changes of each write; `None` if there are none.
pub fn batch(
    cluster: Option<ClusterUuid>,
    partition: PartitionId,
    events: &[WatchEvent],
    up_to: Position,
) -> Option<Batch> {
    let position = |event: &WatchEvent| event.record.as_ref().map(|record| record.position);
    let first = position(events.first()?).unwrap_or(up_to.0);
    let (mut lines, cluster) = (BytesMut::new(), cluster.map(|uuid| uuid.to_string()));
    for write in events.chunk_by(|one, next| position(one) == position(next)) {
        for (change, event) in write.iter().enumerate() {
            put_line(&mut lines, line(partition, change, event), cluster.as_deref());
        }
    }
    Some(Batch { partition, first: Position(first), up_to, lines: lines.freeze(), count: events.len() })
}

/// The line that reports a gap.
pub fn gap(cluster: Option<ClusterUuid>, partition: PartitionId, after: Position, first: Position) -> Batch {
    let mut lines = BytesMut::new();
    let gap = json!({
        "type": "gap", "partitionId": partition.0, "afterPosition": after.0, "firstPosition": first.0,
    });
    put_line(&mut lines, gap, cluster.map(|uuid| uuid.to_string()).as_deref());
    let up_to = Position(first.0.saturating_sub(1));
    Batch { partition, first: Position(after.0 + 1), up_to, lines: lines.freeze(), count: 1 }
}

fn put_line(lines: &mut BytesMut, mut line: Value, cluster: Option<&str>) {
    if let Some(cluster) = cluster {
        line["clusterUuid"] = cluster.into();
    }
    lines.put_slice(line.to_string().as_bytes());
    lines.put_u8(b'\n');
}

fn line(partition: PartitionId, change: usize, event: &WatchEvent) -> Value {
    let deleted = event.kind() == watch_event::Kind::Delete;
    let mut line = Map::new();
    line.insert("type".to_owned(), json!(if deleted { "delete" } else { "put" }));
    line.insert("partitionId".to_owned(), json!(partition.0));
    if let Some(record) = &event.record {
        line.insert("position".to_owned(), json!(record.position));
        line.insert("change".to_owned(), json!(change));
        line.insert("version".to_owned(), json!(record.version));
        show_bytes(&mut line, "key", &record.key);
        if event.expired {
            line.insert("expired".to_owned(), json!(true));
        }
        if record.ttl_ms > 0 {
            line.insert("ttlMs".to_owned(), json!(record.ttl_ms));
        }
        if !deleted {
            show_bytes(&mut line, "value", &record.value);
        }
    }
    Value::Object(line)
}

fn show_bytes(line: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => line.insert(name.to_owned(), json!(text)),
        Err(_) => line.insert(format!("{name}Base64"), json!(STANDARD.encode(bytes))),
    };
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Record;

    use super::*;

    fn event(kind: watch_event::Kind, key: &'static [u8], position: u64) -> WatchEvent {
        let (key, value) = (Bytes::from_static(key), Bytes::from_static(b"a\nb"));
        WatchEvent {
            kind: kind.into(),
            record: Some(Record { key, value, version: 1, position, partition_id: 1, ..Default::default() }),
            expired: false,
        }
    }

    fn parsed(batch: &Batch) -> Vec<Value> {
        let text = std::str::from_utf8(&batch.lines).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn each_change_and_each_gap_is_one_line() {
        let events = [event(watch_event::Kind::Put, b"\xff", 7), event(watch_event::Kind::Delete, b"k", 8)];
        let batch = batch(None, PartitionId(1), &events, Position(9)).unwrap();
        assert_eq!((batch.first, batch.up_to, batch.count), (Position(7), Position(9), 2));
        let put = json!({
            "type": "put", "partitionId": 1, "position": 7, "change": 0, "version": 1, "keyBase64": "/w==",
            "value": "a\nb",
        });
        let delete =
            json!({"type": "delete", "partitionId": 1, "position": 8, "change": 0, "version": 1, "key": "k"});
        assert_eq!(parsed(&batch), [put, delete]);
        assert!(super::batch(None, PartitionId(1), &[], Position(9)).is_none());
        let gap = gap(None, PartitionId(1), Position(3), Position(9));
        assert_eq!((gap.first, gap.up_to, gap.count), (Position(4), Position(8), 1));
    }

    #[test]
    fn every_line_names_its_cluster() {
        let (cluster, events) = (ClusterUuid::random(), [event(watch_event::Kind::Put, b"k", 7)]);
        let changes = batch(Some(cluster), PartitionId(1), &events, Position(7)).unwrap();
        for lines in [changes, gap(Some(cluster), PartitionId(1), Position(3), Position(9))] {
            assert_eq!(parsed(&lines)[0]["clusterUuid"], cluster.to_string());
        }
    }

    #[test]
    fn changes_of_one_write_are_numbered() {
        use watch_event::Kind::{Delete, Put};
        let events = [event(Put, b"k", 7), event(Delete, b"k", 7), event(Put, b"k", 7), event(Put, b"k", 8)];
        let lines = parsed(&batch(None, PartitionId(1), &events, Position(8)).unwrap());
        let place = |line: &Value| (line["position"].as_u64().unwrap(), line["change"].as_u64().unwrap());
        assert_eq!(lines.iter().map(place).collect::<Vec<_>>(), [(7, 0), (7, 1), (7, 2), (8, 0)]);
    }
}
