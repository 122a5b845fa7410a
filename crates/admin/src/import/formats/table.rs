//! Reads CSV and TSV as spreadsheets save them. Each row becomes a JSON object of strings, so that `007` and
//! `1,5` stay as they were written.

use std::collections::{HashSet, VecDeque};
use std::io::BufRead;

use bytes::Bytes;
use csv::StringRecord;
use serde::Serializer;

use super::doubts::{AS_WRITTEN, Doubts, filled};
use super::rows::Rows;
use super::selection::{Selection, name_list};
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
    /// For each column, whether spaces surround its name.
    has_spaces: Vec<bool>,
}

impl Header {
    pub fn new(line: u64, separator: u8, cells: &StringRecord) -> Self {
        let is_padded = cells.len() > 1 && cells.iter().skip(1).all(|cell| cell.starts_with(' '));
        let names = cells.iter().map(|cell| cell.trim().to_owned()).collect();
        let has_spaces = cells.iter().map(|cell| cell.trim() != cell).collect();
        Self { line, separator, names, is_padded, has_spaces }
    }

    /// In any letter case, unless a column has exactly this name.
    pub fn column(&self, name: &str) -> Option<usize> {
        self.names
            .iter()
            .position(|known| known == name)
            .or_else(|| self.names.iter().position(|known| known.to_lowercase() == name.to_lowercase()))
    }

    fn named(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| !name.is_empty())
    }

    /// How many columns have a name.
    pub fn width(&self) -> usize {
        self.named().count()
    }

    /// Whether this row above `header` could be a record, or the real header. A title is one cell above a wider table.
    fn may_be_more_than_a_title(&self, header: &Self, key: &str) -> bool {
        self.width() > 1 || header.width() == 1 || self.column(key).is_some()
    }

    /// The names, for a message.
    pub fn column_list(&self) -> String {
        name_list(self.named())
    }
}

pub struct Table<R> {
    rows: Rows<R>,
    columns: Columns,
    titles: Vec<Header>,
    /// The lines of the doubtful titles that have not been reported yet.
    doubtful_titles: VecDeque<u64>,
    /// `None` with `--as-written`.
    doubts: Option<Doubts>,
    is_first: bool,
    trims_keys: bool,
}

impl<R: BufRead> Table<R> {
    /// Reads the rows below `header`. `input` is at its very start.
    pub fn new(
        input: R,
        header: Header,
        titles: Vec<Header>,
        selection: &Selection,
    ) -> Result<Self, ReadError> {
        let refuse = |problem: String| ReadError::at(Scope::Input, Place::line(header.line), problem);

        let find = |name: &str| {
            let alike: HashSet<_> =
                header.named().filter(|known| known.to_lowercase() == name.to_lowercase()).collect();
            if alike.len() > 1 && !alike.iter().any(|known| *known == name) {
                return Err(refuse(format!(
                    "several columns match {name:?}; write the name in the letter case of one: {}",
                    header.column_list()
                )));
            }
            let missing = || refuse(format!("no column {name:?}; it has {}", header.column_list()));
            header.column(name).ok_or_else(missing)
        };
        let key = find(selection.key.as_deref().unwrap_or_default())?;
        let value = selection.value.as_deref().map(find).transpose()?;
        let is_used = |name: &&String| {
            value.is_none_or(|value| [&header.names[key], &header.names[value]].contains(name))
        };
        let mut seen = HashSet::new();
        if let Some(name) = header.named().filter(is_used).find(|name| !seen.insert(*name)) {
            return Err(refuse(format!("two columns are named {}; rename one", name_list([name]))));
        }
        let mut rows = Rows::new(input, header.separator, !selection.no_quotes);
        rows.skip_to(header.line)?;
        rows.next_row()?;
        rows.is_padded = header.is_padded;
        let doubts =
            (!selection.as_written).then(|| Doubts::new(header.names.clone(), key, header.separator));
        let doubtful = titles.iter().filter(|row| row.may_be_more_than_a_title(&header, &header.names[key]));
        let doubtful_titles = doubtful.map(|row| row.line).collect();
        let columns = Columns { header, key, value, is_aligned: false };
        Ok(Self {
            rows,
            columns,
            titles,
            doubtful_titles,
            doubts,
            is_first: true,
            trims_keys: selection.trim_keys,
        })
    }

