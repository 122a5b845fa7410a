//! `evenkeel kubernetes zone`: gives a broker its zone. All pods of a StatefulSet get the same settings, and
//! none can see its node's labels, so an init container adds the zone to a copy.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use evenkeel_admin::atomic_file::{self, Mode};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_input::read_text;
use evenkeel_settings::FILE_BYTES_MAX;
use serde_json::Value;

use super::api::{Kubernetes, Object, RETRY_FOR};

const SECTION: &str = "[cluster]\n";

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").required(true).args(["zones", "label"])))]
pub struct ZoneArgs {
    /// The broker's settings, with a section `cluster` that has no zone
    from: PathBuf,
    /// Where to write the copy
    to: PathBuf,
    /// Zones that the brokers take in turn, comma-separated
    #[arg(long, value_name = "ZONE", value_delimiter = ',', requires = "broker")]
    zones: Vec<String>,
    /// Node id of the broker
    #[arg(long, value_name = "NODE_ID")]
    broker: Option<usize>,
    /// Label of the Kubernetes node that names its zone
    #[arg(long, requires = "node")]
    label: Option<String>,
    /// Name of the Kubernetes node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

pub async fn run(args: &ZoneArgs) -> Result<(), Failure> {
    let zone = match args.label.as_ref().zip(args.node.as_ref()) {
        Some((label, node)) => label_of(&Kubernetes::of_this_pod()?, node, label).await?,
        None => in_turn(&args.zones, args.broker.unwrap_or_default()).to_owned(),
    };
    let unusable = |problem: String| Failure::usage(format!("{}: {problem}", args.from.display()));
    let settings = read_text(&args.from, FILE_BYTES_MAX).map_err(|error| unusable(error.to_string()))?;
    let settings =
        with_zone(&settings, &zone).ok_or_else(|| unusable("has no line [cluster]; add one".to_owned()))?;
    atomic_file::replace(&args.to, settings.as_bytes(), Mode::PRIVATE).map_err(|error| {
        Failure::usage(format!("{}: {error}; name a file that can be written", args.to.display()))
    })?;
    note(format_args!("cluster.zone = {zone:?}"));
    Ok(())
}

/// Empty if the node lacks the label: a broker without a zone is better than none.
async fn label_of(kubernetes: &Kubernetes, node: &str, label: &str) -> Result<String, Failure> {
    let ask = async || kubernetes.get(Object::Node(node)).await;
    let found = poll_until(Some(RETRY_FOR), ask, |_: &Value| None).await?;
    let zone = found["metadata"]["labels"][label].as_str().unwrap_or_default();
    if zone.is_empty() {
        note(format_args!("warning: node {node} has no label {label}; label it, and restart this pod"));
    }
    Ok(zone.to_owned())
}

fn in_turn(zones: &[String], broker: usize) -> &str {
    broker.checked_rem(zones.len()).map_or("", |at| &zones[at])
}

fn with_zone(settings: &str, zone: &str) -> Option<String> {
    let mut lines: Vec<&str> = settings.split_inclusive('\n').collect();
    // A JSON string is also a TOML string.
    let line = format!("zone = {}\n", Value::from(zone));
    lines.insert(lines.iter().position(|line| *line == SECTION)? + 1, &line);
    Some(lines.concat())
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::testing::serve_http;
    use serde_json::json;

    use super::*;

    #[test]
    fn brokers_take_the_zones_in_turn() {
        let zones = ["a".to_owned(), "b".to_owned()];
        let settings = "[data]\ndirectory = \"[cluster]\"\n[cluster]\nid = \"x\"\n";
        for (broker, expected) in [(0, "a"), (1, "b"), (4, "a")] {
            let text = with_zone(settings, in_turn(&zones, broker)).unwrap();
            let options: evenkeel_broker::Options = toml::from_str(&text).unwrap();
            assert_eq!((options.cluster.zone.as_str(), options.cluster.id.as_str()), (expected, "x"));
        }
        assert_eq!(with_zone("[data]\n", "a"), None);
    }

    #[tokio::test]
    async fn a_node_without_the_label_gives_no_zone() {
        let node = || async { Json(json!({"metadata": {"labels": {"rack": "r7"}}})) };
        let kubernetes = Kubernetes::at(serve_http(Router::new().route("/api/v1/nodes/n1", get(node))).await);
        assert_eq!(label_of(&kubernetes, "n1", "rack").await.unwrap(), "r7");
        assert_eq!(label_of(&kubernetes, "n1", "zone").await.unwrap(), "");
    }
}
