//! Merges the layers: defaults < file < environment < flags.

use std::collections::BTreeSet;
use std::path::Path;

use clap::ArgMatches;
use evenkeel_input::parse_integer;
use toml::{Table, Value};

use crate::error::{Origin, SettingsError, Warning, one_line};
use crate::keys::{ENV_PREFIX, Key, Kind, deserialize, keys, set, variable_of};
use crate::service_links::is_service_link;
use crate::zeebe::is_zeebe_variable;
use crate::{Settings, file, paths, suggestions};

/// The process's environment, without entries that are not Unicode: none of our values need anything else.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Settings, and what the operator should know about them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded<T> {
    /// The merged settings.
    pub settings: T,
    /// What probably does not work as intended.
    pub warnings: Vec<Warning>,
}

/// [`load_with_warnings`] without the warnings.
///
/// # Errors
/// As [`load_with_warnings`].
pub fn load<T: Settings>(
    file: Option<&Path>,
    env: impl IntoIterator<Item = (String, String)>,
    matches: &ArgMatches,
) -> Result<T, SettingsError> {
    load_with_warnings(file, env, matches).map(|loaded| loaded.settings)
}

/// Loads the settings from `file` (if given), `env` and the flags in `matches`.
///
/// In variables and flags, the items of a list are separated by commas, and an empty text is an empty list.
/// Variables that begin with `EVENKEEL_` and a section of `T` must be keys. Other `EVENKEEL_` variables, and
/// Zeebe's, get a warning.
///
/// # Errors
/// An unreadable file, an unknown key or variable, or a value of the wrong kind, described in one line.
pub fn load_with_warnings<T: Settings>(
    file: Option<&Path>,
    env: impl IntoIterator<Item = (String, String)>,
    matches: &ArgMatches,
) -> Result<Loaded<T>, SettingsError> {
    let known = keys::<T>()?;
    let env: Vec<(String, String)> = env.into_iter().collect();
    let home = env.iter().find(|(name, value)| name == "HOME" && !value.is_empty());
    let (mut layers, mut warnings) = (Vec::new(), Vec::new());
    if let Some(path) = file {
        layers.extend(from_file(path, &known)?);
    }
    layers.extend(from_environment(&env, &known, &mut warnings)?);
    layers.extend(from_flags(matches, &known)?);

    let defaults =
        Table::try_from(T::default()).map_err(|error| SettingsError::Together(error.to_string()))?;
    layers.iter().try_for_each(|given| given.check::<T>(&defaults))?;
    let (mut merged, mut settled) = (defaults, BTreeSet::new());
    for given in layers.iter().rev().filter(|given| settled.insert(given.key.path)) {
        let mut value = given.value.clone();
        paths::resolve(given.key.path, &mut value, home.map(|(_, home)| home.as_str()), &mut warnings)
            .map_err(|path| {
                given.refused(format!("{path:?} needs HOME, which is not set"), "write the whole path")
            })?;
        set(&mut merged, given.key.path, value);
    }
    let mut settings: T =
        deserialize(merged).map_err(|error| SettingsError::Together(one_line(error.message())))?;
    settled.into_iter().for_each(|key| settings.note_given(key));
    Ok(Loaded { settings, warnings })
}

/// A value that one layer gives to a key.
struct Given<'a> {
    key: &'a Key,
    value: Value,
    /// As written, on one line.
    shown: String,
    origin: Origin,
}

fn from_file<'a>(path: &Path, known: &'a [Key]) -> Result<Vec<Given<'a>>, SettingsError> {
    let sections = sections(known);
    let entries = file::read(path, |path| sections.contains(path))?;
    entries
        .into_iter()
        .map(|file::Entry { path, value, origin }| match known.iter().find(|key| key.path == path) {
            Some(key) => Ok(Given { key, shown: shown(&value), value, origin }),
            None if sections.contains(path.as_str()) => Err(SettingsError::Value {
                value: shown(&value),
                problem: "expected a section".into(),
                remedy: format!("write its keys below a line [{path}]"),
                key: path,
                origin: Box::new(origin),
            }),
            None => {
                let (name, remedy) = suggestions::for_key(&path, &value, known, &sections);
                Err(SettingsError::Unknown { name, origin, remedy })
            }
        })
        .collect()
}

