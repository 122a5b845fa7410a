//! Reads bytes, and knows the line and column.

use std::io::{self, BufRead};

use crate::import::item::{ReadError, Scope};

/// A longer record fits no cluster, whose values have at most 32 MiB, and must not fill the memory.
pub const RECORD_BYTES_MAX: usize = 33 << 20;
/// The end of the message about such a record.
pub const TOO_LONG: &str = "longer than the limit of 33 MiB";

/// Lines end with LF, CRLF or CR.
pub fn is_line_end(byte: u8) -> bool {
    byte == b'\n' || byte == b'\r'
}

pub struct Cursor<R> {
    input: R,
    /// The line of the next byte, counted from 1.
    pub line: u64,
    /// How many characters of that line are consumed.
    pub column: u64,
    follows_cr: bool,
    /// A terminal reports its end only once, and then waits for more.
    has_ended: bool,
}

impl<R: BufRead> Cursor<R> {
    pub fn new(input: R) -> Self {
        Self { input, line: 1, column: 0, follows_cr: false, has_ended: false }
    }

    /// Consumes bytes while `accept` returns true. Returns the first other byte, or `None` at the end.
    pub fn consume_while(&mut self, mut accept: impl FnMut(u8) -> bool) -> Result<Option<u8>, ReadError> {
        while !self.has_ended {
            let line = self.line;
            let buffer = self.input.fill_buf().map_err(|error| unreadable(line, error))?;
            self.has_ended = buffer.is_empty();
            let mut length = 0;
            while length < buffer.len() && accept(buffer[length]) {
                let byte = buffer[length];
                if is_line_end(byte) {
                    self.line += u64::from(byte == b'\r' || !self.follows_cr);
                    self.column = 0;
                } else if byte & 0xC0 != 0x80 {
                    self.column += 1;
                }
                self.follows_cr = byte == b'\r';
                length += 1;
            }
            let next = buffer.get(length).copied();
            self.input.consume(length);
            if next.is_some() {
                return Ok(next);
            }
        }
        Ok(None)
    }

    /// Consumes as much of `expected` as comes next. Returns whether that was all of it.
    pub fn consume(&mut self, mut expected: &[u8]) -> Result<bool, ReadError> {
        self.consume_while(|byte| expected.first() == Some(&byte) && expected.split_off_first().is_some())?;
        Ok(expected.is_empty())
    }
}

fn unreadable(line: u64, error: io::Error) -> ReadError {
    match evenkeel_input::Error::from(error) {
        evenkeel_input::Error::Io(error) => {
            ReadError::new(Scope::Input, format_args!("line {line}: cannot be read: {error}"))
        }
        other => other.into(),
    }
}
