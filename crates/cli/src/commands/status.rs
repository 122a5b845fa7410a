//! `evenkeel status`: each partition's leader, preferred leader and follower lag.

use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::polling::parse_interval;
use evenkeel_admin::status_table::{status_table, unabridged_table, wide_table, wrap_summary};
use evenkeel_api::health::{Assessment, FindingKind};
use evenkeel_cluster::health::assessment::assess;
use evenkeel_cluster::health::findings;
use evenkeel_cluster::health::queries::{Lead, health_name, lead, leaders_per_broker, replicas, role_name};
use evenkeel_cluster::health::summary::is_summarized;
use evenkeel_protocol::v1::{Partition, TopologyResponse};
use serde_json::{Value, json};

use crate::commands::live::{Frame, repeat};
use crate::commands::view::{ClusterView, cluster_label, fetch_view};

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Refresh until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Refresh interval for --watch
    #[arg(long, requires = "watch", value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: StatusArgs, connection: &Connection) -> Result<(), Failure> {
    if args.watch {
        let frame = || async { Ok(frame(args.output, connection, &fetch_view(connection).await?)) };
        return repeat(args.output, args.interval, frame).await;
    }
    let Frame { text, data } = frame(args.output, connection, &fetch_view(connection).await?);
    args.output.show(|| text, || data)
}

fn frame(
    output: Output,
    connection: &Connection,
    ClusterView { topology, intent, health }: &ClusterView,
) -> Frame {
    let table = match output {
        Output::Wide => wide_table(topology).to_string(),
        _ if output.is_abridged() => status_table(topology),
        _ => unabridged_table(topology),
    };
    let label = cluster_label(health.cluster_name.as_deref(), connection);
    // A token with prefixes cannot read the name, and the label then says where the cluster is.
    let joint = if health.cluster_name.is_some() { ", name" } else { "," };
    let identity = findings::identity(topology)
        .map(|line| format!("{line}{}\n", label.replacen("cluster", joint, 1)))
        .unwrap_or_default();
    // The table shows each replica's lag.
    let others =
        health.findings().filter(|found| !is_summarized(found) && found.kind != FindingKind::ReplicaLag);
    let others: String = others
        .map(|found| format!("\n{}", wrap_summary(&format!("{}: {}", found.what, found.fix))))
        .collect();
    // The gateway judged a moment after it sent the topology, and the verdict must not contradict the table. But only
    // the gateway can tell lost replicas from new ones, and from old copies.
    let own = assess(topology, intent);
    let is_same_state = (&own.leaders, own.brokers_reachable) == (&health.leaders, health.brokers_reachable);
    let shown = if is_same_state || intent.advises_loss(topology) { health } else { &own };
    let mut data = status_json(topology, shown);
    data["health"] = json!(health);
    Frame { text: format!("{table}\n{identity}{}{others}", wrap_summary(&shown.verdict)), data }
}

fn unless_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// A partition and its replicas.
pub fn partition_json(topology: &TopologyResponse, partition: &Partition) -> Value {
    let replicas = replicas(topology, partition).map(|(broker, replica)| {
        json!({
            "nodeId": broker.node_id,
            "role": role_name(replica.role),
            "health": health_name(replica.health),
            "priority": replica.priority,
            "lagEntries": replica.lag_entries,
            "lagBytes": replica.lag_bytes,
        })
    });
    json!({
        "partitionId": partition.partition_id,
        "leader": partition.leader,
        "primary": partition.primary,
        "onPrimary": lead(topology, partition) == Lead::Primary,
        "term": partition.term,
        "replicas": replicas.collect::<Vec<_>>(),
    })
}

