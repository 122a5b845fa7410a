//! JSON Lines: one object per line, with the key in one of its fields.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, Read};

use bytes::Bytes;
use serde_json::value::RawValue;

/// A longer line cannot be a record of any cluster, whose values have at most 32 MiB, and must not fill the
/// memory.
const LINE_BYTES_MAX: u64 = 33 << 20;
/// Most field names that an error lists.
const FIELDS_SHOWN_MAX: usize = 12;

/// For keys with several lines, the one that counts: the key's hash mapped to the line's number. The hash has
/// 128 bits, so that no two keys collide.
pub type LastLines = HashMap<u128, u64>;

/// A record to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// Counted from 1.
    pub number: u64,
    pub key: Bytes,
    /// In an import, the whole line without surrounding white space.
    pub value: Bytes,
}

/// Why a line is not a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error("line {number}: not JSON: {detail}")]
    NotJson { number: u64, detail: String },
    #[error("line {number}: not a JSON object")]
    NotAnObject { number: u64 },
    #[error("line {number}: no field {field:?}; it has {fields}")]
    NoKey { number: u64, field: String, fields: String },
    #[error("line {number}: field {field:?} is {found}; a key is a non-empty string or a number")]
    BadKey { number: u64, field: String, found: String },
    #[error("line {number}: longer than {bytes_max} bytes")]
    TooLong { number: u64, bytes_max: u64 },
    #[error("line {number}: cannot be read: {detail}")]
    Unreadable { number: u64, detail: String },
}

/// Reads lines as they are, one by one, none longer than `bytes_max`.
#[derive(Debug)]
pub struct Lines<R> {
    input: R,
    bytes_max: u64,
    number: u64,
    buffer: Vec<u8>,
    /// Whether the rest of an overlong line is still to be skipped. That may block indefinitely.
    is_cut: bool,
    broken: bool,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input, bytes_max, number: 0, buffer: Vec::new(), is_cut: false, broken: false }
    }

    /// The next line with its number, counted from 1, and with its line end, which only the last line may be
    /// missing. Also `None` after a line that cannot be read, since later ones cannot be read either.
    pub fn next_line(&mut self) -> Option<Result<(u64, &[u8]), LineError>> {
        if self.broken {
            return None;
        }
        self.number += 1;
        self.buffer.clear();
        let skipped = if self.is_cut { self.input.skip_until(b'\n') } else { Ok(0) };
        let mut input = self.input.by_ref().take(self.bytes_max);
        let read = skipped.and_then(|_| input.read_until(b'\n', &mut self.buffer));
        self.is_cut = self.buffer.len() as u64 == self.bytes_max && !self.buffer.ends_with(b"\n");
        match read {
            Err(error) => {
                self.broken = true;
                Some(Err(LineError::Unreadable { number: self.number, detail: error.to_string() }))
            }
            Ok(_) if self.is_cut => {
                Some(Err(LineError::TooLong { number: self.number, bytes_max: self.bytes_max }))
            }
            Ok(0) => None,
            Ok(_) => Some(Ok((self.number, &self.buffer))),
        }
    }
}

/// Reads records line by line. Empty lines are skipped.
#[derive(Debug)]
pub struct JsonLines<R> {
    lines: Lines<R>,
    key_field: String,
}

impl<R: BufRead> JsonLines<R> {
    pub fn new(input: R, key_field: &str) -> Self {
        Self { lines: Lines::new(input, LINE_BYTES_MAX), key_field: key_field.to_owned() }
    }
}

