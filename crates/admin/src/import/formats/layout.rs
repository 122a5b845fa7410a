//! Decides from the start of an input whether it is JSON or a table, and finds a table's header.

use std::cmp::Reverse;

use super::cursor::is_line_end;
use super::rows::Rows;
use super::selection::{Format, Selection};
use super::table::Header;
use crate::import::item::{ReadError, Scope};

/// Tried in this order.
const SEPARATORS: &[u8] = b",;\t|";
/// How a response of etcd begins, without white space.
const ETCD_START: &[u8] = b"{\"header\":{\"cluster_id\"";

#[derive(Debug)]
pub enum Layout {
    Json,
    Etcd,
    Table {
        header: Header,
        /// The rows above the header.
        titles: Vec<Header>,
    },
}

/// The layout of the input that begins with `head`, or `None` if that takes more of it. A slow pipe must not
/// wait for more than is needed. With `is_all`, there is no more to look at, and the result is never `None`.
pub fn detect(head: &[u8], is_all: bool, selection: &Selection) -> Result<Option<Layout>, ReadError> {
    match selection.format {
        Some(Format::Etcd) => return Ok(Some(Layout::Etcd)),
        Some(Format::Json | Format::Consul | Format::Evenkeel) => return Ok(Some(Layout::Json)),
        _ if selection.records.is_some() => return Ok(Some(Layout::Json)),
        Some(Format::Csv | Format::Tsv) | None => {}
    }
    let start: Vec<u8> = without_space(head).take(ETCD_START.len()).collect();
    if start.is_empty() {
        return Ok(is_all.then_some(Layout::Json));
    }
    if selection.format.is_none() && matches!(start[..], [b'{', ..] | [b'[', b'{' | b']', ..]) {
        return Ok(match selection.key {
            None if start == ETCD_START => Some(Layout::Etcd),
            None if ETCD_START.starts_with(&start) && !is_all => None,
            _ => Some(Layout::Json),
        });
    }
    let whole_lines = head.iter().rposition(|byte| is_line_end(*byte)).map_or(0, |last| last + 1);
    let head = if is_all { head } else { &head[..whole_lines] };
    let rows = candidates(head, selection);
    if let Some(header) = selection.key.as_ref().and_then(|key| find_header(&rows, key)) {
        let same = || rows.iter().filter(|row| row.separator == header.separator);
        // The next row may show that this one is a title.
        let is_settled = is_all || same().any(|row| row.line > header.line);
        let titles = same().filter(|row| row.line < header.line).cloned().collect();
        return Ok(is_settled.then(|| Layout::Table { header: header.clone(), titles }));
    }
    // JSON Lines whose first lines are bad.
    let has_object =
        || head.split(|byte| is_line_end(*byte)).any(|line| without_space(line).take(2).eq(*b"{\""));
    if selection.format.is_none() && has_object() {
        return Ok(Some(Layout::Json));
    }
    if is_all { Err(no_header(head, &rows, selection)) } else { Ok(None) }
}

/// The first row with the key's column. A title may have that word too, but then a wider row with it follows.
fn find_header<'a>(rows: &'a [Header], key: &str) -> Option<&'a Header> {
    let first_after = |line| {
        rows.iter()
            .filter(|row| row.line > line && row.column(key).is_some())
            .min_by_key(|row| (row.line, Reverse(row.width())))
    };
    let mut header = first_after(0)?;
    while let Some(next) = first_after(header.line) {
        let mut between = rows.iter().filter(|row| {
            row.separator == header.separator && (header.line + 1..next.line).contains(&row.line)
        });
        let is_set_apart = header.width() == 1 || next.line > header.line + 1;
        if next.width() <= header.width() || !is_set_apart || between.next().is_some() {
            break;
        }
        header = next;
    }
    Some(header)
}

fn without_space(text: &[u8]) -> impl Iterator<Item = u8> {
    text.iter().copied().filter(|byte| !byte.is_ascii_whitespace())
}

/// The rows of `head`, as each possible separator splits them.
fn candidates(head: &[u8], selection: &Selection) -> Vec<Header> {
    // Excel's way to name the separator.
    let first_line = head.split(|byte| is_line_end(*byte)).next().unwrap_or_default();
    let (separators, first) = match first_line.strip_prefix(b"\"").unwrap_or(first_line) {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', separator, ..]
            if separator.is_ascii() && *separator != b'"' =>
        {
            (std::slice::from_ref(separator), 2)
        }
        _ if selection.format == Some(Format::Tsv) => (&b"\t"[..], 1),
        _ => (SEPARATORS, 1),
    };
    let mut found = Vec::new();
    for separator in separators {
        let mut rows = Rows::new(head, *separator, !selection.no_quotes);
        loop {
            match rows.next_row() {
                Ok(Some((place, cells))) if place.line >= first => {
                    found.push(Header::new(place.line, *separator, cells))
                }
                Ok(Some(_)) => {}
                Err(error) if error.is_skippable() => {}
                Ok(None) | Err(_) => break,
            }
        }
    }
    found
}

/// Explains why no row names the key's column.
fn no_header(head: &[u8], rows: &[Header], selection: &Selection) -> ReadError {
    if head.contains(&0) {
        return ReadError::new(Scope::Input, "it is binary, not JSON or CSV");
    }
    // A title is one cell, so the header is the first row with more, if there is one.
    let likeliest = rows.iter().min_by_key(|row| (row.width() < 2, row.line, Reverse(row.width())));
    if let Err(error @ evenkeel_input::Error::NotUtf8 { line, .. }) = evenkeel_input::utf8(head, 1)
        && likeliest.is_none_or(|row| line <= row.line)
    {
        return ReadError { scope: Scope::Input, ..error.into() };
    }
    let found = likeliest.map_or_else(
        || "no line is a header row".to_owned(),
        |row| format!("line {} has the columns {}", row.line, row.column_list()),
    );
    match &selection.key {
        Some(key) => ReadError::new(
            Scope::Input,
            format_args!("not JSON, and no table with a column {key:?}: {found}"),
        ),
        None => ReadError::new(Scope::Flags, format_args!("name the key's column with --key; {found}")),
    }
}
