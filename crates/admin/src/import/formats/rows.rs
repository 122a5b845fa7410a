//! Splits CSV into rows, holding one at a time.
//!
//! The `csv` crate never reports an error: after a quote that is not closed, it silently merges the following
//! rows into one cell, without a limit. So each row's quotes and length are checked here, before that crate
//! splits it into cells.

use std::collections::VecDeque;
use std::io::BufRead;

use csv::StringRecord;

use super::cursor::{Cursor, RECORD_BYTES_MAX, TOO_LONG, is_line_end};
use crate::import::item::{Place, ReadError, Scope};

pub const NO_QUOTES: &str = "--no-quotes reads quotes as text";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell: either the cell ends, or the quote is doubled.
    QuoteSeen,
    /// In the spaces after a quoted cell.
    Closed,
    /// Text follows a cell's closing quote.
    Invalid,
}

pub struct Rows<R> {
    cursor: Cursor<R>,
    separator: u8,
    has_quotes: bool,
    /// Whether spaces after a separator are padding, as in `id, name`. Before a quote they always are.
    pub is_padded: bool,
    row: Vec<u8>,
    splitter: csv::Reader<VecDeque<u8>>,
    cells: StringRecord,
}

impl<R: BufRead> Rows<R> {
    pub fn new(input: R, separator: u8, has_quotes: bool) -> Self {
        let mut builder = csv::ReaderBuilder::new();
        let splitter = builder
            .delimiter(separator)
            .quoting(has_quotes)
            .has_headers(false)
            .flexible(true)
            .from_reader(VecDeque::new());
        let (cursor, cells) = (Cursor::new(input), StringRecord::new());
        Self { cursor, separator, has_quotes, is_padded: false, row: Vec::new(), splitter, cells }
    }

    /// Skips everything before this line, whatever its quotes.
    pub fn skip_to(&mut self, line: u64) -> Result<(), ReadError> {
        while self.cursor.line < line && self.cursor.consume_while(|byte| !is_line_end(byte))?.is_some() {
            self.cursor.consume_while(is_line_end)?;
        }
        Ok(())
    }

    /// The next row that has a cell with more than white space.
    pub fn next_row(&mut self) -> Result<Option<(Place, &StringRecord)>, ReadError> {
        while self.cursor.consume_while(is_line_end)?.is_some() {
            let place = Place::line(self.cursor.line);
            self.read_row(place)?;
            // Files that were joined with `cat` have byte order marks between their rows.
            let row = evenkeel_input::utf8(&self.row, place.line)?.trim_start_matches('\u{feff}');
            // The splitter would skip an empty row, and then take the lack of input for the end.
            if row.is_empty() {
                continue;
            }
            self.splitter.get_mut().extend(row.as_bytes());
            self.splitter.get_mut().push_back(b'\n');
            self.splitter
                .read_record(&mut self.cells)
                .map_err(|error| ReadError::at(Scope::Input, place, error))?;
            if self.cells.iter().any(|cell| !cell.trim().is_empty()) {
                return Ok(Some((place, &self.cells)));
            }
        }
        Ok(None)
    }

    /// Reads up to the first line end outside quotes, and drops padding.
    fn read_row(&mut self, place: Place) -> Result<(), ReadError> {
        let (row, separator, is_padded) = (&mut self.row, self.separator, self.is_padded);
        row.clear();
        let has_quotes = self.has_quotes;
        let (mut state, mut cell_start) = (State::CellStart, 0);
        self.cursor.consume_while(|byte| {
            if row.len() > RECORD_BYTES_MAX || (is_line_end(byte) && state != State::Quoted) {
                return false;
            }
            state = match (state, byte) {
                (State::Invalid, _) => State::Invalid,
                (State::Quoted, b'"') => State::QuoteSeen,
                (State::Quoted, _) | (State::QuoteSeen, b'"') => State::Quoted,
                _ if byte == separator => {
                    cell_start = row.len() + 1;
                    State::CellStart
                }
                (State::CellStart, b'"') if has_quotes => {
                    row.truncate(cell_start);
                    State::Quoted
                }
                (State::CellStart, b' ') => State::CellStart,
                (State::CellStart | State::Unquoted, _) => State::Unquoted,
                (State::QuoteSeen | State::Closed, b' ') => State::Closed,
                (State::QuoteSeen | State::Closed, _) => State::Invalid,
            };
            let is_padding =
                state == State::Closed || (is_padded && state == State::CellStart && byte != separator);
            if !is_padding {
                row.push(byte);
            }
            true
        })?;
        let (scope, problem) = match state {
            State::Quoted => (Scope::Input, "a quote is never closed"),
            _ if self.row.len() > RECORD_BYTES_MAX => {
                return Err(ReadError::at(Scope::Input, place, TOO_LONG));
            }
            State::Invalid if self.cursor.line > place.line => {
                (Scope::Input, "a quote is not closed in its cell")
            }
            State::Invalid => {
                (Scope::Record, "text follows a closing quote; write a quote within quotes as \"\"")
            }
            _ => return Ok(()),
        };
        Err(ReadError::at(scope, place, format_args!("{problem}; {NO_QUOTES}")))
    }
}
