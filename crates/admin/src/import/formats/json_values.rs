//! Splits JSON into records, holding one at a time: lines, concatenated or pretty-printed objects, the
//! elements of arrays, and the members of a map.
//!
//! Counting brackets finds the end of a record, and serde_json validates it. A syntax error within one line
//! spoils only that line. In an array or a record of several lines it ends the input, because the next object
//! might be a fragment of the broken one.

use std::io::BufRead;

use serde::de::IgnoredAny;

use super::cursor::{Cursor, RECORD_BYTES_MAX, TOO_LONG, is_line_end};
use super::doubts::AS_WRITTEN;
use super::selection::{Format, Selection};
use crate::import::item::{Place, ReadError, Scope, json_problem};

/// Files that were joined with `cat` have byte order marks between their records.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The members of a response of etcd, other than its records.
const ETCD_MEMBERS: [&[u8]; 3] = [b"\"header\"", b"\"more\"", b"\"count\""];
const NOT_ETCD: &str = "not the output of `etcdctl get -w json`";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Within {
    File,
    Wrapper,
    Array,
    Map,
}

pub struct JsonValues<R> {
    cursor: Cursor<R>,
    /// The member of each top-level object that holds the records, in quotes.
    member: Option<String>,
    has_member: bool,
    is_etcd: bool,
    is_map: bool,
    as_written: bool,
    within: Within,
    /// The current value, where it begins, and how many characters precede it on its line.
    text: Vec<u8>,
    place: Place,
    column: u64,
    is_multiline: bool,
    /// Whether the rest of a bad line is still to be skipped. That waits, since the line may never end.
    skips_line: bool,
}

impl<R: BufRead> JsonValues<R> {
    pub fn new(input: R, selection: &Selection) -> Self {
        let is_etcd = selection.format == Some(Format::Etcd);
        let member = selection.records.as_deref().or(is_etcd.then_some("kvs"));
        Self {
            cursor: Cursor::new(input),
            member: member.map(|name| serde_json::json!(name).to_string()),
            has_member: false,
            is_etcd,
            is_map: selection.format == Some(Format::Map),
            as_written: selection.as_written,
            within: Within::File,
            text: Vec::new(),
            place: Place::line(0),
            column: 0,
            is_multiline: false,
            skips_line: false,
        }
    }

    /// The next valid JSON object. One that is on a single line is returned as written, others without their
    /// white space.
    pub fn next_object(&mut self) -> Result<Option<(Place, &str)>, ReadError> {
        if !self.find_record()? {
            return Ok(None);
        }
        self.begin_record();
        self.read_value()?;
        if self.is_line() && self.cursor.line == self.place.line {
            self.read_trailing_text()?;
        }
        self.validate()?;
        if self.text.first() != Some(&b'{') {
            return Err(ReadError::at(Scope::Record, self.place, "not a JSON object"));
        }
        self.compact_text().map(Some)
    }

    /// The next member of a map: its name, and its value as [`Self::next_object`] would return it.
    pub fn next_member(&mut self) -> Result<Option<(Place, String, &str)>, ReadError> {
        if !self.find_record()? {
            return Ok(None);
        }
        self.begin_record();
        self.read_value()?;
        self.validate()?;
        let name = serde_json::from_str(self.compact_text()?.1);
        let name: String = name.map_err(|_| self.ends_here("not JSON: a key must be a string"))?;
        self.cursor.consume_while(|byte| byte.is_ascii_whitespace())?;
        if !self.cursor.consume(b":")? {
            return Err(self.ends_here("not JSON: expected `:`"));
        }
        self.cursor.consume_while(|byte| byte.is_ascii_whitespace())?;
        self.column = self.cursor.column;
        self.read_value()?;
        self.validate()?;
        let (place, value) = self.compact_text()?;
        Ok(Some((place, name, value.trim_end())))
    }

    /// The current value as text, without its white space if it spans lines.
    fn compact_text(&mut self) -> Result<(Place, &str), ReadError> {
        // Before the white space goes, so that an error has the right line.
        if let Err(error) = evenkeel_input::utf8(&self.text, self.place.line) {
            return Err(self.in_input(error).into());
        }
        if self.is_multiline {
            let mut nesting = Nesting::default();
            self.text.retain(|byte| {
                nesting.feed(*byte);
                nesting.in_string || !byte.is_ascii_whitespace()
            });
        }
        Ok((self.place, evenkeel_input::utf8(&self.text, self.place.line)?))
    }

