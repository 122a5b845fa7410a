//! Changes the values in a TOML file that people edit, and keeps their comments and their layout. Pure.

use std::collections::BTreeSet;
use std::ops::Range;

use evenkeel_settings::parse_toml;
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

/// The text of a file that has `text` now, and is to read as `wanted`. Only the keys whose values differ are touched.
///
/// # Errors
/// If `wanted` has no TOML form.
pub fn updated<T>(text: &str, wanted: &T) -> Result<String, toml::ser::Error>
where
    T: Serialize + DeserializeOwned + PartialEq,
{
    let after = Table::try_from(wanted)?;
    let edit = || {
        let mut edited = text.replace("\r\n", "\n");
        DeTable::parse(&edited).ok().filter(|written| !written.get_ref().is_empty())?;
        let before = Table::try_from(parse_toml::<T>(&edited).ok()?).ok()?;
        if !edited.ends_with('\n') {
            edited.push('\n');
        }
        update_table(&mut edited, &[], &before, &after)?;
        (parse_toml::<T>(&edited).ok()? == *wanted).then_some(edited)
    };
    let new = match edit() {
        Some(edited) => edited,
        // The file has no key yet, or a layout that no edit fits.
        None => {
            let comments = text.lines().filter(|line| line.trim_start().starts_with('#'));
            let comments: String = comments.flat_map(|line| [line, "\n"]).collect();
            let gap = if comments.is_empty() { "" } else { "\n" };
            format!("{comments}{gap}{}", toml::to_string(wanted)?)
        }
    };
    Ok(if text.contains("\r\n") { new.replace('\n', "\r\n") } else { new })
}

/// A table's header, or a key with its value.
struct Statement {
    path: Vec<String>,
    /// Where the last part of the key begins. `None` for a header.
    key_start: Option<usize>,
    /// The value, or the header.
    span: Range<usize>,
    /// The elements, if the value is a list.
    elements: Vec<Range<usize>>,
}

/// In the order of the text. Those inside a list of tables are left out.
fn statements(text: &str) -> Option<Vec<Statement>> {
    fn collect(text: &str, parent: &[String], table: &DeTable<'_>, found: &mut Vec<Statement>) {
        for (key, value) in table {
            let path = [parent, &[key.get_ref().to_string()]].concat();
            let span = value.span();
            let written = text.get(span.clone()).unwrap_or_default();
            match value.get_ref() {
                DeValue::Table(inner) if !written.starts_with('{') => {
                    collect(text, &path, inner, found);
                    if written.starts_with('[') {
                        found.push(Statement { path, key_start: None, span, elements: Vec::new() });
                    }
                }
                // Its span is a header, which includes the key.
                DeValue::Array(_) if span.start < key.span().start => {}
                other => {
                    let elements = other.as_array().into_iter().flatten().map(Spanned::span).collect();
                    found.push(Statement { path, key_start: Some(key.span().start), span, elements });
                }
            }
        }
    }
    let mut found = Vec::new();
    collect(text, &[], DeTable::parse(text).ok()?.get_ref(), &mut found);
    found.sort_by_key(|statement| statement.span.start);
    Some(found)
}

fn update_table(text: &mut String, parent: &[String], before: &Table, after: &Table) -> Option<()> {
    for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let old = before.get(key);
        let new = after.get(key);
        if old == new {
            continue;
        }
        let path = [parent, std::slice::from_ref(key)].concat();
        let all = statements(text)?;
        let written = all.iter().find(|statement| statement.path == path && statement.key_start.is_some());
        match (written, old, new) {
            (_, _, None) => {
                let inside = all.iter().rev().filter(|statement| statement.path.starts_with(&path));
                inside.for_each(|statement| remove(text, statement));
            }
            (Some(written), _, Some(new)) => replace(text, written, old, new),
            (None, Some(Value::Table(old)), Some(Value::Table(new))) => update_table(text, &path, old, new)?,
            (None, _, Some(new)) => insert(text, &all, parent, key, new)?,
        }
    }
    Some(())
}

fn line_start(text: &str, at: usize) -> usize {
    text[..at].rfind('\n').map_or(0, |newline| newline + 1)
}

fn next_line(text: &str, at: usize) -> usize {
    text[at..].find('\n').map_or(text.len(), |newline| at + newline + 1)
}

/// The comments between the elements of a list, each on a line of its own.
fn inner_comments(text: &str, Statement { span, elements, .. }: &Statement) -> String {
    if !text[span.clone()].starts_with('[') {
        return String::new();
    }
    let starts = [span.start].into_iter().chain(elements.iter().map(|element| element.end));
    let ends = elements.iter().map(|element| element.start).chain([span.end]);
    let lines = starts.zip(ends).flat_map(|(start, end)| text[start..end].lines());
    lines.filter_map(|line| Some(&line[line.find('#')?..])).flat_map(|comment| [comment, "\n"]).collect()
}

/// Its comments stay, since they may be about more than this statement.
fn remove(text: &mut String, statement: &Statement) {
    let end = next_line(text, statement.span.end);
    let comments = inner_comments(text, statement) + text[statement.span.end..end].trim_start();
    text.replace_range(line_start(text, statement.span.start)..end, &comments);
}

