//! Generates Grafana's JSON from `dashboards/evenkeel.toml`, which leaves out everything that panels have in
//! common.

use evenkeel_harness::{page_text, repository};
use serde::Deserialize;
use serde_json::{Value, json};

const SOURCE: &str = "dashboards/evenkeel.toml";
const COMMITTED: &str = "dashboards/evenkeel.json";
const GRID_COLUMNS: u64 = 24;
/// In a lower panel, a table has room for little more than its header.
const LEGEND_TABLE_HEIGHT_MIN: u64 = 8;
/// Red is left for partitions without a leader.
const BROKER_COLORS: [&str; 8] =
    ["green", "blue", "yellow", "purple", "orange", "super-light-blue", "dark-green", "super-light-purple"];
/// Node ids from this one on are shown as bare numbers, in grey.
const BROKERS_NAMED: usize = 16;

/// What a query may write instead of the matchers of the dashboard's variables, up to the one named.
const MATCHERS: [(&str, &str); 3] = [
    ("@cluster", r#"cluster=~"$cluster", namespace=~"$namespace""#),
    ("@pod", r#"cluster=~"$cluster", namespace=~"$namespace", pod=~"$pod""#),
    (
        "@partition",
        r#"cluster=~"$cluster", namespace=~"$namespace", pod=~"$pod", partitionGroupName="raft-partition", partition=~"$partition""#,
    ),
];

/// Name, label, and where the values come from. Each variable offers what the ones before it leave.
const VARIABLES: [(&str, &str, &str); 5] = [
    ("cluster", "Cluster", "label_values(evenkeel_build_info, cluster)"),
    ("namespace", "Namespace", r#"label_values(evenkeel_build_info{cluster=~"$cluster"}, namespace)"#),
    ("pod", "Pod", r#"label_values(evenkeel_build_info{cluster=~"$cluster", namespace=~"$namespace"}, pod)"#),
    (
        "partition",
        "Partition",
        r#"label_values(evenkeel_partition_balanced{cluster=~"$cluster", namespace=~"$namespace"}, partition)"#,
    ),
    (
        "follower",
        "Follower",
        r#"label_values(atomix_non_replicated_entries{cluster=~"$cluster", namespace=~"$namespace"}, follower)"#,
    ),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Source {
    annotations: Vec<Annotation>,
    rows: Vec<Row>,
}

/// Marks on every panel, wherever a query is above 0.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Annotation {
    name: String,
    color: String,
    query: String,
    /// The query gives the time of the mark instead, in milliseconds.
    #[serde(default)]
    value_is_time: bool,
    title: String,
    text: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    title: String,
    panels: Vec<Panel>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Panel {
    title: String,
    description: String,
    unit: String,
    /// Width and height.
    size: [u64; 2],
    #[serde(default)]
    kind: Kind,
    /// Each is a query and the legend for its response.
    queries: Vec<[String; 2]>,
    /// A number, the words for it, and their colour.
    #[serde(default)]
    words: Vec<(i64, String, String)>,
    /// A colour, and the value from which it is shown.
    #[serde(default)]
    thresholds: Vec<(String, f64)>,
    /// Draws steps: a value holds until the next one.
    #[serde(default)]
    steps: bool,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Kind {
    #[default]
    TimeSeries,
    Stat,
    /// A state timeline whose values are node ids, or -1.
    Leaders,
}

fn datasource() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}

fn dashboard(source: &Source) -> Value {
    json!({
        "uid": "evenkeel",
        "title": "Evenkeel",
        "tags": ["evenkeel"],
        "schemaVersion": 39,
        "version": 1,
        "editable": true,
        "graphTooltip": 1,
        "refresh": "10s",
        "time": { "from": "now-30m", "to": "now" },
        "timezone": "browser",
        "annotations": { "list": source.annotations.iter().map(annotation).collect::<Vec<_>>() },
        "templating": { "list": variables() },
        "panels": panels(source),
    })
}

fn annotation(source: &Annotation) -> Value {
    json!({
        "name": source.name,
        "datasource": datasource(),
        "enable": true,
        "iconColor": source.color,
        "expr": expression(&source.query),
        "step": "15s",
        "useValueForTime": source.value_is_time,
        "titleFormat": source.title,
        "textFormat": source.text,
    })
}

fn expression(query: &str) -> String {
    MATCHERS.iter().fold(query.trim().replace('\n', " "), |query, (short, matchers)| {
        query.replace(&format!("{{{short}"), &format!("{{{matchers}"))
    })
}

fn variables() -> Vec<Value> {
    let source = json!({
        "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus", "current": {}
    });
    let variable = |(name, label, query): &(&str, &str, &str)| {
        json!({
            "name": name,
            "label": label,
            "type": "query",
            "datasource": datasource(),
            "query": { "query": query, "refId": name },
            "refresh": 2,
            "sort": 3,
            "multi": true,
            "includeAll": true,
            // Also matches series without the label.
            "allValue": ".*",
            "current": { "text": "All", "value": "$__all" },
        })
    };
    std::iter::once(source).chain(VARIABLES.iter().map(variable)).collect()
}

/// Places panels next to each other until a row of the grid is full.
fn panels(source: &Source) -> Vec<Value> {
    let mut made = Vec::new();
    let (mut y, mut id) = (0, 0);
    let mut next_id = || {
        id += 1;
        id
    };
    for row in &source.rows {
        made.push(json!({
            "id": next_id(), "type": "row", "title": row.title, "collapsed": false, "panels": [],
            "gridPos": { "x": 0, "y": y, "w": GRID_COLUMNS, "h": 1 },
        }));
        y += 1;
        let (mut x, mut tallest) = (0, 0);
        for source in &row.panels {
            let [w, h] = source.size;
            if x + w > GRID_COLUMNS {
                (x, y, tallest) = (0, y + tallest, 0);
            }
            let mut panel = panel(source);
            panel["id"] = next_id().into();
            panel["gridPos"] = json!({ "x": x, "y": y, "w": w, "h": h });
            made.push(panel);
            x += w;
            tallest = tallest.max(h);
        }
        y += tallest;
    }
    made
}

fn panel(source: &Panel) -> Value {
    let is_stat = source.kind == Kind::Stat;
    let target = |(at, [query, legend]): (usize, &[String; 2])| {
        json!({
            "refId": char::from(b'A' + u8::try_from(at).unwrap()).to_string(),
            "datasource": datasource(),
            "expr": expression(query),
            "legendFormat": legend,
            "range": !is_stat,
            "instant": is_stat,
        })
    };
    let targets: Vec<Value> = source.queries.iter().enumerate().map(target).collect();
    let (kind, field, options) = match source.kind {
        Kind::TimeSeries => ("timeseries", series_field(source), series_options(source)),
        Kind::Stat => ("stat", stat_field(source), stat_options(source)),
        Kind::Leaders => ("state-timeline", leaders_field(source), leaders_options()),
    };
    json!({
        "type": kind,
        "title": source.title,
        "description": source.description,
        "datasource": datasource(),
        "targets": targets,
        "fieldConfig": { "defaults": field, "overrides": [] },
        "options": options,
    })
}

fn stat_field(source: &Panel) -> Value {
    let step = |(at, (color, from)): (usize, &(String, f64))| {
        // Grafana requires the lowest step to have no bound.
        json!({ "color": color, "value": if at == 0 { Value::Null } else { (*from).into() } })
    };
    let steps: Vec<Value> = source.thresholds.iter().enumerate().map(step).collect();
    let plain = json!([{ "color": "text", "value": null }]);
    let words = |(value, text, color): &(i64, String, String)| {
        (value.to_string(), json!({ "text": text, "color": color, "index": value }))
    };
    let options: serde_json::Map<String, Value> = source.words.iter().map(words).collect();
    let mappings =
        if options.is_empty() { json!([]) } else { json!([{ "type": "value", "options": options }]) };
    json!({
        "unit": source.unit,
        "mappings": mappings,
        "noValue": "no data",
        "color": { "mode": "thresholds" },
        "thresholds": { "mode": "absolute", "steps": if steps.is_empty() { plain } else { steps.into() } },
    })
}

fn stat_options(source: &Panel) -> Value {
    json!({
        "reduceOptions": { "calcs": ["lastNotNull"], "fields": "", "values": false },
        "colorMode": if source.words.is_empty() { "value" } else { "background" },
        "textMode": if source.queries.len() > 1 { "value_and_name" } else { "value" },
        "graphMode": "none",
        "justifyMode": "auto",
        "orientation": "auto",
        "wideLayout": true,
    })
}

fn series_field(source: &Panel) -> Value {
    let mut field = json!({
        "unit": source.unit,
        "min": 0,
        "color": { "mode": "palette-classic" },
        "custom": {
            "drawStyle": "line",
            "lineWidth": 1,
            "fillOpacity": 0,
            "showPoints": "never",
            "stacking": { "mode": "none", "group": "A" },
            "lineInterpolation": if source.steps { "stepAfter" } else { "linear" },
        },
    });
    if source.steps {
        field["decimals"] = 0.into();
    }
    field
}

fn series_options(source: &Panel) -> Value {
    let [_, height] = source.size;
    let mode = if height < LEGEND_TABLE_HEIGHT_MIN { "list" } else { "table" };
    json!({
        "legend": { "displayMode": mode, "placement": "bottom", "calcs": ["lastNotNull", "max"] },
        "tooltip": { "mode": "multi", "sort": "desc" },
    })
}

fn leaders_field(source: &Panel) -> Value {
    let mut names = json!({ "-1": { "text": "no leader", "color": "dark-red", "index": 0 } });
    for (node, color) in BROKER_COLORS.iter().cycle().take(BROKERS_NAMED).enumerate() {
        names[node.to_string()] =
            json!({ "text": format!("broker {node}"), "color": color, "index": node + 1 });
    }
    json!({
        "unit": source.unit,
        "mappings": [{ "type": "value", "options": names }],
        // With thresholds, Grafana would merge all values between two of them.
        "color": { "mode": "fixed", "fixedColor": "gray" },
        "custom": { "fillOpacity": 80, "lineWidth": 0 },
    })
}

fn leaders_options() -> Value {
    json!({
        "mergeValues": true,
        "showValue": "auto",
        "alignValue": "left",
        "rowHeight": 0.9,
        "perPage": 16,
        "legend": { "showLegend": true, "displayMode": "list", "placement": "bottom" },
        "tooltip": { "mode": "single", "sort": "none" },
    })
}

#[test]
fn the_dashboard_json_is_up_to_date() {
    let source: Source =
        toml::from_str(&page_text(SOURCE)).unwrap_or_else(|error| panic!("{SOURCE}: {error}"));
    let made = dashboard(&source);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(repository().join(COMMITTED), format!("{made:#}\n")).unwrap();
    }
    let committed: Value = serde_json::from_str(&page_text(COMMITTED)).unwrap();
    assert!(
        committed == made,
        "{COMMITTED} is not what {SOURCE} makes: run this test with UPDATE_GOLDEN=1 and review the difference"
    );
}
