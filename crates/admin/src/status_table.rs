//! The tables of `evenkeel status`.

use evenkeel_cluster::health::queries::{
    Lead, health_name, lead, leaders_per_broker, max_lag, replica_of, replicas, role_name,
};
use evenkeel_input::escape;
use evenkeel_protocol::v1::{Broker, Partition, TopologyResponse};

use crate::output::for_people;
use crate::output::tables::{Table, or_dash, right_align, table};

/// Widest status table, in columns.
const COLUMNS_MAX: usize = 100;
/// With more partitions than this, the status is a summary.
const PARTITIONS_SHOWN_MAX: usize = 50;
/// Most partitions that a summary shows.
const PROBLEMS_SHOWN_MAX: usize = 10;

/// A broker that is known to run is not down.
fn absence(broker: &Broker) -> &'static str {
    if broker.refused.is_empty() { "down" } else { "unreachable" }
}

fn cell(topology: &TopologyResponse, broker: &Broker, partition: &Partition) -> String {
    let Some(replica) = replica_of(broker, partition.partition_id) else {
        return String::new();
    };
    let priority = replica.priority;
    let lag = replica.lag_entries.map_or_else(|| "lag ?".to_owned(), |lag| format!("lag {lag}"));
    if !broker.reachable {
        return format!("{} ({priority}) {lag}", absence(broker));
    }
    if broker.quarantined_partitions.contains(&partition.partition_id) {
        return format!("quarantined ({priority})");
    }
    if partition.leader == Some(broker.node_id) {
        let misplaced = if lead(topology, partition) == Lead::NotPrimary { " not preferred" } else { "" };
        return format!("LEADER ({priority}){misplaced}");
    }
    format!("{} ({priority}) {lag}", role_name(replica.role))
}

/// The most detailed view of the partitions that fits 100 columns and about a screen.
pub fn status_table(topology: &TopologyResponse) -> String {
    if topology.partitions.len() > PARTITIONS_SHOWN_MAX {
        return summary(topology);
    }
    unabridged_table(topology)
}

/// The most detailed view of all partitions that fits 100 columns.
pub fn unabridged_table(topology: &TopologyResponse) -> String {
    let mut matrices = [true, false].into_iter().map(|with_addresses| matrix(topology, with_addresses));
    let fitting = matrices.find(|matrix| matrix.width() <= COLUMNS_MAX);
    fitting.unwrap_or_else(|| by_partition(topology, &topology.partitions)).within(COLUMNS_MAX)
}

