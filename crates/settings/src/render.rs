//! Renders settings as a TOML file with a comment for every key.

use std::fmt::Write as _;

use toml::{Table, Value};

use crate::Settings;
use crate::keys::{DocsError, Kind, flatten, keys};

/// Explanations are wrapped at this column.
const COLUMNS_MAX: usize = 100;

/// Writes `settings` as TOML that [`load`](crate::load()) can read back, with each key below its explanation.
///
/// # Errors
/// If the explanations of `T` do not match its keys, or a value cannot be written as TOML.
pub fn render<T: Settings>(settings: &T) -> Result<String, DocsError> {
    let table = Table::try_from(settings).map_err(|error| DocsError::Default(error.to_string()))?;
    let values = flatten(&table);
    let mut text = String::new();
    let mut section = "";
    let mut keys = keys::<T>()?;
    // In TOML, keys outside sections come before all sections.
    keys.sort_by_key(|key| !key.section().is_empty());
    for key in keys {
        if key.section() != section {
            section = key.section();
            let _ = writeln!(text, "{}[{section}]", if text.is_empty() { "" } else { "\n" });
        }
        comment(&mut text, key.doc);
        let name = key.name();
        let value = values.get(key.path).unwrap_or(&key.default);
        match value {
            Value::Array(items) if key.kind == Kind::TableList && !items.is_empty() => {
                let _ = writeln!(text, "{name} = [");
                for item in items {
                    let _ = writeln!(text, "    {item},");
                }
                let _ = writeln!(text, "]");
            }
            value => {
                let _ = writeln!(text, "{name} = {value}");
            }
        }
    }
    Ok(text)
}

fn comment(text: &mut String, doc: &str) {
    let mut line = String::from("#");
    for word in doc.split_whitespace() {
        if line.len() + 1 + word.len() > COLUMNS_MAX && line.len() > 1 {
            let _ = writeln!(text, "{line}");
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    let _ = writeln!(text, "{line}");
}