    /// Moves to the first byte of the next record, into and out of arrays. Returns false at the end.
    fn find_record(&mut self) -> Result<bool, ReadError> {
        if std::mem::take(&mut self.skips_line) {
            self.cursor.consume_while(|byte| !is_line_end(byte))?;
        }
        loop {
            let next = self.cursor.consume_while(|byte| byte.is_ascii_whitespace() || byte == b',')?;
            let (byte, within) = match (self.within, next) {
                (Within::File, None) => return Ok(false),
                (_, None) => return Err(self.ends_here("the input ends inside its JSON: it was cut short")),
                (Within::File, Some(0xEF)) => {
                    if self.cursor.consume(BYTE_ORDER_MARK)? {
                        continue;
                    }
                    self.begin_record();
                    return Err(self.broken(self.place.line, "not JSON"));
                }
                (Within::File, Some(b'{')) if self.is_map => (b'{', Within::Map),
                (Within::File, Some(_)) if self.is_map => {
                    return Err(self.ends_here("not a JSON object, as --format map needs"));
                }
                (Within::Map, Some(b'}')) => (b'}', Within::File),
                (Within::File, Some(b'{')) if self.member.is_some() => (b'{', Within::Wrapper),
                (Within::File, Some(_)) if self.member.is_some() => return Err(self.no_wrapper()),
                (Within::File, Some(b'[')) => {
                    self.enter_array()?;
                    continue;
                }
                (Within::Wrapper, Some(b'}')) => {
                    if !std::mem::take(&mut self.has_member) && !self.is_etcd {
                        return Err(self.no_wrapper());
                    }
                    (b'}', Within::File)
                }
                (Within::Wrapper, Some(_)) => {
                    self.enter_member()?;
                    continue;
                }
                (Within::Array, Some(b']')) if self.member.is_some() => (b']', Within::Wrapper),
                (Within::Array, Some(b']')) => (b']', Within::File),
                (Within::File | Within::Array | Within::Map, Some(_)) => return Ok(true),
            };
            self.cursor.consume(&[byte])?;
            self.within = within;
        }
    }

    /// Only an array of objects is entered. A line such as `[INFO] started` is just a bad line.
    fn enter_array(&mut self) -> Result<(), ReadError> {
        let line = self.cursor.line;
        self.cursor.consume(b"[")?;
        if let Some(b'{' | b']') = self.cursor.consume_while(|byte| byte.is_ascii_whitespace())? {
            self.within = Within::Array;
            return Ok(());
        }
        self.skips_line = self.cursor.line == line;
        Err(ReadError::at(Scope::Record, Place::line(line), "not a JSON object"))
    }

    /// Enters the records, or skips another member.
    fn enter_member(&mut self) -> Result<(), ReadError> {
        self.read_value()?;
        self.cursor.consume_while(|byte| byte.is_ascii_whitespace() || byte == b':')?;
        if self.member.as_ref().is_some_and(|name| name.as_bytes() == self.text)
            && self.cursor.consume(b"[")?
        {
            self.has_member = true;
            self.within = Within::Array;
            Ok(())
        } else if !self.is_etcd || ETCD_MEMBERS.contains(&self.text.as_slice()) {
            let is_more = self.is_etcd && self.text == b"\"more\"";
            self.read_value()?;
            if is_more && self.text.starts_with(b"true") && !self.as_written {
                let problem =
                    "the export is incomplete, since it says \"more\": true; export again without --limit";
                return Err(self.ends_here(&format!("{problem}, or, {AS_WRITTEN}")));
            }
            Ok(())
        } else {
            Err(self.ends_here(NOT_ETCD))
        }
    }

    fn no_wrapper(&self) -> ReadError {
        match &self.member {
            Some(name) if !self.is_etcd => {
                self.ends_here(&format!("not an object with an array {name}; correct --records"))
            }
            _ => self.ends_here(NOT_ETCD),
        }
    }

    /// Whether the records are those of a response of etcd.
    pub fn is_etcd(&self) -> bool {
        self.is_etcd
    }

    /// Whether the current object is in no array, and nothing follows it.
    pub fn is_alone(&mut self) -> Result<bool, ReadError> {
        Ok(self.within == Within::File
            && self.cursor.consume_while(|byte| byte.is_ascii_whitespace())?.is_none())
    }

    fn begin_record(&mut self) {
        let line = self.cursor.line;
        self.place = Place { line, nth: if line == self.place.line { self.place.nth + 1 } else { 1 } };
        self.column = self.cursor.column;
        self.is_multiline = false;
    }

