//! Resolves the settings that name a file or a directory.

use std::path::Path;

use toml::Value;

use crate::error::Warning;

/// Whether a key or field with this name holds a path.
pub(crate) fn is_path(name: &str) -> bool {
    name == "directory" || name.ends_with("_file")
}

/// Trims every path in the value of `key`, and replaces a leading `~` with `home`.
///
/// A path that exists as it is written stays. Release 0.1.0 took paths literally, so data may be there.
///
/// # Errors
/// A path that needs the home directory, if that is unknown.
pub(crate) fn resolve(
    key: &str,
    value: &mut Value,
    home: Option<&str>,
    warnings: &mut Vec<Warning>,
) -> Result<(), String> {
    match value {
        Value::String(written) if is_path(key.rsplit('.').next().unwrap_or(key)) => {
            let trimmed = written.trim();
            let meant =
                match trimmed.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
                    Some(rest) => home.map(|home| format!("{home}{rest}")),
                    None => Some(trimmed.to_owned()),
                };
            if meant.as_deref() == Some(written.as_str()) {
                return Ok(());
            }
            if Path::new(written.as_str()).exists() {
                warnings.push(Warning::LiteralPath { key: key.to_owned(), path: written.clone() });
                return Ok(());
            }
            *written = meant.ok_or_else(|| written.clone())?;
            Ok(())
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| resolve(key, item, home, warnings)),
        Value::Table(fields) => fields
            .iter_mut()
            .try_for_each(|(name, field)| resolve(&format!("{key}.{name}"), field, home, warnings)),
        _ => Ok(()),
    }
}
