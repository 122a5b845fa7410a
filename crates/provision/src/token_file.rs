//! Makes tokens, and edits and merges the text of a token file. A revoked token's line is commented out, and stays.

use std::collections::BTreeMap;

use evenkeel_input::needs_escape;
use evenkeel_transport::{METRICS_ONLY, Tokens, hashed};
use ring::rand::{SecureRandom, SystemRandom};

use crate::error::Error;
use crate::files::hex;

pub const TOKEN_BYTES: usize = 32;
/// A token's id is the start of its hash.
const ID_DIGITS: usize = 8;
/// The holder of the token that `evenkeel init` and the Helm chart make for scrapes.
pub const PROMETHEUS: &str = "prometheus";
/// The role that a line writes as [`READ`] with [`METRICS_ONLY`].
pub const METRICS: &str = "metrics";
const READ: &str = "read";

/// A token's line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub name: &'a str,
    pub roles: &'a str,
    pub hash: &'a str,
    pub prefixes: Vec<&'a str>,
    pub is_revoked: bool,
}

impl<'a> Entry<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let line = line.trim();
        let all = line.trim_start_matches('#').split_whitespace();
        let is_marked = all.clone().find(|word| word.starts_with('#')) == Some(METRICS_ONLY);
        let mut words = all.take_while(|word| !word.starts_with('#'));
        let name = words.next()?;
        let roles = words.next().map(|roles| if is_marked { METRICS } else { roles })?;
        let hash = words.next()?;
        let is_revoked = line.starts_with('#');
        let is_hash = hash.strip_prefix("sha256:").is_some_and(|digits| digits.len() == 64);
        is_hash.then(|| Self { name, roles, hash, prefixes: words.collect(), is_revoked })
    }

    /// Tells the token from others of the same name.
    pub fn id(&self) -> &'a str {
        self.hash.trim_start_matches("sha256:").get(..ID_DIGITS).unwrap_or_default()
    }

    /// The name and the id, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.name, self.id())
    }

    /// As release 0.8.0 reads the line.
    fn unmarked(&self) -> Self {
        Self { roles: if self.roles == METRICS { READ } else { self.roles }, ..self.clone() }
    }

    fn line(&self) -> String {
        let mut words = vec![self.name, self.unmarked().roles, self.hash];
        words.extend(self.prefixes.iter().copied());
        words.extend((self.roles == METRICS).then_some(METRICS_ONLY));
        let words = words.join(" ");
        if self.is_revoked { format!("# {words}") } else { words }
    }
}

/// A new token, and its line for the servers. `roles` are comma-separated.
pub fn generate(name: &str, roles: &str) -> Result<(String, String), Error> {
    let mut bytes = [0; TOKEN_BYTES];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Error::Crypto("the system's random number generator failed".into()))?;
    let token = hex(&bytes);
    let line = Entry { name, roles, hash: &hashed(&token), prefixes: Vec::new(), is_revoked: false }.line();
    // A line that servers accept may still be a comment, or give the token another name.
    let is_named = |tokens: Tokens| tokens.find(token.as_bytes()).is_some_and(|caller| caller.name == name);
    if name.contains(needs_escape) || !line.parse().is_ok_and(is_named) {
        return Err(Error::Invalid(format!(
            "{name:?}: not a name for a token; use one printable word of at most 64 bytes that does not begin with #"
        )));
    }
    Ok((token, line))
}

pub fn entries(text: &str) -> impl Iterator<Item = Entry<'_>> {
    text.lines().filter_map(Entry::parse)
}

/// The line that decides for each token. As on the servers, a live line wins over a comment with the same hash.
fn by_hash(text: &str) -> BTreeMap<&str, Entry<'_>> {
    let (revoked, live): (Vec<_>, Vec<_>) = entries(text).partition(|entry| entry.is_revoked);
    revoked.into_iter().chain(live).map(|entry| (entry.hash, entry)).collect()
}

/// The line that decides whether a server accepts this token.
pub fn find<'a>(text: &'a str, token: &str) -> Option<Entry<'a>> {
    by_hash(text).remove(hashed(token.trim()).as_str())
}

pub fn accepts(text: &str, token: &str) -> bool {
    find(text, token).is_some_and(|entry| !entry.is_revoked)
}

pub fn append(text: &str, line: &str) -> String {
    text.lines().chain([line]).map(|line| format!("{line}\n")).collect()
}

