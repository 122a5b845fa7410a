//! Splits text into numbered lines, and skips the blank ones.

use std::io::{BufRead, Read};

use crate::{Error, utf8};

/// The lines of `text` that are not blank, trimmed, each with its number counted from 1.
pub fn filled_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty())
}

/// A line that is not blank.
#[derive(Debug, PartialEq, Eq)]
pub struct Line<'a> {
    /// Its number, counted from 1. Blank lines count.
    pub number: u64,
    /// Its text, without the line end and surrounding ASCII white space.
    pub text: &'a str,
}

/// Reads one line at a time, in bounded memory. Lines may end with LF or CRLF, and the last needs no end.
pub struct Lines<R> {
    input: R,
    bytes_max: u64,
    buffer: Vec<u8>,
    number: u64,
}

impl<R: BufRead> Lines<R> {
    /// Reads lines of at most `bytes_max` bytes, including their ends.
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input, bytes_max, buffer: Vec::new(), number: 0 }
    }

    /// The next line that is not blank, or `None` at the end.
    ///
    /// # Errors
    /// If the input cannot be read, or the line is too long or not UTF-8.
    pub fn next_line(&mut self) -> Result<Option<Line<'_>>, Error> {
        loop {
            self.buffer.clear();
            let mut limited = (&mut self.input).take(self.bytes_max.saturating_add(1));
            if limited.read_until(b'\n', &mut self.buffer)? == 0 {
                return Ok(None);
            }
            self.number += 1;
            if self.buffer.len() as u64 > self.bytes_max {
                return Err(Error::LineTooLong { line: self.number, bytes_max: self.bytes_max });
            }
            if !self.buffer.trim_ascii().is_empty() {
                let text = utf8(&self.buffer, self.number)?.trim_ascii();
                return Ok(Some(Line { number: self.number, text }));
            }
        }
    }
}
