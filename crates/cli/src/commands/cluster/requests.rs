//! The subcommands that change the cluster, and the request that each of them makes.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::polling::parse_timeout;
use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};

#[derive(Debug, Subcommand)]
pub enum Request {
    /// Give brokers that have joined their share of the replicas
    Add {
        /// Ids of brokers that run with cluster.join
        #[arg(required = true, value_name = "BROKER", value_delimiter = ',')]
        brokers: Vec<u64>,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Move all replicas off brokers, running or dead, and remove them from the cluster
    Decommission {
        /// Ids of the brokers
        #[arg(required = true, value_name = "BROKER", value_delimiter = ',')]
        brokers: Vec<u64>,
        /// Drop their replicas without copying them, which leaves partitions with fewer
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Move the replicas of a broker, running or dead, to one that has joined
    Replace {
        /// Id of the broker that leaves
        broker: u64,
        /// Id of the broker that takes its place
        #[arg(long, value_name = "BROKER")]
        with: u64,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change the number of replicas of every partition
    SetReplicationFactor {
        /// Replicas of each partition
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        factor: u32,
        /// Do not ask before replicas are dropped
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change which replicas of a partition should lead, or which zones
    #[command(group(ArgGroup::new("what").required(true).args(["partition", "zones", "no_zones"])))]
    SetPriority {
        /// Partition whose priorities change; 0 is the system group
        #[arg(requires = "priorities")]
        partition: Option<u32>,
        /// New priorities of its replicas; the highest marks the preferred leader
        #[arg(value_name = "BROKER=PRIORITY", value_delimiter = ',', value_parser = priority)]
        priorities: Vec<(u64, u32)>,
        /// Prefer leaders in these zones, best first; several, comma-separated
        #[arg(long, value_name = "ZONE", value_delimiter = ',', value_parser = zone)]
        zones: Vec<String>,
        /// Prefer no zone
        #[arg(long)]
        no_zones: bool,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Move one replica; `evenkeel partitions transfer` moves only the leadership
    Move {
        /// Partition of the replica; 0 is the system group
        partition: u32,
        /// Broker that holds it
        #[arg(long, value_name = "BROKER")]
        from: u64,
        /// Broker that should hold it
        #[arg(long, value_name = "BROKER")]
        to: u64,
        /// Priority of the new replica [default: that of the old one]
        #[arg(long, value_name = "N")]
        priority: Option<u32>,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Spread the replicas evenly over zones and brokers, with the fewest copies
    EvenOut {
        #[command(flatten)]
        how: ChangeArgs,
    },
}

/// The flags of every subcommand that changes the cluster.
#[derive(Args, Clone, Copy, Debug)]
pub struct ChangeArgs {
    /// Show the copies and their size, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Start the change, print it, and exit
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// How to wait for a change, and to print it.
#[derive(Args, Clone, Copy, Debug)]
pub struct WaitArgs {
    /// Stop waiting after this long, and exit with 5; the change continues
    #[arg(long = "for", value_name = "DURATION", default_value = "1d", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}

fn priority(text: &str) -> Result<(u64, u32), String> {
    let parsed = text
        .split_once('=')
        .and_then(|(broker, priority)| Some((broker.trim().parse().ok()?, priority.trim().parse().ok()?)));
    parsed.ok_or_else(|| "write BROKER=PRIORITY, such as 2=3".to_owned())
}

fn zone(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("name a zone, or give --no-zones".to_owned()),
        zone => Ok(zone.to_owned()),
    }
}

impl Request {
    /// The body for the gateway, which checks it against the cluster.
    pub fn body(self) -> Result<(ChangeRequest, ChangeArgs), Failure> {
        let none = ChangeRequest::default();
        Ok(match self {
            Self::Add { brokers, how } => (ChangeRequest { add: brokers, ..none }, how),
            Self::Decommission { brokers, force, how } => {
                (ChangeRequest { remove: brokers, force, ..none }, how)
            }
            Self::Replace { broker, with, .. } if broker == with => {
                return Err(Failure::usage(format!(
                    "broker {broker} cannot replace itself; to keep its id, move its data directory aside and \
                     start it, and it rebuilds the replicas that other brokers have"
                )));
            }
            Self::Replace { broker, with, how } => {
                (ChangeRequest { add: vec![with], remove: vec![broker], ..none }, how)
            }
            Self::SetReplicationFactor { factor, how, .. } => {
                (ChangeRequest { replication_factor: Some(factor), ..none }, how)
            }
            Self::SetPriority { partition: Some(partition), priorities, how, .. } => {
                (ChangeRequest { priorities: priority_changes(partition, &priorities)?, ..none }, how)
            }
            Self::SetPriority { zones, how, .. } => {
                (ChangeRequest { leader_zones: Some(zones), ..none }, how)
            }
            Self::Move { partition, from, to, priority, how } => {
                let moved = ReplicaMove { partition_id: partition, from: Some(from), to: Some(to), priority };
                (ChangeRequest { moves: vec![moved], ..none }, how)
            }
            Self::EvenOut { how } => (ChangeRequest { even_out: true, ..none }, how),
        })
    }
}

fn priority_changes(partition_id: u32, priorities: &[(u64, u32)]) -> Result<Vec<PriorityChange>, Failure> {
    let mut named = BTreeMap::new();
    for (broker, priority) in priorities.iter().copied() {
        if let Some(before) = named.insert(broker, priority).filter(|before| *before != priority) {
            return Err(Failure::usage(format!(
                "broker {broker} is given both priority {before} and {priority}; name one"
            )));
        }
    }
    let change = |(node_id, priority)| PriorityChange { partition_id, node_id, priority };
    Ok(named.into_iter().map(change).collect())
}