    pub fn next_item(&mut self, remarks: &mut Vec<String>) -> Result<Option<Item>, ReadError> {
        if let Some(line) = self.doubtful_titles.pop_front() {
            let problem = format!(
                "it is above line {}, which is taken for the header, but may be a record or the real header; correct the file, or pass --skip-bad if it is a title",
                self.columns.header.line
            );
            return Err(ReadError::at(Scope::GoodData, Place::line(line), problem));
        }
        while let Some((place, cells)) = self.rows.next_row()? {
            if std::mem::take(&mut self.is_first) && self.doubts.is_some() && filled(cells).all(is_rule) {
                self.columns.is_aligned = true;
                remarks.push(format!("{place} only underlines the header, and is ignored"));
                continue;
            }
            if self.columns.repeats_header(cells, &self.titles) {
                continue;
            }
            let (mut key, value) =
                self.columns.select(cells).map_err(|problem| ReadError::at(Scope::Record, place, problem))?;
            if let Some(doubts) = &mut self.doubts {
                doubts.check(place.line, cells).map_err(|(scope, doubt)| {
                    ReadError::at(scope, place, format_args!("{doubt}; {AS_WRITTEN}"))
                })?;
                // Spaces that the header has too only align the column.
                if self.columns.header.has_spaces[self.columns.key] {
                    key = key.trim();
                }
                if cleaned(key) != key && !self.trims_keys {
                    let problem = "its key has spaces or =\"…\" around it; pass --trim-keys to remove them, or --as-written to keep them";
                    return Err(ReadError::at(Scope::Flags, place, problem));
                }
            }
            if self.trims_keys {
                key = cleaned(key);
            }
            return Ok(Some(Item { ttl_ms: 0, place, key: Bytes::copy_from_slice(key.as_bytes()), value }));
        }
        Ok(None)
    }
}

struct Columns {
    header: Header,
    key: usize,
    value: Option<usize>,
    /// Whether spaces around cells only align them, as in Markdown.
    is_aligned: bool,
}

impl Columns {
    /// Files that were joined with `cat` repeat their header and what is above it. With one column, that could be a
    /// real key.
    fn repeats_header(&self, cells: &StringRecord, titles: &[Header]) -> bool {
        let names_separator = cells.as_slice().len() <= 5 && cells.as_slice().starts_with("sep=");
        self.header.names.len() > 1
            && (names_separator
                || titles.iter().chain([&self.header]).any(|row| cells.iter().map(str::trim).eq(&row.names)))
    }

    fn select<'a>(&self, cells: &'a StringRecord) -> Result<(&'a str, Bytes), String> {
        let names = &self.header.names;
        // Spreadsheets leave out empty cells at the end of a row, or add some. A single cell is rather a note.
        let is_note = cells.len() == 1 && self.header.width() > 1;
        if is_note || cells.iter().skip(names.len()).any(|cell| !cell.trim().is_empty()) {
            let unit = if is_note { "cell" } else { "cells" };
            return Err(format!("it has {} {unit}, but the header has {}", cells.len(), names.len()));
        }
        let cell =
            |column| cells.get(column).map_or("", |text| if self.is_aligned { text.trim() } else { text });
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
        Ok((cell(self.key), value.into()))
    }
}

/// Such as `:---`.
fn is_rule(cell: &str) -> bool {
    cell.contains("--") && cell.chars().all(|c| "-:+".contains(c))
}

/// Without spaces around it, and without the formula that keeps a spreadsheet from dropping leading zeros.
fn cleaned(key: &str) -> &str {
    let key = key.trim();
    key.strip_prefix("=\"")
        .and_then(|rest| rest.strip_suffix('"'))
        .filter(|text| !text.is_empty())
        .unwrap_or(key)
}
