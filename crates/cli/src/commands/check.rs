//! `evenkeel check`: checks the cluster once, in a format for monitoring systems.

use clap::{ArgMatches, Args, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_TIMED_OUT, EXIT_UNBALANCED, EXIT_UNHEALTHY, EXIT_UNREACHABLE, Failure};
use evenkeel_admin::output::print;
use evenkeel_cluster::health::{Assessment, FindingKind, State};
use serde_json::json;

use crate::commands::health::assess;

/// A Nagios plugin's exit codes.
const NAGIOS_WARNING: u8 = 1;
const NAGIOS_CRITICAL: u8 = 2;
const NAGIOS_UNKNOWN: u8 = 3;

#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One line with performance data, and a plugin's exit codes: 0 ok, 1 warning, 2 critical or unreachable,
    /// 3 unknown
    #[default]
    Nagios,
    /// Gauges for the node exporter's textfile collector; exits 10 when unhealthy, 11 when unbalanced
    Prometheus,
    /// One JSON object; exits as prometheus does
    Json,
}

impl CheckArgs {
    /// Reports a check that could not start. A Nagios plugin does so on standard output, with its own exit
    /// code.
    pub fn refused(&self, failure: Failure) -> Failure {
        match self.format {
            Format::Nagios => report_to_nagios(Err(&failure)).err().unwrap_or(failure),
            Format::Prometheus | Format::Json => failure,
        }
    }

    /// Whether a partly parsed command line invokes the Nagios plugin.
    pub fn are_for_nagios(matches: &ArgMatches) -> bool {
        matches.subcommand_matches("check").is_some_and(|check| {
            let format = check.try_get_one::<Format>("format").ok().flatten();
            format.is_none_or(|format| *format == Format::Nagios)
        })
    }
}

pub async fn run(args: CheckArgs, connection: &Connection) -> Result<(), Failure> {
    let assessment = assess(connection).await;
    match args.format {
        Format::Nagios => report_to_nagios(assessment.as_ref()),
        Format::Prometheus => {
            print(prometheus(assessment.as_ref()).trim_end())?;
            exit_status(&assessment?)
        }
        Format::Json => {
            let found = assessment?;
            print(json!(found))?;
            exit_status(&found)
        }
    }
}

fn exit_status(found: &Assessment) -> Result<(), Failure> {
    match found.state {
        State::Healthy if found.balanced => Ok(()),
        State::Healthy => Err(Failure::new(EXIT_UNBALANCED, format!("not balanced: {}", found.verdict))),
        state => Err(Failure::new(EXIT_UNHEALTHY, format!("{}: {}", state.name(), found.verdict))),
    }
}

/// Prints the plugin's line, and fails with its exit code unless that is 0.
pub fn report_to_nagios(assessment: Result<&Assessment, &Failure>) -> Result<(), Failure> {
    let (line, code) = nagios(assessment);
    print(evenkeel_input::escape(&line))?;
    if code == 0 { Ok(()) } else { Err(Failure::silent(code)) }
}

/// The line, and the plugin's exit code.
fn nagios(assessment: Result<&Assessment, &Failure>) -> (String, u8) {
    let found = match assessment {
        Ok(found) => found,
        Err(failure) => {
            // UNKNOWN means invalid usage, and often alerts nobody.
            let (word, code) = match failure.code {
                EXIT_UNREACHABLE | EXIT_TIMED_OUT => ("CRITICAL", NAGIOS_CRITICAL),
                _ => ("UNKNOWN", NAGIOS_UNKNOWN),
            };
            return (format!("EVENKEEL {word} - {}", one_line(&failure.message)), code);
        }
    };
    let urgent = found
        .warnings
        .iter()
        .filter(|it| matches!(it.kind.known(), Some(FindingKind::BackupBehind | FindingKind::LimitReached)));
    let problems: Vec<&str> =
        found.problems.iter().chain(urgent).map(|problem| problem.what.as_str()).collect();
    let (word, code) = match found.state {
        State::Healthy if found.balanced && problems.is_empty() => ("OK", 0),
        State::Healthy | State::Degraded => ("WARNING", NAGIOS_WARNING),
        State::Unhealthy => ("CRITICAL", NAGIOS_CRITICAL),
    };
    let summary = if problems.is_empty() { found.verdict.clone() } else { problems.join("; ") };
    // Plugins report an unknown value as `U`.
    let lag = found.lag_bytes_max.map_or_else(|| "U".to_owned(), |bytes| format!("{bytes}B"));
    let line = format!(
        "EVENKEEL {word} - {} | brokers_reachable={};;;0;{} partitions_leaderless={};;0;0;{} \
         partitions_misplaced={};0;;0;{} quorum_margin_min={} lag_max={lag}",
        one_line(&summary),
        found.brokers_reachable,
        found.brokers,
        found.leaderless,
        found.partitions,
        found.misplaced,
        found.partitions,
        found.quorum_margin_min
    );
    (line, code)
}

/// A vertical bar ends the text of a plugin.
fn one_line(text: &str) -> String {
    text.replace(['\n', '\r'], " ").replace('|', "/")
}

