//! Writes the lines of a backup.

use std::io::{self, Write};

use evenkeel_admin::output::records::insert_bytes;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::Record;
use serde::Serialize;
use serde_json::{Map, json};
use xxhash_rust::xxh3::Xxh3;

use super::{Event, Header, hex};

/// Writes a backup, line by line.
pub struct BackupWriter<W> {
    out: W,
    line: Vec<u8>,
    lines: u64,
    checksum: Xxh3,
}

impl<W: Write> BackupWriter<W> {
    pub fn begin(out: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self { out, line: Vec::new(), lines: 0, checksum: Xxh3::new() };
        writer.write(header)?;
        Ok(writer)
    }

    /// Writes a record as it was listed.
    pub fn record(&mut self, record: &Record) -> io::Result<()> {
        let mut fields = Map::new();
        insert_bytes(&mut fields, "key", &record.key);
        insert_value(&mut fields, record);
        self.write(&fields)
    }

    /// Writes a change of a record after it was listed, or of one that did not exist then.
    pub fn change(&mut self, kind: Kind, record: &Record) -> io::Result<()> {
        let mut fields = Map::new();
        insert_bytes(&mut fields, "key", &record.key);
        if kind == Kind::Delete {
            fields.insert("event".into(), json!(Event::Delete));
        } else {
            fields.insert("event".into(), json!(Event::Put));
            insert_value(&mut fields, record);
        }
        self.write(&fields)
    }

    /// Starts this partition over: none of its lines so far count.
    pub fn restart_partition(&mut self, partition: u32) -> io::Result<()> {
        self.write(&json!({"event": Event::Anew, "partitionId": partition}))
    }

    /// Writes the last line, and everything that is still buffered.
    pub fn end(mut self) -> io::Result<()> {
        let checksum = hex(self.checksum.digest128());
        self.write(&json!({"event": Event::End, "lines": self.lines, "checksum": checksum}))?;
        self.out.flush()
    }

    fn write(&mut self, line: &impl Serialize) -> io::Result<()> {
        self.line.clear();
        serde_json::to_writer(&mut self.line, line)?;
        self.line.push(b'\n');
        self.checksum.update(&self.line);
        self.lines += 1;
        self.out.write_all(&self.line)
    }
}

fn insert_value(fields: &mut Map<String, serde_json::Value>, record: &Record) {
    insert_bytes(fields, "value", &record.value);
    if record.ttl_ms > 0 {
        fields.insert("ttlMs".into(), json!(record.ttl_ms));
    }
}
