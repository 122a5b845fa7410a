//! Checks that `dashboards/evenkeel.json` follows the rules that make a dashboard readable and true.

use std::collections::BTreeSet;

use serde_json::Value;

use super::metrics_reference::is_exported;
use super::promql::{Selector, selectors};
use super::read;
use super::runbooks::documented_queries;

const DASHBOARD: &str = "dashboards/evenkeel.json";
const ROWS: [&str; 12] = [
    "Overview",
    "Raft",
    "Cluster",
    "Replication",
    "Rebalancing",
    "Scaling",
    "Gateway",
    "Storage",
    "Compaction",
    "Exporters",
    "Pools",
    "Process",
];
/// First the data source, then from the whole to its parts.
const VARIABLES: [&str; 6] = ["datasource", "cluster", "namespace", "pod", "partition", "follower"];
/// Grafana's own variables.
const BUILT_IN: [&str; 2] = ["__rate_interval", "__range"];
/// Grafana's units for what our metrics measure.
const UNITS: [&str; 8] = ["none", "short", "percentunit", "bytes", "Bps", "s", "cps", "reqps"];
/// Functions that only make sense for values that grow.
pub const COUNTER_FUNCTIONS: [&str; 3] = ["rate", "irate", "increase"];

/// One panel of the dashboard.
pub struct Panel {
    pub row: String,
    pub title: String,
    pub queries: Vec<String>,
    json: Value,
}

impl Panel {
    fn text(&self, pointer: &str) -> &str {
        self.json.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }
}

fn dashboard() -> Value {
    serde_json::from_str(&read(DASHBOARD)).unwrap()
}

/// All panels except rows.
pub fn panels() -> Vec<Panel> {
    let mut row = String::new();
    let mut found = Vec::new();
    for panel in dashboard()["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap().to_owned();
        if panel["type"] == "row" {
            row = title;
            continue;
        }
        let targets = panel["targets"].as_array().unwrap();
        let queries = targets.iter().map(|target| target["expr"].as_str().unwrap().to_owned()).collect();
        found.push(Panel { row: row.clone(), title, queries, json: panel.clone() });
    }
    assert!(!found.is_empty());
    found
}

/// The name and the query of each annotation.
fn annotations() -> Vec<(String, String)> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let all = dashboard()["annotations"]["list"].take();
    all.as_array().unwrap().iter().map(|one| (text(&one["name"]), text(&one["expr"]))).collect()
}

/// Every query of every panel and annotation, with its title.
pub fn queries() -> Vec<(String, String)> {
    let of_panel = |panel: Panel| {
        let title = format!("{} / {}", panel.row, panel.title);
        panel.queries.into_iter().map(move |query| (title.clone(), query))
    };
    panels().into_iter().flat_map(of_panel).chain(annotations()).collect()
}

#[test]
fn rows_and_variables_are_in_order() {
    let dashboard = dashboard();
    assert_eq!(dashboard["uid"], "evenkeel", "links and provisioning rely on it");
    let panels = dashboard["panels"].as_array().unwrap();
    let rows: Vec<&str> = panels
        .iter()
        .filter(|panel| panel["type"] == "row")
        .map(|row| row["title"].as_str().unwrap())
        .collect();
    assert_eq!(rows, ROWS);
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    let names: Vec<&str> = variables.iter().map(|variable| variable["name"].as_str().unwrap()).collect();
    assert_eq!(names, VARIABLES);
    assert_eq!(variables[0]["type"], "datasource");
    for variable in &variables[1..] {
        let values = variable["query"]["query"].as_str().unwrap();
        let asked = selectors(values);
        assert!(asked.len() == 1 && is_exported(&asked[0].metric), "{values}");
        assert_eq!(variable["datasource"]["uid"], "${datasource}");
    }
}

