//! Parses the lines of a backup, and checks them against the last one.

use std::io::BufRead;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_admin::import::item::json_problem;
use evenkeel_input::{Error as InputError, Lines};
use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::Xxh3;

use super::{
    Ending, Event, FORMAT, FORMAT_OF_SEGMENTS, FORMAT_OF_SOME_PARTITIONS, FORMAT_WITH_RULES, FormatError,
    Header, hex, seal,
};

/// The largest value has 32 MiB, and each of its bytes may take six as JSON.
const LINE_BYTES_MAX: u64 = 256 << 20;

/// The fields that any line but the first may have.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Fields {
    event: Option<Event>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl_ms: u64,
    partition_id: Option<u32>,
    lines: Option<u64>,
    checksum: Option<String>,
}

/// What a line other than the first means.
pub(super) enum Entry {
    /// A delete has no value.
    Record {
        key: Bytes,
        value: Option<Bytes>,
        ttl_ms: u64,
        is_change: bool,
        partition: Option<u32>,
    },
    Anew {
        partition: u32,
    },
    /// The last line, which has confirmed all others. The checksum is the file's.
    End {
        ending: Option<Box<Ending>>,
        checksum: String,
    },
}

impl Entry {
    /// For any line but the last. The error is what is wrong with it.
    fn new(fields: Fields) -> Result<Self, String> {
        let Fields { event, ttl_ms, partition_id: partition, .. } = fields;
        if matches!(event, Some(Event::Anew)) {
            return Ok(Self::Anew { partition: partition.ok_or("no partitionId")? });
        }
        let key = bytes("key", fields.key, fields.key_base64)?;
        let value = match event {
            Some(Event::Delete) => None,
            _ => Some(bytes("value", fields.value, fields.value_base64)?),
        };
        Ok(Self::Record { key, value, ttl_ms, is_change: event.is_some(), partition })
    }
}

fn bytes(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Bytes, String> {
    match (text, encoded) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(encoded)) => {
            STANDARD.decode(encoded).map(Bytes::from).map_err(|error| format!("{name}Base64: {error}"))
        }
        _ => Err(format!("no {name}")),
    }
}

/// One pass over a backup, which verifies it on the way.
pub(super) struct Entries<R> {
    lines: Lines<R>,
    checksum: Xxh3,
    /// How many lines the checksum covers.
    count: u64,
    /// The number of the last line that was read. Blank lines make it differ from `count`.
    number: u64,
    is_segment: bool,
}

impl<R: BufRead> Entries<R> {
    pub(super) fn begin(input: R) -> Result<(Header, Self), FormatError> {
        let (mut lines, mut checksum) = (Lines::new(input, LINE_BYTES_MAX), Xxh3::new());
        let line = lines.next_line()?.ok_or(FormatError::Empty)?;
        let (header, number) = (parse_header(line.text)?, line.number);
        add_line(&mut checksum, line.text);
        let is_segment = header.previous.is_some();
        Ok((header, Self { lines, checksum, count: 1, number, is_segment }))
    }

    /// The next entry with its line's number.
    pub(super) fn next_entry(&mut self) -> Result<(u64, Entry), FormatError> {
        let line = match self.lines.next_line() {
            Ok(Some(line)) => line,
            Ok(None) => return Err(FormatError::CutShort { number: self.number }),
            Err(InputError::NotUtf8 { line, column, .. }) => {
                return Err(self.incomplete(line, format!("not UTF-8 at column {column}")));
            }
            Err(error) => return Err(error.into()),
        };
        let number = line.number;
        self.number = number;
        let fields: Fields = match serde_json::from_str(line.text) {
            Ok(fields) => fields,
            Err(error) => {
                let problem = format!("{} at column {}", json_problem(&error), error.column());
                let is_incomplete = error.is_eof();
                return Err(if is_incomplete {
                    self.incomplete(number, problem)
                } else {
                    FormatError::Damaged { number, problem }
                });
            }
        };
        let entry = if matches!(fields.event, Some(Event::End)) {
            self.end(fields)?
        } else {
            add_line(&mut self.checksum, line.text);
            self.count += 1;
            Entry::new(fields).map_err(|problem| FormatError::Damaged { number, problem })?
        };
        let fits_a_segment = matches!(
            entry,
            Entry::Record { is_change: true, partition: Some(_), .. } | Entry::End { ending: Some(_), .. }
        );
        if self.is_segment && !fits_a_segment {
            return Err(FormatError::Damaged { number, problem: "not a line of a segment".to_owned() });
        }
        Ok((number, entry))
    }

    /// The error for a line that ends too early: the file was cut short, unless another line follows.
    fn incomplete(&mut self, number: u64, problem: String) -> FormatError {
        match self.lines.next_line() {
            Ok(None) => FormatError::CutShort { number },
            _ => FormatError::Damaged { number, problem },
        }
    }

    fn end(&mut self, fields: Fields) -> Result<Entry, FormatError> {
        let number = self.number;
        let damaged = |problem: String| FormatError::Damaged { number, problem };
        let end = self.confirmed(fields).map_err(damaged)?;
        match self.lines.next_line()? {
            Some(_) => Err(damaged("something follows the end of the backup".to_owned())),
            None => Ok(end),
        }
    }

    /// The last line, if it matches the others. The error is what is wrong.
    fn confirmed(&self, fields: Fields) -> Result<Entry, String> {
        let (count, checksum) = (fields.lines.ok_or("no lines")?, fields.checksum.ok_or("no checksum")?);
        let found = hex(self.checksum.digest128());
        if count != self.count {
            return Err(format!("there are {} lines before it, not {count}", self.count));
        }
        if checksum != found {
            return Err(format!("a line before it has changed: their checksum is {found}, not {checksum}"));
        }
        match (fields.key, fields.value) {
            (None, None) => Ok(Entry::End { ending: None, checksum }),
            (Some(sealed), Some(text)) if sealed == seal(&checksum, &text) => {
                let ending = serde_json::from_str(&text).map_err(|error| json_problem(&error))?;
                Ok(Entry::End { ending: Some(ending), checksum: sealed })
            }
            _ => Err("it has changed, and does not match its own checksum".to_owned()),
        }
    }
}

fn add_line(checksum: &mut Xxh3, text: &str) {
    checksum.update(text.as_bytes());
    checksum.update(b"\n");
}

fn parse_header(text: &str) -> Result<Header, FormatError> {
    let value: Value = serde_json::from_str(text).map_err(|_| FormatError::NoBackup)?;
    match value["evenkeelBackup"].as_u64().and_then(|format| u32::try_from(format).ok()) {
        Some(FORMAT | FORMAT_WITH_RULES | FORMAT_OF_SEGMENTS | FORMAT_OF_SOME_PARTITIONS) => {}
        Some(found) => return Err(FormatError::OtherFormat { found }),
        None => return Err(FormatError::NoBackup),
    }
    let damaged = |problem: String| FormatError::Damaged { number: 1, problem };
    let header: Header = serde_json::from_value(value).map_err(|error| damaged(error.to_string()))?;
    if header.previous.is_some() != (header.evenkeel_backup == FORMAT_OF_SEGMENTS) {
        return Err(damaged("a segment names a previous file, and nothing else does".to_owned()));
    }
    if header.only.is_empty() == (header.evenkeel_backup == FORMAT_OF_SOME_PARTITIONS)
        || header.only.iter().any(|id| !(1..=header.partitions).contains(id))
    {
        return Err(damaged("a backup of some partitions names them, and nothing else does".to_owned()));
    }
    if header.partitions == 0 { Err(damaged("partitions is 0".to_owned())) } else { Ok(header) }
}
