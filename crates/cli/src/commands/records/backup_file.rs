//! The format of backups: JSON Lines, checked as a whole before any of it is used.
//!
//! ```text
//! {"evenkeelBackup":1,"begunAt":"2026-12-21T02:00:00Z","brokers":["10.0.0.1:26501"],"partitions":12}
//! {"key":"a","value":"1"}                             a record, as it was listed
//! {"keyBase64":"/w==","value":""}                     bytes that are not text
//! {"event":"put","key":"a","value":"2"}               it was written after it was listed,
//! {"event":"delete","key":"a"}                        and deleted
//! {"event":"anew","partitionId":3}                    no earlier line of partition 3 counts
//! {"checksum":"…","event":"end","lines":6}            of the lines before, by 128-bit XXH3
//! ```
//!
//! The checksum covers each line with one LF, so it survives other line ends and added blank lines.
//!
//! Only the last line of a key counts. Only keys that changed after they were listed have several lines,
//! unless a partition was started over. A reader remembers those keys and no others, so its memory does not
//! grow with the number of records.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_admin::import::item::{Item, Place, json_problem};
use evenkeel_admin::output::records::insert_bytes;
use evenkeel_input::{Error as InputError, Lines};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Record;
use evenkeel_protocol::v1::watch_event::Kind;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// Format of this version's backups. Another number means that older versions would misread them.
const FORMAT: u32 = 1;
/// The largest value has 32 MiB, and each of its bytes may take six as JSON.
const LINE_BYTES_MAX: u64 = 256 << 20;

/// The first line: where the records are from.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    evenkeel_backup: u32,
    /// RFC 3339.
    pub begun_at: String,
    /// `host:port` of each broker of the cluster.
    pub brokers: Vec<String>,
    pub partitions: u32,
}

impl Header {
    pub fn new(begun_at: String, brokers: Vec<String>, partitions: u32) -> Self {
        Self { evenkeel_backup: FORMAT, begun_at, brokers, partitions }
    }
}

/// Why a file cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(
        "line 1: not how a backup begins; `evenkeel backup` writes backups, `evenkeel import` takes other JSON and CSV"
    )]
    NoBackup,
    #[error(
        "line 1: a backup of format {found}, and this version reads format {FORMAT}; use the `evenkeel restore` that belongs to it"
    )]
    OtherFormat { found: u32 },
    #[error(
        "line {number}: the file ends here, but the backup does not: it was cut short; take another one to `evenkeel restore`"
    )]
    CutShort { number: u64 },
    #[error("line {number}: {problem}: the file is damaged; take another one to `evenkeel restore`")]
    Damaged { number: u64, problem: String },
    #[error(transparent)]
    Unreadable(#[from] InputError),
}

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
        insert_bytes(&mut fields, "value", &record.value);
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
            insert_bytes(&mut fields, "value", &record.value);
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

fn hex(checksum: u128) -> String {
    format!("{checksum:032x}")
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Event {
    Put,
    Delete,
    Anew,
    End,
}

/// The fields that any line but the first may have.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Fields {
    event: Option<Event>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    partition_id: Option<u32>,
    lines: Option<u64>,
    checksum: Option<String>,
}

/// What a line other than the first means.
enum Entry {
    Record { key: Bytes, value: Bytes, is_change: bool },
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
            None => Ok(Self::Record { key: key()?, value: value()?, is_change: false }),
            Some(Event::Put) => Ok(Self::Record { key: key()?, value: value()?, is_change: true }),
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
struct Entries<R> {
    lines: Lines<R>,
    checksum: Xxh3,
    /// How many lines the checksum covers.
    count: u64,
    /// The number of the last line that was read. Blank lines make it differ from `count`.
    number: u64,
}

impl<R: BufRead> Entries<R> {
    fn begin(input: R) -> Result<(Header, Self), BackupError> {
        let (mut lines, mut checksum) = (Lines::new(input, LINE_BYTES_MAX), Xxh3::new());
        let line = lines.next_line()?.ok_or(BackupError::NoBackup)?;
        let (header, number) = (parse_header(line.text)?, line.number);
        add_line(&mut checksum, line.text);
        Ok((header, Self { lines, checksum, count: 1, number }))
    }

