//! Another program's settings as a flat list, which the readers of [lines](crate::line_properties) and of
//! [YAML](crate::yaml_properties) return. Neither skips text that it does not understand.

use crate::invisible::invisible_cause;

/// One setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// Keys and list indexes joined by dots, such as `fixed.0.nodes.1.priority`.
    pub name: String,
    /// As written, without quotes. YAML's null is empty, as in Spring.
    pub value: String,
    /// Counted from 1.
    pub line: usize,
    /// Which document of the text holds it, counted from 0.
    pub document: usize,
}

/// What is wrong in a text, and where. The readers of properties never quote the text, which may contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct LineError {
    /// Counted from 1.
    pub line: usize,
    /// What is wrong there.
    pub problem: String,
}

/// Runs `read`. If an invisible character makes it fail, the error names that instead.
pub(crate) fn read_naming_invisible(
    text: &str,
    read: impl Fn(&str) -> Result<Vec<Property>, LineError>,
) -> Result<Vec<Property>, LineError> {
    read(text).map_err(|error| {
        let cause = invisible_cause(text, error.line, |text| read(text).err().map(|error| error.line));
        cause.map_or(error, |(line, problem)| LineError { line, problem })
    })
}

/// Each property as `LINE:NAME=VALUE`.
#[cfg(test)]
pub(crate) fn shown(properties: &[Property]) -> Vec<String> {
    properties.iter().map(|found| format!("{}:{}={}", found.line, found.name, found.value)).collect()
}