/// Comments out the lines of the chosen tokens.
pub fn revoke(text: &str, is_chosen: impl Fn(&Entry<'_>) -> bool) -> String {
    let edit = |line| match Entry::parse(line) {
        Some(entry) if !entry.is_revoked && is_chosen(&entry) => format!("# {line}\n"),
        _ => format!("{line}\n"),
    };
    text.lines().map(edit).collect()
}

/// Gives Prometheus's tokens the role `metrics` where they have `read`, as releases up to 0.8.0 made them. `None` if there
/// is no such token.
pub fn narrow_prometheus(text: &str) -> Option<String> {
    let is_wide = |entry: &Entry<'_>| {
        entry.name == PROMETHEUS && entry.roles == READ && entry.prefixes.is_empty() && !entry.is_revoked
    };
    let edit = |line: &str| match Entry::parse(line).filter(is_wide) {
        Some(entry) => line.replacen(entry.hash, &format!("{} {METRICS_ONLY}", entry.hash), 1) + "\n",
        None => format!("{line}\n"),
    };
    entries(text).any(|entry| is_wide(&entry)).then(|| text.lines().map(edit).collect())
}

/// Fails unless servers accept the text, and it is clear what it means. A merge that keeps both sides can leave a line both
/// with `#` and without, and servers would then ignore the revocation.
pub fn check(text: &str) -> Result<(), String> {
    if let Some(index) = text.lines().position(|line| line.starts_with("<<<<<<<")) {
        return Err(format!(
            "line {}: has a merge conflict; keep one line for each token that you want, with # if either side has revoked it",
            index + 1
        ));
    }
    text.parse::<Tokens>().map_err(|error| error.to_string())?;
    let live = by_hash(text);
    match entries(text).find(|entry| {
        entry.is_revoked && live[entry.hash].unmarked() == Entry { is_revoked: false, ..entry.unmarked() }
    }) {
        Some(entry) => Err(format!(
            "has the token {} both with # and without; delete the line without # to revoke it, or the other to keep it",
            entry.label()
        )),
        None => Ok(()),
    }
}

/// The labels of the tokens that `after` newly revokes, and of those that `before` accepts and `after` merely lacks.
pub fn withdrawn(before: &str, after: &str) -> (Vec<String>, Vec<String>) {
    let [before, after] = [before, after].map(by_hash);
    let revoked = after
        .values()
        .filter(|entry| entry.is_revoked && before.get(entry.hash).is_none_or(|known| !known.is_revoked));
    let dropped = before.values().filter(|entry| !entry.is_revoked && !after.contains_key(entry.hash));
    (revoked.map(Entry::label).collect(), dropped.map(Entry::label).collect())
}

/// `new`, with what was added, edited and revoked in `local` since both were `base`. A revocation on either side wins.
/// A line that `new` has dropped is dropped, and not revoked: a revocation is final, and the cause may be a mistake.
pub fn merge(base: &str, local: &str, new: &str) -> String {
    let base = by_hash(base);
    let local = by_hash(local);
    let known = by_hash(new);
    let kept = new.lines().map(|line| {
        let Some(entry) = Entry::parse(line).filter(|entry| !entry.is_revoked) else {
            return line.to_owned();
        };
        // A missing mark is no edit: release 0.8.0 records a bundle with one as installed, and keeps its own file.
        let is_edited = |own: &Entry<'_>| *own != entry && *own != entry.unmarked();
        match local.get(entry.hash) {
            Some(own) if own.is_revoked || is_edited(own) && base.get(entry.hash) == Some(&entry) => {
                own.line()
            }
            _ => line.to_owned(),
        }
    });
    let added = local.values().filter(|own| !known.contains_key(own.hash));
    let added = added.filter(|own| own.is_revoked || !base.contains_key(own.hash)).map(Entry::line);
    let merged: String = kept.chain(added).map(|line| line + "\n").collect();
    let result = by_hash(&merged);
    let mut revocations = local.values().chain(known.values()).filter(|entry| entry.is_revoked);
    assert!(
        revocations.all(|entry| result.get(entry.hash).is_some_and(|found| found.is_revoked)),
        "a merge keeps every revocation"
    );
    merged
}

/// A machine's file as it is, if servers accept it. Otherwise `base`, with what the intact lines add, edit and revoke.
pub fn repaired(base: &str, local: String) -> String {
    if local.parse::<Tokens>().is_ok() {
        return local;
    }
    let intact: String = local.split_inclusive('\n').filter(|line| line.parse::<Tokens>().is_ok()).collect();
    merge(base, &intact, base)
}

