//! Reads records from JSON, tables and other stores' exports, in one pass and one record at a time.
//!
//! `layout` tells JSON from tables. `json_values` and `rows` split the input, and `json_fields` and `table`
//! take a key and a value from each part. `doubts` notices what parses, but is probably wrong.
//!
//! A remark only reports a reading that has no sensible alternative. Whatever would drop or change a record on a guess is
//! an error that names the flag which decides it.

mod cursor;
mod doubts;
mod json_fields;
mod json_values;
mod layout;
mod rows;
mod selection;
mod table;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, Read};

use bytes::Bytes;
use evenkeel_input::{Stream, shell_word};

use self::doubts::{AS_WRITTEN, is_float_key};
use self::json_fields::{Object, content};
use self::json_values::JsonValues;
use self::layout::Layout;
pub use self::selection::{Format, Selection};
use self::table::Table;
use crate::import::item::{Item, ReadError, Scope};
use crate::output::records::shortened;

/// A table's header, or the first JSON object, must be within this many bytes and lines.
const HEAD_BYTES_MAX: usize = 1 << 20;
const HEAD_LINES_MAX: usize = 1000;

/// The part that was read to detect the layout, and then the rest.
type Input = io::Chain<io::Cursor<Vec<u8>>, io::Take<Stream>>;

/// The records of one input. It continues after an error that [is skippable](ReadError::is_skippable).
pub struct Reader {
    /// `None` after an error that ends the input.
    source: Option<Source>,
    remarks: Vec<String>,
}

enum Source {
    Json(Box<Json>),
    Map(Box<JsonValues<Input>>),
    Table(Box<Table<Input>>),
}

impl Reader {
    /// Reads as much of `input` as it takes to detect its compression, encoding and format.
    ///
    /// # Errors
    /// If the input is in no format that is known, or `selection` does not fit it.
    pub fn new(input: impl Read + Send + 'static, selection: &Selection) -> Result<Self, ReadError> {
        if let Some(format) =
            selection.format.filter(|format| format.has_own_keys() && selection.key.is_some())
        {
            let problem =
                format!("--format {format} has its own keys and values; leave out --key and --value");
            return Err(ReadError::new(Scope::Flags, problem));
        }
        let text = Stream::with_encoding(input, selection.encoding).map_err(|error| match error {
            // It may be another store's database or snapshot.
            evenkeel_input::Error::NotText => {
                ReadError::new(Scope::Input, format_args!("{error}; {}", layout::EXPORTS))
            }
            _ => error.into(),
        })?;
        let (layout, input) = detect_layout(text, selection)?;
        let mut remarks = Vec::new();
        let source = match layout {
            Layout::Table { header, titles } => {
                if !titles.is_empty() {
                    remarks.push(format!("the header is line {}; the text above it is ignored", header.line));
                }
                for name in selection.key.iter().chain(&selection.value) {
                    let found = header
                        .column(name)
                        .map(|column| &header.names[column])
                        .filter(|found| *found != name);
                    remarks.extend(found.map(|found| format!("the column {found:?} is taken for {name:?}")));
                }
                Source::Table(Box::new(Table::new(input, header, titles, selection)?))
            }
            Layout::Json if selection.format == Some(Format::Map) => {
                Source::Map(Box::new(JsonValues::new(input, selection)))
            }
            Layout::Json | Layout::Etcd => {
                let format =
                    if matches!(layout, Layout::Etcd) { Some(Format::Etcd) } else { selection.format };
                let selection = Selection { format, ..selection.clone() };
                Source::Json(Box::new(Json {
                    values: JsonValues::new(input, &selection),
                    selection,
                    is_first: true,
                    has_seen_ttl: false,
                }))
            }
        };
        Ok(Self { source: Some(source), remarks })
    }

    /// Something that the user should know about how the input is read. It is returned once.
    pub fn take_remark(&mut self) -> Option<String> {
        (!self.remarks.is_empty()).then(|| self.remarks.remove(0))
    }
}