    /// The next entry with its line's number. `None` once the last line has confirmed all others.
    fn next_entry(&mut self) -> Result<Option<(u64, Entry)>, BackupError> {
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

/// A verified backup, and which of its lines are current.
#[derive(Debug)]
pub struct Checked {
    pub header: Header,
    /// How many lines there are, without the first and the last.
    pub lines: u64,
    /// The last lines of keys that changed after they were listed, by a hash that is too long to collide.
    last: HashMap<u128, u64>,
    /// For each partition that was started over, the line before which nothing counts.
    restarts: HashMap<u32, u64>,
}

impl Checked {
    /// Reads a backup to its end, and calls `on_line` for each line.
    ///
    /// # Errors
    /// If anything in it is not as it was written.
    pub fn read(input: impl BufRead, mut on_line: impl FnMut()) -> Result<Self, BackupError> {
        let (header, mut entries) = Entries::begin(input)?;
        let mut checked = Self { header, lines: 0, last: HashMap::new(), restarts: HashMap::new() };
        while let Some((number, entry)) = entries.next_entry()? {
            match entry {
                Entry::Record { key, is_change: false, .. } => {
                    // Listed again, since its partition was started over.
                    if let Some(last) = checked.last.get_mut(&xxh3_128(&key)) {
                        *last = number;
                    }
                }
                Entry::Record { key, .. } | Entry::Deleted { key } => {
                    checked.last.insert(xxh3_128(&key), number);
                }
                Entry::Anew { partition } => {
                    checked.restarts.insert(partition, number);
                }
                Entry::End { .. } => {}
            }
            checked.lines += 1;
            on_line();
        }
        Ok(checked)
    }

    /// The records as they were at the moment of the backup, up to the first error. Reads the same input once
    /// more, which may have changed since, and calls `on_other` for each line that does not count.
    pub fn records(
        self,
        input: impl BufRead,
        mut on_other: impl FnMut(),
    ) -> impl Iterator<Item = Result<Item, BackupError>> {
        // A beginning that was valid in the first pass has been cut off.
        let mut state =
            Some(Entries::begin(input).map(|(_, entries)| entries).map_err(|error| match error {
                BackupError::NoBackup => BackupError::CutShort { number: 1 },
                other => other,
            }));
        std::iter::from_fn(move || {
            loop {
                let next = match state.as_mut()? {
                    Ok(entries) => entries.next_entry(),
                    Err(_) => return state.take()?.err().map(Err),
                };
                match next {
                    Ok(Some((number, Entry::Record { key, value, .. }))) if self.counts(number, &key) => {
                        return Some(Ok(Item { place: Place::line(number), key, value }));
                    }
                    Ok(Some(_)) => on_other(),
                    Ok(None) => state = None,
                    Err(error) => state = Some(Err(error)),
                }
            }
        })
    }

    fn counts(&self, number: u64, key: &[u8]) -> bool {
        let is_last = || self.last.get(&xxh3_128(key)).is_none_or(|last| *last == number);
        let began = || self.restarts.get(&partition_of(key, self.header.partitions).0);
        (self.last.is_empty() || is_last())
            && (self.restarts.is_empty() || began().is_none_or(|at| number > *at))
    }
}

fn parse_header(text: &str) -> Result<Header, BackupError> {
    let value: Value = serde_json::from_str(text).map_err(|_| BackupError::NoBackup)?;
    match value["evenkeelBackup"].as_u64().and_then(|format| u32::try_from(format).ok()) {
        Some(FORMAT) => {}
        Some(found) => return Err(BackupError::OtherFormat { found }),
        None => return Err(BackupError::NoBackup),
    }
    let damaged = |problem: String| BackupError::Damaged { number: 1, problem };
    let header: Header = serde_json::from_value(value).map_err(|error| damaged(error.to_string()))?;
    if header.partitions == 0 { Err(damaged("partitions is 0".to_owned())) } else { Ok(header) }
}

#[cfg(test)]
mod tests {
    use evenkeel_input::Stream;
    use rand::prelude::*;

    use super::*;

    fn header() -> Header {
        Header::new("2026-12-21T02:00:00Z".into(), vec!["a:1".into()], 1)
    }

    fn record(key: &[u8], value: &[u8]) -> Record {
        Record { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), ..Record::default() }
    }

    fn written(fill: impl FnOnce(&mut BackupWriter<&mut Vec<u8>>)) -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = BackupWriter::begin(&mut file, &header()).unwrap();
        fill(&mut writer);
        writer.end().unwrap();
        file
    }

    fn read(file: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let checked = Checked::read(file, || {}).unwrap();
        let lines = checked.records(file, || {});
        lines.map(|line| line.map(|line| (line.key.into(), line.value.into())).unwrap()).collect()
    }

    fn problem(file: &[u8]) -> String {
        Checked::read(file, || {}).unwrap_err().to_string()
    }

    #[test]
    fn arbitrary_bytes_round_trip() {
        let every: Vec<u8> = (0..=255).collect();
        let text = "ü\u{0}\n\"\\\u{2028}\u{7f}".as_bytes();
        let records = [(&b"\n"[..], &b""[..]), (&every, text), (text, &every), (b"\xff", b"\x80")];
        let file = written(|backup| {
            records.iter().for_each(|(key, value)| backup.record(&record(key, value)).unwrap());
        });
        let expected: Vec<_> = records.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        assert_eq!(read(&file), expected);
    }

    #[test]
    fn last_line_of_a_key_wins() {
        let file = written(|backup| {
            for key in [b"a", b"b", b"c", b"d"] {
                backup.record(&record(key, b"listed")).unwrap();
            }
            backup.change(Kind::Put, &record(b"a", b"1")).unwrap();
            backup.change(Kind::Delete, &record(b"b", b"")).unwrap();
            backup.change(Kind::Delete, &record(b"c", b"")).unwrap();
            backup.change(Kind::Put, &record(b"c", b"again")).unwrap();
        });
        let expected = [(b"d", &b"listed"[..]), (b"a", b"1"), (b"c", b"again")];
        assert_eq!(read(&file), expected.map(|(key, value)| (key.to_vec(), value.to_vec())));
    }

