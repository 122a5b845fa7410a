//! Recording rules and alerts: what promtool says about them, and what it does not check.

use std::collections::BTreeSet;

use super::dashboard::COUNTER_FUNCTIONS;
use super::metrics_reference::is_exported;
use super::prometheus::{promtool, write_installed_configuration};
use super::promql::selectors;
use super::{at_root, read};

pub const ALERTS: &str = "dashboards/rules/alerts.yml";
pub const RECORDING: &str = "dashboards/rules/recording.yml";
const ALERT_TESTS: &str = "dashboards/rules/tests/alerts.test.yml";
const LONG_ALERT_TESTS: &str = "dashboards/rules/tests/alerts-over-a-day.test.yml";
const RECORDING_TESTS: &str = "dashboards/rules/tests/recording.test.yml";

/// Metrics that only processes with certificates export. The pages about their alerts say so, and
/// tests/e2e/cluster checks the metrics.
pub const EXPORTED_WITH_TLS: [&str; 2] =
    ["evenkeel_certificate_expiry_timestamp_seconds", "evenkeel_security_reloads_total"];

/// One alert, by the lines of its file.
pub struct Alert {
    pub name: String,
    text: String,
}

impl Alert {
    /// The rest of the line after `key:`.
    pub fn line(&self, key: &str) -> Option<&str> {
        let line = self.text.lines().find_map(|line| line.trim().strip_prefix(&format!("{key}:")))?;
        Some(line.trim())
    }
}

pub fn alerts() -> Vec<Alert> {
    let text = read(ALERTS);
    let alert = |part: &str| {
        let (name, text) = part.split_once('\n').unwrap();
        Alert { name: name.trim().to_owned(), text: text.to_owned() }
    };
    let alerts: Vec<Alert> = text.split("- alert:").skip(1).map(alert).collect();
    assert!(!alerts.is_empty());
    alerts
}

/// The names of the recorded series.
pub fn records() -> Vec<String> {
    let name = |line: &str| Some(line.trim().strip_prefix("- record:")?.trim().to_owned());
    let records: Vec<String> = read(RECORDING).lines().filter_map(name).collect();
    assert!(!records.is_empty());
    records
}

pub fn succeeds(args: &[&str]) {
    let output = promtool(args, "");
    let text =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "promtool {args:?}\n{text}");
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_rules_and_configuration() {
    for rules in [RECORDING, ALERTS] {
        succeeds(&["check", "rules", "--lint=all", "--lint-fatal", at_root(rules).to_str().unwrap()]);
    }
    // Here promtool reads the rules through the configuration.
    let folder = tempfile::tempdir().unwrap();
    succeeds(&["check", "config", write_installed_configuration(folder.path()).to_str().unwrap()]);
}

/// Without these no target answers, and alerts are not delivered.
#[test]
fn the_readme_installs_what_prometheus_reads() {
    let (configuration, page) = (read("deploy/prometheus.yml"), read("dashboards/README.md"));
    assert!(configuration.contains("\n  alertmanagers:\n"));
    let files: BTreeSet<&str> = configuration
        .split("/etc/prometheus/evenkeel/")
        .skip(1)
        .map(|rest| rest.split(' ').next().unwrap())
        .collect();
    assert!(!files.is_empty());
    for file in files {
        let installs = |line: &str| {
            line.starts_with("install ") && line.ends_with(&format!(" {file} /etc/prometheus/evenkeel/"))
        };
        assert!(page.lines().any(installs), "nothing installs {file}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn alert_and_recording_rule_tests_pass() {
    for tests in [ALERT_TESTS, LONG_ALERT_TESTS, RECORDING_TESTS] {
        succeeds(&["test", "rules", at_root(tests).to_str().unwrap()]);
    }
}

#[test]
fn every_alert_has_a_summary_and_a_runbook() {
    let mut names = BTreeSet::new();
    for alert in alerts() {
        let name = &alert.name;
        assert!(names.insert(name.clone()), "{name} is there twice");
        let camel = name.starts_with("Evenkeel") && name.chars().all(|c| c.is_ascii_alphanumeric());
        assert!(camel, "{name}");
        for key in ["expr", "severity", "summary", "description"] {
            assert!(alert.line(key).is_some_and(|text| !text.is_empty()), "{name} has no {key}");
        }
        assert!(["critical", "warning"].contains(&alert.line("severity").unwrap()), "{name}");
        let url = alert.line("runbook_url").unwrap_or_default();
        assert_eq!(url, format!("https://evenkeel.example.net/docs/runbooks/{name}.md"));
    }
}

#[test]
fn every_alert_is_tested_firing_and_silent() {
    let tests = read(ALERT_TESTS);
    for alert in alerts() {
        let mentions: Vec<&str> = tests.split(&format!("alertname: {}\n", alert.name)).skip(1).collect();
        let silent = mentions.iter().filter(|rest| rest.trim_start().starts_with("exp_alerts: []")).count();
        assert!(silent > 0, "{} is never expected to be silent", alert.name);
        assert!(mentions.len() > silent, "{} is never expected to fire", alert.name);
    }
}

#[test]
fn recording_rules_are_named_by_convention_and_tested() {
    let tests = read(RECORDING_TESTS);
    for record in &records() {
        let parts: Vec<&str> = record.split(':').collect();
        assert!(parts.len() == 3 && parts.iter().all(|part| !part.is_empty()), "{record}");
        assert!(["cluster", "broker", "partition", "instance"].contains(&parts[0]), "{record}");
        assert!(!parts[1].ends_with("_total"), "{record}: a rate is no total");
        assert!(tests.contains(record), "{record} is not tested");
    }
}

#[test]
fn rules_use_existing_metrics_and_rates_of_counters() {
    let recording = read(RECORDING);
    let alerts = read(ALERTS);
    let queries = [&recording, &alerts].into_iter().flat_map(|rules| rules.split("expr:").skip(1));
    let mut asked = 0;
    for query in queries {
        // Up to the next key. What follows has no selectors.
        let query = query.split("\n        for:").next().unwrap().split("\n        labels:").next().unwrap();
        let query = query.split("\n\n").next().unwrap();
        for selector in selectors(query).iter().filter(|s| !s.is_recorded()) {
            assert!(is_exported(&selector.metric), "{} in {query}", selector.metric);
            let of_counter =
                selector.function.as_deref().is_some_and(|name| COUNTER_FUNCTIONS.contains(&name));
            let grows = ["_total", "_bucket"].iter().any(|suffix| selector.metric.ends_with(suffix));
            assert_eq!(of_counter, grows, "{} in {query}", selector.metric);
            asked += 1;
        }
        for selector in selectors(query).iter().filter(|s| s.is_recorded()) {
            let recorded = recording.contains(&format!("record: {}\n", selector.metric));
            assert!(recorded, "{} in {query}", selector.metric);
        }
    }
    assert!(asked > 0);
}
