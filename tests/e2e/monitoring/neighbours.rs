//! One Prometheus watches several clusters. Every panel, recording rule and alert must show each cluster's own
//! values, which `neighbours.txt` gives for a healthy cluster and for a troubled one.
//!
//! The clusters have the same pods, instances, brokers and partitions. Each has one neighbour of the other kind
//! that differs only in `cluster`, and one that differs only in `namespace`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::dashboard::queries;
use super::rules::{ALERTS, RECORDING, alerts, records, succeeds};
use super::{at_root, read};

const TABLE: &str = "tests/e2e/monitoring/neighbours.txt";
/// The table's columns.
const HEALTHY: usize = 0;
const TROUBLED: usize = 1;
const CLUSTERS: [(&str, &str, usize); 4] =
    [("prod", "a", HEALTHY), ("prod", "b", TROUBLED), ("staging", "a", TROUBLED), ("staging", "b", HEALTHY)];
/// Two more neighbours, whose gateways are gone.
const DOWN: [&str; 2] = [r#"cluster="prod", namespace="c""#, r#"cluster="old", namespace="a""#];

const SCRAPE_INTERVAL_S: u32 = 15;
/// When the queries are evaluated.
const TIME_S: u32 = 600;

/// The rows of a section of the table: a name, and its two columns.
fn section(title: &str) -> Vec<(String, [String; 2])> {
    let text = read(TABLE);
    let lines =
        text.lines().skip_while(|line| *line != title).skip(1).take_while(|line| !line.starts_with('['));
    let row = |line: &str| match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
        [name, healthy, troubled] => (name.to_owned(), [healthy, troubled].map(str::to_owned)),
        _ => panic!("{TABLE}: {line:?} does not have three columns"),
    };
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(row).collect()
}

/// promtool's input for one cell of the section `[series]`.
fn series(row: &str, cell: &str, cluster: &str) -> Vec<Value> {
    let mut words = row.split(' ');
    let (name, process) = (words.next().unwrap(), words.next().unwrap());
    let mut labels = format!(r#"{cluster}, instance="{process}", pod="{process}""#);
    for (label, value) in words.map(|word| word.split_once('=').unwrap()) {
        labels += &format!(r#", {label}="{value}""#);
        if label == "partition" && process.starts_with('b') {
            labels += r#", partitionGroupName="raft-partition""#;
        }
    }
    let one = |labels: &str, first: &str, per_s: f64| {
        let (step, steps) = (per_s * f64::from(SCRAPE_INTERVAL_S), TIME_S / SCRAPE_INTERVAL_S);
        json!({"series": format!("{name}{{{labels}}}"), "values": format!("{first}+{step}x{steps}")})
    };
    match cell.split_at(1) {
        ("-", "") => Vec::new(),
        ("+", per_s) => vec![one(&labels, "0", per_s.parse().unwrap())],
        ("<", bound) => [bound, "+Inf"].map(|le| one(&format!(r#"{labels}, le="{le}""#), "0", 1.0)).into(),
        _ => vec![one(&labels, cell, 0.0)],
    }
}

/// Expects the sum of a query's series, to three decimals, or no series for `-`.
fn expect(query: &str, sum: &str) -> Value {
    let thousandths = |sum: &str| (sum.parse::<f64>().unwrap() * 1e3).round();
    let samples: Vec<Value> =
        (sum != "-").then(|| json!({"labels": "{}", "value": thousandths(sum)})).into_iter().collect();
    json!({"expr": format!("round(1000 * sum({query}))"), "eval_time": format!("{TIME_S}s"), "exp_samples": samples})
}

/// What Grafana asks with these choices.
fn with_variables(query: &str, cluster: &str, namespace: &str) -> String {
    let chosen =
        [("$cluster", cluster), ("$namespace", namespace), ("$__rate_interval", "1m"), ("$__range", "5m")];
    let all = ["$pod", "$partition", "$follower"].map(|variable| (variable, ".*"));
    chosen
        .iter()
        .chain(&all)
        .fold(query.to_owned(), |query, (variable, value)| query.replace(variable, value))
}

/// The queries of each panel, annotation and rule, by the name of its row in the table.
fn queries_by_name() -> BTreeMap<String, Vec<String>> {
    let chosen = r#"cluster=~"$cluster", namespace=~"$namespace""#;
    let recorded = records().into_iter().map(|name| (name.clone(), format!("{name}{{{chosen}}}")));
    // This includes pending alerts.
    let raised = |name: String| (name.clone(), format!(r#"ALERTS{{alertname="{name}", {chosen}}}"#));
    let raised = alerts().into_iter().map(|alert| raised(alert.name));
    let mut by_name: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, query) in queries().into_iter().chain(recorded).chain(raised) {
        by_name.entry(name).or_default().push(query);
    }
    by_name
}

#[test]
#[ignore = "needs promtool"]
fn every_panel_and_rule_shows_only_its_own_cluster() {
    let (mut input, mut expected) = (Vec::new(), Vec::new());
    for (row, cells) in section("[series]") {
        for (cluster, namespace, kind) in CLUSTERS {
            input.extend(series(
                &row,
                &cells[kind],
                &format!(r#"cluster="{cluster}", namespace="{namespace}""#),
            ));
        }
    }
    for cluster in DOWN {
        input.extend(series("evenkeel_build_info b0 component=broker", "1", cluster));
        expected.push(expect(&format!(r#"ALERTS{{alertname="EvenkeelClusterDown", {cluster}}}"#), "1"));
    }
    let mut sums: BTreeMap<String, [String; 2]> = section("[sums]").into_iter().collect();
    for (name, queries) in queries_by_name() {
        let cells = sums.remove(&name).unwrap_or_else(|| panic!("add a row for {name:?} to {TABLE}"));
        for (cluster, namespace, kind) in CLUSTERS {
            let sums: Vec<&str> = cells[kind].split(' ').collect();
            assert_eq!(sums.len(), queries.len(), "{TABLE}: {name} needs one value for each query");
            let asked = queries.iter().map(|query| with_variables(query, cluster, namespace));
            expected.extend(asked.zip(sums).map(|(query, sum)| expect(&query, sum)));
        }
        // With "All", a join that confuses two clusters is an error.
        let of_all = queries.iter().map(|query| with_variables(query, ".*", ".*"));
        expected.extend(of_all.map(|query| expect(&format!("0 * count({query}) or vector(0)"), "0")));
    }
    assert!(sums.is_empty(), "{TABLE} has rows for nothing: {sums:?}");

    // JSON is YAML too.
    let test = json!({
        "rule_files": [at_root(RECORDING), at_root(ALERTS)],
        "group_eval_order": ["evenkeel.recording", "evenkeel.alerts"],
        "evaluation_interval": "5m",
        "tests": [{"interval": format!("{SCRAPE_INTERVAL_S}s"), "input_series": input, "promql_expr_test": expected}],
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), test.to_string()).unwrap();
    succeeds(&["test", "rules", file.path().to_str().unwrap()]);
}
