//! `evenkeel config`: prints and validates the effective settings of a broker or gateway.

use std::fmt::Display;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_settings::{Settings, SettingsArgs, environment, render};
use serde_json::json;

#[derive(Args, Debug)]
pub struct ConfigArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the effective settings from file, variables and flags, as a commented configuration file
    Print(ServerArgs),
    /// Validate the effective settings and the files that they name, as the server does at startup; exits 2
    /// if they are invalid
    Validate(ServerArgs),
}

#[derive(Args, Debug)]
struct ServerArgs {
    #[command(subcommand)]
    server: Server,
}

#[derive(Debug, Subcommand)]
enum Server {
    /// A broker's settings
    Broker(Sources<evenkeel_broker::Options>),
    /// A gateway's settings
    Gateway(Sources<evenkeel_gateway::Options>),
}

#[derive(Args, Debug)]
struct Sources<T: Settings> {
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
        let loaded = self.settings.load(self.config.as_deref(), environment());
        loaded.map_err(|error| Failure::usage(error.to_string()))
    }
}

pub fn run(args: &ConfigArgs) -> Result<(), Failure> {
    match &args.action {
        Action::Print(ServerArgs { server: Server::Broker(sources) }) => {
            rendered(&sources.load()?, sources.output)
        }
        Action::Print(ServerArgs { server: Server::Gateway(sources) }) => {
            rendered(&sources.load()?, sources.output)
        }
        Action::Validate(ServerArgs { server: Server::Broker(sources) }) => {
            let options = sources.load()?;
            let result = options.validate().and_then(|validated| options.read_files(&validated));
            report_validation("broker", result.map(drop), sources.output)
        }
        Action::Validate(ServerArgs { server: Server::Gateway(sources) }) => {
            let options = sources.load()?;
            let result = options.validate().and_then(|()| options.read_files());
            report_validation("gateway", result.map(drop), sources.output)?;
            if let Some(unused) = options.without_effect() {
                note(format_args!("warning: {unused}"));
            }
            Ok(())
        }
    }
}

fn rendered<T: Settings>(settings: &T, output: Output) -> Result<(), Failure> {
    let broken = |error: &dyn Display| Failure::new(1, error.to_string());
    let text = render(settings).map_err(|error| broken(&error))?;
    let data = serde_json::to_value(settings).map_err(|error| broken(&error))?;
    output.show(|| text.trim_end().to_owned(), || data)
}

fn report_validation(server: &str, result: Result<(), impl Display>, output: Output) -> Result<(), Failure> {
    result.map_err(|error| Failure::usage(error.to_string()))?;
    output.show(
        || {
            format!(
"these settings are valid; `evenkeel {server}` with the same file, variables and flags uses them"
            )
        },
        || json!({"valid": true}),
    )
}
