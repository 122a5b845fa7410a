//! The `evenkeel` command: brokers and gateways, the operator's commands, and the development tools.
//!
//! Data goes to standard output, everything else to standard error. [`evenkeel_admin::failure`] defines the
//! exit codes.

mod broker_settings;
mod commands;
mod exit_codes;
mod flag_variables;
mod help;
#[cfg(test)]
mod invalid_settings_tests;
mod partition_range;
mod runtime;
mod serve;
mod server_settings;
mod settings_reader;
mod target;
mod usage_errors;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgAction, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_CODES, Failure};
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::{note, suggestions};
use evenkeel_devtools::{bench, demo, dev};
use evenkeel_provision::{init, install, rollout, uninstall};

use crate::commands::backup::{self, restore};
use crate::commands::pools::{self, elect, guard, lock};
use crate::commands::records::{colocate, delete, get, import, list, operations, put, watch};
use crate::commands::{
    audit, brokers, check, cluster, configuration, context, doctor, drain, health, installed, kubernetes,
    ownership, partitions, pre_stop, probe, rebalance, shell, status, tls, token, top, verify, version,
};
use crate::exit_codes::Exit;
use crate::flag_variables::with_variables;
use crate::help::with_help;
use crate::settings_reader::OwnRelease;

/// A replicated key-value store that keeps its leaders balanced.
#[derive(Debug, Parser)]
#[command(
    name = "evenkeel",
    version,
    max_term_width = 110,
    propagate_version = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster until Ctrl-C, or add a broker to it
    Dev(dev::DevArgs),
    /// Kill a broker under load, rebalance, grow the cluster, and check that nothing was lost
    Demo(demo::DemoArgs),
    /// Describe a secured cluster in a directory, or change its machines
    Init(init::InitArgs),
    /// Install or change the cluster of such a directory over ssh; restarts only what must, one broker at a time
    Deploy(rollout::DeployArgs),
    /// Install one broker on this machine, and run it with systemd
    Install(install::InstallArgs),
    /// Stop this machine's broker and remove its service; the data stays
    Uninstall(uninstall::UninstallArgs),
    /// Run a broker; `broker rebuild` makes a stopped one recover damaged replicas from its peers
    Broker(Box<serve::BrokerArgs>),
    /// Run a gateway
    Gateway(Box<serve::ServeArgs<evenkeel_gateway::Options>>),
    /// Show each partition's leader, preferred leader and follower lag
    Status(status::StatusArgs),
    /// List the brokers with their address, version, state, leaders and disk
    Brokers(PrintArgs),
    /// Check whether the cluster is healthy; exits 10 if not
    Health(health::HealthArgs),
    /// Show a live view of the busiest brokers, partitions, keys and callers
    Top(top::TopArgs),
    /// List and describe partitions, and transfer a partition's leadership
    #[command(subcommand)]
    Partitions(partitions::Action),
    /// Move leadership back to the preferred leaders; exits 6 if some do not lead afterwards, 7 if a rebalance is
    /// already running
    Rebalance(rebalance::RebalanceArgs),
    /// Move all leaderships off a broker and keep it from leading; exits like rebalance
    Drain(drain::DrainArgs),
    /// Let a drained broker lead again
    Undrain(drain::UndrainArgs),
    /// Add, remove and replace brokers, and move replicas; exits 6 if the change was cancelled, 7 if another
    /// is running
    #[command(subcommand)]
    Cluster(cluster::Part),
    /// Wait until a broker can be restarted safely; never fails
    PreStop(pre_stop::PreStopArgs),
    /// Check whether a broker may be restarted now, or whether a process is healthy; exits 10 if not
    #[command(subcommand)]
    Probe(probe::Probe),
    /// Refuse every rebalance until resume
    Pause(PrintArgs),
    /// Allow rebalances again
    Resume(PrintArgs),
    /// Show the audit log of operator actions
    Audit(audit::AuditArgs),
    /// Check the cluster once, for a monitoring system
    Check(check::CheckArgs),
    /// Diagnose problems, and write a support bundle
    Doctor(doctor::DoctorArgs),
    /// Hash the records on every replica and compare them; exits 10 unless all agree and none is misplaced
    Verify(verify::VerifyArgs),
    /// Print and check the settings of brokers and gateways
    #[command(subcommand)]
    Config(Box<configuration::Action>),
    /// Manage named clusters
    #[command(subcommand)]
    Context(context::Action),
    /// Print the dashboard of this version
    #[command(subcommand)]
    Dashboards(installed::Dashboards),
    /// Print the alerts and recording rules of this version
    #[command(subcommand)]
    Alerts(installed::Alerts),
    /// Print the systemd units of this version
    #[command(subcommand)]
    Systemd(installed::Systemd),
    /// Run a step of the Helm chart, in one of its pods
    #[command(subcommand)]
    Kubernetes(kubernetes::Step),
    /// Print completions for a shell
    Completion(shell::CompletionArgs),
    /// Print manual pages
    Man(shell::ManArgs),
    /// Create, renew and inspect certificates
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Create, list and revoke bearer tokens
    Token(token::TokenArgs),
    /// Write a record
    Put(put::PutArgs),
    /// Read a record
    Get(get::GetArgs),
    /// Delete a record, or all under a prefix
    #[command(visible_aliases = ["del", "rm"])]
    Delete(delete::DeleteArgs),
    /// Restart or change a record's TTL
    Touch(operations::TouchArgs),
    /// Add to a number, and print the sum
    Increment(operations::IncrementArgs),
    /// Apply operations to keys of one partition, all or none
    Batch(operations::BatchArgs),
    /// Keep the keys under a prefix together, so that a batch can span them
    #[command(subcommand)]
    Colocate(colocate::Part),
    /// List records in key order
    #[command(visible_alias = "ls")]
    List(list::ListArgs),
    /// Print changes as they happen
    Watch(watch::WatchArgs),
    /// Run a command while holding a lock; exits with the command's code, or with 5 if the lock was lost or not
    /// acquired in time
    Lock(lock::LockArgs),
    /// Campaign for leadership, or show the leader; exits with 5 if it was lost or not won in time
    Elect(elect::ElectArgs),
    /// Share shards out between processes, and show who owns them
    #[command(subcommand)]
    Pools(pools::Part),
    /// Import JSON, CSV or an export as records; a rerun writes only what is missing or differs
    Import(import::ImportArgs),
    /// Back up all records as of one instant, while the cluster is in use; --follow keeps adding changes
    Backup(backup::BackupArgs),
    /// Write the records of a backup into a cluster; the same command continues after an interruption
    Restore(restore::RestoreArgs),
    /// Measure throughput, latency and write gaps; subcommands measure rebalances, failovers, catch-up,
    /// overload, scaling and pools
    Bench(bench::BenchArgs),
    /// Print the version of this program; `evenkeel brokers` shows those of a cluster
    Version(PrintArgs),
}

