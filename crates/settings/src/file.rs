//! Reads the configuration file: which key is set to what, and on which line.

use std::path::Path;

use evenkeel_input::{read_text, shell_word};
use toml::Value;
use toml::de::{DeTable, DeValue};

use crate::error::{Origin, SettingsError, one_line};

/// Size limit of a configuration file. A fixed layout of the most partitions fits.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// A key in the file, with its value.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Dotted path.
    pub(crate) path: String,
    pub(crate) value: Value,
    pub(crate) origin: Origin,
}

/// Reads `path` and lists what it sets. A table for which `is_section` returns true is descended into; any
/// other table is listed as one entry.
pub(crate) fn read(path: &Path, is_section: impl Fn(&str) -> bool) -> Result<Vec<Entry>, SettingsError> {
    let text = read_text(path, FILE_BYTES_MAX)
        .map_err(|error| SettingsError::Unreadable { path: path.to_owned(), reason: error.to_string() })?;
    let breaks: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    let origin = |offset: usize| Origin::File {
        path: path.to_owned(),
        line: 1 + breaks.partition_point(|at| *at < offset),
    };
    let syntax = |error: &toml::de::Error| {
        if is_yaml(&text) {
            return SettingsError::Yaml(shell_word(path.as_os_str().as_encoded_bytes()));
        }
        let at = error.span().map_or(0, |span| span.start);
        let line = text.split('\n').nth(breaks.partition_point(|end| *end < at)).unwrap_or_default();
        // Text that is copied from a web page has them, and they cannot be seen.
        let problem = match line.chars().find(|c| c.is_whitespace() && !c.is_ascii() || *c == '\u{200b}') {
            Some(space) => format!(
                "it has a no-break or other special space (U+{:04X}), where TOML takes only a plain one",
                u32::from(space)
            ),
            None => one_line(error.message()),
        };
        SettingsError::Syntax { origin: origin(at), problem }
    };
    let values: Value = toml::from_str(&text).map_err(|error| syntax(&error))?;
    let spans = DeTable::parse(&text).map_err(|error| syntax(&error))?;
    let mut entries = Vec::new();
    walk("", spans.get_ref(), &values, &is_section, &origin, &mut entries);
    Ok(entries)
}

/// Whether the first line that says anything is `---` or `name:`, with or without a value.
fn is_yaml(text: &str) -> bool {
    let mut words = text.lines().filter_map(|line| line.split_whitespace().next());
    let first = words.find(|word| !word.starts_with('#'));
    first.is_some_and(|word| word == "---" || word.ends_with(':') && !word.contains('='))
}

/// Walks the same document parsed in two ways: `spans` knows positions, `values` is easy to handle.
fn walk(
    prefix: &str,
    spans: &DeTable<'_>,
    values: &Value,
    is_section: &impl Fn(&str) -> bool,
    origin: &impl Fn(usize) -> Origin,
    entries: &mut Vec<Entry>,
) {
    for (name, spanned) in spans {
        let Some(value) = values.get(name.get_ref().as_ref()) else { continue };
        let path = if prefix.is_empty() {
            name.get_ref().to_string()
        } else {
            format!("{prefix}.{}", name.get_ref())
        };
        match spanned.get_ref() {
            DeValue::Table(inner) if is_section(&path) => {
                walk(&path, inner, value, is_section, origin, entries);
            }
            _ => {
                let origin = origin(name.span().start);
                entries.push(Entry { path, value: value.clone(), origin });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_no_break_space_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[a]\nb\u{a0}= 1\n").unwrap();
        let error = read(file.path(), |_| true).unwrap_err().to_string();
        assert!(error.contains("no-break") && error.contains("U+00A0"), "{error}");
    }
}
