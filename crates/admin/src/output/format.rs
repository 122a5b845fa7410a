//! Output formats: tables for humans, JSON and YAML for programs.

use std::fmt::Display;
use std::io::IsTerminal;

use clap::{Args, ValueEnum};
use evenkeel_input::needs_escape;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::DoubleQuoted;

use crate::failure::Failure;
use crate::output::{note, print, say, target};

/// The value of `--output`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable
    #[default]
    Table,
    /// Human-readable, with all details
    Wide,
    /// One JSON document; on one line, unless written to a terminal
    Json,
    /// YAML
    Yaml,
    /// JSON, one line per element
    Ndjson,
}

/// The `--output` flag.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct PrintArgs {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}

impl Output {
    /// Whether this format is human-readable.
    pub fn is_human_readable(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Whether rows and values may be left out to fit a screen. A file or a pipe gets all of them.
    pub fn is_abridged(self) -> bool {
        self == Self::Table && std::io::stdout().is_terminal()
    }

    /// Prints `text` or `data`, whichever this format calls for.
    pub fn show<T: Display>(
        self,
        text: impl FnOnce() -> T,
        data: impl FnOnce() -> Value,
    ) -> Result<(), Failure> {
        match self {
            Self::Table | Self::Wide => say(text()),
            _ => self.print(target::with_cluster(data())),
        }
    }

    /// Prints a message: to standard output in human-readable formats, otherwise to standard error.
    pub fn inform(self, text: impl Display) -> Result<(), Failure> {
        if self.is_human_readable() {
            return say(text);
        }
        note(text);
        Ok(())
    }

    /// Prints data that has no table form. The human-readable formats print JSON.
    pub fn print(self, data: Value) -> Result<(), Failure> {
        match (self, data) {
            (Self::Yaml, data) => print(yaml(&data)?.trim_end()),
            (Self::Ndjson, Value::Array(elements)) => elements.iter().map(json).try_for_each(print),
            (Self::Json, data) if std::io::stdout().is_terminal() => {
                print(with_unicode_escapes(format!("{data:#}")))
            }
            (_, data) => print(json(&data)),
        }
    }

    /// Prints one document of a stream.
    pub fn print_one_of_many(self, data: Value) -> Result<(), Failure> {
        match self {
            Self::Yaml => print(format_args!("---\n{}", yaml(&data)?.trim_end())),
            _ => print(json(&data)),
        }
    }
}

fn json(value: &Value) -> String {
    with_unicode_escapes(value.to_string())
}

/// Escapes what JSON and YAML allow in a string, but a terminal acts on or a YAML parser does not read back from JSON:
/// DEL, for example, is invalid in YAML, and NEL becomes a space. Only strings in double quotes may hold such characters.
fn with_unicode_escapes(document: String) -> String {
    let is_unsafe = |c: char| c != '\n' && (needs_escape(c) || matches!(c, '\u{fffe}' | '\u{ffff}'));
    if !document.contains(is_unsafe) {
        return document;
    }
    let mut escaped = String::with_capacity(document.len());
    for c in document.chars() {
        if is_unsafe(c) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// The value as a YAML document in block style.
fn yaml(value: &Value) -> Result<String, Failure> {
    let options = serde_saphyr::ser_options! { compact_list_indent: false };
    serde_saphyr::to_string_with_options(&QuotedStrings(value), options)
        .map(with_unicode_escapes)
        .map_err(|error| Failure::failed(format!("cannot write YAML: {error}; use --output json")))
}

/// Puts each string value in double quotes. So it stays on one line, and can hold escapes.
struct QuotedStrings<'a>(&'a Value);

impl Serialize for QuotedStrings<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::String(text) => DoubleQuoted(text).serialize(serializer),
            Value::Array(elements) => serializer.collect_seq(elements.iter().map(Self)),
            Value::Object(members) => {
                serializer.collect_map(members.iter().map(|(name, member)| (name, Self(member))))
            }
            other => other.serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_character_is_read_back() {
        let text: String = ('\0'..='\u{ffff}').collect();
        let value = json!({"value": text, "a\u{85}": ["\u{7f}"]});
        let as_yaml = yaml(&value).unwrap();
        let as_json = json(&value);
        assert!(!as_yaml.replace('\n', "").contains(needs_escape) && !as_json.contains(needs_escape));
        assert!(serde_saphyr::from_str::<Value>(&as_yaml).unwrap() == value);
        assert!(as_json.parse::<Value>().unwrap() == value);
    }

    #[test]
    fn yaml_nests_blocks_and_quotes_ambiguous_keys() {
        let value = json!({
            "balanced": true,
            "brokers": [{"node_id": 0, "host": "a: b"}, {"node_id": 1, "host": null}],
            "empty": [],
            "lists": [[1, 2], []],
            "no": {"0": "1", "x": {}},
        });
        let expected = "\
balanced: true
brokers:
  - host: \"a: b\"
    node_id: 0
  - host: null
    node_id: 1
empty: []
lists:
  - - 1
    - 2
  - []
\"no\":
  \"0\": \"1\"
  x: {}
";
        assert_eq!(yaml(&value).unwrap(), expected);
        assert_eq!(yaml(&json!("text")).unwrap(), "\"text\"\n");
        let value =
            json!({"key": "007", "long": "a b".repeat(50), "rate": 0.5, "value": "a\u{85}b\u{7f}\n\u{202e}"});
        let expected =
            format!("key: \"007\"\nlong: {}\nrate: 0.5\nvalue: \"a\\Nb\\x7F\\n\\u202e\"\n", value["long"]);
        assert_eq!(yaml(&value).unwrap(), expected);
    }
}