/// Shown after the long help.
const HELP_END: &str = concat!(
    "Every flag can also be set by an environment variable: EVENKEEL_OUTPUT for --output, those shown with the ",
    "options above, and for all others EVENKEEL_CLI_<COMMAND>_<FLAG>, such as EVENKEEL_CLI_REBALANCE_POLICY. ",
    "Settings of brokers and gateways have EVENKEEL_<SECTION>_<KEY>.\nNO_COLOR disables colours."
);

/// The whole command line.
fn command_line() -> clap::Command {
    let help_end = format!("{HELP_END}\n\n{EXIT_CODES}");
    // A connection flag may be repeated, as when a suggested command is run through an alias. The last counts.
    let command = Cli::command().mut_args(|arg| match arg.get_action() {
        ArgAction::Set => {
            let id = arg.get_id().clone();
            arg.overrides_with(id)
        }
        _ => arg,
    });
    with_help(with_variables(command).mut_args(without_empty_credential), &help_end)
}

/// An empty variable for a credential counts as unset, as in the client libraries. Others stay errors: without a fence
/// or a context, a command would write unguarded or elsewhere.
fn without_empty_credential(arg: clap::Arg) -> clap::Arg {
    const CREDENTIALS: [&str; 5] = [
        "EVENKEEL_CA",
        "EVENKEEL_CERT",
        "EVENKEEL_CERT_KEY",
        "EVENKEEL_TOKEN_FILE",
        "EVENKEEL_CLI_TLS_SERVER_NAME",
    ];
    let name = arg.get_env().filter(|name| CREDENTIALS.iter().any(|credential| name == credential));
    if name.and_then(std::env::var_os).is_some_and(|value| value.is_empty()) {
        arg.env(Resettable::Reset)
    } else {
        arg
    }
}

