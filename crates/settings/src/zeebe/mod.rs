//! Converts Zeebe's `application.yaml` and environment variables into a configuration file. Pure.

mod compose;
mod draft;
pub(crate) mod names;
mod placeholders;
mod source;

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_input::{LineError, Property};
use toml::Table;

use self::draft::Draft;
use self::names::{Counterpart, squashed};
use self::placeholders::{Names, Resolved};
use self::source::Source;
use crate::Settings;
use crate::error::{SettingsError, one_line};
use crate::keys::deserialize;
use crate::service_links::is_service_link;

/// Size limit of the text to convert. The manifests of a whole Helm release fit.
pub const INPUT_BYTES_MAX: u64 = 4 << 20;

/// Whose settings are converted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Server {
    /// A broker
    #[default]
    Broker,
    /// A standalone gateway
    Gateway,
}

/// The result of [`convert`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Conversion {
    /// Our settings. Empty if none of Zeebe's has a counterpart.
    pub settings: Table,
    /// The name of each setting that was left out, and why. Their values may be secret, and are not kept.
    pub left_out: Vec<(String, String)>,
    /// What had to be assumed, for the operator to check.
    pub assumptions: Vec<String>,
}

impl Conversion {
    /// Whether any name was Zeebe's, with or without a counterpart.
    pub fn has_zeebes_settings(&self) -> bool {
        !self.settings.is_empty() || self.left_out.iter().any(|(name, _)| names::is_of_a_server(name))
    }

    /// The settings as a server would load them.
    ///
    /// # Errors
    /// If a value does not fit its type.
    pub fn load<T: Settings>(&self) -> Result<T, SettingsError> {
        deserialize(self.settings.clone())
            .map_err(|error| SettingsError::Together(one_line(&error.to_string())))
    }

    /// A configuration file, which ends with the assumptions and the omissions as comments.
    pub fn to_toml(&self) -> String {
        let assumed = self.assumptions.iter().map(|assumption| format!("# Check: {assumption}\n"));
        let left_out = self.left_out.iter().map(|(name, reason)| format!("# Left out: {name}: {reason}\n"));
        format!("{}\n{}", self.settings, assumed.chain(left_out).collect::<String>()).trim().to_owned()
    }
}

/// Converts `text`, which is YAML, a ConfigMap around it, a Compose file or lines of variables or properties, and may be
/// empty. As in Zeebe, variables in `env` override the file, and the names of 8.8 override older ones.
///
/// # Errors
/// If the text is in none of these formats, or is the file of another program.
pub fn convert(text: &str, env: &[(String, String)], server: Server) -> Result<Conversion, LineError> {
    let Source { properties, assumptions, is_of_a_service } = source::read(text, env, server)?;
    let mut draft = Draft::new(server);
    for assumption in assumptions {
        draft.assume(assumption);
    }
    let is_condition = |found: &&Property| {
        found.name.starts_with("spring.config.activate.") || found.name == "spring.profiles"
    };
    let conditional: BTreeSet<usize> =
        properties.iter().filter(is_condition).map(|found| found.document).collect();
    if !conditional.is_empty()
        || properties.iter().any(|found| found.name.starts_with("spring.config.import"))
    {
        draft.assume("Spring's profiles and imported files may override these settings, but were not read; append those that apply as further documents, without conditions");
    }
    // Each with its source: a document, or after all of them the environment.
    let mut given = Vec::new();
    for Property { name, value, document, .. } in &properties {
        if conditional.contains(document) {
            draft.leave_out(name, "its document applies only with a Spring profile");
        } else {
            given.push((name.as_str(), value.as_str(), (names::is_camundas(name), *document)));
        }
    }
    let known = Names::new(env, &given.iter().map(|(name, value, _)| (*name, *value)).collect::<Vec<_>>());
    let variables = env.iter().filter(|(name, _)| {
        is_zeebe_variable(name) || name.starts_with("CAMUNDA_") && names::counterpart(name, server).is_some()
    });
    given.extend(variables.map(|(name, value)| (&**name, &**value, (names::is_camundas(name), usize::MAX))));
    given.retain(|(name, value, _)| !is_service_link(name, value));
    given.sort_by_key(|(.., source)| *source);
    // Spring takes a whole list from the last source that has any of it.
    let list_of = |name| names::counterpart(name, server)?.list();
    let is_newer_list = |name| list_of(name).is_some() && !names::is_older_contact_point(name);
    if server == Server::Gateway
        && given.iter().any(|(name, value, _)| is_newer_list(*name) && !value.is_empty())
    {
        for (name, ..) in given.extract_if(.., |(name, ..)| names::is_older_contact_point(name)) {
            draft.leave_out(name, "initialContactPoints replaces it");
        }
    }
    let last: BTreeMap<_, _> = given.iter().map(|(name, _, source)| (list_of(name), *source)).collect();
    given.retain(|(name, _, source)| list_of(name).is_none() || last[&list_of(name)] == *source);
    // Any other value only has to show whether it is set.
    let resolved = |name: &str, value: &str| match names::counterpart(name, server) {
        Some(_) => known.spring(value),
        None => Some(Resolved::literal(value.trim())),
    };
    let given: Vec<_> = given.into_iter().map(|(name, value, _)| (name, resolved(name, value))).collect();
    take_all(&mut draft, &given, server);
    Ok(draft.finish(is_of_a_service))
}

/// Takes the settings in order, and notes where the value that counts is a placeholder's default.
fn take_all(draft: &mut Draft, given: &[(&str, Option<Resolved>)], server: Server) {
    // An empty value unsets its name, and so voids that name's earlier values too.
    let is_empty = |value: Option<&Resolved>| value.is_some_and(|value| value.text.is_empty());
    let empty = given.iter().enumerate().filter(|(_, (_, value))| is_empty(value.as_ref()));
    let unset_at: BTreeMap<String, usize> = empty.map(|(at, (name, _))| (squashed(name), at)).collect();
    let mut to_check: BTreeMap<Counterpart, Vec<String>> = BTreeMap::new();
    for (at, (name, value)) in given.iter().enumerate() {
        let is_unset = unset_at.get(&squashed(name)) >= Some(&at);
        if let Some(found) = names::counterpart(name, server)
            && let Ok(key) = found.key()
        {
            let checks = to_check.entry(found).or_default();
            if !is_unset {
                checks.clear();
            }
            checks.extend(value.iter().flat_map(|value| value.assumptions(key)));
        }
        match value {
            _ if is_unset => {}
            Some(value) => draft.take(name, &value.text),
            None => draft.take_unreadable(name, "its placeholder cannot be resolved; write the value itself"),
        }
    }
    for check in to_check.into_values().flatten().collect::<BTreeSet<_>>() {
        draft.assume(check);
    }
}

/// Whether an environment variable is meant for Zeebe's cluster.
pub(crate) fn is_zeebe_variable(name: &str) -> bool {
    name.starts_with("ZEEBE_") || name.starts_with("CAMUNDA_CLUSTER_")
}
