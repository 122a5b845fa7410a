//! `evenkeel status`: who leads what, who should, and who lags.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use comfy_table::{Cell, CellAlignment};
use evenkeel_client::Client;
use evenkeel_protocol::v1::{Broker, Health, Partition, Replica, Role, TopologyResponse};
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::commands::waiting::{EXTRAS_TIMEOUT, interval, soon};
use crate::output::findings;
use crate::output::format::Output;
use crate::output::live::{Frame, repeat};
use crate::output::outcome::Failure;
use crate::output::tables::{Table, right_align, table};
use crate::output::verdict::{Wishes, margin, replicas, verdict};

/// While a partition has no leader, wishes are waited for no longer than this: the group that keeps them may
/// have none either, and somebody is watching the brokers come back.
const WISHES_TIMEOUT_IN_OUTAGE: Duration = Duration::from_millis(500);
/// How long a follower's lag may be unknown, and how often to ask for it meanwhile.
const LAG_PATIENCE: Duration = Duration::from_secs(2);
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Show it again and again, until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// With --watch: how often
    #[arg(long, requires = "watch", value_name = "DURATION", default_value = "1s", value_parser = interval)]
    interval: Duration,
    /// How to print it
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The cluster as a gateway sees it, and what operators have asked of it.
pub struct Seen {
    pub topology: TopologyResponse,
    pub wishes: Wishes,
}

/// Looks at the cluster.
pub async fn look(connection: &Connection) -> Result<Seen, Failure> {
    Ok(look_beside(connection, std::future::ready(())).await?.0)
}

/// The same, and waits for something else meanwhile.
pub async fn look_beside<T>(
    connection: &Connection,
    other: impl Future<Output = T>,
) -> Result<(Seen, T), Failure> {
    let client = connection.client().await?;
    let gateways = connection.gateway.len();
    let topology = widest_topology(&client, gateways).await?;
    // Wishes come from the API port. If a gateway does not report them, that is no reason to show nothing.
    let api = connection.cluster_api()?;
    let last_run = async {
        match misplaced(&topology).is_empty() {
            true => Ok(None),
            false => api.active_or_last().await,
        }
    };
    let is_led = topology.partitions_count > 0 && topology.partitions.iter().all(|of| of.leader.is_some());
    let patience = if is_led { EXTRAS_TIMEOUT } else { WISHES_TIMEOUT_IN_OUTAGE };
    let (paused, last_run, other) =
        tokio::join!(soon(patience, api.is_paused()), soon(patience, last_run), other);
    // That may have taken seconds, and the cluster should be shown as it is now.
    let topology = soon(EXTRAS_TIMEOUT, widest_topology(&client, gateways)).await.unwrap_or(topology);
    let running = last_run.ok().flatten().map(|(run, _)| run).filter(|run| !run.is_finished());
    let running = running.map(|run| run.rebalance_id);
    let unknown = paused.as_ref().err().map(ToString::to_string);
    let paused = paused.unwrap_or(false);
    Ok((Seen { topology, wishes: Wishes { paused, running, unknown } }, other))
}

/// The topology from the gateway that reaches the most brokers: another one may miss some that run.
async fn widest_topology(client: &Client, gateways: usize) -> Result<TopologyResponse, Failure> {
    let mut widest = client.topology().await?;
    // The gateways take turns.
    for _ in 1..gateways {
        if reached(&widest).len() == widest.brokers.len() {
            break;
        }
        let Ok(next) = client.topology().await else { break };
        if reached(&next).len() > reached(&widest).len() {
            widest = next;
        }
    }
    Ok(widest)
}

/// Node ids of the brokers that the gateway reaches.
pub fn reached(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.reachable).map(|broker| broker.node_id).collect()
}

/// Looks at the cluster, and for a while looks again until every follower has told its leader how far it has
/// come: a new leader does not know that yet, and lag is pushed once a second.
pub async fn look_settled(connection: &Connection) -> Result<Seen, Failure> {
    let deadline = Instant::now() + LAG_PATIENCE;
    loop {
        let seen = look(connection).await?;
        if lags_are_known(&seen.topology) || Instant::now() >= deadline {
            return Ok(seen);
        }
        tokio::time::sleep(LAG_POLL_INTERVAL).await;
    }
}

