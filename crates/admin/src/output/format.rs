//! Output formats: tables for humans, JSON and YAML for programs.

use std::fmt::Display;
use std::io::IsTerminal;

use clap::{Args, ValueEnum};
use evenkeel_input::needs_escape;
use serde_json::Value;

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
            (Self::Yaml, data) => print(yaml(&data).trim_end()),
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
            Self::Yaml => print(format_args!("---\n{}", yaml(&data).trim_end())),
            _ => print(json(&data)),
        }
    }
}

fn json(value: &Value) -> String {
    with_unicode_escapes(value.to_string())
}

/// Escapes what JSON allows in a string, but a terminal acts on or YAML does not read back: DEL, for example,
/// is invalid in YAML, and NEL becomes a space. Only strings can hold such characters.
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

/// The value as a YAML document in block style. Strings are quoted as in JSON, which is valid YAML.
pub fn yaml(value: &Value) -> String {
    let mut text = String::new();
    write_yaml(&mut text, value, 0);
    with_unicode_escapes(text)
}

fn write_yaml(text: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(members) if !members.is_empty() => {
            for (name, member) in members {
                text.push_str(&format!("{indent}{}:", yaml_key(name)));
                write_nested(text, member, depth + 1);
            }
        }
        Value::Array(elements) if !elements.is_empty() => {
            for element in elements {
                if is_block(element) {
                    let mut nested = String::new();
                    write_yaml(&mut nested, element, depth + 1);
                    // The first nested line goes beside the dash.
                    text.push_str(&format!("{indent}- {}", nested.trim_start()));
                } else {
                    text.push_str(&format!("{indent}- {element}\n"));
                }
            }
        }
        other => text.push_str(&format!("{indent}{other}\n")),
    }
}

fn write_nested(text: &mut String, value: &Value, depth: usize) {
    if is_block(value) {
        text.push('\n');
        write_yaml(text, value, depth);
    } else {
        text.push_str(&format!(" {value}\n"));
    }
}

/// Whether the value takes up lines of its own.
fn is_block(value: &Value) -> bool {
    match value {
        Value::Object(members) => !members.is_empty(),
        Value::Array(elements) => !elements.is_empty(),
        _ => false,
    }
}

/// Quotes a key that YAML might take for something other than a string.
fn yaml_key(name: &str) -> String {
    const NOT_TEXTS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
        && !NOT_TEXTS.contains(&name.to_ascii_lowercase().as_str());
    if plain { name.to_owned() } else { Value::String(name.to_owned()).to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_character_is_read_back() {
        let text: String = ('\0'..='\u{ffff}').collect();
        let value = json!({"value": text, "a\u{85}": ["\u{7f}"]});
        let (as_yaml, as_json) = (yaml(&value), json(&value));
        assert!(!as_yaml.replace('\n', "").contains(needs_escape) && !as_json.contains(needs_escape));
        let read = yaml_rust2::YamlLoader::load_from_str(&as_yaml).unwrap();
        assert!(read[0]["value"].as_str() == Some(text.as_str()));
        assert_eq!(read[0]["a\u{85}"][0].as_str(), Some("\u{7f}"));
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
        assert_eq!(yaml(&value), expected);
        assert_eq!(yaml(&json!("text")), "\"text\"\n");
    }
}