/// The usage error without the connection variables, whose flags clap would list as if they were required.
fn as_typed(error: clap::Error) -> clap::Error {
    if !error.use_stderr() {
        return usage_errors::help_as_value(command_line(), std::env::args_os().collect()).unwrap_or(error);
    }
    let without_variables = command_line().mut_args(|arg| arg.env(Resettable::Reset));
    usage_errors::escaped(without_variables.try_get_matches().err().unwrap_or(error))
}

/// Exits with a usage error or the requested help. Nagios would take clap's exit code for CRITICAL.
fn refuse(error: clap::Error) -> ! {
    if error.use_stderr() && calls_plugin(std::env::args_os()) {
        let text = error.to_string();
        let wrong = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        if let Err(failure) = check::report_to_nagios(Err(&Failure::usage(wrong))) {
            let _ = error.print();
            std::process::exit(failure.code.into());
        }
    }
    error.exit()
}

/// Whether this invalid command line invokes the Nagios plugin. clap stops at an unknown flag, so those are
/// removed first.
fn calls_plugin(words: impl IntoIterator<Item = impl Into<OsString>>) -> bool {
    let mut words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let count = words.len();
    while let Err(error) = command_line().try_get_matches_from(&words) {
        let unknown = match error.kind() {
            ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
            // The value of such a flag.
            ErrorKind::InvalidSubcommand if words.len() < count => error.get(ContextKind::InvalidSubcommand),
            _ => None,
        };
        let Some(ContextValue::String(unknown)) = unknown else { break };
        let is_unknown = |word: &OsString| {
            let rest = word.to_str().and_then(|word| word.strip_prefix(unknown.as_str()));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
        };
        let Some(at) = words.iter().rposition(is_unknown) else { break };
        words.remove(at);
    }
    let readable = command_line().ignore_errors(true).try_get_matches_from(words);
    readable.is_ok_and(|matches| check::CheckArgs::are_for_nagios(&matches))
}

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    if let Some(code) = guard::run() {
        return code;
    }
    let matches = command_line().try_get_matches().unwrap_or_else(|error| refuse(as_typed(error)));
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let serves = matches!(cli.command, Command::Broker(_) | Command::Gateway(_));
    let result = runtime::start(threads(&mut cli.command))
        .and_then(|runtime| runtime.block_on(Box::pin(run(cli, &matches))));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                note(format_args!("error: {failure}"));
            }
            // Servers already say what to do in their logs and in errors about their settings.
            if let Some(next) = failure.next_command().filter(|_| !serves) {
                note(format_args!("next: `{next}`"));
            }
            ExitCode::from(failure.code)
        }
    }
}

/// Threads for a command's tasks; 0 for one per processor.
fn threads(command: &mut Command) -> usize {
    match command {
        Command::Broker(args) => args.threads(),
        Command::Gateway(args) => {
            args.threads(|options| usize::try_from(options.limits.threads).unwrap_or(1))
        }
        Command::Bench(_) => bench::prepare_process(),
        _ => 0,
    }
}

async fn run(cli: Cli, matches: &ArgMatches) -> Result<(), Failure> {
    let connection = cli.connection.with_sources(matches);
    // Only commands that talk to a cluster use the context.
    if !matches.subcommand_name().is_some_and(suggestions::uses_a_cluster) {
        return run_command(cli.command, &connection).await;
    }
    suggestions::repeat_flags(Connection::typed_flags(matches));
    let connection = connection.with_context(matches).map_err(|failure| match &cli.command {
        Command::Check(args) => args.refused(failure),
        _ => failure,
    })?;
    target::announce(matches, &connection).await?;
    run_command(cli.command, &connection).await
}