pub async fn run(args: StatusArgs, connection: &Connection) -> Result<(), Failure> {
    if args.watch {
        let frame = || async { Ok(frame(args.output, &look(connection).await?)) };
        return repeat(args.output, args.interval, frame).await;
    }
    let Frame { people, data } = frame(args.output, &look(connection).await?);
    args.output.show(|| people, || data)
}

fn frame(output: Output, Seen { topology, wishes }: &Seen) -> Frame {
    let table = match output {
        Output::Wide => wide_table(topology),
        _ => status_table(topology),
    };
    let identity = findings::identity(topology).map(|line| line + "\n").unwrap_or_default();
    Frame {
        people: format!("{table}\n{identity}{}", verdict(topology, wishes)),
        data: status_json(topology, wishes),
    }
}

/// A line for each replica.
fn wide_table(topology: &TopologyResponse) -> Table {
    let header = ["partition", "broker", "address", "role", "priority", "primary", "health", "term"];
    let mut rows = table(header.into_iter().chain(["lag entries", "lag bytes", "notes"]));
    for partition in &topology.partitions {
        for broker in &topology.brokers {
            let Some(replica) = replica_of(broker, partition.partition_id) else { continue };
            let leads = partition.leader == Some(broker.node_id);
            let or_dash = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |n| n.to_string());
            let notes = [
                (!broker.reachable, "away"),
                (broker.disk_full, "disk full"),
                (broker.disk_hangs, "disk hangs"),
                (broker.state_damaged, "damaged"),
                (broker.quarantined_partitions.contains(&partition.partition_id), "quarantined"),
                (broker.disputed_partitions.contains(&partition.partition_id), "disputed"),
                (broker.draining, "stopping"),
                (broker.drained, "drained"),
                (leads && lead(topology, partition) == Lead::NotPrimary, "not primary"),
            ];
            let notes: Vec<&str> = notes.into_iter().filter(|(so, _)| *so).map(|(_, note)| note).collect();
            rows.add_row([
                partition.partition_id.to_string(),
                broker.node_id.to_string(),
                format!("{}:{}", broker.host, broker.port),
                if leads { "LEADER".to_owned() } else { role_name(replica.role).to_owned() },
                replica.priority.to_string(),
                if partition.primary == Some(broker.node_id) { "yes" } else { "" }.to_owned(),
                health_name(replica.health).to_owned(),
                replica.term.to_string(),
                or_dash(replica.lag_entries),
                or_dash(replica.lag_bytes),
                notes.join(", "),
            ]);
        }
    }
    right_align(&mut rows, &[0, 1, 4, 7, 8, 9]);
    rows
}

/// Where a partition's leadership is, compared with where it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lead {
    Primary,
    /// Led, and any leader will do: there is no single primary, priorities do not decide, or the brokers'
    /// counts should be even.
    Any,
    NotPrimary,
    Nobody,
}

/// Whether a partition is led, and by its primary. The gateway names the primary, which is never a drained
/// broker.
pub fn lead(topology: &TopologyResponse, partition: &Partition) -> Lead {
    match (partition.leader, partition.primary) {
        (None, _) => Lead::Nobody,
        (Some(leader), Some(primary)) if leader == primary => Lead::Primary,
        (Some(_), Some(_)) if topology.priority_election && !topology.any_leader => Lead::NotPrimary,
        _ => Lead::Any,
    }
}

/// Whether every partition is led, and by a broker that should lead it.
pub fn is_balanced(topology: &TopologyResponse) -> bool {
    let known = topology.partitions.len() == topology.partitions_count as usize;
    let settled = |partition| matches!(lead(topology, partition), Lead::Primary | Lead::Any);
    known && !topology.partitions.is_empty() && topology.partitions.iter().all(settled)
}

/// Partitions that are led by a broker other than their primary, although the primary should lead.
pub fn misplaced(topology: &TopologyResponse) -> BTreeSet<u32> {
    let misplaced =
        topology.partitions.iter().filter(|partition| lead(topology, partition) == Lead::NotPrimary);
    misplaced.map(|partition| partition.partition_id).collect()
}

/// Whether every follower that can be reached has told its leader how far it has come. Where there is no
/// majority, there is no leader to tell.
pub fn lags_are_known(topology: &TopologyResponse) -> bool {
    let is_known = |(broker, replica): (&Broker, &Replica)| {
        !broker.reachable || replica.role() == Role::Leader || replica.lag_entries.is_some()
    };
    let mut alive = topology.partitions.iter().filter(|partition| margin(topology, partition) >= 0);
    alive.all(|partition| replicas(topology, partition).all(is_known))
}

