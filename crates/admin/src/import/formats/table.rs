//! Reads CSV and TSV as spreadsheets save them. Each row becomes a JSON object of strings, so that `007` and
//! `1,5` stay as they were written.

use std::collections::HashSet;
use std::io::BufRead;

use bytes::Bytes;
use csv::StringRecord;
use serde::Serializer;

use super::rows::Rows;
use super::selection::name_list;
use crate::import::item::{Item, Place, ReadError, Scope};

/// A row that may name the columns.
#[derive(Clone, Debug)]
pub struct Header {
    pub line: u64,
    pub separator: u8,
    /// Trimmed. A column without a name has an empty one.
    pub names: Vec<String>,
    /// Whether a space follows every separator.
    is_padded: bool,
}

impl Header {
    pub fn new(line: u64, separator: u8, cells: &StringRecord) -> Self {
        let is_padded = cells.len() > 1 && cells.iter().skip(1).all(|cell| cell.starts_with(' '));
        Self { line, separator, names: cells.iter().map(|cell| cell.trim().to_owned()).collect(), is_padded }
    }

    pub fn column(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|known| known == name)
    }

    fn named(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| !name.is_empty())
    }

    /// How many columns have a name.
    pub fn width(&self) -> usize {
        self.named().count()
    }

    /// The names, for a message.
    pub fn column_list(&self) -> String {
        name_list(self.named())
    }
}

pub struct Table<R> {
    rows: Rows<R>,
    columns: Columns,
}

impl<R: BufRead> Table<R> {
    /// Reads the rows below `header`. `input` is at its very start.
    pub fn new(input: R, header: Header, key: &str, value: Option<&str>) -> Result<Self, ReadError> {
        let refuse = |problem: String| ReadError::at(Scope::Input, Place::line(header.line), problem);
        let mut seen = HashSet::new();
        if let Some(name) = header.named().find(|name| !seen.insert(*name)) {
            return Err(refuse(format!("two columns are named {}; rename one", name_list([name]))));
        }
        let find = |name| {
            let missing = || refuse(format!("no column {name:?}; it has {}", header.column_list()));
            header.column(name).ok_or_else(missing)
        };
        let (key, value) = (find(key)?, value.map(find).transpose()?);
        let mut rows = Rows::new(input, header.separator);
        rows.skip_to(header.line)?;
        rows.next_row()?;
        rows.is_padded = header.is_padded;
        Ok(Self { rows, columns: Columns { header, key, value } })
    }

    pub fn next_item(&mut self) -> Result<Option<Item>, ReadError> {
        while let Some((place, cells)) = self.rows.next_row()? {
            if !self.columns.repeats_header(cells) {
                let pair = self.columns.select(cells);
                let (key, value) = pair.map_err(|problem| ReadError::at(Scope::Record, place, problem))?;
                return Ok(Some(Item { ttl_ms: 0, place, key, value }));
            }
        }
        Ok(None)
    }
}

struct Columns {
    header: Header,
    key: usize,
    value: Option<usize>,
}

impl Columns {
    /// Files that were joined with `cat` repeat their header. With one column, that could be a real key.
    fn repeats_header(&self, cells: &StringRecord) -> bool {
        self.header.names.len() > 1 && cells.iter().map(str::trim).eq(&self.header.names)
    }

    fn select(&self, cells: &StringRecord) -> Result<(Bytes, Bytes), String> {
        let names = &self.header.names;
        // Spreadsheets leave out empty cells at the end of a row, or add some. A single cell is rather a note.
        let is_note = cells.len() == 1 && self.header.width() > 1;
        if is_note || cells.iter().skip(names.len()).any(|cell| !cell.trim().is_empty()) {
            let unit = if is_note { "cell" } else { "cells" };
            return Err(format!("it has {} {unit}, but the header has {}", cells.len(), names.len()));
        }
        let cell = |column| cells.get(column).unwrap_or_default();
        if cell(self.key).trim().is_empty() {
            return Err(format!("column {:?} is empty, so the row has no key", names[self.key]));
        }
        let value = match self.value {
            Some(column) => cell(column).as_bytes().to_vec(),
            None => {
                let members = names.iter().enumerate().filter_map(|(column, name)| {
                    match (name.as_str(), cell(column)) {
                        ("", text) if text.trim().is_empty() => None,
                        ("", text) => Some((format!("column {}", column + 1), text)),
                        (name, text) => Some((name.to_owned(), text)),
                    }
                });
                let mut object = Vec::new();
                serde_json::Serializer::new(&mut object)
                    .collect_map(members)
                    .map_err(|error| error.to_string())?;
                object
            }
        };
        Ok((Bytes::copy_from_slice(cell(self.key).as_bytes()), value.into()))
    }
}