    #[test]
    fn restarted_partition_discards_earlier_lines() {
        let file = written(|backup| {
            for key in [b"a", b"b", b"c"] {
                backup.record(&record(key, b"old")).unwrap();
            }
            backup.change(Kind::Put, &record(b"a", b"older than what is listed next")).unwrap();
            backup.change(Kind::Put, &record(b"b", b"deleted in the gap")).unwrap();
            backup.restart_partition(1).unwrap();
            backup.record(&record(b"a", b"new")).unwrap();
        });
        assert_eq!(read(&file), [(b"a".to_vec(), b"new".to_vec())]);
    }

    #[test]
    fn truncated_file_is_rejected() {
        let file = written(|backup| {
            for key in [b"a", b"b"] {
                backup.record(&record(key, "ü".as_bytes())).unwrap();
            }
        });
        // The last byte is the final newline, which may be missing.
        for length in 0..file.len() - 1 {
            let problem = problem(&file[..length]);
            let number = file[..length].iter().filter(|byte| **byte == b'\n').count() + 1;
            let cut_short = format!("line {number}: the file ends here");
            let before = format!("line {}: the file ends here", number - 1);
            let is_named = problem.starts_with(&cut_short) || problem.starts_with(&before);
            assert!(is_named || problem.starts_with("line 1: not how a backup"), "{length} bytes: {problem}");
        }
    }

    #[test]
    fn truncation_after_the_check_is_detected() {
        let file = written(|backup| {
            for key in [b"a", b"b"] {
                backup.record(&record(key, "ü".as_bytes())).unwrap();
            }
        });
        // The last byte is the final newline, which may be missing.
        for length in 0..file.len() - 1 {
            let checked = Checked::read(&file[..], || {}).unwrap();
            let problem = checked.records(&file[..length], || {}).find_map(Result::err);
            assert!(matches!(problem, Some(BackupError::CutShort { .. })), "{length} bytes: {problem:?}");
        }
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        let file = written(|backup| backup.record(&record(b"a", b"1")).unwrap());
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert!(problem(&damaged).starts_with("line "), "byte {at}");
        }
        let twice = [&file[..], &file].concat();
        assert!(problem(&twice).contains("line 3: something follows the end"), "{}", problem(&twice));
    }

    #[test]
    fn other_formats_are_named() {
        assert!(problem(b"{\"id\":1}\n").contains("`evenkeel import`"));
        assert!(problem(b"{\"evenkeelBackup\":2,\"new\":true}\n").contains("a backup of format 2"));
    }

    #[test]
    fn a_resaved_backup_gives_the_same_records_and_still_shows_a_lost_line() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let text = |random: &mut StdRng| -> String {
                (0..4).filter_map(|_| ['a', ' ', '\r', '\n', 'ü', '\u{feff}', '😀'].choose(random)).collect()
            };
            let file = written(|backup| {
                for _ in 0..5 {
                    backup
                        .record(&record(text(&mut random).as_bytes(), text(&mut random).as_bytes()))
                        .unwrap();
                    backup.change(Kind::Put, &record(b"k", text(&mut random).as_bytes())).unwrap();
                }
            });
            let mut lines: Vec<&str> = str::from_utf8(&file).unwrap().lines().collect();
            let same = resaved(&lines, &mut random);
            let stream = |bytes: &[u8]| Stream::new(io::Cursor::new(bytes.to_vec())).unwrap();
            let records = Checked::read(stream(&same), || {}).unwrap().records(stream(&same), || {});
            let records = records.map(|item| item.map(|item| (item.key.into(), item.value.into())).unwrap());
            assert_eq!(records.collect::<Vec<(Vec<u8>, Vec<u8>)>>(), read(&file), "seed {seed}");
            lines.remove(random.random_range(0..lines.len()));
            assert!(Checked::read(stream(&resaved(&lines, &mut random)), || {}).is_err(), "seed {seed}");
        }
    }

    /// The lines with random line ends, blank lines, encoding and compression.
    fn resaved(lines: &[&str], random: &mut StdRng) -> Vec<u8> {
        let mut text = if random.random() { "\u{feff}".to_owned() } else { String::new() };
        for line in lines {
            text.extend([*line, *["\n", "\r\n", "\n\n", " \r\n\t\r\n"].choose(random).unwrap()]);
        }
        let text = if random.random() { text.trim_end() } else { &text };
        let bytes: Vec<u8> = if random.random() {
            text.encode_utf16().flat_map(u16::to_le_bytes).collect()
        } else {
            text.into()
        };
        if random.random() { zstd::encode_all(&bytes[..], 1).unwrap() } else { bytes }
    }
}