/// Partitions led by each broker, by node id.
pub fn leaders_per_broker(topology: &TopologyResponse) -> Vec<(u64, usize)> {
    let led = |node| topology.partitions.iter().filter(|partition| partition.leader == Some(node)).count();
    topology.brokers.iter().map(|broker| (broker.node_id, led(broker.node_id))).collect()
}

pub fn role_name(role: i32) -> &'static str {
    match Role::try_from(role) {
        Ok(Role::Leader) => "leader",
        Ok(Role::Follower) => "follower",
        Ok(Role::Candidate) => "candidate",
        Ok(Role::Inactive) => "inactive",
        Ok(Role::Unspecified) | Err(_) => "unknown",
    }
}

pub fn health_name(health: i32) -> &'static str {
    match Health::try_from(health) {
        Ok(Health::Healthy) => "healthy",
        Ok(Health::Unhealthy) => "unhealthy",
        Ok(Health::Dead) => "dead",
        Ok(Health::Unspecified) | Err(_) => "unknown",
    }
}

fn replica_of(broker: &Broker, partition_id: u32) -> Option<&Replica> {
    broker.replicas.iter().find(|replica| replica.partition_id == partition_id)
}

fn cell(topology: &TopologyResponse, broker: &Broker, partition: &Partition) -> String {
    let Some(replica) = replica_of(broker, partition.partition_id) else {
        return String::new();
    };
    let priority = replica.priority;
    if !broker.reachable {
        return format!("away ({priority})");
    }
    if broker.quarantined_partitions.contains(&partition.partition_id) {
        return format!("quarantined ({priority})");
    }
    if partition.leader == Some(broker.node_id) {
        let misplaced = if lead(topology, partition) == Lead::NotPrimary { " not primary" } else { "" };
        return format!("LEADER ({priority}){misplaced}");
    }
    let lag = replica.lag_entries.map_or_else(|| "lag ?".to_owned(), |lag| format!("lag {lag}"));
    format!("{} ({priority}) {lag}", role_name(replica.role))
}

/// Partitions × brokers: role, (priority), lag.
pub fn status_table(topology: &TopologyResponse) -> Table {
    let brokers = topology.brokers.iter();
    let header = brokers.map(|broker| {
        let mark = if broker.drained { " drained" } else { "" };
        format!("broker {}{mark}\n{}:{}", broker.node_id, broker.host, broker.port)
    });
    let mut rows = table(std::iter::once("partition".to_owned()).chain(header));
    for partition in &topology.partitions {
        let cells = topology.brokers.iter().map(|broker| Cell::new(cell(topology, broker, partition)));
        let id = Cell::new(partition.partition_id).set_alignment(CellAlignment::Right);
        rows.add_row(std::iter::once(id).chain(cells));
    }
    rows
}

fn unless_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