fn prometheus(assessment: Result<&Assessment, &Failure>) -> String {
    let mut text = String::new();
    let mut gauge = |name: &str, help: &str, value: f64| {
        let name = format!("evenkeel_check_{name}");
        let value = if value == f64::INFINITY { "+Inf".to_owned() } else { value.to_string() };
        text.push_str(&format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n"));
    };
    gauge("up", "Whether a gateway responded to the check", assessment.is_ok().into());
    let Ok(found) = assessment else { return text };
    gauge("healthy", "Whether everything works on every broker", (found.state == State::Healthy).into());
    gauge("serving", "Whether everything can be read and written", (found.state != State::Unhealthy).into());
    gauge(
        "balanced",
        "Whether every partition has a leader that the policy would not move",
        found.balanced.into(),
    );
    gauge("brokers", "Configured brokers", found.brokers as f64);
    gauge("brokers_reachable", "Reachable brokers", found.brokers_reachable as f64);
    gauge("partitions", "Partitions", found.partitions as f64);
    gauge("partitions_leaderless", "Partitions without a leader", found.leaderless as f64);
    gauge("partitions_misplaced", "Partitions whose leader the policy would move", found.misplaced as f64);
    gauge("quorum_margin_min", "Replicas that the worst partition can lose", found.quorum_margin_min as f64);
    let lag = found.lag_bytes_max.map_or(f64::INFINITY, |bytes| bytes as f64);
    gauge("lag_bytes_max", "Largest follower lag in bytes; +Inf if unknown", lag);
    let name = "evenkeel_check_leaders";
    text.push_str(&format!("# HELP {name} Partitions that a broker leads\n# TYPE {name} gauge\n"));
    for (node, led) in &found.leaders {
        text.push_str(&format!("{name}{{broker={}}} {led}\n", json!(node.to_string())));
    }
    text
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::topology;
    use evenkeel_cluster::health::assessment::assess;
    use evenkeel_cluster::health::summary::Intent;
    use evenkeel_protocol::v1::TopologyResponse;

    use super::*;

    fn found(leaders: &[Option<u64>]) -> Assessment {
        assess(&topology(leaders), &Intent::default())
    }

    #[test]
    fn plugin_prints_a_line_and_sets_the_exit_code() {
        let even = found(&[Some(0), Some(1), Some(2)]);
        assert_eq!(
            nagios(Ok(&even)),
            (
                "EVENKEEL OK - balanced: 1/1/1 leaders per broker | brokers_reachable=3;;;0;3 \
                 partitions_leaderless=0;;0;0;3 partitions_misplaced=0;0;;0;3 quorum_margin_min=1 lag_max=2000B"
                    .to_owned(),
                0
            )
        );
        assert_eq!(nagios(Ok(&found(&[Some(0), Some(0), Some(2)]))).1, NAGIOS_WARNING);
        for kind in [FindingKind::BackupBehind, FindingKind::LimitReached] {
            let warnings = vec![evenkeel_cluster::health::Finding::warning(kind, "it is urgent", "mend it")];
            let (line, _) = nagios(Ok(&Assessment { warnings, ..even.clone() }));
            assert!(line.starts_with("EVENKEEL WARNING - it is urgent | "), "{line}");
        }
        let (line, code) = nagios(Ok(&found(&[Some(0), None, Some(2)])));
        assert!(line.starts_with("EVENKEEL CRITICAL - 1 partition (2) without leader | "), "{line}");
        assert_eq!(code, NAGIOS_CRITICAL);
        let (line, code) = nagios(Err(&Failure::unreachable("a | b\nc")));
        assert_eq!((line.as_str(), code), ("EVENKEEL CRITICAL - a / b c", NAGIOS_CRITICAL));
        let (line, code) = nagios(Err(&Failure::usage("no such file")));
        assert_eq!((line.as_str(), code), ("EVENKEEL UNKNOWN - no such file", NAGIOS_UNKNOWN));
    }

    #[test]
    fn up_gauge_is_printed_when_unreachable() {
        let text = prometheus(Ok(&found(&[Some(0), Some(0), Some(2)])));
        for line in
            ["evenkeel_check_up 1", "evenkeel_check_balanced 0", "evenkeel_check_leaders{broker=\"0\"} 2"]
        {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
        let text = prometheus(Err(&Failure::unreachable("away")));
        assert_eq!(text.lines().last(), Some("evenkeel_check_up 0"));
    }

    #[test]
    fn unknown_lag_is_not_reported_as_zero() {
        let unknown = Assessment { lag_bytes_max: None, ..found(&[Some(0), Some(1), Some(2)]) };
        let (line, _) = nagios(Ok(&unknown));
        assert!(line.ends_with(" lag_max=U"), "{line}");
        let text = prometheus(Ok(&unknown));
        assert!(text.lines().any(|line| line == "evenkeel_check_lag_bytes_max +Inf"), "{text}");
    }

    #[test]
    fn unknown_balance_is_not_reported_as_balanced() {
        let by_count = TopologyResponse { any_leader: true, ..topology(&[Some(0), Some(0), Some(2)]) };
        let found = assess(&by_count, &Intent::default());
        assert_eq!(nagios(Ok(&found)).1, NAGIOS_WARNING);
        assert_eq!(exit_status(&found).unwrap_err().code, EXIT_UNBALANCED);
    }

    #[test]
    fn exit_codes_distinguish_unhealthy_from_unbalanced() {
        let code = |leaders: &[Option<u64>]| exit_status(&found(leaders)).map_err(|failure| failure.code);
        assert_eq!(code(&[Some(0), Some(1), Some(2)]).ok(), Some(()));
        assert_eq!(code(&[Some(0), Some(0), Some(2)]).err(), Some(EXIT_UNBALANCED));
        assert_eq!(code(&[Some(0), None, Some(2)]).err(), Some(EXIT_UNHEALTHY));
    }
}
