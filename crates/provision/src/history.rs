//! Tells a copy of the folder that builds on the last deployment from one that has missed it. Pure.
//!
//! The files alone cannot do that: a revert and a stale clone have the same ones. So a folder keeps a *history* with an
//! entry for each state that it has had, and a machine remembers the entry that it has installed. It admits a bundle only
//! from a copy that has seen that state. The order of the entries does not matter, so a merge of two copies is their union.
//!
//! An entry is `CONTENT-N`: a digest of all bundles, and its position when it was made. The position tells the result of a
//! revert from the earlier state with the same content. Entries of release 0.5.0 have no position.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Length of the digest in an entry.
pub const CONTENT_DIGITS: usize = 16;

/// What a bundle says about the copy of the folder that it comes from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The states that the copy has seen. The last is the bundle's own. Empty in a bundle of release 0.4.0.
    pub history: Vec<String>,
    /// The git commit that has exactly the bundle's sources, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// The git commits that the copy builds on. They stand in for entries that nobody has committed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commits: Vec<String>,
}

/// The state of the folder that a machine has installed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Installed {
    /// Its entry; empty if the machine has never had a bundle with a history.
    pub state: String,
    /// The first entry of its history, which identifies the folder.
    pub origin: String,
    /// Earlier entries with the same content; never `state`. A copy that knows only these has missed a revert.
    superseded: BTreeSet<String>,
    /// The git commit from which it was deployed, if that is known.
    commit: Option<String>,
}

fn content(entry: &str) -> &str {
    entry.split_once('-').map_or(entry, |(content, _)| content)
}

/// The entries in a text. Other lines, such as the markers of a merge conflict, are left out.
pub fn parse(text: &str) -> Vec<String> {
    let is_entry = |line: &&str| {
        content(line).len() == CONTENT_DIGITS && line.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
    };
    text.lines().map(str::trim).filter(is_entry).map(str::to_owned).collect()
}

/// Appends the entries of `other` that `history` lacks.
pub fn merge(history: &mut Vec<String>, other: Vec<String>) {
    let mut known: BTreeSet<String> = history.iter().cloned().collect();
    history.extend(other.into_iter().filter(|entry| known.insert(entry.clone())));
}

/// Makes the state with this digest the last one.
pub fn advance(history: &mut Vec<String>, digest: &str) {
    assert_eq!(digest.len(), CONTENT_DIGITS, "`parse` must read the entry back");
    if history.last().is_none_or(|last| content(last) != digest) {
        history.push(format!("{digest}-{}", history.len() + 1));
    }
}

impl Installed {
    /// Whether the bundle has the content that is installed.
    pub fn has_content_of(&self, bundle: &Lineage) -> bool {
        bundle.history.last().map_or("", |entry| content(entry)) == content(&self.state)
    }

    fn is_known_to(&self, bundle: &Lineage) -> bool {
        let is_installed =
            |entry: &String| content(entry) == content(&self.state) && !self.superseded.contains(entry);
        bundle.history.iter().any(is_installed)
            || self.commit.as_ref().is_some_and(|commit| bundle.commits.contains(commit))
    }

    /// Whether the bundle undoes nothing that its author has not seen.
    pub fn admits(&self, bundle: &Lineage) -> bool {
        self.state.is_empty() || self.has_content_of(bundle) || self.is_known_to(bundle)
    }

    /// The record once an admitted bundle is installed. One that changes nothing locks no other copy out.
    pub fn after(&self, bundle: &Lineage) -> Self {
        assert!(self.admits(bundle), "a stale bundle is refused before anything is written");
        let Some(state) = bundle.history.last().filter(|_| !self.has_content_of(bundle)) else {
            let commit =
                self.commit.clone().or_else(|| bundle.commit.clone().filter(|_| self.is_known_to(bundle)));
            return Self { commit, ..self.clone() };
        };
        let superseded =
            bundle.history.iter().filter(|entry| *entry != state && content(entry) == content(state));
        Self {
            state: state.clone(),
            origin: bundle.history[0].clone(),
            superseded: superseded.cloned().collect(),
            commit: bundle.commit.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy that has had one state for each letter.
    fn copy(states: &str) -> Lineage {
        let mut history = Vec::new();
        states.chars().for_each(|state| advance(&mut history, &state.to_string().repeat(CONTENT_DIGITS)));
        Lineage { history, ..Lineage::default() }
    }

    #[test]
    fn only_a_copy_that_has_seen_the_installed_state_is_admitted() {
        for (installed, offered, is_admitted) in [
            ("ab", "abc", true),
            ("ab", "aba", true),
            ("ab", "b", true),
            ("ab", "bc", true),
            ("ab", "a", false),
            ("ab", "ac", false),
            ("ab", "", false),
            ("aba", "ab", false),
            ("aba", "abab", true),
        ] {
            let machine = Installed::default().after(&copy(installed));
            assert_eq!(machine.admits(&copy(offered)), is_admitted, "{offered} after {installed}");
        }
    }

    #[test]
    fn a_commit_stands_in_for_an_entry() {
        let machine = Installed::default().after(&Lineage { commit: Some("2".into()), ..copy("ab") });
        assert!(machine.admits(&Lineage { commits: vec!["2".into(), "1".into()], ..copy("ac") }));
        assert!(!machine.admits(&Lineage { commits: vec!["1".into()], ..copy("ac") }));
    }

    #[test]
    fn a_record_and_a_history_of_0_5_continue() {
        let [a, b, c] = ["a", "b", "c"].map(|digit| digit.repeat(CONTENT_DIGITS));
        let machine: Installed =
            serde_json::from_value(serde_json::json!({"generation": 2, "origin": a, "state": b})).unwrap();
        let mut history = parse(&format!("{a}\n<<<<<<< HEAD\n{b}\r\n=======\n"));
        advance(&mut history, &c);
        assert_eq!(history, [a, b, format!("{c}-3")]);
        assert!(machine.admits(&Lineage { history, ..Lineage::default() }) && !machine.admits(&copy("ac")));
    }
}