pub fn status_json(topology: &TopologyResponse, wishes: &Wishes) -> Value {
    let replicas = |partition_id: u32| -> Vec<Value> {
        let of_broker = |broker: &Broker| {
            replica_of(broker, partition_id).map(|replica| {
                json!({
                    "nodeId": broker.node_id,
                    "role": role_name(replica.role),
                    "health": health_name(replica.health),
                    "priority": replica.priority,
                    "lagEntries": replica.lag_entries,
                    "lagBytes": replica.lag_bytes,
                })
            })
        };
        topology.brokers.iter().filter_map(of_broker).collect()
    };
    let partitions = topology.partitions.iter().map(|partition| {
        json!({
            "partitionId": partition.partition_id,
            "leader": partition.leader,
            "primary": partition.primary,
            "onPrimary": lead(topology, partition) == Lead::Primary,
            "term": partition.term,
            "replicas": replicas(partition.partition_id),
        })
    });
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
        "balanced": is_balanced(topology),
        "verdict": verdict(topology, wishes),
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
pub mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::routing::get;
    use axum::{Json, Router};

    use super::*;
    use crate::cluster::fake_gateway::{FakeGateway, serve_http};
    use crate::commands::assessment::assess;
    use crate::processes::free_ports::free_ports;

    const OWNERSHIP: &str = "/ESCManager/internal/ownership";

    /// `leaders[p-1]` leads partition p; partition p's primary is broker (p-1) mod 3.
    pub fn topology(leaders: &[Option<u64>]) -> TopologyResponse {
        let partitions = leaders.iter().zip(1u32..).map(|(leader, partition_id)| Partition {
            partition_id,
            leader: *leader,
            primary: Some(u64::from(partition_id - 1) % 3),
            term: 1,
            ..Partition::default()
        });
        let partitions: Vec<Partition> = partitions.collect();
        let brokers = (0..3u64).map(|node_id| {
            let replicas = partitions.iter().map(|partition| {
                let leads = partition.leader == Some(node_id);
                let lacks = if leads { 0 } else { node_id };
                Replica {
                    partition_id: partition.partition_id,
                    role: if leads { Role::Leader } else { Role::Follower }.into(),
                    priority: if partition.primary == Some(node_id) { 3 } else { 1 },
                    lag_entries: Some(lacks * 10),
                    lag_bytes: Some(lacks * 1_000),
                    ..Replica::default()
                }
            });
            Broker {
                node_id,
                host: "h".into(),
                port: 1,
                reachable: true,
                replicas: replicas.collect(),
                ..Broker::default()
            }
        });
        TopologyResponse {
            brokers: brokers.collect(),
            partitions_count: partitions.len() as u32,
            partitions,
            cluster_size: 3,
            replication_factor: 3,
            priority_election: true,
            ..TopologyResponse::default()
        }
    }

    #[test]
    fn balanced_is_what_primaries_lead() {
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert!(!is_balanced(&skewed));
        assert_eq!(misplaced(&skewed), [2].into());
        let even = topology(&[Some(0), Some(1), Some(2)]);
        assert!(is_balanced(&even));
        assert!(!is_balanced(&topology(&[Some(0), None, Some(2)])));
        let by_chance = TopologyResponse { priority_election: false, ..skewed.clone() };
        let by_count = TopologyResponse { any_leader: true, ..skewed };
        for view in [by_chance, by_count] {
            assert!(is_balanced(&view) && misplaced(&view).is_empty(), "as the gateway's API has it");
        }
    }

    #[test]
    fn lags_are_known_once_every_leader_knows_its_followers() {
        let mut view = topology(&[Some(0)]);
        assert!(lags_are_known(&view));
        view.brokers[1].replicas[0].lag_entries = None;
        assert!(!lags_are_known(&view));
        (view.partitions[0].leader, view.brokers[2].reachable) = (None, false);
        assert!(!lags_are_known(&view), "two of three elect a leader, which will know");
        view.brokers[0].reachable = false;
        assert!(lags_are_known(&view), "nobody will lead");
    }

    /// A gateway that knows one partition, with this leader.
    fn gateway(leader: Option<u64>) -> FakeGateway {
        let gateway = FakeGateway::default();
        gateway.partitions.lock().push(Partition { partition_id: 1, leader, ..Partition::default() });
        gateway
    }

    #[tokio::test]
    async fn a_lag_that_a_new_leader_does_not_know_yet_is_waited_for_only_where_it_is_judged() {
        let gateway = gateway(Some(0));
        let replicas = vec![Replica { partition_id: 1, role: Role::Follower.into(), ..Replica::default() }];
        gateway.brokers.lock().push(Broker { node_id: 1, reachable: true, replicas, ..Broker::default() });
        let (brokers, looks) = (gateway.brokers.clone(), Arc::<AtomicUsize>::default());
        let answer = move || async move {
            if looks.fetch_add(1, Relaxed) == 2 {
                brokers.lock()[0].replicas[0].lag_entries = Some(0);
            }
            Json(json!({"paused": false}))
        };
        let api = serve_http(Router::new().route(OWNERSHIP, get(answer))).await;
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(api) };
        let args = StatusArgs { watch: false, interval: LAG_POLL_INTERVAL, output: Output::Json };
        run(args, &connection).await.unwrap();
        assert_eq!(gateway.brokers.lock()[0].replicas[0].lag_entries, None, "it looked again");
        assert!(lags_are_known(&look_settled(&connection).await.unwrap().topology));
    }

    #[tokio::test]
    async fn the_cluster_is_shown_as_the_gateway_sees_it_that_reaches_most_brokers() {
        let mut gateway = Vec::new();
        for reachable in [false, true, false] {
            let seen = FakeGateway::default();
            seen.brokers.lock().push(Broker { reachable, ..Broker::default() });
            gateway.push(seen.serve().await);
        }
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let connection = Connection { gateway, ..Connection::to_api(nobody) };
        assert!(look(&connection).await.unwrap().topology.brokers[0].reachable);
    }

    #[tokio::test]
    async fn a_broker_that_returns_while_the_api_port_is_asked_about_a_pause_is_shown_as_there() {
        let gateway = FakeGateway::default();
        gateway.brokers.lock().push(Broker::default());
        let brokers = gateway.brokers.clone();
        let answer = move || async move {
            brokers.lock()[0].reachable = true;
            Json(json!({"paused": false}))
        };
        let api = serve_http(Router::new().route(OWNERSHIP, get(answer))).await;
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(api) };
        assert!(look(&connection).await.unwrap().topology.brokers[0].reachable);
    }

    #[test]
    fn a_drained_broker_is_marked() {
        let mut away = topology(&[Some(0), Some(2), Some(2)]);
        away.brokers[1].drained = true;
        let text = status_table(&away).to_string();
        assert!(text.contains("broker 1 drained") && !text.contains("broker 0 drained"), "{text}");
    }

    #[test]
    fn the_table_shows_role_priority_and_lag_and_marks_misplaced_leaders() {
        let expected = "\
╭───────────┬────────────────────────┬─────────────────────┬─────────────────────╮
│ partition ┆ broker 0               ┆ broker 1            ┆ broker 2            │
│           ┆ h:1                    ┆ h:1                 ┆ h:1                 │
╞═══════════╪════════════════════════╪═════════════════════╪═════════════════════╡
│         1 ┆ LEADER (3)             ┆ follower (1) lag 10 ┆ follower (1) lag 20 │
│         2 ┆ LEADER (1) not primary ┆ follower (3) lag 10 ┆ follower (1) lag 20 │
╰───────────┴────────────────────────┴─────────────────────┴─────────────────────╯";
        assert_eq!(status_table(&topology(&[Some(0), Some(0)])).to_string(), expected);
    }

    #[test]
    fn json_says_the_same() {
        let mut skewed = topology(&[Some(0), Some(0), Some(2)]);
        skewed.brokers[2].drained = true;
        let json = status_json(&skewed, &Wishes::default());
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
    async fn a_pause_that_the_gateway_cannot_tell_of_is_not_taken_for_none() {
        let gateway = vec![gateway(Some(0)).serve().await];
        let ownership = || async { Json(json!({"paused": null})) };
        let api = serve_http(Router::new().route(OWNERSHIP, get(ownership))).await;
        let connection = Connection { gateway, ..Connection::to_api(api) };
        let Seen { topology, wishes } = look(&connection).await.unwrap();
        let found = assess(&topology, &wishes);
        assert!(found.verdict.contains("whether ownership is paused is not known: "), "{}", found.verdict);
        let json = found.to_json();
        assert!(json["paused"].is_null(), "{json}");
    }

    #[tokio::test]
    async fn while_nobody_leads_a_partition_whether_there_is_a_pause_is_hardly_waited_for() {
        let hangs = Router::new().fallback(std::future::pending::<()>);
        let gateway = vec![gateway(None).serve().await];
        let connection = Connection { gateway, ..Connection::to_api(serve_http(hangs).await) };
        let unknown = look(&connection).await.unwrap().wishes.unknown;
        assert_eq!(unknown.as_deref(), Some("no answer within 500ms"));
    }

    #[tokio::test]
    async fn where_the_api_port_does_not_answer_the_cluster_is_shown_with_its_drained_brokers() {
        let gateway = gateway(Some(0));
        gateway.brokers.lock().push(Broker { drained: true, ..Broker::default() });
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let connection = Connection { gateway: vec![gateway.serve().await], ..Connection::to_api(nobody) };
        let Frame { people, data } = frame(Output::Table, &look(&connection).await.unwrap());
        assert!(people.contains("drained: broker 0; ") && data["brokers"][0]["drained"] == true, "{people}");
        assert!(people.contains("whether ownership is paused is not known: "), "{people}");
    }
}
