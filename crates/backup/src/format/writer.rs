//! Writes the lines of a backup.

use std::io::{self, Write};

use evenkeel_admin::output::records::insert_bytes;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::Record;
use serde::Serialize;
use serde_json::{Map, json};
use xxhash_rust::xxh3::Xxh3;

use super::{Counts, Ending, Event, Header, PartitionCounts, Summary, hex, seal};

/// Writes a backup, line by line.
pub struct BackupWriter<W> {
    out: W,
    header: Header,
    counts: PartitionCounts,
    line: Vec<u8>,
    lines: u64,
    checksum: Xxh3,
}

impl<W: Write> BackupWriter<W> {
    pub fn begin(out: W, header: &Header) -> io::Result<Self> {
        let (counts, checksum) = (PartitionCounts::default(), Xxh3::new());
        let mut writer = Self { out, header: header.clone(), counts, line: Vec::new(), lines: 0, checksum };
        writer.write(header)?;
        Ok(writer)
    }

    pub fn counts(&self) -> Counts {
        Counts::total(&self.counts)
    }

    /// Writes a record as it was listed.
    pub fn record(&mut self, record: &Record) -> io::Result<()> {
        assert!(self.header.previous.is_none(), "a segment has only changes");
        let mut fields = Map::new();
        insert_bytes(&mut fields, "key", &record.key);
        insert_value(&mut fields, record);
        self.counts.entry(self.header.partition_of(&record.key)).or_default().listed += 1;
        self.write(&fields)
    }

    /// Writes a change of a record after it was listed, or of one that did not exist then.
    pub fn change(&mut self, partition: u32, kind: Kind, record: &Record) -> io::Result<()> {
        let mut fields = Map::new();
        insert_bytes(&mut fields, "key", &record.key);
        if kind == Kind::Delete {
            fields.insert("event".into(), json!(Event::Delete));
        } else {
            fields.insert("event".into(), json!(Event::Put));
            insert_value(&mut fields, record);
        }
        if self.header.previous.is_some() {
            fields.insert("partitionId".into(), json!(partition));
        }
        self.counts.entry(partition).or_default().changes += 1;
        self.write(&fields)
    }

    /// Starts this partition over: none of its lines so far count.
    pub fn restart_partition(&mut self, partition: u32) -> io::Result<()> {
        assert!(self.header.previous.is_none(), "a gap in the changes ends a chain");
        self.counts.remove(&partition);
        self.write(&json!({"event": Event::Anew, "partitionId": partition}))
    }

    /// Writes the last line, and everything that is still buffered.
    pub fn end(mut self, ending: Ending) -> io::Result<Summary> {
        let (of_lines, text) = (hex(self.checksum.digest128()), serde_json::to_string(&ending)?);
        let (lines, checksum) = (self.lines, seal(&of_lines, &text));
        self.write(
            &json!({"event": Event::End, "lines": lines, "checksum": of_lines, "key": checksum, "value": text}),
        )?;
        self.out.flush()?;
        Ok(Summary { counts: self.counts(), header: self.header, ending: Some(ending), checksum })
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