fn replace(text: &mut String, statement: &Statement, old: Option<&Value>, new: &Value) {
    let old = old.and_then(Value::as_array).filter(|old| old.len() == statement.elements.len());
    let added = old.zip(new.as_array()).and_then(|(old, new)| new.strip_prefix(old.as_slice()));
    if let Some((added, last)) = added.zip(statement.elements.last()) {
        return append(text, last, statement.span.end - 1, added);
    }
    let comments = inner_comments(text, statement);
    text.replace_range(statement.span.clone(), &new.to_string());
    text.insert_str(line_start(text, statement.span.start), &comments);
}

/// Adds elements to a list, and leaves each comment beside the element that it is about.
fn append(text: &mut String, last: &Range<usize>, bracket: usize, added: &[Value]) {
    let rest = &text[last.end..bracket];
    if !rest.contains('\n') {
        let words: String = added.iter().flat_map(|value| [", ".to_owned(), value.to_string()]).collect();
        return text.insert_str(last.end, &words);
    }
    let has_comma = rest.trim_start().starts_with(',');
    let indent: String =
        text[line_start(text, last.start)..].chars().take_while(|c| matches!(c, ' ' | '\t')).collect();
    let lines: Vec<String> = added.iter().map(|value| format!("{indent}{value},\n")).collect();
    text.insert_str(line_start(text, bracket), &lines.concat());
    if !has_comma {
        text.insert(last.end, ',');
    }
}

/// Puts a key after the last one of its table. A table that has no place yet goes to the end of the file.
fn insert(text: &mut String, all: &[Statement], parent: &[String], key: &str, value: &Value) -> Option<()> {
    let alone = Table::from_iter([(key.to_owned(), value.clone())]);
    let line = toml::to_string(&alone).ok()?;
    let is_neighbour = |statement: &&Statement| match statement.key_start {
        Some(_) => statement.path.split_last().is_some_and(|(_, table)| table == parent),
        None => statement.path == parent,
    };
    let is_section = line.starts_with('[');
    match all.iter().rfind(is_neighbour) {
        Some(neighbour) if !is_section => {
            // The indentation, and the first parts of a dotted key.
            let prefix = neighbour.key_start.map_or("", |start| &text[line_start(text, start)..start]);
            let line = format!("{prefix}{line}");
            text.insert_str(next_line(text, neighbour.span.end), &line);
        }
        None if !is_section && parent.is_empty() => text.insert_str(0, &format!("{line}\n")),
        _ => {
            let nest = |inner: Table, key: &String| Table::from_iter([(key.clone(), Value::Table(inner))]);
            let section = toml::to_string(&parent.iter().rev().fold(alone, nest)).ok()?;
            *text = format!("{}\n\n{section}", text.trim_end());
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_rewritten() {
        for (case, text, expected) in [
            ("a value", "# top\nb='x' # why\na  =  1 # one\n", "# top\nb='x' # why\na  =  2 # one\n"),
            ("a key", "a = 1 # one\n\n# about t\n[t]\n", "a = 1 # one\nb = 2\n\n# about t\n[t]\n"),
            ("the first key", "# about t\n[t]\nx = 1\n", "a = 1\n\n# about t\n[t]\nx = 1\n"),
            ("a key of an empty table", "[t] # none\n[u]\n", "[t] # none\nx = 1\n[u]\n"),
            ("a dotted key", "  t.x = 1 # one\n", "  t.x = 1 # one\n  t.y = 2\n"),
            ("an inline table", "t = { x = 1 } # t\n", "t = { x = 1, y = 2 } # t\n"),
            ("a table", "[t.a] # a\nx = 1\n", "[t.a] # a\nx = 1\n\n[t.\"b c\"]\nx = 2\n"),
            ("no table", "a = 1\n# t\n[t] # head\nx = 1 # one\ny = 2\n", "a = 1\n# t\n# head\n# one\n"),
            ("a longer list", "a = ['x'] # all\n", "a = ['x', \"y\"] # all\n"),
            ("a longer column", "a = [\n  'x' # rack 1\n]\n", "a = [\n  'x', # rack 1\n  \"y\",\n]\n"),
            ("another list", "a = [ # all\n  'x#', # rack 1\n]\n", "# all\n# rack 1\na = [\"y\"]\n"),
            ("a list of tables", "a = 1\n[[e]] # e\nx = 1\n", "a = 1\nb = 2\n[[e]] # e\nx = 1\n"),
            ("Windows", "a = 1 # one\r\n", "a = 1 # one\r\nb = 2\r\n"),
            ("no last newline", "a = 1 # one", "a = 1 # one\nb = 2\n"),
            ("only comments", "# top\n", "# top\n\na = 1\n"),
            ("no edit fits", "# top\n[[e]]\nx = 1\n", "# top\n\n[[e]]\nx = 2\n"),
        ] {
            let wanted: Table = expected.parse().unwrap();
            assert_eq!(updated(text, &wanted).unwrap(), expected, "{case}");
        }
    }
}
