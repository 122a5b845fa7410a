//! What the user says about an input: its format, and which fields to take.

use clap::ValueEnum;
use evenkeel_input::Encoding;

/// Most names of fields or columns that a message lists.
pub const NAMES_SHOWN_MAX: usize = 12;
/// Longest part of such a name that a message shows.
const NAME_CHARS_MAX: usize = 60;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Format {
    /// JSON objects: one per line, concatenated, pretty-printed or in an array
    #[value(alias = "jsonl", alias = "ndjson")]
    Json,
    /// One JSON object whose members are the keys and their values
    Map,
    /// A table with a header row, separated by commas, semicolons, tabs or bars
    Csv,
    /// A table with a header row, separated by tabs
    Tsv,
    /// The output of `etcdctl get -w json`
    Etcd,
    /// The output of `consul kv export`, or of Consul's `GET /v1/kv/?recurse`
    Consul,
    /// The output of `evenkeel list --output json`
    Evenkeel,
}

impl Format {
    /// Whether this is a map or a store's export, which has keys and values of its own.
    pub fn has_own_keys(self) -> bool {
        matches!(self, Self::Map | Self::Etcd | Self::Consul | Self::Evenkeel)
    }
}

/// How to turn an input into records.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// `None` lets the content decide.
    pub format: Option<Format>,
    /// The field or column with the key. Exports need none.
    pub key: Option<String>,
    /// The field or column with the value. `None` takes the whole object or row.
    pub value: Option<String>,
    /// The member of a JSON object whose array holds the records.
    pub records: Option<String>,
    /// `None` for UTF-8. A byte order mark overrides it.
    pub encoding: Option<&'static Encoding>,
    /// Whether a quote in a table is an ordinary character.
    pub no_quotes: bool,
    /// Whether keys are left as they are, and doubtful records accepted.
    pub as_written: bool,
    /// Whether spaces and `="…"` around a table's keys are removed.
    pub trim_keys: bool,
    /// Whether a record that would expire in its own store is imported although it cannot keep that.
    pub permanent: bool,
    /// Whether a key may have several values, of which the last counts.
    pub keep_last: bool,
}

impl Selection {
    /// Whole objects or rows, each under the key in this field.
    pub fn by_key(field: &str) -> Self {
        Self { key: Some(field.to_owned()), ..Self::default() }
    }
}

/// Lists the first names of fields or columns, for a message.
pub fn name_list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    let shortened = |name: T| match name.as_ref().char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &name.as_ref()[..end]),
        None => name.as_ref().to_owned(),
    };
    let mut names = names.into_iter();
    let shown: Vec<String> = names.by_ref().take(NAMES_SHOWN_MAX).map(shortened).collect();
    match (shown.is_empty(), names.next()) {
        (true, _) => "none".to_owned(),
        (false, None) => shown.join(", "),
        (false, Some(_)) => format!("{} and more", shown.join(", ")),
    }
}
