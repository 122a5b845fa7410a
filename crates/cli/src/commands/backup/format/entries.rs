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

use super::{BackupError, Event, FORMAT, Header, hex};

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
    Record { key: Bytes, value: Bytes, ttl_ms: u64, is_change: bool },
    Deleted { key: Bytes },
    Anew { partition: u32 },
    End { lines: u64, checksum: String },
}

impl Entry {
    fn new(number: u64, fields: Fields) -> Result<Self, BackupError> {
        let damaged = |problem: String| BackupError::Damaged { number, problem };
        let missing = |name: &str| damaged(format!("no {name}"));
        let bytes = |name: &str, text: Option<String>, encoded: Option<String>| match (text, encoded) {
            (Some(text), None) => Ok(Bytes::from(text)),
            (None, Some(encoded)) => {
                let decoded = STANDARD.decode(encoded).map(Bytes::from);
                decoded.map_err(|error| damaged(format!("{name}Base64: {error}")))
            }
            _ => Err(missing(name)),
        };
        let key = || bytes("key", fields.key, fields.key_base64);
        let value = || bytes("value", fields.value, fields.value_base64);
        match fields.event {
            None => {
                Ok(Self::Record { key: key()?, value: value()?, ttl_ms: fields.ttl_ms, is_change: false })
            }
            Some(Event::Put) => {
                Ok(Self::Record { key: key()?, value: value()?, ttl_ms: fields.ttl_ms, is_change: true })
            }
            Some(Event::Delete) => Ok(Self::Deleted { key: key()? }),
            Some(Event::Anew) => {
                Ok(Self::Anew { partition: fields.partition_id.ok_or_else(|| missing("partitionId"))? })
            }
            Some(Event::End) => Ok(Self::End {
                lines: fields.lines.ok_or_else(|| missing("lines"))?,
                checksum: fields.checksum.ok_or_else(|| missing("checksum"))?,
            }),
        }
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
}

impl<R: BufRead> Entries<R> {
    pub(super) fn begin(input: R) -> Result<(Header, Self), BackupError> {
        let (mut lines, mut checksum) = (Lines::new(input, LINE_BYTES_MAX), Xxh3::new());
        let line = lines.next_line()?.ok_or(BackupError::Empty)?;
        let (header, number) = (parse_header(line.text)?, line.number);
        add_line(&mut checksum, line.text);
        Ok((header, Self { lines, checksum, count: 1, number }))
    }

    /// The next entry with its line's number. `None` once the last line has confirmed all others.
    pub(super) fn next_entry(&mut self) -> Result<Option<(u64, Entry)>, BackupError> {
        let line = match self.lines.next_line() {
            Ok(Some(line)) => line,
            Ok(None) => return Err(BackupError::CutShort { number: self.number }),
            Err(InputError::NotUtf8 { line, column, .. }) => {
                return Err(self.incomplete(line, format!("not UTF-8 at column {column}")));
            }
            Err(error) => return Err(error.into()),
        };
        let number = line.number;
        self.number = number;
        let fields = match serde_json::from_str(line.text) {
            Ok(fields) => fields,
            Err(error) => {
                let problem = format!("{} at column {}", json_problem(&error), error.column());
                let is_incomplete = error.is_eof();
                return Err(if is_incomplete {
                    self.incomplete(number, problem)
                } else {
                    BackupError::Damaged { number, problem }
                });
            }
        };
        match Entry::new(number, fields)? {
            Entry::End { lines, checksum } => self.verify(lines, &checksum).map(|()| None),
            entry => {
                add_line(&mut self.checksum, line.text);
                self.count += 1;
                Ok(Some((number, entry)))
            }
        }
    }

    /// The error for a line that ends too early: the file was cut short, unless another line follows.
    fn incomplete(&mut self, number: u64, problem: String) -> BackupError {
        match self.lines.next_line() {
            Ok(None) => BackupError::CutShort { number },
            _ => BackupError::Damaged { number, problem },
        }
    }

    fn verify(&mut self, count: u64, checksum: &str) -> Result<(), BackupError> {
        let found = hex(self.checksum.digest128());
        let problem = if count != self.count {
            format!("there are {} lines before it, not {count}", self.count)
        } else if checksum != found {
            format!("a line before it has changed: their checksum is {found}, not {checksum}")
        } else if self.lines.next_line()?.is_some() {
            "something follows the end of the backup".to_owned()
        } else {
            return Ok(());
        };
        Err(BackupError::Damaged { number: self.number, problem })
    }
}

fn add_line(checksum: &mut Xxh3, text: &str) {
    checksum.update(text.as_bytes());
    checksum.update(b"\n");
}

fn parse_header(text: &str) -> Result<Header, BackupError> {
    let value: Value = serde_json::from_str(text).map_err(|_| BackupError::NoBackup)?;
    match value["evenkeelBackup"].as_u64().and_then(|format| u32::try_from(format).ok()) {
        Some(FORMAT | super::FORMAT_WITH_RULES) => {}
        Some(found) => return Err(BackupError::OtherFormat { found }),
        None => return Err(BackupError::NoBackup),
    }
    let damaged = |problem: String| BackupError::Damaged { number: 1, problem };
    let header: Header = serde_json::from_value(value).map_err(|error| damaged(error.to_string()))?;
    if header.partitions == 0 { Err(damaged("partitions is 0".to_owned())) } else { Ok(header) }
}