#[test]
fn every_panel_has_title_unit_description_and_a_query() {
    let (mut ids, mut titles) = (BTreeSet::new(), BTreeSet::new());
    for panel in panels() {
        let title = &panel.title;
        assert!(titles.insert(title.clone()), "two panels are called {title}");
        assert!(ids.insert(panel.json["id"].as_u64().unwrap()), "{title}");
        assert!(title.starts_with(char::is_uppercase), "{title}");
        let description = panel.text("/description");
        assert!(
            description.len() > 20 && description.ends_with('.'),
            "{title}: {description:?} explains nothing"
        );
        let unit = panel.text("/fieldConfig/defaults/unit");
        assert!(UNITS.contains(&unit), "{title}: {unit:?}");
        assert_eq!(panel.text("/datasource/uid"), "${datasource}", "{title}");
        assert!(!panel.queries.is_empty(), "{title}");
        for target in panel.json["targets"].as_array().unwrap() {
            assert_eq!(target["datasource"]["uid"], "${datasource}", "{title}");
            assert!(target["legendFormat"].as_str().is_some_and(|legend| !legend.is_empty()), "{title}");
        }
    }
}

#[test]
fn units_match_their_queries() {
    for panel in panels() {
        let unit = panel.text("/fieldConfig/defaults/unit").to_owned();
        let rates = ["Bps", "cps", "reqps"].contains(&unit.as_str());
        for query in &panel.queries {
            let quantile_or_rate = |name: &str| selectors(query).iter().any(|s| s.metric.contains(name));
            if query.starts_with("histogram_quantile") {
                assert_eq!(unit, "s", "{}: {query}", panel.title);
                assert!(quantile_or_rate("_bucket"), "{}: {query}", panel.title);
            }
            if rates {
                assert!(query.contains("rate("), "{}: {query} is no rate", panel.title);
            }
            if unit == "Bps" {
                assert!(
                    quantile_or_rate("bytes") || quantile_or_rate("data_rate"),
                    "{}: {query}",
                    panel.title
                );
            }
        }
    }
}

#[test]
fn panels_do_not_overlap() {
    let mut taken = BTreeSet::new();
    for panel in dashboard()["panels"].as_array().unwrap() {
        let at = |side: &str| panel["gridPos"][side].as_u64().unwrap();
        assert!(at("x") + at("w") <= 24, "{}", panel["title"]);
        for x in at("x")..at("x") + at("w") {
            for y in at("y")..at("y") + at("h") {
                assert!(taken.insert((x, y)), "{} stands on another panel", panel["title"]);
            }
        }
    }
}

#[test]
fn a_load_test_is_judged_without_scrolling() {
    /// Grafana's grid has rows of 38 pixels. So many fit below its menus and variables in a window that is 900 high.
    const SCREEN_ROWS: u64 = 17;
    let is_on_screen = |panel: &Panel| {
        let at = |side: &str| panel.json["gridPos"][side].as_u64().unwrap();
        at("y") + at("h") <= SCREEN_ROWS
    };
    let shown: Vec<String> = panels().into_iter().filter(is_on_screen).map(|panel| panel.title).collect();
    let needed = [
        "Verdict",
        "Non replicated records",
        "Leaders per broker",
        "Requests per gateway",
        "Failed requests",
        "Write gap",
    ];
    for title in needed {
        assert!(shown.iter().any(|shown| shown == title), "{title} is not among {shown:?}");
    }
}

#[test]
fn the_row_raft_has_the_panels_of_zeebes_manual() {
    let in_raft: Vec<Panel> = panels().into_iter().filter(|panel| panel.row == "Raft").collect();
    let named = [
        ("Non replicated records", "atomix_non_replicated_entries"),
        ("Leader append data rate", "atomix_append_entries_data_rate_total"),
    ];
    for (title, metric) in named {
        let panel = in_raft.iter().find(|panel| panel.title == title).expect(title);
        assert_eq!(selectors(&panel.queries[0])[0].metric, metric);
    }
}

