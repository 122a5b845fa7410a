//! Reads the TOML files that people edit. Of a configuration file it tells which key is set to what, and on which line.

use std::path::Path;

use evenkeel_input::{Lenient, LineError, escape, invisible_cause, read_text, shell_word};
use serde::de::DeserializeOwned;
use toml::Value;
use toml::de::{DeTable, DeValue};

use crate::error::{Origin, SettingsError};
use crate::keys::{dotted, is_size};
use crate::suggestions::most_similar;

/// Size limit of a TOML file, which can take a hundred times its size to parse. A fixed layout of 10,000 partitions fits.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// A key in the file, with its value.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Dotted path.
    pub(crate) path: String,
    pub(crate) value: Value,
    pub(crate) origin: Origin,
}

/// Parses TOML that a person may have edited, with values in any of their [usual spellings](Lenient).
///
/// # Errors
/// If the text is too large, is not TOML, or does not fit `T`.
pub fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, LineError> {
    if text.len() as u64 > FILE_BYTES_MAX {
        let problem = evenkeel_input::Error::TooLarge { bytes_max: FILE_BYTES_MAX }.to_string();
        return Err(LineError { line: 1, problem });
    }
    let document = toml::Deserializer::parse(text).map_err(|error| {
        let line = line_of(text, &error);
        let failing_line =
            |text: &str| toml::Deserializer::parse(text).err().map(|error| line_of(text, &error));
        let (line, problem) = match invisible_cause(text, line, failing_line) {
            _ if is_yaml(text) => (line, "it seems to be YAML".to_owned()),
            Some(cause) => cause,
            None => (line, escape(error.message()).into_owned()),
        };
        LineError { line, problem: format!("not valid TOML: {problem}") }
    })?;
    T::deserialize(Lenient::new(document, is_size))
        .map_err(|error| LineError { line: line_of(text, &error), problem: in_our_words(error.message()) })
}

fn line_of(text: &str, error: &toml::de::Error) -> usize {
    let before = error.span().and_then(|span| text.get(..span.start));
    1 + before.unwrap_or_default().matches('\n').count()
}

/// Words serde's error for an unknown field as that for an unknown setting. serde puts each name in backticks.
fn in_our_words(message: &str) -> String {
    let mut names = message.split('`').skip(1).step_by(2).map(str::to_owned);
    let unknown = names.next().filter(|_| message.starts_with("unknown field"));
    let meant = unknown.as_ref().and_then(|unknown| most_similar(unknown, names));
    escape(&match unknown.zip(meant) {
        Some((unknown, meant)) => format!("{unknown}: not a known setting; did you mean {meant}?"),
        None => message.to_owned(),
    })
    .into_owned()
}

/// Reads `path` and lists what it sets. A table for which `is_section` returns true is descended into; any
/// other table is listed as one entry.
pub(crate) fn read(path: &Path, is_section: impl Fn(&str) -> bool) -> Result<Vec<Entry>, SettingsError> {
    let text = read_text(path, FILE_BYTES_MAX)
        .map_err(|error| SettingsError::Unreadable { path: path.to_owned(), reason: error.to_string() })?;
    let at_line = |line| Origin::File { path: path.to_owned(), line };
    let values: Value = parse_toml(&text).map_err(|LineError { line, problem }| match is_yaml(&text) {
        true => SettingsError::Yaml(shell_word(path.as_os_str().as_encoded_bytes())),
        false => SettingsError::Syntax { origin: at_line(line), problem },
    })?;
    let breaks: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    let origin = |offset: usize| at_line(1 + breaks.partition_point(|at| *at < offset));
    let mut entries = Vec::new();
    walk("", DeTable::parse_recoverable(&text).0.get_ref(), &values, &is_section, &origin, &mut entries);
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
        let path = dotted(prefix, name.get_ref());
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

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Job {
        keep: u32,
        follow: bool,
        bytes_max: u64,
        ports: Vec<u16>,
        next: Option<Box<Job>>,
    }

    #[test]
    fn values_may_have_any_usual_spelling() {
        let job: Job =
            parse_toml("keep = '7'\n[next]\nfollow = 'yes'\nbytes_max = '1KiB'\nports = '1, 2'").unwrap();
        let next = Job { follow: true, bytes_max: 1024, ports: vec![1, 2], ..Job::default() };
        assert_eq!(job, Job { keep: 7, next: Some(Box::new(next)), ..Job::default() });
    }

    #[test]
    fn a_table_is_read_as_it_is_written() {
        let text = "a = '7'\nb = -1\nc = 2026-01-01T00:00:00Z\nd = [{ e = 0.5 }]\n[f]\ng = true";
        assert_eq!(parse_toml::<toml::Table>(text).unwrap(), text.parse().unwrap());
    }

    #[test]
    fn a_large_layout_fits_and_a_larger_text_is_not_parsed() {
        let entry = |id| {
            format!("[[partitioning.fixed]]\npartition_id = {id}\nnodes = [\"10=3\", \"11=2\", \"12=1\"]\n\n")
        };
        let layout: String = (1..=10_000).map(entry).collect();
        parse_toml::<toml::Table>(&layout).unwrap();
        let error = parse_toml::<toml::Table>(&layout.repeat(2)).unwrap_err();
        assert!(error.problem.contains("larger than the limit of 1 MiB"), "{error}");
    }

    #[test]
    fn an_error_names_its_line_and_cause() {
        for (text, expected) in [
            ("[next]\n\nkeep = 'seven'", "line 3: invalid value: string \"seven\", expected a whole number"),
            ("[next]\nkeep = 1\nkepe = 1", "line 3: kepe: not a known setting; did you mean keep?"),
            ("keep = 1\nkeep = 2", "line 2: not valid TOML: duplicate key"),
            (
                "[next]\nkeep\u{a0}= 1\n",
                "line 2: not valid TOML: it has a no-break or other special space (U+00A0)",
            ),
            ("keep = 1\n\u{feff}[next]", "line 2: not valid TOML: it has an invisible character (U+FEFF)"),
            ("keep = 1\nkeep = 2 # \u{a0}", "line 2: not valid TOML: duplicate key"),
            ("# backups\nkeep: 7", "line 2: not valid TOML: it seems to be YAML"),
        ] {
            let error = parse_toml::<Job>(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