pub fn status_json(topology: &TopologyResponse, found: &Assessment) -> Value {
    let partitions = topology.partitions.iter().map(|partition| partition_json(topology, partition));
    let leaders = leaders_per_broker(topology);
    let brokers = topology.brokers.iter().zip(leaders).map(|(broker, (_, leaders))| {
        json!({
            "nodeId": broker.node_id,
            "host": broker.host,
            "port": broker.port,
            "version": broker.version,
            "reachable": broker.reachable,
            "diskFull": broker.disk_full,
            "diskHangs": broker.disk_hangs,
            "stateDamaged": broker.state_damaged,
            "drained": broker.drained,
            "leaders": leaders,
            "clusterVersionMax": unless_empty(&broker.cluster_version_max),
            "refused": unless_empty(&broker.refused),
            "quarantinedPartitions": broker.quarantined_partitions,
            "disputedPartitions": broker.disputed_partitions,
        })
    });
    let disagreements = topology.disagreements.iter().map(|found| {
        let values =
            found.values.iter().map(|value| json!({"value": value.value, "brokers": value.node_ids}));
        json!({"setting": found.setting, "values": values.collect::<Vec<_>>()})
    });
    json!({
        "clusterUuid": unless_empty(&topology.cluster_uuid),
        "clusterVersion": unless_empty(&topology.cluster_version),
        "disagreements": disagreements.collect::<Vec<_>>(),
        "balanced": found.balanced,
        "verdict": found.verdict,
        "clusterSize": topology.cluster_size,
        "partitionsCount": topology.partitions_count,
        "replicationFactor": topology.replication_factor,
        "priorityElection": topology.priority_election,
        "gatewayVersion": topology.gateway_version,
        "brokers": brokers.collect::<Vec<_>>(),
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::process::free_ports::free_ports;
    use evenkeel_admin::testing::{FakeGateway, serve_http, topology};
    use evenkeel_cluster::health::queries::lags_are_known;
    use evenkeel_cluster::health::summary::Intent;
    use evenkeel_protocol::v1::{Broker, Replica, Role};

    use super::*;
    use crate::commands::view::fetch_settled_view;

    const OWNERSHIP: &str = "/ESCManager/internal/ownership";

    /// A gateway that knows one partition, with this leader.
    fn gateway(leader: Option<u64>) -> FakeGateway {
        let gateway = FakeGateway::default();
        gateway.partitions.lock().push(Partition { partition_id: 1, leader, ..Partition::default() });
        gateway
    }

    #[tokio::test]
    async fn only_settled_view_waits_for_lag() {
        let gateway = gateway(Some(0));
        let replicas = vec![Replica { partition_id: 1, role: Role::Follower.into(), ..Replica::default() }];
        gateway.brokers.lock().push(Broker { node_id: 1, reachable: true, replicas, ..Broker::default() });
        let (brokers, looks) = (gateway.brokers.clone(), Arc::<AtomicUsize>::default());
        let response = move || async move {
            if looks.fetch_add(1, Relaxed) == 2 {
                brokers.lock()[0].replicas[0].lag_entries = Some(0);
            }
            Json(json!({"paused": false}))
        };
        let api = serve_http(Router::new().route(OWNERSHIP, get(response))).await;
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(api) };
        let args = StatusArgs { watch: false, interval: Duration::from_secs(1), output: Output::Json };
        run(args, &connection).await.unwrap();
        assert_eq!(gateway.brokers.lock()[0].replicas[0].lag_entries, None, "it looked again");
        assert!(lags_are_known(&fetch_settled_view(&connection).await.unwrap().topology));
    }

    #[tokio::test]
    async fn view_is_from_the_gateway_that_reaches_most_brokers() {
        let mut gateway = Vec::new();
        for reachable in [false, true, false] {
            let view = FakeGateway::default();
            view.brokers.lock().push(Broker { reachable, ..Broker::default() });
            gateway.push(view.serve().await);
        }
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let connection = Connection { gateway, ..Connection::to_api(nobody) };
        assert!(fetch_view(&connection).await.unwrap().topology.brokers[0].reachable);
    }

    #[tokio::test]
    async fn topology_is_refreshed_after_the_api_calls() {
        let gateway = FakeGateway::default();
        gateway.brokers.lock().push(Broker::default());
        let brokers = gateway.brokers.clone();
        let response = move || async move {
            brokers.lock()[0].reachable = true;
            Json(json!({"paused": false}))
        };
        let api = serve_http(Router::new().route(OWNERSHIP, get(response))).await;
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(api) };
        assert!(fetch_view(&connection).await.unwrap().topology.brokers[0].reachable);
    }

    #[test]
    fn json_matches_the_table() {
        let mut skewed = topology(&[Some(0), Some(0), Some(2)]);
        skewed.brokers[2].drained = true;
        let json = status_json(&skewed, &assess(&skewed, &Intent::default()));
        assert_eq!(json["balanced"], false);
        assert_eq!(json["partitions"][1]["onPrimary"], false);
        assert_eq!(json["partitions"][1]["replicas"][1]["lagEntries"], 10);
        assert_eq!(json["brokers"][0]["leaders"], 2);
        assert_eq!(
            (&json["brokers"][0]["drained"], &json["brokers"][2]["drained"]),
            (&false.into(), &true.into())
        );
    }

    #[tokio::test]
    async fn unknown_pause_state_is_not_reported_as_unpaused() {
        let gateway = vec![gateway(Some(0)).serve().await];
        let ownership = || async { Json(json!({"paused": null})) };
        let api = serve_http(Router::new().route(OWNERSHIP, get(ownership))).await;
        let connection = Connection { gateway, ..Connection::to_api(api) };
        let ClusterView { topology, intent, .. } = fetch_view(&connection).await.unwrap();
        let found = assess(&topology, &intent);
        assert!(found.verdict.contains("whether ownership is paused is unknown: "), "{}", found.verdict);
        let json = json!(found);
        assert!(json["paused"].is_null(), "{json}");
    }

    #[tokio::test]
    async fn pause_state_gets_a_short_timeout_in_an_outage() {
        let hangs = Router::new().fallback(std::future::pending::<()>);
        let gateway = vec![gateway(None).serve().await];
        let connection = Connection { gateway, ..Connection::to_api(serve_http(hangs).await) };
        let unknown = fetch_view(&connection).await.unwrap().intent.unknown;
        assert_eq!(unknown.as_deref(), Some("no response within 500ms"));
    }

    #[tokio::test]
    async fn drained_brokers_are_shown_without_the_api_port() {
        let gateway = gateway(Some(0));
        gateway.brokers.lock().push(Broker { drained: true, ..Broker::default() });
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(nobody) };
        let Frame { text, data } =
            frame(Output::Table, &Connection::to_api(""), &fetch_view(&connection).await.unwrap());
        assert!(text.contains("drained: broker 0;") && data["brokers"][0]["drained"] == true, "{text}");
        assert!(text.replace('\n', " ").contains("whether ownership is paused is unknown: "), "{text}");
    }
}