#[test]
fn rates_use_counters_and_the_rate_interval() {
    for panel in panels() {
        let is_stat = panel.json["type"] == "stat";
        for query in &panel.queries {
            for Selector { metric, range, function, .. } in selectors(query) {
                let of_counter = function.as_deref().is_some_and(|name| COUNTER_FUNCTIONS.contains(&name));
                let grows =
                    ["_total", "_bucket", "_sum", "_count"].iter().any(|suffix| metric.ends_with(suffix));
                // Zeebe gives this name to a gauge.
                let grows = grows && metric != "atomix_snapshot_replication_count";
                assert_eq!(of_counter, grows, "{}: {metric} in {query}", panel.title);
                assert_eq!(of_counter, range.is_some(), "{}: {query}", panel.title);
                match range.as_deref() {
                    None | Some("$__rate_interval") => {}
                    // The whole time range shown, as one figure.
                    Some("$__range") if is_stat => {}
                    Some(range) => panic!("{}: [{range}] in {query}", panel.title),
                }
            }
        }
    }
}

#[test]
fn queries_filter_by_cluster_and_namespace() {
    for (title, query) in &queries() {
        for selector in selectors(query) {
            let chosen = r#"cluster=~"$cluster", namespace=~"$namespace""#;
            assert!(selector.matchers.contains(chosen), "{title}: {} in {query}", selector.metric);
        }
    }
}

/// Brokers and partitions have the same numbers in every cluster, so a healthy cluster would hide another's
/// outage.
#[test]
fn aggregations_keep_clusters_apart() {
    // Pages also show the sums that operators know from Zeebe's manual.
    let of_pages = documented_queries().into_iter().map(|query| (query, "max by ("));
    for ((place, query), aggregation) in queries().into_iter().map(|query| (query, " by (")).chain(of_pages) {
        for labels in query.split(aggregation).skip(1).map(|rest| rest.split(')').next().unwrap()) {
            let is_number = |label: &str| ["broker", "partition", "follower"].contains(&label);
            let by_itself = labels.starts_with("cluster, namespace, ");
            assert!(by_itself || !labels.split(", ").any(is_number), "{place}: {query}");
        }
    }
}

#[test]
fn variables_in_queries_exist() {
    for panel in panels() {
        for query in &panel.queries {
            for after in query.split('$').skip(1) {
                let end =
                    after.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(after.len());
                let name = &after[..end];
                assert!(VARIABLES.contains(&name) || BUILT_IN.contains(&name), "${name} in {query}");
            }
        }
        assert!(!panel.queries.concat().contains('@'), "{}: a placeholder is left", panel.title);
    }
}

#[test]
fn queried_metrics_exist() {
    let recorded = read("dashboards/rules/recording.yml");
    for (title, query) in queries() {
        let asked = selectors(&query);
        assert!(!asked.is_empty(), "{title}: {query} asks for none of our metrics");
        for selector in asked {
            let exists = if selector.is_recorded() {
                recorded.contains(&format!("record: {}\n", selector.metric))
            } else {
                is_exported(&selector.metric)
            };
            assert!(exists, "{title}: {} is neither exported nor recorded", selector.metric);
        }
    }
}

#[test]
fn provisioning_finds_the_dashboard_and_the_data_source() {
    let dashboards = read("dashboards/provisioning/dashboards/evenkeel.yml");
    assert!(dashboards.contains("path: /var/lib/grafana/dashboards/evenkeel"), "{dashboards}");
    let source = read("dashboards/provisioning/datasources/evenkeel-prometheus.yml");
    assert!(source.contains("type: prometheus") && source.contains("url: "), "{source}");
    assert!(!source.contains("isDefault"), "Grafana does not start with two defaults: {source}");
    let reported = read("dashboards/README.md");
    assert!(
        reported.contains("/var/lib/grafana/dashboards/evenkeel"),
        "the same folder is named in the README"
    );
}
