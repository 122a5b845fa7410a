//! What can be wrong with settings. Every message is a single line with the key, the remedy and, unless it
//! may be secret, the value.

use std::fmt;
use std::path::PathBuf;

use evenkeel_input::escape;

use crate::keys::DocsError;

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A line of the configuration file.
    File {
        /// The file's path.
        path: PathBuf,
        /// Counted from 1.
        line: usize,
    },
    /// An environment variable.
    Environment(String),
    /// A command line flag, without the dashes.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::File { path, line } => write!(f, "{}:{line}", escape(&path.to_string_lossy())),
            Origin::Environment(variable) => write!(f, "environment variable {variable}"),
            Origin::Flag(flag) => write!(f, "flag --{flag}"),
        }
    }
}

/// Settings that cannot be used. A process that finds any exits with code 2.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The file does not exist, may not be read, is too large or is not text.
    #[error("--config {}: cannot read the file: {reason}; name a readable TOML file", escape(&path.to_string_lossy()))]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The file is YAML.
    #[error(
        "--config {0}: the file is YAML, but settings are TOML; `evenkeel config convert {0}` converts Zeebe's"
    )]
    Yaml(
        /// The file's path, quoted for a shell.
        String,
    ),
    /// The file is not TOML.
    #[error("{origin}: {problem}; correct that line")]
    Syntax {
        /// The line.
        origin: Origin,
        /// The parser's error.
        problem: String,
    },
    /// Nothing would read this setting. Its value is not shown: it may be a secret under a mistyped name.
    #[error("{name} ({origin}): not a known setting; {remedy}")]
    Unknown {
        /// As written: a key or the name of a variable.
        name: String,
        /// Where it was set.
        origin: Origin,
        /// The setting that was probably meant, or where to find them all.
        remedy: String,
    },
    /// A value of the wrong kind, or one that its type rejects.
    #[error("{key} = {value} ({origin}): {problem}; {remedy}")]
    Value {
        /// Dotted path.
        key: String,
        /// As written. For a list of tables, only that there is one.
        value: String,
        /// Where it was set. Boxed to keep results small.
        origin: Box<Origin>,
        /// What was expected.
        problem: String,
        /// What to do.
        remedy: String,
    },
    /// The program's own description of its settings is wrong.
    #[error(transparent)]
    Docs(#[from] DocsError),
    /// Each value is fine by itself, but they do not work together.
    #[error("the settings do not fit together: {0}; check the last ones that were changed")]
    Together(String),
}

/// Something about usable settings that is probably not intended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    /// A variable looks like a setting, but is none. Its value is not shown.
    #[error("the variable {name} has no effect; {remedy}")]
    UnusedVariable {
        /// The variable's name.
        name: String,
        /// The variable that was probably meant, or where to find them all.
        remedy: String,
    },
    /// A path has a leading `~` or surrounding whitespace, and exists under exactly that name.
    #[error(
        "{key} = {path:?} exists under exactly this name, and is used as it is; move it, and set its new path"
    )]
    LiteralPath {
        /// Dotted path of the setting.
        key: String,
        /// As written.
        path: String,
    },
}

/// Longest value that a message shows, in characters.
const SHOWN_CHARS_MAX: usize = 120;

/// Fits any text into one line of a message.
pub(crate) fn one_line(text: &str) -> String {
    let mut line: String = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(SHOWN_CHARS_MAX) {
        line.truncate(end);
        line.push('…');
    }
    escape(&line).into_owned()
}
