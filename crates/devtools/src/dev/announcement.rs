//! What `evenkeel dev` prints once its cluster is ready.

use std::time::Duration;

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::contexts::{self, Contexts};
use evenkeel_input::{escape, shell_word};
use serde_json::{Value, json};

use crate::dev::prometheus;
use crate::local_cluster::{LocalCluster, Member};

/// A cluster that has doubled has more `partitions` than its plan.
pub fn announcement(cluster: &LocalCluster, partitions: u32, took: Duration) -> String {
    let plan = &cluster.plan;
    let mut lines = vec![
        format!(
            "evenkeel dev: {} brokers, {partitions} partitions, replication factor {}",
            plan.ports.brokers.len(),
            plan.replication_factor
        ),
        format!("data directory {}", plan.data_dir.display()),
        String::new(),
    ];
    lines.extend(cluster.members().map(member_line));
    lines.push(String::new());
    lines.push("A process that is killed stays down until you start it again:".into());
    for member in cluster.members() {
        lines.push(format!("  {:<10} {}", member.name, member.command.shell()));
    }
    lines.push(String::new());
    let place = [cluster.gateway_address(), cluster.api_url(), cluster.monitoring_url()];
    let contexts = contexts::file().and_then(|file| Contexts::read(&file));
    let context = contexts.ok().and_then(|contexts| contexts.current);
    lines.extend(export_lines(&place, &Connection::variables_set(), context.as_deref()));
    let configuration = prometheus::configuration_file(plan);
    lines.push(format!(
        "To graph its metrics, run `prometheus --config.file {} --storage.tsdb.path {}`.",
        shell_word(&*configuration.to_string_lossy()),
        shell_word(&*configuration.with_file_name("data").to_string_lossy())
    ));
    lines.push("To grow the cluster, run `evenkeel dev add-broker` in another terminal.".into());
    lines.push(format!(
        "ready after {:.1} s: all {partitions} partitions have a leader; Ctrl-C stops what was started here",
        took.as_secs_f64()
    ));
    lines.join("\n")
}

/// Shell commands that point the CLI at this cluster; empty if it is the default. Variables or a context may
/// still select another cluster.
fn export_lines(place: &[String; 3], variables: &[String], context: Option<&str>) -> Vec<String> {
    let is_default = *place == ["127.0.0.1:26500", "http://127.0.0.1:8080", "http://127.0.0.1:9600"];
    if is_default && variables.is_empty() && context.is_none() {
        return Vec::new();
    }
    let mut lines = vec![match context {
        Some(name) => format!(
            "The other commands go to the context {}, not to this cluster, until you run:",
            escape(name)
        ),
        None => "The other commands find this cluster with:".to_owned(),
    }];
    if !variables.is_empty() {
        lines.push(format!("  unset {}", variables.join(" ")));
    }
    let [gateway, api, monitoring] = place;
    lines.push(format!(
        "  export EVENKEEL_GATEWAY={gateway} EVENKEEL_API={api} EVENKEEL_MONITORING={monitoring}"
    ));
    lines.push(String::new());
    lines
}

pub fn announcement_json(cluster: &LocalCluster) -> Value {
    json!({
        "dataDir": cluster.plan.data_dir,
        "prometheusConfig": prometheus::configuration_file(&cluster.plan),
        "gateway": member_json(&cluster.gateway),
        "brokers": (0..cluster.brokers.len()).map(|node| broker_json(cluster, node)).collect::<Vec<_>>(),
    })
}

pub fn broker_json(cluster: &LocalCluster, node: usize) -> Value {
    let mut object = member_json(&cluster.brokers[node]);
    object["nodeId"] = json!(node);
    object
}

fn member_json(member: &Member) -> Value {
    let mut object = json!({
        "pid": member.process.pid(),
        "log": member.log,
        "command": std::iter::once(member.command.program.display().to_string())
            .chain(member.command.args.iter().cloned())
            .collect::<Vec<_>>(),
    });
    for (what, where_) in &member.listens {
        object[what.to_lowercase()] = json!(where_);
    }
    object
}

/// A process, and where it listens.
pub fn member_line(member: &Member) -> String {
    let listens: Vec<String> =
        member.listens.iter().map(|(what, where_)| format!("{what} {where_}")).collect();
    format!("  {:<10} pid {:<8} {}", member.name, member.process.pid(), listens.join("   "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_are_printed_unless_defaults_apply() {
        let exports = |port: u16, variables: &[&str], context| {
            let place =
                [format!("127.0.0.1:{port}"), "http://127.0.0.1:8080".into(), "http://127.0.0.1:9600".into()];
            let variables: Vec<String> = variables.iter().map(ToString::to_string).collect();
            export_lines(&place, &variables, context).join("\n")
        };
        assert_eq!(exports(26500, &[], None), "");
        for exports in [exports(1, &[], None), exports(26500, &[], Some("prod"))] {
            assert!(
                exports.contains("  export EVENKEEL_GATEWAY=127.0.0.1:") && !exports.contains("unset"),
                "{exports}"
            );
        }
        assert!(exports(26500, &[], Some("prod")).contains("go to the context prod, not to this cluster"));
        let exports = exports(26500, &["EVENKEEL_CA", "EVENKEEL_CONTEXT"], None);
        assert!(exports.contains("  unset EVENKEEL_CA EVENKEEL_CONTEXT\n  export "), "{exports}");
    }
}