/// Breaks a summary into lines as wide as the table may be, between its clauses where it can. A suggested
/// command stays on one line, so that it can be pasted.
pub fn wrap_summary(summary: &str) -> String {
    let fits = |line: &str| for_people(line.trim_end()).chars().count() <= COLUMNS_MAX;
    let mut lines = vec![String::new()];
    for clause in summary.split_inclusive("; ") {
        let mut in_command = false;
        let ends_word = |character| {
            in_command ^= character == '`';
            character == ' ' && !in_command
        };
        let pieces = if fits(clause) { vec![clause] } else { clause.split_inclusive(ends_word).collect() };
        for piece in pieces {
            match lines.last_mut() {
                Some(line) if line.is_empty() || fits(&format!("{line}{piece}")) => line.push_str(piece),
                _ => lines.push(piece.to_owned()),
            }
        }
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

/// Partitions × brokers: role, (priority), lag.
fn matrix(topology: &TopologyResponse, with_addresses: bool) -> Table {
    let header = topology.brokers.iter().map(|broker| {
        let name = format!("broker {}{}", broker.node_id, if broker.drained { " drained" } else { "" });
        if with_addresses { format!("{name}\n{}:{}", escape(&broker.host), broker.port) } else { name }
    });
    let mut rows = table(std::iter::once("partition".to_owned()).chain(header));
    for partition in &topology.partitions {
        let cells = topology.brokers.iter().map(|broker| cell(topology, broker, partition));
        rows.add_row(std::iter::once(partition.partition_id.to_string()).chain(cells));
    }
    right_align(&mut rows, &[0]);
    rows
}

/// A row for each partition, for clusters with too many brokers to give each a column.
fn by_partition<'a>(
    topology: &TopologyResponse,
    partitions: impl IntoIterator<Item = &'a Partition>,
) -> Table {
    let mut rows = table(["partition", "leader", "other replicas"]);
    for partition in partitions {
        let (mut leader, mut others) = ("none".to_owned(), Vec::new());
        for (broker, _) in replicas(topology, partition) {
            let text = format!("{}: {}", broker.node_id, cell(topology, broker, partition));
            if partition.leader == Some(broker.node_id) { leader = text } else { others.push(text) }
        }
        rows.add_row([partition.partition_id.to_string(), leader, others.join(", ")]);
    }
    right_align(&mut rows, &[0]);
    rows
}

/// A row for each broker, and then the first partitions whose leader is missing or misplaced.
fn summary(topology: &TopologyResponse) -> String {
    let mut brokers = table(["broker", "state", "leaders", "preferred for", "replicas", "max lag entries"]);
    for (broker, (node, leaders)) in topology.brokers.iter().zip(leaders_per_broker(topology)) {
        let primaries =
            topology.partitions.iter().filter(|partition| partition.primary == Some(node)).count();
        let lag = max_lag(broker.replicas.iter().map(|replica| replica.lag_entries));
        brokers.add_row([
            node.to_string(),
            broker_state(broker),
            leaders.to_string(),
            primaries.to_string(),
            broker.replicas.len().to_string(),
            lag.map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
        ]);
    }
    right_align(&mut brokers, &[0, 2, 3, 4, 5]);
    let with =
        |found: Lead| topology.partitions.iter().filter(move |partition| lead(topology, partition) == found);
    let problems: Vec<&Partition> = with(Lead::Nobody).chain(with(Lead::NotPrimary)).collect();
    let mut parts = vec![brokers.within(COLUMNS_MAX)];
    if !problems.is_empty() {
        parts.push(
            by_partition(topology, problems.iter().copied().take(PROBLEMS_SHOWN_MAX)).within(COLUMNS_MAX),
        );
    }
    if problems.len() > PROBLEMS_SHOWN_MAX {
        parts.push(format!(
            "and {} more whose leader is missing or not the preferred one",
            problems.len() - PROBLEMS_SHOWN_MAX
        ));
    }
    parts.push(format!("{} partitions; --output wide shows every replica", topology.partitions.len()));
    parts.join("\n")
}

/// In the words of `evenkeel brokers`. The topology does not tell whether a disk is slow.
fn broker_state(broker: &Broker) -> String {
    let described = evenkeel_api::brokers::Broker {
        reachable: broker.reachable,
        refused: Some(broker.refused.clone()).filter(|why| !why.is_empty()),
        disk_full: broker.disk_full,
        disk_hangs: broker.disk_hangs,
        state_damaged: broker.state_damaged,
        quarantined_partitions: broker.quarantined_partitions.clone(),
        disputed_partitions: broker.disputed_partitions.clone(),
        stopping: broker.draining,
        drained: broker.drained,
        ..Default::default()
    };
    described.describe()
}

/// One row per replica.
pub fn wide_table(topology: &TopologyResponse) -> Table {
    let header = ["partition", "broker", "address", "role", "priority", "preferred", "health", "term"];
    let mut rows = table(header.into_iter().chain(["lag entries", "lag bytes", "notes"]));
    for partition in &topology.partitions {
        for broker in &topology.brokers {
            let Some(replica) = replica_of(broker, partition.partition_id) else { continue };
            let leads = partition.leader == Some(broker.node_id);
            let notes = [
                (!broker.reachable, absence(broker)),
                (broker.disk_full, "disk full"),
                (broker.disk_hangs, "disk hangs"),
                (broker.state_damaged, "damaged"),
                (broker.quarantined_partitions.contains(&partition.partition_id), "quarantined"),
                (broker.disputed_partitions.contains(&partition.partition_id), "disputed"),
                (broker.draining, "stopping"),
                (broker.drained, "drained"),
                (leads && lead(topology, partition) == Lead::NotPrimary, "not preferred"),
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
        let text = status_table(&down);
        assert!(text.contains("broker 1 drained") && !text.contains("broker 0 drained"), "{text}");
    }

    #[test]
    fn table_shows_role_priority_and_lag() {
        let expected = "\
╭───────────┬──────────────────────────┬─────────────────────┬─────────────────────╮
│ partition ┆ broker 0                 ┆ broker 1            ┆ broker 2            │
│           ┆ h:1                      ┆ h:1                 ┆ h:1                 │
╞═══════════╪══════════════════════════╪═════════════════════╪═════════════════════╡
│         1 ┆ LEADER (3)               ┆ follower (1) lag 10 ┆ follower (1) lag 20 │
│         2 ┆ LEADER (1) not preferred ┆ follower (3) lag 10 ┆ follower (1) lag 20 │
╰───────────┴──────────────────────────┴─────────────────────┴─────────────────────╯";
        assert_eq!(status_table(&topology(&[Some(0), Some(0)])), expected);
    }

    fn fitting(topology: &TopologyResponse) -> String {
        let text = status_table(topology);
        assert!(text.lines().all(|line| line.chars().count() <= COLUMNS_MAX), "{text}");
        text
    }

    #[test]
    fn long_host_names_and_many_brokers_fit() {
        let mut view = topology(&[Some(0), Some(0)]);
        for broker in &mut view.brokers {
            broker.host = "evenkeel-broker-0.evenkeel-broker.production.svc.cluster.local".into();
        }
        assert!(fitting(&view).contains("│         2 ┆ LEADER (1) not preferred ┆ follower (3) lag 10 ┆"));
        let last = view.brokers[2].clone();
        view.brokers.extend((3..9).map(|node_id| Broker { node_id, ..last.clone() }));
        let text = fitting(&view);
        assert!(text.contains("2 ┆ 0: LEADER (1) not preferred ┆ 1: follower (3) lag 10, 2: "), "{text}");
    }

    #[test]
    fn a_long_summary_fits_and_keeps_commands_whole() {
        assert_eq!(wrap_summary("balanced; unreachable: broker 1"), "balanced; unreachable: broker 1");
        let command = "`evenkeel broker rebuild --config FILE --partition 1 --rely-on 2`";
        let summary = format!("{}run {command}; {}", "word ".repeat(12), ["clause of words"; 9].join("; "));
        let wrapped = wrap_summary(&summary);
        assert!(wrapped.lines().all(|line| line.len() <= COLUMNS_MAX), "{wrapped}");
        assert!(wrapped.contains(command) && !wrapped.contains("of\nwords"), "{wrapped}");
        assert_eq!(wrapped.replace('\n', " "), summary);
    }

    #[test]
    fn a_thousand_partitions_are_summarised() {
        let mut leaders: Vec<Option<u64>> = (0..1000).map(|index| Some(index % 3)).collect();
        let balanced = fitting(&topology(&leaders));
        assert_eq!(balanced.lines().count(), 8, "{balanced}");
        assert!(balanced.contains("│      0 ┆ up    ┆     334 ┆           334 ┆     1000 ┆"), "{balanced}");
        leaders.fill(Some(0));
        leaders[999] = None;
        let skewed = fitting(&topology(&leaders));
        assert!(skewed.contains("1000 ┆ none ") && skewed.contains("and 657 more "), "{skewed}");
        assert!(skewed.lines().count() < 30, "{skewed}");
    }
}