impl Iterator for Reader {
    type Item = Result<Item, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = match self.source.as_mut()? {
            Source::Json(json) => json.next_item(&mut self.remarks),
            Source::Map(map) => next_of_map(map),
            Source::Table(table) => table.next_item(&mut self.remarks),
        };
        if next.as_ref().is_err_and(|error| !error.is_skippable()) {
            self.source = None;
        }
        next.transpose()
    }
}

fn detect_layout(mut stream: Stream, selection: &Selection) -> Result<(Layout, Input), ReadError> {
    let (mut head, mut lines) = (Vec::new(), 0);
    loop {
        let more = stream.fill_buf()?;
        let (length, has_ended) = (more.len(), more.is_empty());
        lines += more.iter().filter(|byte| **byte == b'\n').count();
        head.extend_from_slice(more);
        stream.consume(length);
        let is_all = has_ended || head.len() >= HEAD_BYTES_MAX || lines >= HEAD_LINES_MAX;
        if let Some(layout) = layout::detect(&head, is_all, selection)? {
            // A terminal reports its end only once.
            let rest = stream.take(if has_ended { 0 } else { u64::MAX });
            return Ok((layout, io::Cursor::new(head).chain(rest)));
        }
    }
}

fn next_of_map(map: &mut JsonValues<Input>) -> Result<Option<Item>, ReadError> {
    let Some((place, key, value)) = map.next_member()? else { return Ok(None) };
    let bad = |problem: String| ReadError::at(Scope::Record, place, problem);
    if key.is_empty() {
        return Err(bad("its key is empty".to_owned()));
    }
    Ok(Some(Item { ttl_ms: 0, place, key: key.into(), value: content(value).map_err(bad)? }))
}

struct Json {
    values: JsonValues<Input>,
    selection: Selection,
    is_first: bool,
    has_seen_ttl: bool,
}

impl Json {
    fn next_item(&mut self, remarks: &mut Vec<String>) -> Result<Option<Item>, ReadError> {
        let is_in_kvs = self.values.is_etcd();
        while let Some((place, text)) = self.values.next_object()? {
            let bad = |problem: String| ReadError::at(Scope::Record, place, problem);
            let object = Object::parse(text).map_err(bad)?;
            let is_first = std::mem::take(&mut self.is_first);
            if is_first {
                recognise(&object, &mut self.selection)?;
            }
            let doubted = self.selection.key.as_deref().filter(|_| !self.selection.as_written);
            if let Some(key) = doubted.and_then(|key| object.find(key)).filter(|key| is_float_key(key)) {
                return Err(bad(format!(
                    "its key {key} is a whole number written as a decimal, and may be rounded; {AS_WRITTEN}"
                )));
            }
            let wrapped = doubted.filter(|_| is_first).and_then(|key| object.array_with(key)).map(shell_word);
            let pair = match (self.selection.format, &self.selection.key) {
                (Some(Format::Etcd), _) => object.of_etcd(),
                (Some(Format::Consul), _) => object.of_consul(),
                (Some(Format::Evenkeel), _) if object.is_list_cursor() => continue,
                (Some(Format::Evenkeel), _) => object.of_evenkeel(),
                (_, Some(key)) => object.select(key, self.selection.value.as_deref()),
                (_, None) => {
                    let consul =
                        ". If the values are in Base64, as in Consul's files, pass --format consul instead";
                    let (fields, consul) = (object.field_list(), object.of_consul().map_or("", |_| consul));
                    let map = match is_first && self.values.is_alone()? {
                        true => ". If each of these is a key, pass --format map instead",
                        false => "",
                    };
                    let problem =
                        format!("name the key's field with --key; {place} has {fields}{consul}{map}");
                    return Err(ReadError::new(Scope::Flags, problem));
                }
            };
            if let Some(problem) = plain_text(&object, pair.as_ref().ok(), &self.selection, is_in_kvs) {
                return Err(ReadError::at(Scope::Flags, place, problem));
            }
            let ttl_ms =
                if self.selection.format == Some(Format::Evenkeel) { object.ttl_ms() } else { Ok(0) };
            let expires = object.expires(self.selection.format);
            let has_session = expires && object.find("Session").is_some();
            let loses_flags = self.selection.format == Some(Format::Consul) && object.has_own_consul_flags();
            if let Some(name) = wrapped
                && self.values.is_alone()?
            {
                let problem = format!(
                    "it is a single object around an array of records; import those with --records {name}, or the object itself with --as-written"
                );
                return Err(ReadError::at(Scope::Flags, place, problem));
            }
            let (key, value) = pair.map_err(bad)?;
            if key.is_empty() {
                return Err(bad("its key is empty".to_owned()));
            }
            let ttl_ms = ttl_ms.map_err(bad)?;
            if expires && ttl_ms == 0 && !self.selection.permanent {
                let (cause, keeping) = match self.selection.format {
                    Some(Format::Etcd) => ("has a lease", ""),
                    Some(Format::Consul) => ("belongs to a session", ""),
                    _ if has_session => ("belongs to a session", ""),
                    _ => ("has a TTL", "leave out --key and --format to keep TTLs, "),
                };
                let problem = format!(
                    "the key {} {cause}, and would never expire here; {keeping}pass --skip-bad to leave such keys out, or --permanent to keep them for ever",
                    shortened(&key)
                );
                return Err(ReadError::at(Scope::GoodData, place, problem));
            }
            if loses_flags && !self.selection.as_written {
                let problem = format!(
                    "the key {} would lose its flags, which records do not have; {AS_WRITTEN}",
                    shortened(&key)
                );
                return Err(ReadError::at(Scope::Flags, place, problem));
            }
            if ttl_ms > 0 && !std::mem::replace(&mut self.has_seen_ttl, true) {
                remarks.push(format!("{place}: records keep their TTLs, which start anew"));
            }
            return Ok(Some(Item { ttl_ms, place, key, value }));
        }
        Ok(None)
    }
}