/// `merged` without the tokens whose lines were deleted from `local`, and their names. They are not revoked: that
/// is final, and the cause may be an old copy of the file.
pub fn without_deleted(base: &str, local: &str, merged: &str) -> (String, Vec<String>) {
    let base = by_hash(base);
    let local = by_hash(local);
    let is_deleted = |entry: &Entry<'_>| {
        !entry.is_revoked && base.contains_key(entry.hash) && !local.contains_key(entry.hash)
    };
    let lines = merged.lines().filter(|line| !Entry::parse(line).is_some_and(|entry| is_deleted(&entry)));
    let names = entries(merged).filter(is_deleted).map(|entry| entry.name.to_owned()).collect();
    (lines.map(|line| format!("{line}\n")).collect(), names)
}

/// Whether both say the same to a server.
pub fn are_equivalent(one: &str, other: &str) -> bool {
    by_hash(one) == by_hash(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a` is a token that may write, `A` the same that may only read, and `#a` its revocation.
    fn file(tokens: &str) -> String {
        let line = |token: &str| {
            let name = token.trim_start_matches('#').to_lowercase();
            let role = if token.contains(&name) { "write" } else { "read" };
            format!("{}{name} {role} {}\n", if token.starts_with('#') { "# " } else { "" }, hashed(&name))
        };
        tokens.split_whitespace().map(line).collect()
    }

    #[test]
    fn a_bad_line_costs_no_other_edit() {
        assert_eq!(repaired(&file("a b"), file("#a c") + "b wrte\n"), file("#a b c"));
    }

    #[test]
    fn merging_keeps_edits_and_every_revocation() {
        for (base, local, new, expected) in [
            ("a", "a", "a b", "a b"),
            ("a", "a b", "a", "a b"),
            ("a b", "a #b", "a b", "a #b"),
            ("a b", "a b", "a #b", "a #b"),
            ("a b", "a b", "a", "a"),
            ("a b", "a b", "", ""),
            ("a #b", "a #b", "a", "a #b"),
            ("a", "a b", "a #b", "a #b"),
            ("a", "A", "a", "A"),
            ("a", "a", "A", "A"),
            ("a", "#a A", "a", "A"),
            ("a b", "a", "a b c", "a c"),
        ] {
            let (base, local) = (file(base), file(local));
            let merged = merge(&base, &local, &file(new));
            assert_eq!(without_deleted(&base, &local, &merged).0, file(expected), "{base}\n{local}\n{new}");
        }
    }

    #[test]
    fn only_the_token_of_prometheus_is_narrowed() {
        let (hash, others) = (hashed("p"), file("A b #c"));
        let wide = format!("{others}prometheus read {hash} # lab\n");
        let narrow = narrow_prometheus(&wide).unwrap();
        assert_eq!(narrow, format!("{others}prometheus read {hash} #only=metrics # lab\n"));
        assert_eq!(find(&narrow, "p").unwrap().roles, METRICS);
        assert!(!are_equivalent(&wide, &narrow));
        for kept in [narrow, format!("prometheus write {hash}"), format!("# prometheus read {hash}")] {
            assert_eq!(narrow_prometheus(&kept), None, "{kept}");
        }
    }

    #[test]
    fn a_narrowed_token_survives_a_merge_and_cancels_no_revocation() {
        let wide = format!("prometheus read {}\n", hashed("p"));
        let narrow = narrow_prometheus(&wide).unwrap();
        assert_eq!(merge(&wide, &wide, &narrow), narrow);
        assert_eq!(merge(&narrow, &wide, &narrow), narrow, "after release 0.8.0 has installed the bundle");
        assert_eq!(merge(&wide, &narrow, &wide), narrow);
        assert!(check(&format!("# {wide}{narrow}")).unwrap_err().contains("both with # and without"));
    }

    #[test]
    fn a_revoked_token_keeps_its_line() {
        let revoked = revoke(&file("a b #c"), |entry| entry.name != "a");
        assert_eq!(revoked, file("a #b #c"));
        assert!(accepts(&revoked, "a") && !accepts(&revoked, "b"));
        let (gone, dropped) = withdrawn(&file("a b #c d"), &revoked);
        assert_eq!(withdrawn(&file("a #c"), &revoked).0, gone, "also if its line was deleted before");
        assert!(
            matches!((&gone[..], &dropped[..]), ([b], [d]) if b.starts_with("b (") && d.starts_with("d ("))
        );
    }

    #[test]
    fn a_merge_cannot_cancel_a_revocation() {
        assert!(check(&file("a #b b c")).unwrap_err().contains("both with # and without"));
        assert!(
            check(&(file("a") + "<<<<<<< HEAD")).unwrap_err().starts_with("line 2: has a merge conflict")
        );
        assert_eq!(check(&file("#a A #b")), Ok(()), "a change of roles is no revocation");
    }
}
