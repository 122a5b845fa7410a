//! `evenkeel partitions`: lists and describes partitions, and transfers one's leadership.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::tables::{Table, or_dash, right_align, table};
use evenkeel_api::health::FindingKind;
use evenkeel_api::rebalance::RebalanceRequest;
use evenkeel_cluster::health::queries::{
    Lead, active_replicas, balance_by_priority, health_name, lead, max_lag, quorum_margin, replicas,
    role_name,
};
use evenkeel_protocol::v1::{Partition, TopologyResponse};
use serde_json::{Value, json};

use crate::commands::rebalance;
use crate::commands::status::partition_json;
use crate::commands::view::{ClusterView, fetch_view};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// List the partitions with their leader, preferred leader and active replicas
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show one partition, its replicas, and any remedy
    Describe(DescribeArgs),
    /// Transfer a partition's leadership to another replica; exits like rebalance
    Transfer(TransferArgs),
}

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Only partitions without a leader, or whose leader the rebalance policy would move
    #[arg(long)]
    misplaced: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Args, Debug)]
pub struct DescribeArgs {
    /// Partition
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    partition: u32,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Args, Debug)]
pub struct TransferArgs {
    /// Partition
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    partition: u32,
    /// Node id of the new leader
    #[arg(long, value_name = "BROKER")]
    to: u64,
    /// Show the plan without carrying it out
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(action: Action, connection: &Connection) -> Result<(), Failure> {
    match action {
        Action::List(args) => list(&args, connection).await,
        Action::Describe(args) => describe(&args, connection).await,
        Action::Transfer(args) => transfer(&args, connection).await,
    }
}

/// The partitions that a policy other than `primary` would move. The topology does not show those.
async fn moved_by_policy(view: &ClusterView, connection: &Connection) -> Result<BTreeSet<u32>, Failure> {
    if view.health.misplaced == 0 || balance_by_priority(&view.topology).is_some() {
        return Ok(BTreeSet::new());
    }
    connection.cluster_api()?.unbalanced_partitions().await
}

async fn list(args: &ListArgs, connection: &Connection) -> Result<(), Failure> {
    let view = &fetch_view(connection).await?;
    let topology = &view.topology;
    let moved = if args.misplaced { moved_by_policy(view, connection).await? } else { BTreeSet::new() };
    let wanted = |partition: &&Partition| {
        !args.misplaced
            || moved.contains(&partition.partition_id)
            || matches!(lead(topology, partition), Lead::NotPrimary | Lead::Nobody)
    };
    let partitions: Vec<&Partition> = topology.partitions.iter().filter(wanted).collect();
    args.output.show(
        || list_table(topology, &partitions),
        || partitions.iter().map(|partition| to_json(view, partition)).collect(),
    )
}

/// Where its leader is, in two words.
fn leader_position(topology: &TopologyResponse, partition: &Partition) -> &'static str {
    match lead(topology, partition) {
        Lead::Primary => "preferred",
        Lead::Any => "any replica",
        Lead::NotPrimary => "not preferred",
        Lead::Nobody => "NO LEADER",
    }
}

fn list_table(topology: &TopologyResponse, partitions: &[&Partition]) -> Table {
    let mut rows =
        table(["partition", "leader", "preferred", "leader is", "term", "active", "max lag bytes"]);
    for partition in partitions {
        let (active, all) = active_replicas(topology, partition);
        let lag = max_lag(replicas(topology, partition).map(|(_, replica)| replica.lag_bytes));
        rows.add_row([
            partition.partition_id.to_string(),
            or_dash(partition.leader),
            or_dash(partition.primary),
            leader_position(topology, partition).to_owned(),
            partition.term.to_string(),
            format!("{active}/{all}"),
            lag.map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
        ]);
    }
    right_align(&mut rows, &[0, 1, 2, 4, 5, 6]);
    rows
}

fn to_json(ClusterView { topology, intent, .. }: &ClusterView, partition: &Partition) -> Value {
    let mut json = partition_json(topology, partition);
    json["replicasWorking"] = active_replicas(topology, partition).0.into();
    json["quorumMargin"] = quorum_margin(topology, partition, &intent.joint).into();
    for (index, (broker, _)) in replicas(topology, partition).enumerate() {
        json["replicas"][index]["reachable"] = broker.reachable.into();
    }
    json
}

async fn describe(args: &DescribeArgs, connection: &Connection) -> Result<(), Failure> {
    let view = &fetch_view(connection).await?;
    let topology = &view.topology;
    let Some(partition) = topology.partitions.iter().find(|found| found.partition_id == args.partition)
    else {
        return Err(unknown(args.partition, topology.partitions_count));
    };
    args.output.show(|| description(view, partition), || to_json(view, partition))
}

fn unknown(partition: u32, count: u32) -> Failure {
    Failure::not_found(format!(
        "there is no partition {partition}, they are 1 to {count}; list them with `evenkeel partitions list`"
    ))
}

