//! Decides from the start of an input whether it is JSON or a table, and finds a table's header.

use std::cmp::Reverse;

use super::cursor::is_line_end;
use super::doubts::AS_WRITTEN;
use super::rows::Rows;
use super::selection::{Format, Selection};
use super::table::Header;
use crate::import::item::{ReadError, Scope};

/// Tried in this order.
const SEPARATORS: &[u8] = b",;\t|";
/// Most lines of text between a title with the key's name and the header.
const SUBTITLES_MAX: usize = 5;
/// How a response of etcd begins, without white space.
const ETCD_START: &[u8] = b"{\"header\":{\"cluster_id\"";
/// Those who bring a store's snapshot or its plain output need one of these.
pub(super) const EXPORTS: &str = "a store's records come from `etcdctl get --prefix '' -w json`, `consul kv export` or `evenkeel list -o json`";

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
    let layout = of_start(head, is_all, selection)?;
    // etcd leaves an empty value out, so only the lack of any value shows an export of keys. That must be known before the
    // first record, since a pipe's records overwrite the stored values as they arrive. Base64 has no quotes.
    let has = |name: &[u8]| head.windows(name.len()).any(|found| found == name);
    let may_be_export = selection.key.is_none() && selection.format != Some(Format::Map);
    let is_etcd = matches!(layout, Some(Layout::Etcd)) || may_be_export && has(b"\"mod_revision\"");
    if !is_etcd || selection.as_written || has(b"\"value\"") || is_all && !has(b"\"key\"") {
        return Ok(layout);
    }
    let problem = format!("its keys have no values; export again without --keys-only, or, {AS_WRITTEN}");
    if is_all { Err(ReadError::new(Scope::Input, problem)) } else { Ok(None) }
}

fn of_start(head: &[u8], is_all: bool, selection: &Selection) -> Result<Option<Layout>, ReadError> {
    match selection.format {
        Some(Format::Etcd) => return Ok(Some(Layout::Etcd)),
        Some(Format::Json | Format::Map | Format::Consul | Format::Evenkeel) => {
            return Ok(Some(Layout::Json));
        }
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
            // The fields of the first object tell whose export it is.
            None if !head.contains(&b'}') && !is_all => None,
            _ => Some(Layout::Json),
        });
    }
    let whole_lines = head.iter().rposition(|byte| is_line_end(*byte)).map_or(0, |last| last + 1);
    let head = if is_all { head } else { &head[..whole_lines] };
    let rows = candidates(head, selection);
    if let Some(header) =
        selection.key.as_ref().and_then(|key| find_header(&rows, key, selection.value.as_deref()))
    {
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

/// The first row with the key's column, unless that is a title and a better header follows.
fn find_header<'a>(rows: &'a [Header], key: &str, value: Option<&str>) -> Option<&'a Header> {
    let first_after = |line| {
        rows.iter()
            .filter(|row| row.line > line && row.column(key).is_some())
            .min_by_key(|row| (row.line, Reverse(row.width())))
    };
    let mut header = first_after(0)?;
    while let Some(next) = first_after(header.line).filter(|next| is_better(next, header, rows, key, value)) {
        header = next;
    }
    Some(header)
}

/// Whether `next` is the table's header, and `first` only a title above it. Both have a cell with the key's name.
fn is_better(next: &Header, first: &Header, rows: &[Header], key: &str, value: Option<&str>) -> bool {
    let between = || rows.iter().filter(|row| (first.line + 1..next.line).contains(&row.line));
    let subtitles = between().filter(|row| row.separator == first.separator).count();
    let has_rows = between().any(|row| row.separator == first.separator && row.width() > 1);
    if has_rows || subtitles > SUBTITLES_MAX || next.names == first.names {
        return false;
    }
    let is_wider = next.width() > first.width();
    let follows_gap = subtitles == 0 && next.line > first.line + 1;
    // A row that is too wide for the first, or is set apart from it, may have any names.
    if is_wider && (next.width() > first.names.len() || first.width() == 1 || follows_gap) {
        return true;
    }
    let is_number = |cell: &String| cell.starts_with(|c: char| c.is_ascii_digit());
    if next.width() < 2 || next.names.iter().any(is_number) {
        return false;
    }
    let below = rows.iter().find(|row| row.separator == next.separator && row.line > next.line);
    let heads_numbers = below.is_some_and(|row| {
        row.names.iter().zip(&next.names).any(|(cell, name)| is_number(cell) && !name.is_empty())
    });
    let label = first.column(key).and_then(|column| first.names.get(column.checked_sub(1)?));
    let is_labelled =
        label.is_some_and(|label| label.ends_with(':') || label.to_lowercase().ends_with(" by"));
    let adds_value = value.is_some_and(|value| first.column(value).is_none() && next.column(value).is_some());
    is_wider || follows_gap || heads_numbers || is_labelled || adds_value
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
        return ReadError::new(Scope::Input, format_args!("it is binary, not JSON or CSV; {EXPORTS}"));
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
        None => ReadError::new(
            Scope::Flags,
            format_args!("name the key's column with --key; {found}. If it is no table: {EXPORTS}"),
        ),
    }
}