/// Why the values of an export may be plain text. Skipping this record would decode others that are Base64 by accident.
fn plain_text(
    object: &Object<'_>,
    pair: Option<&(Bytes, Bytes)>,
    selection: &Selection,
    is_in_kvs: bool,
) -> Option<String> {
    let (key, value) = object.export_fields();
    let is_doubted = selection.format == Some(Format::Consul) && !selection.as_written;
    let (sign, otherwise) = match pair {
        None => (format!("field {:?} is not Base64", object.unencoded(selection.format)?), "correct it"),
        Some((_, decoded)) if is_doubted && object.has_accidental_base64(decoded) => {
            (format!("field {value:?} looks like text, but is binary as Base64"), "pass --as-written")
        }
        Some(_) => return None,
    };
    let records = if is_in_kvs { " --records kvs" } else { "" };
    Some(format!(
        "{sign}; if the file's values are plain text, pass --format json{records} --key {key} --value {value}, and otherwise {otherwise}"
    ))
}

/// Completes `selection` from the first object. Fails if the flags look like a mistake.
fn recognise(first: &Object<'_>, selection: &mut Selection) -> Result<(), ReadError> {
    if first.begins_a_backup() {
        return Err(ReadError::new(Scope::Input, "it is a backup; load it with `evenkeel restore FILE`"));
    }
    let Some(origin) = first.origin() else { return Ok(()) };
    match (origin, &selection.key) {
        _ if selection.format.is_some_and(|format| format.has_own_keys() && format != origin) => {
            Err(ReadError::new(Scope::Flags, format!("it is an export of {origin}; leave out --format")))
        }
        _ if selection.format.is_some() => Ok(()),
        // Its records are inside this object, and are only streamed if the format is known beforehand.
        (Format::Etcd, key)
            if first.find("kvs").is_some()
                && key.as_ref().is_none_or(|key| first.select(key, None).is_err()) =>
        {
            Err(ReadError::new(
                Scope::Flags,
                "it is an export of etcd; --format etcd, without --key, imports the output of `etcdctl get -w json` as it is",
            ))
        }
        (_, None) => {
            selection.format = Some(origin);
            Ok(())
        }
        (Format::Evenkeel, Some(_)) if selection.value.is_some() => Ok(()),
        (_, Some(_)) => Err(ReadError::new(
            Scope::Flags,
            format!(
                "it looks like an export of {origin}; leave out --key to decode its own keys and values, or pass --format json to read it as plain JSON"
            ),
        )),
    }
}
