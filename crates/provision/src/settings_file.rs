//! A broker's settings as a flat list of keys, which can be layered and merged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use evenkeel_settings::{flatten, parse_toml, set};
use toml::{Table, Value};

use crate::error::Error;

/// Values by their dotted keys. A list counts as one value.
pub type Keys = BTreeMap<String, Value>;

/// The keys that say which broker of which cluster this is.
pub const MEMBERSHIP: [&str; 7] = [
    "cluster.id",
    "cluster.node_id",
    "cluster.brokers",
    "cluster.join",
    "cluster.uuid",
    "cluster.partitions",
    "cluster.replication_factor",
];
const HEADER: &str = "# Written by `evenkeel install`, which keeps the keys that you change here.\n\
                      # `evenkeel broker --help` lists every key with its default.\n\n";

/// Reads TOML. An error names the file `origin`.
pub fn parse(text: &str, origin: &Path) -> Result<Keys, Error> {
    let invalid = |error| Error::Invalid(format!("{}: {error}; correct it", origin.display()));
    Ok(flatten(&parse_toml(text).map_err(invalid)?))
}

/// The text of a machine's `broker.toml`.
pub fn render(keys: &Keys) -> String {
    format!("{HEADER}{}", table(keys))
}

/// The keys in their sections.
pub fn table(keys: &Keys) -> Table {
    let mut table = Table::new();
    keys.iter().for_each(|(key, value)| set(&mut table, key, value.clone()));
    table
}

/// The keys that are in only one, or have different values.
pub fn differences<'a>(one: &'a Keys, other: &'a Keys) -> BTreeSet<&'a str> {
    one.keys()
        .chain(other.keys())
        .filter(|key| one.get(*key) != other.get(*key))
        .map(String::as_str)
        .collect()
}

/// `new`, with what was added or changed in `local` since both were `base`.
pub fn merge(base: &Keys, local: &Keys, new: &Keys) -> Keys {
    let mut merged = new.clone();
    merged.extend(local.clone().into_iter().filter(|(key, own)| base.get(key) != Some(own)));
    merged
}

/// The variables of a systemd `EnvironmentFile`.
pub fn variables(text: &str) -> Vec<(String, String)> {
    let unquoted = |value: &str| {
        let inner = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        inner.unwrap_or(value).to_owned()
    };
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    lines
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.trim().to_owned(), unquoted(value.trim())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Keys {
        parse(&text.replace(' ', "\n"), Path::new("test")).unwrap()
    }

    #[test]
    fn merging_keeps_only_what_the_operator_changed() {
        for (base, local, new, expected) in [
            ("a.x=1", "a.x=1", "a.x=2 b.y=1", "a.x=2 b.y=1"),
            ("a.x=1 a.y=1", "a.x=1 a.y=1", "a.x=1", "a.x=1"),
            ("a.x=1", "a.x=3 a.own=1", "a.x=2", "a.x=3 a.own=1"),
            ("a.x=1 a.y=1", "a.x=1", "a.x=2 a.y=1", "a.x=2 a.y=1"),
            ("", "a.x=3", "a.x=1 a.y=1", "a.x=3 a.y=1"),
        ] {
            assert_eq!(
                merge(&keys(base), &keys(local), &keys(new)),
                keys(expected),
                "{base}, {local}, {new}"
            );
        }
    }

    #[test]
    fn rendered_keys_are_read_back() {
        let written = keys("a.b.c=1 a.d='\"' exporters=[{name='x',headers={k='v'}}]");
        assert_eq!(parse(&render(&written), Path::new("test")).unwrap(), written);
    }
}
