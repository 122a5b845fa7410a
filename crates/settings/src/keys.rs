//! The keys of a settings type, derived from its serialized default.

use std::collections::BTreeMap;

use evenkeel_input::Lenient;
use toml::{Table, Value};

use crate::Settings;

/// Prefix of all environment variables.
pub const ENV_PREFIX: &str = "EVENKEEL_";

/// The environment variable of the key with this dotted path.
#[must_use]
pub fn variable_of(path: &str) -> String {
    format!("{ENV_PREFIX}{}", path.replace('.', "_").to_uppercase())
}

/// The dotted path of `name` in the table with the path `prefix`, which is empty at the top.
pub(crate) fn dotted(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

/// The kind of value that a key takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Integer,
    Float,
    Switch,
    List,
    TableList,
}

impl Kind {
    /// The kind in words, for messages.
    pub(crate) fn expected(self) -> &'static str {
        match self {
            Kind::Text => "a text",
            Kind::Integer => "a whole number",
            Kind::Float => "a number",
            Kind::Switch => "true or false",
            Kind::List => "a list of texts",
            Kind::TableList => "a list of tables",
        }
    }

    /// Whether the value can be of this kind. A scalar may be written as text, which its type then judges.
    pub(crate) fn fits(self, value: &Value) -> bool {
        match self {
            Kind::Text => value.is_str(),
            Kind::Integer => value.is_integer() || value.is_str(),
            Kind::Float => value.is_float() || value.is_integer() || value.is_str(),
            Kind::Switch => value.is_bool() || value.is_integer() || value.is_str(),
            Kind::List => value.as_array().is_some_and(|items| items.iter().all(Value::is_str)),
            Kind::TableList => value.as_array().is_some_and(|items| items.iter().all(Value::is_table)),
        }
    }
}

/// One setting.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    /// Dotted path, for example `cluster.node_id`.
    pub(crate) path: &'static str,
    pub(crate) doc: &'static str,
    pub(crate) kind: Kind,
    pub(crate) default: Value,
}

impl Key {
    /// `cluster.node_id` → `cluster-node-id`.
    pub(crate) fn flag(&self) -> String {
        self.path.replace(['.', '_'], "-")
    }

    /// `cluster.node_id` → `EVENKEEL_CLUSTER_NODE_ID`.
    pub(crate) fn env(&self) -> String {
        variable_of(self.path)
    }

    /// `cluster.node_id` → `node_id`.
    pub(crate) fn name(&self) -> &'static str {
        self.path.rsplit('.').next().unwrap_or(self.path)
    }

    /// `cluster.node_id` → `cluster`. Empty for a key outside all sections.
    pub(crate) fn section(&self) -> &'static str {
        self.path.rsplit_once('.').map_or("", |(section, _)| section)
    }
}

/// The explanations of a settings type do not match its keys. This is a bug in the program, and its tests
/// find it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocsError {
    /// The default cannot be written as TOML.
    #[error("the default settings are not valid TOML: {0}")]
    Default(String),
    /// A key has no explanation.
    #[error("key {0} has no line in DOCS; add one")]
    Undocumented(String),
    /// An explanation has no key.
    #[error(
        "DOCS explains {0}, which is not a key; remove the line or give the field a default that is written"
    )]
    NoSuchKey(&'static str),
    /// Two keys would share a flag or a variable.
    #[error("keys {0} and {1} share the environment variable {2}; rename one")]
    SameVariable(&'static str, &'static str, String),
}

/// Checks that [`Settings::DOCS`] explains exactly the keys that `T` has. Each settings type should have a
/// test that calls this.
///
/// # Errors
/// The first mismatch.
pub fn check_docs<T: Settings>() -> Result<(), DocsError> {
    keys::<T>().map(|_| ())
}

/// All keys of `T`, in the order of its explanations.
pub(crate) fn keys<T: Settings>() -> Result<Vec<Key>, DocsError> {
    let default = Table::try_from(T::default()).map_err(|error| DocsError::Default(error.to_string()))?;
    let mut values = flatten(&default);
    let mut keys = Vec::with_capacity(T::docs().len());
    let mut variables = BTreeMap::new();
    for &(path, doc) in T::docs() {
        let default = values.remove(path).ok_or(DocsError::NoSuchKey(path))?;
        let kind = kind_of(&default, T::TABLE_LISTS.contains(&path));
        let key = Key { path, doc, kind, default };
        if let Some(other) = variables.insert(key.env(), path) {
            return Err(DocsError::SameVariable(other, path, key.env()));
        }
        keys.push(key);
    }
    match values.into_keys().next() {
        Some(path) => Err(DocsError::Undocumented(path)),
        None => Ok(keys),
    }
}

fn kind_of(value: &Value, table_list: bool) -> Kind {
    match value {
        Value::Integer(_) => Kind::Integer,
        Value::Float(_) => Kind::Float,
        Value::Boolean(_) => Kind::Switch,
        Value::Array(_) if table_list => Kind::TableList,
        Value::Array(_) => Kind::List,
        Value::String(_) | Value::Datetime(_) | Value::Table(_) => Kind::Text,
    }
}

/// Maps the dotted path of every value in `table` to the value, except for tables.
pub fn flatten(table: &Table) -> BTreeMap<String, Value> {
    fn walk(prefix: &str, table: &Table, into: &mut BTreeMap<String, Value>) {
        for (name, value) in table {
            let path = dotted(prefix, name);
            match value {
                Value::Table(inner) => walk(&path, inner, into),
                leaf => {
                    into.insert(path, leaf.clone());
                }
            }
        }
    }
    let mut values = BTreeMap::new();
    walk("", table, &mut values);
    values
}

/// Sets the value at a dotted path.
pub fn set(table: &mut Table, path: &str, value: Value) {
    match path.split_once('.') {
        None => {
            table.insert(path.to_owned(), value);
        }
        Some((section, rest)) => {
            let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

/// Whether a key or field with this name is a number of bytes.
pub(crate) fn is_size(name: &str) -> bool {
    name.contains("bytes")
}

/// Reads settings from a table, with values in any of their usual spellings.
pub(crate) fn deserialize<T: Settings>(table: Table) -> Result<T, toml::de::Error> {
    T::deserialize(Lenient::new(Value::Table(table), is_size))
}
