//! Changes the values in a TOML file that people edit, and keeps their comments and their layout. Pure.

use std::mem::take;

use evenkeel_input::LineError;
use evenkeel_settings::parse_toml;
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml_edit::{Array, Decor, DocumentMut, Item, RawString, Table, Value};

/// Why a file cannot be updated.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file's present text is invalid.
    #[error(transparent)]
    Unreadable(#[from] LineError),
    /// The library cannot parse a text for editing.
    #[error(transparent)]
    Syntax(#[from] toml_edit::TomlError),
    /// The new value has no TOML form.
    #[error(transparent)]
    Unwritable(#[from] toml::ser::Error),
}

/// The text of a file that has `text` now, and is to read as `wanted`. Only the keys whose values differ are touched.
///
/// # Errors
/// If `text` has keys and is no `T`, or `wanted` has no TOML form.
pub fn updated<T: Serialize + DeserializeOwned>(text: &str, wanted: &T) -> Result<String, Error> {
    let lines: String = text.lines().flat_map(|line| [line, "\n"]).collect();
    let new = if parse_toml::<toml::Table>(&lines)?.is_empty() {
        // Its comments are the file's heading.
        let gap = if lines.trim().is_empty() { "" } else { "\n\n" };
        format!("{}{gap}{}", lines.trim_end(), toml::to_string(wanted)?)
    } else {
        // Both pass through `T`, so that a default or another spelling of the same value is no difference.
        let before: DocumentMut = toml::to_string(&parse_toml::<T>(&lines)?)?.parse()?;
        let after: DocumentMut = toml::to_string(wanted)?.parse()?;
        let mut document: DocumentMut = lines.parse()?;
        let ending = raw(Some(document.trailing())).to_owned();
        let mut editor =
            Editor { loose_comments: String::new(), ending, next_position: lines.len() as isize };
        editor.update(&mut document, &before, &after);
        document.set_trailing(editor.loose_comments + &editor.ending);
        document.to_string()
    };
    Ok(if text.contains("\r\n") { new.replace('\n', "\r\n") } else { new })
}

/// Walks a document from top to bottom.
struct Editor {
    /// The comments of removed keys. They may be about more than those keys, so they stay, above the next line.
    loose_comments: String,
    /// The comments at the end of the file. They stay above a new table.
    ending: String,
    /// Puts a new table after all others.
    next_position: isize,
}

impl Editor {
    /// Applies the differences between `before` and `after` to `written`.
    fn update(&mut self, written: &mut Table, before: &Table, after: &Table) {
        let mut removed = Vec::new();
        let none = Table::new();
        for (mut key, item) in written.iter_mut() {
            let old = before.get(key.get());
            let new = after.get(key.get());
            let differs = old.map(inline) != new.map(inline);
            match (item, new) {
                (Item::Value(value), Some(new)) if differs => {
                    self.place_comments(key.leaf_decor_mut());
                    let displaced = replace(value, old, new);
                    add_comments(key.leaf_decor_mut(), &displaced);
                }
                (Item::Table(table), None | Some(Item::Table(_))) if !differs || new.is_some() => {
                    if has_header(table) {
                        self.place_comments(table.decor_mut());
                    }
                    let [old, new] = [old, new].map(|item| item.and_then(Item::as_table).unwrap_or(&none));
                    self.update(table, old, new);
                }
                (item, _) if differs => {
                    self.loose_comments += &all_comments(key.leaf_decor(), item);
                    removed.push(key.get().to_owned());
                }
                (Item::Value(_), _) => self.place_comments(key.leaf_decor_mut()),
                (item, _) => {
                    if let Some(first) = item.as_array_of_tables_mut().and_then(|tables| tables.get_mut(0)) {
                        self.place_comments(first.decor_mut());
                    }
                }
            }
        }
        written.retain(|key, _| !removed.iter().any(|name| name == key));
        for (key, new) in after {
            if !written.contains_key(key) && before.get(key).map(inline) != Some(inline(new)) {
                let mut item = new.clone();
                self.move_to_end(&mut item);
                written.insert(key, item);
            }
        }
    }

    fn place_comments(&mut self, line: &mut Decor) {
        if !self.loose_comments.is_empty() {
            line.set_prefix(take(&mut self.loose_comments) + raw(line.prefix()));
        }
    }

    /// Moves the tables of a new item to the end of the file.
    fn move_to_end(&mut self, item: &mut Item) {
        let tables = match item {
            Item::Table(table) => vec![table],
            Item::ArrayOfTables(tables) => tables.iter_mut().collect(),
            Item::Value(_) | Item::None => Vec::new(),
        };
        for table in tables {
            table.set_position(Some(self.next_position));
            self.next_position += 1;
            if has_header(table) {
                let above = take(&mut self.ending);
                let end_of_line = if above.trim().is_empty() { "" } else { "\n" };
                table.decor_mut().set_prefix(format!("{}{end_of_line}\n", above.trim_end()));
            }
            table.iter_mut().for_each(|(_, inner)| self.move_to_end(inner));
        }
    }
}

/// The item on one line. The library's items cannot be compared, but these texts can.
fn inline(item: &Item) -> String {
    item.clone().into_value().map(|value| value.decorated("", "").to_string()).unwrap_or_default()
}

fn has_header(table: &Table) -> bool {
    !table.is_implicit() && !table.is_dotted()
}

/// Returns the comments that were inside the value and have no place in the new one.
fn replace(written: &mut Value, old: Option<&Item>, new: &Item) -> String {
    let Ok(mut value) = new.clone().into_value() else { return String::new() };
    let texts =
        |list: &Array| -> Vec<String> { list.iter().map(|element| inline(&element.into())).collect() };
    if let (Some(list), Some(old), Some(new)) =
        (written.as_array_mut(), old.and_then(Item::as_array), new.as_array())
        && !list.is_empty()
        && list.len() == old.len()
        && texts(new).starts_with(&texts(old))
    {
        new.iter().skip(old.len()).for_each(|element| append(list, element.clone()));
        return String::new();
    }
    *value.decor_mut() = written.decor().clone();
    inner_comments(&std::mem::replace(written, value))
}

/// Adds an element to a list, and leaves each comment beside the element that it is about.
fn append(list: &mut Array, element: Value) {
    let mut tail = raw(Some(list.trailing())).to_owned();
    let mut indent = String::new();
    if let Some(last) = list.iter_mut().last() {
        tail.insert_str(0, raw(last.decor().suffix()));
        last.decor_mut().set_suffix("");
    }
    if let Some((_, spaces)) =
        list.iter().filter_map(|element| raw(element.decor().prefix()).rsplit_once('\n')).last()
    {
        indent += spaces;
    }
    match tail.rsplit_once('\n') {
        Some((comments, before_bracket)) => {
            list.push_formatted(element.decorated(format!("{comments}\n{indent}"), ""));
            list.set_trailing_comma(true);
            list.set_trailing(format!("\n{before_bracket}"));
        }
        None => {
            list.push_formatted(element.decorated(" ", ""));
            list.set_trailing(tail);
        }
    }
}

/// Puts comments directly above a line.
fn add_comments(line: &mut Decor, comments: &str) {
    let prefix = raw(line.prefix());
    let (above, indent) = prefix.split_at(prefix.rfind('\n').map_or(0, |newline| newline + 1));
    line.set_prefix(format!("{above}{comments}{indent}"));
}

/// The comments above, beside and inside an item whose key has the decor `key`.
fn all_comments(key: &Decor, item: &Item) -> String {
    let of_table = |table: &Table| {
        let entries = table.iter().filter_map(|(name, _)| table.get_key_value(name));
        around(table.decor())
            + &entries.map(|(key, item)| all_comments(key.leaf_decor(), item)).collect::<String>()
    };
    match item {
        Item::Value(value) => around(key) + &inner_comments(value) + &around(value.decor()),
        Item::Table(table) => of_table(table),
        Item::ArrayOfTables(tables) => tables.iter().map(of_table).collect(),
        Item::None => String::new(),
    }
}

/// The comments between the elements of a list.
fn inner_comments(value: &Value) -> String {
    let Some(list) = value.as_array() else { return String::new() };
    list.iter().map(|element| around(element.decor())).chain([comments(Some(list.trailing()))]).collect()
}

fn around(decor: &Decor) -> String {
    comments(decor.prefix()) + &comments(decor.suffix())
}

/// The comments in the space between two tokens, each on a line of its own.
fn comments(space: Option<&RawString>) -> String {
    raw(space).lines().map(str::trim).filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect()
}

fn raw(text: Option<&RawString>) -> &str {
    text.and_then(RawString::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_rewritten() {
        for (case, text, expected) in [
            ("a value", "# top\nb='x' # why\na  =  1 # one\n", "# top\nb='x' # why\na  =  2 # one\n"),
            ("a key", "a = 1 # one\n\n# about t\n[t]\n", "a = 1 # one\nb = 2\n\n# about t\n[t]\n"),
            ("the first key", "# about t\n[t]\nx = 1\n", "a = 1\n# about t\n[t]\nx = 1\n"),
            ("a key of an empty table", "[t] # none\n[u]\n", "[t] # none\nx = 1\n[u]\n"),
            ("a dotted key", "  t.x = 1 # one\n", "  t.x = 1 # one\nt.y = 2\n"),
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
            ("no text", "", "a = 1\n"),
            ("no key", "# top\na = 1 # one\nb = 2\n", "# top\n# one\nb = 2\n"),
            ("no last key", "a = 1 # one\n\n[t]\nx = 1\n", "# one\n\n[t]\nx = 1\n"),
            ("a comment at the end", "[t]\nx = 1\n# y = 2\n", "[t]\nx = 1\n# y = 2\n\n[u.v]\nx = 1\n"),
            ("two more in a column", "a = [\n  1, # one\n]\n", "a = [\n  1, # one\n  2,\n  3,\n]\n"),
            ("another list of tables", "a = 1\n[[e]] # e\nx = 1\n", "a = 1\n\n[[e]]\nx = 2\n# e\n"),
        ] {
            let wanted: toml::Table = expected.parse().unwrap();
            assert_eq!(updated(text, &wanted).unwrap(), expected, "{case}");
        }
    }

    #[test]
    fn defaults_and_other_spellings_are_no_difference() {
        #[derive(Default, Serialize, serde::Deserialize)]
        #[serde(default)]
        struct Job {
            keep: u32,
            follow: bool,
            ports: Vec<u16>,
            name: String,
        }
        let wanted = Job { keep: 7, follow: false, ports: vec![1, 2, 3], name: "a".into() };
        let text = updated("keep = '7'\nports = '1, 2' # all\n", &wanted).unwrap();
        assert_eq!(text, "keep = '7'\nports = [1, 2, 3] # all\nname = \"a\"\n");
    }

    #[test]
    fn an_invalid_file_is_not_rewritten() {
        let error = updated("a = 1\nb = \n", &toml::Table::new()).unwrap_err().to_string();
        assert!(error.starts_with("line 2: not valid TOML"), "{error}");
    }
}