    /// Reads the value at the cursor into `text`, as far as it goes. It may be incomplete or invalid.
    fn read_value(&mut self) -> Result<(), ReadError> {
        self.text.clear();
        let mut nesting = Nesting::default();
        loop {
            let next = self.read_while(|byte| !is_line_end(byte) && nesting.feed(byte))?;
            if next.is_none() || nesting.in_string || nesting.depth == 0 {
                return Ok(());
            }
            let line_length = self.text.len();
            let next = self.read_while(|byte| byte.is_ascii_whitespace())?;
            // Tells a pretty-printed object from a truncated line that is followed by the next record.
            let continues =
                next.is_some_and(|byte| b"\"}],".contains(&byte) || self.cursor.column > self.column);
            if self.is_line() && !continues {
                self.text.truncate(line_length);
                return Ok(());
            }
            self.is_multiline = true;
        }
    }

    /// Only another object may follow on a record's line. Anything else is added to `text`, which then fails
    /// to validate: the record may have ended early by mistake.
    fn read_trailing_text(&mut self) -> Result<(), ReadError> {
        let length = self.text.len();
        let next = self.read_while(|byte| matches!(byte, b' ' | b'\t' | b','))?;
        if next.is_none_or(|byte| is_line_end(byte) || (byte == b'{' && self.text.starts_with(b"{"))) {
            self.text.truncate(length);
        } else {
            self.read_while(|byte| !is_line_end(byte))?;
        }
        Ok(())
    }

    /// Appends bytes to `text` while `accept` returns true. Returns the first other byte.
    fn read_while(&mut self, mut accept: impl FnMut(u8) -> bool) -> Result<Option<u8>, ReadError> {
        let text = &mut self.text;
        let next = self.cursor.consume_while(|byte| {
            let is_accepted = text.len() <= RECORD_BYTES_MAX && accept(byte);
            if is_accepted {
                text.push(byte);
            }
            is_accepted
        })?;
        if self.text.len() > RECORD_BYTES_MAX {
            return Err(self.broken(self.place.line.max(1), TOO_LONG));
        }
        Ok(next)
    }

    fn validate(&mut self) -> Result<(), ReadError> {
        let Err(error) = serde_json::from_slice::<IgnoredAny>(&self.text) else { return Ok(()) };
        let lines_before = (error.line() as u64).saturating_sub(1);
        let column = error.column() as u64 + if lines_before == 0 { self.column } else { 0 };
        let problem = format!("not JSON: {} at column {column}", json_problem(&error));
        Err(self.broken(self.place.line + lines_before, &problem))
    }

    /// Whether the current value is confined to one line, so that the next line is a safe place to continue.
    fn is_line(&self) -> bool {
        self.within == Within::File && !self.is_multiline
    }

    /// The error for a value whose end is unknown.
    fn broken(&mut self, line: u64, problem: &str) -> ReadError {
        if !self.is_line() {
            return ReadError::at(Scope::Input, Place::line(line), problem);
        }
        self.skips_line = self.cursor.line == self.place.line;
        let is_followed = self.skips_line && self.cursor.consume_while(|_| false) == Ok(Some(b'{'));
        if self.place.nth == 1 && !is_followed {
            return ReadError::at(Scope::Record, self.place, problem);
        }
        ReadError::at(
            Scope::GoodData,
            self.place,
            format_args!("{problem}, which spoils the rest of the line"),
        )
    }

    fn ends_here(&self, problem: &str) -> ReadError {
        ReadError::at(Scope::Input, Place::line(self.cursor.line), problem)
    }

    /// Turns a column of `text` into a column of the input.
    fn in_input(&self, mut error: evenkeel_input::Error) -> evenkeel_input::Error {
        if let evenkeel_input::Error::NotUtf8 { line, column, .. } = &mut error
            && *line == self.place.line
        {
            *column += self.column;
        }
        error
    }
}

/// Follows the brackets and strings of one value.
#[derive(Default)]
struct Nesting {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    has_begun: bool,
    is_closed: bool,
}

impl Nesting {
    /// Returns whether `byte` belongs to the value. The first byte always does.
    fn feed(&mut self, byte: u8) -> bool {
        if self.in_string {
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            self.is_closed = !self.in_string && self.depth == 0;
            return true;
        }
        let ends_scalar = self.has_begun && self.depth == 0 && matches!(byte, b',' | b']' | b'}' | b' ');
        if self.is_closed || ends_scalar {
            return false;
        }
        self.has_begun = true;
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                self.is_closed = self.depth == 0;
            }
            _ => {}
        }
        true
    }
}