fn description(ClusterView { topology, intent, health }: &ClusterView, partition: &Partition) -> String {
    let (active, all) = active_replicas(topology, partition);
    let broker = |node: Option<u64>| node.map_or_else(|| "none".to_owned(), |node| format!("broker {node}"));
    let mut rows = table(["broker", "role", "priority", "health", "lag entries", "lag bytes", "reachable"]);
    for (broker, replica) in replicas(topology, partition) {
        let mark = if broker.drained { " drained" } else { "" };
        rows.add_row([
            format!("{}{mark}", broker.node_id),
            role_name(replica.role).to_owned(),
            replica.priority.to_string(),
            health_name(replica.health).to_owned(),
            or_dash(replica.lag_entries),
            or_dash(replica.lag_bytes),
            if broker.reachable { "yes" } else { "no" }.to_owned(),
        ]);
    }
    right_align(&mut rows, &[2, 4, 5]);
    let id = partition.partition_id;
    let spare = match quorum_margin(topology, partition, &intent.joint) {
        ..0 => "no quorum".to_owned(),
        margin => format!("{margin} can be lost"),
    };
    let unbalanced = health.warnings.iter().find(|warning| warning.kind == FindingKind::Unbalanced);
    let next = match (unbalanced, lead(topology, partition)) {
        (Some(found), Lead::NotPrimary) => {
            let this = format!("`evenkeel rebalance --partition {id}`");
            format!("\nto move it back: {}", found.fix.replace("`evenkeel rebalance`", &this))
        }
        // Such a policy judges all leaders together.
        (Some(found), Lead::Any) => format!("\n{}: {}", found.what, found.fix),
        _ => String::new(),
    };
    format!(
        "partition  {id}\nleader     {} ({})\npreferred  {}\nterm       {}\nquorum     {active} of {all} replicas active, \
         {spare}\n{rows}{next}",
        broker(partition.leader),
        leader_position(topology, partition),
        broker(partition.primary),
        partition.term,
    )
}

async fn transfer(args: &TransferArgs, connection: &Connection) -> Result<(), Failure> {
    let body = RebalanceRequest {
        partitions: Some([args.partition].into()),
        targets: [(args.partition, args.to)].into(),
        ..RebalanceRequest::default()
    };
    let api = connection.cluster_api()?;
    if args.dry_run {
        return rebalance::show_plan(&api, &body, args.output).await;
    }
    match rebalance::start(&api, &body).await? {
        Some(id) => rebalance::follow_and_report(&api, id, Some(&body), false, args.output).await,
        None => {
            let to_text = || format!("broker {} leads partition {} already", args.to, args.partition);
            args.output.show(to_text, || json!({"rebalanceId": null}))
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::topology;
    use evenkeel_cluster::health::summary::Intent;

    use super::*;

    #[test]
    fn list_shows_leader_and_primary() {
        let view = topology(&[Some(0), Some(0), None]);
        let all: Vec<&Partition> = view.partitions.iter().collect();
        let expected = "\
╭───────────┬────────┬───────────┬───────────────┬──────┬────────┬───────────────╮
│ partition ┆ leader ┆ preferred ┆ leader is     ┆ term ┆ active ┆ max lag bytes │
╞═══════════╪════════╪═══════════╪═══════════════╪══════╪════════╪═══════════════╡
│         1 ┆      0 ┆         0 ┆ preferred     ┆    1 ┆    3/3 ┆          2000 │
│         2 ┆      0 ┆         1 ┆ not preferred ┆    1 ┆    3/3 ┆          2000 │
│         3 ┆      - ┆         2 ┆ NO LEADER     ┆    1 ┆    3/3 ┆          2000 │
╰───────────┴────────┴───────────┴───────────────┴──────┴────────┴───────────────╯";
        assert_eq!(list_table(&view, &all).unwrapped(), expected);
    }

    #[test]
    fn description_lists_replicas_and_next_command() {
        let view_of = |topology| ClusterView::new(topology, Intent::default());
        let view = topology(&[Some(0), Some(0), Some(2)]);
        let text = description(&view_of(view.clone()), &view.partitions[1]);
        assert!(text.contains("leader     broker 0 (not preferred)\npreferred  broker 1"), "{text}");
        assert!(text.contains("3 of 3 replicas active, 1 can be lost"), "{text}");
        assert!(text.ends_with("to move it back: run `evenkeel rebalance --partition 2`"), "{text}");
        let mut drained = view.clone();
        drained.brokers[1].drained = true;
        let text = description(&view_of(drained), &view.partitions[1]);
        assert!(text.contains("│ 1 drained ┆ follower ┆"), "{text}");
        let mut down = view.clone();
        down.brokers[1].reachable = false;
        let text = description(&view_of(down.clone()), &down.partitions[1]);
        let expected = "to move it back: start broker 1, then run `evenkeel rebalance --partition 2`";
        assert!(text.ends_with(expected), "{text}");
        down.brokers[2].reachable = false;
        let text = description(&view_of(down.clone()), &down.partitions[1]);
        assert!(text.contains("1 of 3 replicas active, no quorum"), "{text}");
        assert_eq!(to_json(&view_of(view.clone()), &view.partitions[1])["quorumMargin"], 1);
        let failure = unknown(9, 3);
        assert_eq!((failure.code, failure.next_command()), (1, None));
    }
}
