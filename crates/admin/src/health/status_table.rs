//! The tables of `evenkeel status`.

use comfy_table::{Cell, CellAlignment};
use evenkeel_protocol::v1::{Broker, Partition, TopologyResponse};

use crate::output::tables::{Table, right_align, table};
use crate::topology::{Lead, health_name, lead, replica_of, role_name};

fn cell(topology: &TopologyResponse, broker: &Broker, partition: &Partition) -> String {
    let Some(replica) = replica_of(broker, partition.partition_id) else {
        return String::new();
    };
    let priority = replica.priority;
    if !broker.reachable {
        return format!("down ({priority})");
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

/// One row per replica.
pub fn wide_table(topology: &TopologyResponse) -> Table {
    let header = ["partition", "broker", "address", "role", "priority", "primary", "health", "term"];
    let mut rows = table(header.into_iter().chain(["lag entries", "lag bytes", "notes"]));
    for partition in &topology.partitions {
        for broker in &topology.brokers {
            let Some(replica) = replica_of(broker, partition.partition_id) else { continue };
            let leads = partition.leader == Some(broker.node_id);
            let or_dash = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |n| n.to_string());
            let notes = [
                (!broker.reachable, "down"),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::topology;

    #[test]
    fn a_drained_broker_is_marked() {
        let mut down = topology(&[Some(0), Some(2), Some(2)]);
        down.brokers[1].drained = true;
        let text = status_table(&down).to_string();
        assert!(text.contains("broker 1 drained") && !text.contains("broker 0 drained"), "{text}");
    }

    #[test]
    fn table_shows_role_priority_and_lag() {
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
}
