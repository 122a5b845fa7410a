//! Finds the setting that an unknown key or variable probably means.

use std::collections::BTreeSet;

use evenkeel_input::same_name;
use toml::Value;

use crate::error::one_line;
use crate::keys::{ENV_PREFIX, Key};
use crate::zeebe::names::{Counterpart, counterpart};
use crate::zeebe::{Server, is_zeebe_variable};

/// Minimum similarity, from 0 to 1, between a mistyped name and the one that was meant.
const SIMILARITY_MIN: f64 = 0.65;
const SEE_ALL: &str = "`evenkeel config print broker` shows those of brokers, `evenkeel config print gateway` those of gateways";
const CONVERT: &str = "`evenkeel config convert` converts Zeebe's settings";

/// The name to show for an unknown key in a file, and the remedy.
pub(crate) fn for_key(
    path: &str,
    value: &Value,
    known: &[Key],
    sections: &BTreeSet<&'static str>,
) -> (String, String) {
    let (leaf, shown) = (one_line(&first_leaf(path, value)), one_line(path));
    if ["zeebe.", "camunda."].iter().any(|prefix| leaf.starts_with(prefix)) {
        let remedy = for_zeebes(&leaf, known, |key| key.path.to_owned());
        return (leaf, remedy);
    }
    let meant = if value.is_table() {
        most_similar(&shown, sections.iter().map(ToString::to_string)).map(|section| format!("[{section}]"))
    } else {
        nearest_key(&shown, known)
    };
    (shown, did_you_mean(meant))
}

/// The remedy for a variable that sets nothing.
pub(crate) fn for_variable(name: &str, known: &[Key]) -> String {
    if is_zeebe_variable(name) {
        return for_zeebes(name, known, Key::env);
    }
    let own = name.trim_start_matches(ENV_PREFIX);
    let own = ["BROKER_", "GATEWAY_"].iter().find_map(|role| own.strip_prefix(role)).unwrap_or(own);
    let same =
        known.iter().find(|key| same_name(&key.path.replace('.', "_"), own) || same_name(key.name(), own));
    let meant = same.or_else(|| zeebes_key(own, known)).map(Key::env);
    did_you_mean(meant.or_else(|| most_similar(own, known.iter().map(Key::env))))
}

fn did_you_mean(meant: Option<String>) -> String {
    meant.map_or_else(|| SEE_ALL.to_owned(), |meant| format!("did you mean {meant}?"))
}

fn for_zeebes(name: &str, known: &[Key], spelled: impl Fn(&Key) -> String) -> String {
    if let Some(key) = known_counterpart(name, known) {
        return format!("its counterpart is {}, and {CONVERT}", spelled(key));
    }
    match counterpart(name, Server::Broker).map(Counterpart::key) {
        Some(Ok(path)) => format!("its counterpart is {path} of brokers, and {CONVERT}"),
        Some(Err(reason)) => reason.to_owned(),
        None => format!("no counterpart is known, and {CONVERT}"),
    }
}

/// The counterpart of one of Zeebe's names, if this server has it.
fn known_counterpart<'a>(name: &str, known: &'a [Key]) -> Option<&'a Key> {
    [Server::Broker, Server::Gateway].into_iter().find_map(|server| {
        let path = counterpart(name, server)?.key().ok()?;
        known.iter().find(|key| key.path == path)
    })
}

/// The counterpart of one of Zeebe's names that is given without its prefix, such as `partitionsCount`.
fn zeebes_key<'a>(name: &str, known: &'a [Key]) -> Option<&'a Key> {
    let prefixes = ["zeebe.broker", "zeebe.broker.cluster", "camunda.cluster", "camunda.cluster.raft"];
    prefixes.iter().find_map(|prefix| known_counterpart(&format!("{prefix}.{name}"), known))
}

fn nearest_key(path: &str, known: &[Key]) -> Option<String> {
    // The name may be right but in the wrong section, or be that of the key's variable.
    let name = path.rsplit('.').next().unwrap_or(path);
    let same = known.iter().find(|key| same_name(key.name(), name) || key.env() == path);
    let key = same.or_else(|| zeebes_key(path, known)).map(|key| key.path.to_owned());
    key.or_else(|| most_similar(path, known.iter().map(|key| key.path.to_owned())))
}

/// The dotted path of the first value below `path` that is no table.
fn first_leaf(path: &str, value: &Value) -> String {
    match value.as_table().and_then(|table| table.iter().next()) {
        Some((name, inner)) => first_leaf(&format!("{path}.{name}"), inner),
        None => path.to_owned(),
    }
}

pub(crate) fn most_similar(name: &str, candidates: impl Iterator<Item = String>) -> Option<String> {
    // The common prefix of all variables must not make them similar.
    let similarity = |candidate: &String| {
        strsim::normalized_damerau_levenshtein(name, candidate.trim_start_matches(ENV_PREFIX))
    };
    let most = candidates.max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    most.filter(|most| similarity(most) >= SIMILARITY_MIN)
}