impl<R: BufRead> Iterator for JsonLines<R> {
    type Item = Result<Line, LineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.lines.next_line()? {
                Ok((_, text)) if text.trim_ascii().is_empty() => {}
                Ok((number, text)) => return Some(parse(number, text.trim_ascii(), &self.key_field)),
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// What is wrong with a line that was parsed by itself. The reader knows its real number.
pub fn in_line(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column ", " at column ")
}

fn parse(number: u64, text: &[u8], field: &str) -> Result<Line, LineError> {
    let not_json = |error: serde_json::Error| LineError::NotJson { number, detail: in_line(&error) };
    let object: BTreeMap<String, &RawValue> = match serde_json::from_slice(text) {
        Ok(object) => object,
        Err(error) if error.is_data() => return Err(LineError::NotAnObject { number }),
        Err(error) => return Err(not_json(error)),
    };
    let bad_key =
        |found: &str| LineError::BadKey { number, field: field.to_owned(), found: found.to_owned() };
    let Some(key) = object.get(field).map(|value| value.get()) else {
        let fields: Vec<&str> = object.keys().map(String::as_str).take(FIELDS_SHOWN_MAX).collect();
        let fields = if fields.is_empty() { "none".to_owned() } else { fields.join(", ") };
        return Err(LineError::NoKey { number, field: field.to_owned(), fields });
    };
    let key = match key.as_bytes() {
        b"\"\"" => return Err(bad_key("empty")),
        [b'"', ..] => serde_json::from_str(key).map_err(not_json)?,
        b"null" => return Err(bad_key("null")),
        b"true" | b"false" => return Err(bad_key("true or false")),
        [b'[', ..] => return Err(bad_key("a list")),
        [b'{', ..] => return Err(bad_key("an object")),
        // A number is kept as written, since parsing would round large ones.
        _ => key.to_owned(),
    };
    Ok(Line { number, key: key.into(), value: Bytes::copy_from_slice(text) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<Result<Line, String>> {
        JsonLines::new(text.as_bytes(), "id").map(|line| line.map_err(|error| error.to_string())).collect()
    }

    fn line(number: u64, key: &str, value: &str) -> Result<Line, String> {
        Ok(Line { number, key: Bytes::from(key.to_owned()), value: Bytes::from(value.to_owned()) })
    }

    #[test]
    fn strings_and_numbers_are_keys() {
        let text = "{\"id\":\"a\",\"n\":1}\r\n\n  {\"id\":7}  \n{\"id\":-1.5}\n{\"id\":\"\\u0041\"}\n\
                    {\"id\": 20000000000000000001 }\n{\"id\":20000000000000000002}";
        assert_eq!(
            read(text),
            [
                line(1, "a", "{\"id\":\"a\",\"n\":1}"),
                line(3, "7", "{\"id\":7}"),
                line(4, "-1.5", "{\"id\":-1.5}"),
                line(5, "A", "{\"id\":\"\\u0041\"}"),
                line(6, "20000000000000000001", "{\"id\": 20000000000000000001 }"),
                line(7, "20000000000000000002", "{\"id\":20000000000000000002}"),
            ]
        );
    }

    #[test]
    fn overlong_lines_are_skipped() {
        let mut lines = Lines::new(&b"123456789\nabc\n123"[..], 4);
        assert_eq!(lines.next_line(), Some(Err(LineError::TooLong { number: 1, bytes_max: 4 })));
        assert_eq!(lines.next_line(), Some(Ok((2, &b"abc\n"[..]))));
        assert_eq!(lines.next_line(), Some(Ok((3, &b"123"[..]))));
        assert_eq!(lines.next_line(), None);
    }

    #[test]
    fn overlong_line_is_reported_before_its_end() {
        struct NotYetWritten;
        impl Read for NotYetWritten {
            fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
                panic!("the rest of the line was waited for")
            }
        }
        let input = std::io::BufReader::new(b"12345".as_slice().chain(NotYetWritten));
        let too_long = LineError::TooLong { number: 1, bytes_max: 4 };
        assert_eq!(Lines::new(input, 4).next_line(), Some(Err(too_long)));
    }

    #[test]
    fn bad_lines_are_reported_and_reading_continues() {
        let errors = [
            ("{", "line 1: not JSON: EOF while parsing an object at column 1"),
            ("[1]", "line 1: not a JSON object"),
            ("{\"name\":1,\"x\":2}", "line 1: no field \"id\"; it has name, x"),
            ("{\"id\":null}", "line 1: field \"id\" is null; a key is a non-empty string or a number"),
            ("{\"id\":\"\"}", "line 1: field \"id\" is empty; a key is a non-empty string or a number"),
        ];
        for (bad, expected) in errors {
            let text = format!("{bad}\n{{\"id\":1}}\n");
            assert_eq!(read(&text), [Err(expected.to_owned()), line(2, "1", "{\"id\":1}")], "{bad}");
        }
    }
}
