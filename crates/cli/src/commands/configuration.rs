//! `evenkeel config`: prints and validates the effective settings of a broker or gateway, and converts
//! Zeebe's.

use std::fmt::Display;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_broker::config::exporters::ExporterOptions;
use evenkeel_input::read_text;
use evenkeel_server::traces::redacted_endpoint;
use evenkeel_settings::zeebe::{self, Conversion, INPUT_BYTES_MAX};
use evenkeel_settings::{Settings, SettingsArgs, environment, render};
use serde_json::json;

use crate::broker_settings::BrokerSettings;
use crate::server_settings::load_and_warn;

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Print the effective settings from file, variables and flags, as a commented configuration file
    #[command(subcommand)]
    Print(Server),
    /// Validate the effective settings and the files that they name, as the server does at startup; exits 2
    /// if they are invalid
    #[command(subcommand)]
    Validate(Server),
    /// Convert Zeebe's application.yaml and variables into a configuration file, and list what has no
    /// counterpart
    Convert(ConvertArgs),
}

#[derive(Args, Debug)]
pub struct ConvertArgs {
    /// YAML, a ConfigMap with it, a Compose file, or NAME=VALUE lines; - for standard input. ZEEBE_* and CAMUNDA_CLUSTER_* variables override it
    file: Option<PathBuf>,
    /// Whose settings to convert
    #[arg(long = "for", value_enum, default_value_t, value_name = "SERVER")]
    server: zeebe::Server,
    /// Output format; table and wide print a configuration file
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, Subcommand)]
pub enum Server {
    /// A broker's settings
    Broker(Sources<BrokerSettings>),
    /// A gateway's settings
    Gateway(Sources<evenkeel_gateway::Options>),
}

#[derive(Args, Debug)]
pub struct Sources<T: Settings> {
    /// TOML file with the settings below; variables override it, flags override both
    #[arg(long, value_name = "FILE", env = "EVENKEEL_CONFIG")]
    config: Option<PathBuf>,
    /// Output format; table and wide print a configuration file
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    settings: SettingsArgs<T>,
}

impl<T: Settings> Sources<T> {
    fn load(&self) -> Result<T, Failure> {
        load_and_warn(&self.settings, self.config.as_deref())
    }
}

pub fn run(action: &Action) -> Result<(), Failure> {
    match action {
        Action::Print(Server::Broker(sources)) => {
            let mut settings = sources.load()?;
            settings.exporters.iter_mut().for_each(ExporterOptions::redact);
            settings.traces.endpoint = redacted_endpoint(&settings.traces.endpoint);
            rendered(&settings, sources.output)
        }
        Action::Print(Server::Gateway(sources)) => {
            let mut settings = sources.load()?;
            settings.traces.endpoint = redacted_endpoint(&settings.traces.endpoint);
            rendered(&settings, sources.output)
        }
        Action::Validate(Server::Broker(sources)) => {
            report_validation("broker", sources.load()?.check(), sources.output)
        }
        Action::Validate(Server::Gateway(sources)) => {
            let options = sources.load()?;
            let result = options.validate().and_then(|()| options.read_files());
            report_validation("gateway", result.map(drop), sources.output)?;
            if let Some(unused) = options.without_effect() {
                note(format_args!("warning: {unused}"));
            }
            Ok(())
        }
        Action::Convert(args) => convert(args),
    }
}

fn convert(args: &ConvertArgs) -> Result<(), Failure> {
    let name = args.file.as_ref().map_or_else(String::new, |file| format!("{}: ", file.display()));
    let unusable = |problem: &dyn Display| Failure::usage(format!("{name}{problem}"));
    let text = match &args.file {
        Some(file) if file.as_os_str() == "-" => read_text("/dev/stdin", INPUT_BYTES_MAX),
        Some(file) => read_text(file, INPUT_BYTES_MAX),
        None => Ok(String::new()),
    };
    let mut env: Vec<_> = environment().collect();
    env.sort();
    let conversion = zeebe::convert(&text.map_err(|error| unusable(&error))?, &env, args.server)
        .map_err(|error| unusable(&error))?;
    let Conversion { settings, left_out, assumptions } = &conversion;
    if !conversion.has_zeebes_settings() {
        return Err(unusable(
            &"no setting of Zeebe was found; name its application.yaml, or set its ZEEBE_* variables",
        ));
    }
    let omissions: Vec<_> =
        left_out.iter().map(|(name, reason)| json!({"name": name, "reason": reason})).collect();
    args.output.show(
        || conversion.to_toml(),
        || json!({"settings": settings, "leftOut": omissions, "assumptions": assumptions}),
    )?;
    if !left_out.is_empty() || !assumptions.is_empty() {
        note(format_args!(
            "{} left out and {} to check, as listed in the output",
            left_out.len(),
            assumptions.len()
        ));
    }
    if settings.is_empty() {
        note("warning: none of the settings has a counterpart");
    } else if let Err(problem) = check_converted(&conversion, args.server) {
        note(format_args!("warning: correct the result before you use it: {problem}"));
    }
    Ok(())
}

fn check_converted(conversion: &Conversion, server: zeebe::Server) -> Result<(), Box<dyn std::error::Error>> {
    match server {
        zeebe::Server::Broker => {
            drop(conversion.load::<BrokerSettings>()?.validate().map_err(|failure| failure.message)?)
        }
        zeebe::Server::Gateway => conversion.load::<evenkeel_gateway::Options>()?.validate()?,
    }
    Ok(())
}

fn rendered<T: Settings>(settings: &T, output: Output) -> Result<(), Failure> {
    let broken = |error: &dyn Display| Failure::failed(error.to_string());
    let text = render(settings).map_err(|error| broken(&error))?;
    let data = serde_json::to_value(settings).map_err(|error| broken(&error))?;
    output.show(|| text.trim_end().to_owned(), || data)
}

fn report_validation(server: &str, result: Result<(), impl Display>, output: Output) -> Result<(), Failure> {
    result.map_err(|error| Failure::usage(error.to_string()))?;
    let text = format!(
        "these settings are valid; `evenkeel {server}` with the same file, variables and flags uses them"
    );
    output.show(|| text, || json!({"valid": true}))
}
