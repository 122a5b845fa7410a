//! Loads a server's settings, for the commands that run, print, check or repair it.

use std::path::Path;

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_settings::{Loaded, Settings, SettingsArgs, Warning, environment};

use crate::broker_settings::BrokerSettings;

/// Variables that the command line reads, apart from those of the connection and `EVENKEEL_CLI_…`. A server's
/// container often has them for its hooks and probes.
const COMMAND_VARIABLES: [&str; 4] =
    ["EVENKEEL_CONFIG", "EVENKEEL_LOG", "EVENKEEL_OUTPUT", "EVENKEEL_PROBE_URL"];

/// Loads the settings from `file`, the environment and the flags. Warns only of variables that no command reads.
pub fn load<T: Settings>(flags: &SettingsArgs<T>, file: Option<&Path>) -> Result<Loaded<T>, Failure> {
    let mut loaded = flags.load(file, environment()).map_err(|error| Failure::usage(error.to_string()))?;
    let of_connection = Connection::variables_set();
    loaded.warnings.retain_mut(|warning| {
        let Warning::UnusedVariable { name, remedy } = warning else { return true };
        if let Some(servers) = servers_with(name) {
            *remedy = format!("it is a setting of {servers}");
        }
        !(name.starts_with("EVENKEEL_CLI_")
            || COMMAND_VARIABLES.contains(&name.as_str())
            || of_connection.contains(name))
    });
    Ok(loaded)
}

/// As [`load`], and prints the warnings.
pub fn load_and_warn<T: Settings>(flags: &SettingsArgs<T>, file: Option<&Path>) -> Result<T, Failure> {
    let Loaded { settings, warnings } = load(flags, file)?;
    for warning in warnings {
        note(format_args!("warning: {warning}"));
    }
    Ok(settings)
}

/// The kind of server that has a setting with this variable.
fn servers_with(variable: &str) -> Option<&'static str> {
    let has =
        |keys: &[(&str, &str)]| keys.iter().any(|(key, _)| evenkeel_settings::variable_of(key) == variable);
    [("brokers", BrokerSettings::docs()), ("gateways", evenkeel_gateway::Options::DOCS)]
        .into_iter()
        .find_map(|(servers, keys)| has(keys).then_some(servers))
}
