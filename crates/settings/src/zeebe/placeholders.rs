//! Resolves the placeholders in a value, as Spring and Compose do.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::one_line;

/// Most placeholders that one value may need. That also ends a cycle.
const PLACEHOLDERS_MAX: usize = 32;
/// No setting needs a longer value, and a placeholder could repeat one in every line.
const RESOLVED_BYTES_MAX: usize = 8 << 10;

/// A value without placeholders.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    pub(super) text: String,
    /// The names that are not set, and whose defaults were taken.
    pub(super) defaulted: BTreeSet<String>,
    placeholders: usize,
}

impl Resolved {
    pub(super) fn literal(text: &str) -> Self {
        Self { text: text.to_owned(), ..Self::default() }
    }

    fn count_placeholder(&mut self) -> Option<()> {
        self.placeholders += 1;
        (self.placeholders <= PLACEHOLDERS_MAX).then_some(())
    }

    fn check_space(&self, replacement: &str) -> Option<()> {
        (self.text.len() + replacement.len() <= RESOLVED_BYTES_MAX).then_some(())
    }

    /// What to check if this is the value of `key`.
    pub(super) fn assumptions(&self, key: &str) -> impl Iterator<Item = String> {
        self.defaulted.iter().map(move |name| {
            let name = one_line(name);
            format!("{key} rests on the default of ${{{name}}}; if {name} is set where Zeebe runs, set it for this command")
        })
    }
}

/// What a placeholder can name.
pub(super) struct Names<'a> {
    variables: BTreeMap<&'a str, &'a str>,
    properties: BTreeMap<&'a str, &'a str>,
    /// The properties again, by their [`relaxed`] names.
    relaxed: BTreeMap<String, &'a str>,
}

impl<'a> Names<'a> {
    /// Of two properties with one name, the later one counts.
    pub(super) fn new(env: &'a [(String, String)], properties: &[(&'a str, &'a str)]) -> Self {
        Self {
            variables: env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect(),
            properties: properties.iter().copied().collect(),
            relaxed: properties.iter().map(|(name, value)| (relaxed(name), *value)).collect(),
        }
    }

    /// Resolves `${NAME}` and `${NAME:default}`. `None` if one is unknown, or has a shell's default, `${NAME:-default}`,
    /// which Spring would read differently. Likewise if a shell would expand `$NAME` or `$(command)` in it.
    pub(super) fn spring(&self, value: &str) -> Option<Resolved> {
        let mut resolved = Resolved::default();
        self.add_spring(value, &mut resolved)?;
        let is_expanded = |after: &str| after.starts_with(|c: char| matches!(c, '{' | '(' | 'A'..='Z'));
        resolved.text = resolved.text.trim().to_owned();
        let is_whole = !resolved.text.split('$').skip(1).any(is_expanded);
        is_whole.then_some(resolved)
    }

    fn add_spring(&self, mut rest: &str, resolved: &mut Resolved) -> Option<()> {
        while let Some((before, opened)) = rest.split_once("${") {
            resolved.text.push_str(before);
            resolved.count_placeholder()?;
            let (inner, after) = until_closed(opened)?;
            let (name, default) =
                inner.split_once(':').map_or((inner, None), |(name, default)| (name, Some(default)));
            let replacement = match self.of_spring(name) {
                Some(value) => value,
                None if name.contains('$') => return None,
                None => {
                    resolved.defaulted.insert(name.to_owned());
                    default.filter(|default| !default.starts_with('-'))?
                }
            };
            resolved.check_space(replacement)?;
            self.add_spring(replacement, resolved)?;
            rest = after;
        }
        resolved.text.push_str(rest);
        Some(())
    }

    /// A variable overrides a property. `a.b-c` also names the variables `A_B_C` and `A_BC`, and the property `a.bC`.
    fn of_spring(&self, name: &str) -> Option<&'a str> {
        let upper = name.to_ascii_uppercase().replace('.', "_");
        let spellings = [name.to_owned(), upper.replace('-', "_"), upper.replace('-', "")];
        let among = |known: &BTreeMap<&'a str, &'a str>| {
            spellings.iter().find_map(|spelling| known.get(spelling.as_str()).copied())
        };
        let is_canonical = !name.contains(|c: char| c.is_ascii_uppercase() || c == '_');
        among(&self.variables)
            .or_else(|| among(&self.properties))
            .or_else(|| self.relaxed.get(&relaxed(name)).copied().filter(|_| is_canonical))
    }

    /// Resolves `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:?error}`, their forms without a colon, and `$$`. `None` if
    /// one is unknown. What remains is for [`Self::spring`].
    pub(super) fn compose(&self, value: &str) -> Option<Resolved> {
        let mut resolved = Resolved::default();
        self.add_compose(value, &mut resolved).map(|()| resolved)
    }

    fn add_compose(&self, mut rest: &str, resolved: &mut Resolved) -> Option<()> {
        while let Some((before, after)) = rest.split_once('$') {
            resolved.text.push_str(before);
            let (inner, after) = match after.strip_prefix('{') {
                Some(opened) => until_closed(opened)?,
                None => split_name(after),
            };
            if inner.is_empty() {
                resolved.text.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            }
            resolved.count_placeholder()?;
            let (name, operation) = split_name(inner);
            let needs_text = operation.starts_with(':');
            let operation = operation.strip_prefix(':').unwrap_or(operation);
            match self.variables.get(name).filter(|value| !needs_text || !value.is_empty()) {
                Some(value) if operation.is_empty() || operation.starts_with(['-', '?']) => {
                    resolved.check_space(value)?;
                    resolved.text.push_str(value);
                }
                _ => {
                    resolved.defaulted.insert(name.to_owned());
                    self.add_compose(operation.strip_prefix('-')?, resolved)?;
                }
            }
            rest = after;
        }
        resolved.text.push_str(rest);
        Some(())
    }
}

fn relaxed(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_'], "")
}

/// The variable's name with which `text` begins, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// The text before and after the brace that closes a placeholder, which may have others inside.
fn until_closed(opened: &str) -> Option<(&str, &str)> {
    let mut depth = 0_usize;
    for (at, brace) in opened.match_indices(['{', '}']) {
        match (brace, depth) {
            ("}", 0) => return Some((&opened[..at], &opened[at + 1..])),
            ("}", _) => depth -= 1,
            _ => depth += 1,
        }
    }
    None
}