fn from_environment<'a>(
    env: &[(String, String)],
    known: &'a [Key],
    warnings: &mut Vec<Warning>,
) -> Result<Vec<Given<'a>>, SettingsError> {
    let prefixes: BTreeSet<String> =
        sections(known).iter().map(|section| variable_of(section) + "_").collect();
    let mut layer = Vec::new();
    for (name, raw) in env {
        if !name.starts_with(ENV_PREFIX) && !is_zeebe_variable(name) || is_service_link(name, raw) {
            continue;
        }
        if let Some(key) = known.iter().find(|key| key.env() == *name) {
            layer.push(Given::parse(key, raw, Origin::Environment(name.clone()))?);
            continue;
        }
        let name = one_line(name);
        let remedy = suggestions::for_variable(&name, known);
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            return Err(SettingsError::Unknown { origin: Origin::Environment(name.clone()), name, remedy });
        }
        warnings.push(Warning::UnusedVariable { name, remedy });
    }
    Ok(layer)
}

fn from_flags<'a>(matches: &ArgMatches, known: &'a [Key]) -> Result<Vec<Given<'a>>, SettingsError> {
    // A command without that flag has no value for it either.
    let given = |key: &'a Key| {
        let raw = matches.try_get_one::<String>(key.path).ok()??;
        Some(Given::parse(key, raw, Origin::Flag(key.flag())))
    };
    known.iter().filter_map(given).collect()
}

impl<'a> Given<'a> {
    /// Takes the text of a variable or a flag. Scalars stay text, which the key's own type then reads.
    fn parse(key: &'a Key, raw: &str, origin: Origin) -> Result<Self, SettingsError> {
        let text = raw.trim();
        let value = match key.kind {
            Kind::Text if paths::is_path(key.name()) => Some(raw.into()),
            Kind::Text | Kind::Integer | Kind::Float | Kind::Switch => Some(text.into()),
            Kind::List | Kind::TableList if text.is_empty() => Some(Value::Array(Vec::new())),
            Kind::List => Some(text.split(',').map(str::trim).collect::<Vec<_>>().into()),
            Kind::TableList => toml::from_str::<Table>(&format!("value = {text}"))
                .ok()
                .and_then(|mut table| table.remove("value")),
        };
        let as_text = Self { key, value: text.into(), shown: one_line(raw), origin };
        match value {
            Some(value) if key.kind == Kind::Text => Ok(Self { shown: shown(&value), value, ..as_text }),
            Some(value) => Ok(Self { value, ..as_text }),
            None => Err(as_text.wrong_kind()),
        }
    }

    /// Refuses a value that has the wrong kind, or that the key's own type rejects.
    fn check<T: Settings>(&self, defaults: &Table) -> Result<(), SettingsError> {
        let Self { key, value, .. } = self;
        if !key.kind.fits(value) {
            return Err(self.wrong_kind());
        }
        // With everything else at its default, any error must be this value's fault.
        let mut alone = defaults.clone();
        set(&mut alone, key.path, value.clone());
        let Err(error) = deserialize::<T>(alone) else { return Ok(()) };
        let number = value.as_integer().map(i128::from).or_else(|| parse_integer(value.as_str()?).ok());
        Err(match number.filter(|_| key.kind == Kind::Integer) {
            Some(..0) => self.refused("must not be negative", "set a positive number"),
            Some(_) => self.refused("is too large", example(key)),
            None => self.refused(problem(key, &error), example(key)),
        })
    }

    fn wrong_kind(&self) -> SettingsError {
        self.refused(format!("expected {}", self.key.kind.expected()), example(self.key))
    }

    fn refused(&self, problem: impl Into<String>, remedy: impl Into<String>) -> SettingsError {
        SettingsError::Value {
            key: self.key.path.to_owned(),
            // Tables may hold secrets, for example an exporter's URL that contains a password.
            value: if self.key.kind == Kind::TableList { "…".to_owned() } else { self.shown.clone() },
            origin: Box::new(self.origin.clone()),
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }
}

/// The error from the key's own type without the offending value, which comes before the description of what
/// was expected.
fn problem(key: &Key, error: &toml::de::Error) -> String {
    // The whole error includes the name of a table's field, which the message alone does not.
    let message = if key.kind == Kind::TableList { error.to_string() } else { error.message().to_owned() };
    match message.rsplit_once(", expected ") {
        Some((met, expected)) if !met.starts_with("unknown field") => {
            one_line(&format!("expected {expected}"))
        }
        _ => one_line(&message),
    }
}

fn example(key: &Key) -> String {
    match key.kind {
        Kind::TableList => "`--help` shows how it is written".to_owned(),
        _ => format!("set something like {}", shown(&key.default)),
    }
}

/// Every table that holds keys: `a.b.c` yields `a` and `a.b`.
fn sections(known: &[Key]) -> BTreeSet<&'static str> {
    let prefixes =
        |key: &Key| key.path.match_indices('.').map(|(end, _)| &key.path[..end]).collect::<Vec<_>>();
    known.iter().flat_map(prefixes).collect()
}

/// A value as a person would write it, on one line.
fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => one_line(&format!("{text:?}")),
        other => one_line(&other.to_string()),
    }
}