async fn run_command(command: Command, connection: &Connection) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => dev::run(args, connection).await,
        Command::Demo(args) => demo::run(args).await,
        Command::Init(args) => Box::pin(init::run(&args, &OwnRelease)).await.map_err(Exit::into_failure),
        Command::Deploy(args) => Box::pin(rollout::run(&args, &OwnRelease)).await.map_err(Exit::into_failure),
        Command::Uninstall(args) => uninstall::run(&args, &OwnRelease).map_err(Exit::into_failure),
        Command::Install(args) => install::run(&args, &OwnRelease).map_err(Exit::into_failure),
        Command::Broker(args) => serve::broker(*args).await,
        Command::Gateway(args) => serve::gateway(*args).await,
        Command::Put(args) => put::run(args, connection).await,
        Command::Get(args) => get::run(args, connection).await,
        Command::Delete(args) => delete::run(args, connection).await,
        Command::Touch(args) => operations::touch(args, connection).await,
        Command::Increment(args) => operations::increment(args, connection).await,
        Command::Batch(args) => operations::batch(args, connection).await,
        Command::Colocate(args) => colocate::run(args, connection).await,
        Command::List(args) => list::run(args, connection).await,
        Command::Watch(args) => watch::run(args, connection).await,
        Command::Lock(args) => Box::pin(lock::run(args, connection)).await,
        Command::Elect(args) => Box::pin(elect::run(args, connection)).await,
        Command::Pools(args) => pools::run(args, connection).await,
        Command::Status(args) => status::run(args, connection).await,
        Command::Brokers(shown) => brokers::run(shown, connection).await,
        Command::Version(shown) => version::run(shown),
        Command::Health(args) => health::run(args, connection).await,
        Command::Top(args) => top::run(args, connection).await,
        Command::Partitions(args) => partitions::run(args, connection).await,
        Command::Rebalance(args) => rebalance::run(args, connection).await,
        Command::Drain(args) => drain::drain(args, connection).await,
        Command::Undrain(args) => drain::undrain(args, connection).await,
        Command::Cluster(args) => cluster::run(args, connection).await,
        Command::PreStop(args) => pre_stop::run(args, connection).await,
        Command::Probe(args) => probe::run(args, connection).await,
        Command::Pause(shown) => ownership::set_paused(true, shown, connection).await,
        Command::Resume(shown) => ownership::set_paused(false, shown, connection).await,
        Command::Audit(args) => audit::run(args, connection).await,
        Command::Check(args) => check::run(args, connection).await,
        Command::Doctor(args) => doctor::run(args, connection).await,
        Command::Verify(args) => verify::run(args, connection).await,
        Command::Config(args) => configuration::run(&args),
        Command::Context(args) => context::run(&args, connection),
        Command::Dashboards(args) => installed::dashboards(args),
        Command::Alerts(args) => installed::alerts(args),
        Command::Systemd(args) => installed::systemd(args),
        Command::Kubernetes(args) => Box::pin(kubernetes::run(args, connection)).await,
        Command::Completion(args) => shell::completion(&args, command_line()),
        Command::Man(args) => shell::man(&args, command_line()),
        Command::Tls(args) => tls::run(args, connection).await,
        Command::Token(args) => token::run(&args),
        Command::Import(args) => import::run(args, connection).await,
        Command::Backup(args) => backup::run(args, connection).await,
        Command::Restore(args) => restore::run(args, connection).await,
        Command::Bench(args) => bench::run(args, connection).await,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::failure::EXIT_USAGE;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command_line().debug_assert();
    }

    /// Every command with its path.
    pub(crate) fn commands(command: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
        let parts =
            command.get_subcommands().flat_map(|part| commands(part, &format!("{path} {}", part.get_name())));
        std::iter::once((path.to_owned(), command.clone())).chain(parts).collect()
    }

    #[test]
    fn every_flag_has_a_variable_of_its_own() {
        let mut named = std::collections::BTreeMap::new();
        for (path, command) in commands(&command_line(), "evenkeel") {
            for arg in command.get_arguments().filter(|arg| arg.get_long().is_some()) {
                let id = arg.get_id().as_str();
                if id.contains('.') || matches!(id, "help" | "version") {
                    continue;
                }
                let variable = arg.get_env().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
                assert!(variable.starts_with("EVENKEEL_"), "{path} --{id}: {variable:?}");
                let shared = matches!(
                    variable.as_str(),
                    "EVENKEEL_OUTPUT"
                        | "EVENKEEL_CONFIG"
                        | "EVENKEEL_FENCE"
                        | "EVENKEEL_LOCK"
                        | "EVENKEEL_OUTER_LOCKS"
                );
                let before = named.insert(variable.clone(), format!("{path} --{id}"));
                assert!(shared || before.is_none(), "{variable}: {path} --{id} and {before:?}");
            }
        }
        assert!(named.contains_key("EVENKEEL_CLI_REBALANCE_POLICY"), "{named:?}");
    }

    #[test]
    fn every_reporting_command_has_an_output_flag() {
        // Files, other programs' responses, formats of their own, processes, and commands that write only to
        // standard error.
        let exempt = [
            "dev",
            "demo",
            "broker",
            "gateway",
            "lock",
            "run",
            "pre-stop",
            "kubernetes",
            "check",
            "dashboards",
            "alerts",
            "systemd",
            "completion",
            "man",
            "http",
            "help",
        ];
        for (path, command) in commands(&command_line(), "evenkeel") {
            if command.has_subcommands() || path.split(' ').any(|word| exempt.contains(&word)) {
                continue;
            }
            let output = command.get_arguments().find(|arg| arg.get_long() == Some("output"));
            assert_eq!(output.and_then(clap::Arg::get_short), Some('o'), "{path} has no --output and -o");
        }
    }

    #[test]
    fn flag_variables_do_not_collide_with_settings() {
        use evenkeel_settings::Settings;
        for (key, _) in evenkeel_broker::Options::DOCS.iter().chain(evenkeel_gateway::Options::DOCS) {
            assert!(!key.starts_with("cli."), "{key}: its variable would be one of the command line's");
        }
    }

    #[test]
    fn aliases_name_their_commands() {
        for (alias, name) in [("del", "delete"), ("rm", "delete"), ("ls", "list")] {
            let matches = command_line().try_get_matches_from(["evenkeel", alias, "--prefix", "a"]).unwrap();
            assert_eq!(matches.subcommand_name(), Some(name));
        }
    }

    #[test]
    fn a_policy_may_be_spelled_as_in_the_api() {
        Cli::try_parse_from(["evenkeel", "rebalance", "--policy", "EVEN_COUNT"]).unwrap();
    }

    #[test]
    fn the_last_of_a_repeated_connection_flag_counts() {
        let matches = command_line().get_matches_from(["evenkeel", "status", "--api", "a:1", "--api", "b:2"]);
        assert_eq!(Connection::typed_flags(&matches), " --api b:2");
    }

    #[test]
    fn bench_subcommand_is_optional() {
        for words in [
            &["evenkeel", "bench", "--seconds", "4", "--gateway", "a:1"][..],
            &["evenkeel", "bench", "rebalance", "--rounds", "3", "--gateway", "a:1"],
            &["evenkeel", "--gateway", "a:1", "bench", "rebalance"],
        ] {
            assert_eq!(Cli::try_parse_from(words).unwrap().connection.gateway, ["a:1"]);
        }
        assert!(Cli::try_parse_from(["evenkeel", "bench", "--seconds", "4", "rebalance"]).is_err());
    }

    #[tokio::test]
    async fn plugin_usage_error_is_unknown() {
        for (format, code) in [("nagios", 3), ("json", EXIT_USAGE)] {
            let words = ["evenkeel", "check", "--format", format, "--context", "nowhere"];
            let matches = command_line().try_get_matches_from(words).unwrap();
            let cli = Cli::from_arg_matches(&matches).unwrap();
            let failure = Box::pin(run(cli, &matches)).await.unwrap_err();
            assert_eq!(failure.code, code, "{failure}");
        }
        assert!(calls_plugin(["evenkeel", "check", "--nonsense"]));
        assert!(calls_plugin(["evenkeel", "check", "--format", "nonsense"]));
        assert!(calls_plugin(["evenkeel", "--nonsense", "check"]));
        assert!(calls_plugin(["evenkeel", "--nonsense", "value", "check", "--more=nonsense"]));
        assert!(!calls_plugin(["evenkeel", "check", "--format", "json", "--nonsense"]));
        assert!(!calls_plugin(["evenkeel", "check", "--nonsense", "--format", "json"]));
        assert!(!calls_plugin(["evenkeel", "get", "check", "--nonsense"]));
    }

    #[test]
    fn connection_options_go_before_or_after_the_command() {
        for words in
            [["evenkeel", "--gateway", "a:1", "get", "k"], ["evenkeel", "get", "k", "--gateway", "a:1"]]
        {
            assert_eq!(Cli::parse_from(words).connection.gateway, ["a:1"]);
        }
    }
}
