//! Gives every flag an environment variable: `EVENKEEL_CLI_<COMMAND>_<FLAG>` unless it has one of its own,
//! and `EVENKEEL_OUTPUT` for the `--output` of every command, which also gets its `-o` here.
//!
//! The settings of brokers and gateways are left alone: their variables follow from the same keys as their
//! files, and the code that reads them reports where a value came from. The prefix keeps the names here apart
//! from those.

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Command};

const PREFIX: &str = "EVENKEEL_CLI";
const OUTPUT: &str = "EVENKEEL_OUTPUT";

/// The command line with a variable for every flag.
pub fn with_variables(command: Command) -> Command {
    named(command, PREFIX)
}

fn named(command: Command, prefix: &str) -> Command {
    command.mut_args(|arg| with_variable(arg, prefix)).mut_subcommands(|part| {
        let prefix = format!("{prefix}_{}", upper_snake_case(part.get_name()));
        named(part, &prefix)
    })
}

fn with_variable(arg: Arg, prefix: &str) -> Arg {
    // Accepts `=1` as well as `=true`.
    let arg = match arg.get_action() {
        ArgAction::SetTrue => arg.value_parser(BoolishValueParser::new()),
        _ => arg,
    };
    let is_setting = arg.get_id().as_str().contains('.');
    let shows = matches!(
        arg.get_action(),
        ArgAction::Help | ArgAction::HelpShort | ArgAction::HelpLong | ArgAction::Version
    );
    match arg.get_long().map(str::to_owned) {
        Some(_) if is_setting || shows || arg.get_env().is_some() => arg,
        Some(flag) if flag == "output" => arg.env(OUTPUT).short('o'),
        Some(flag) => arg.env(format!("{prefix}_{}", upper_snake_case(&flag))).hide_env(true),
        None => arg,
    }
}

fn upper_snake_case(name: &str) -> String {
    name.replace('-', "_").to_uppercase()
}
