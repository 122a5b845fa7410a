//! The cluster map and its changes, for people.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use evenkeel_api::changes::{
    Change, ChangeStatus, Map, MapBrokerState, MapReplica, MoveState, PlannedMove, PlannedSplit, SplitStage,
};
use evenkeel_cluster::words::listed;
use evenkeel_input::escape;

use crate::changes::is_running;
use crate::output::format::Output;
use crate::output::tables::{Table, or_dash, right_align, table};

/// Only `--output wide` shows more rows of a change.
const ROWS_MAX: usize = 50;

/// The brokers, with `--output wide` the replicas, and what needs attention. `adding` are the brokers that a running
/// change adds, so the text does not advise adding them.
pub fn map_text(map: &Map, adding: &[u64], output: Output) -> String {
    let mut lines = vec![brokers_table(map).to_string()];
    if output == Output::Wide {
        lines.push(replicas_table(map).to_string());
    }
    let partitions = map.partitions.iter().filter(|partition| partition.partition_id != 0).count();
    let zones = match map.leader_zones.join(", then ") {
        zones if zones.is_empty() => zones,
        zones => format!(", leaders preferred in {}", escape(&zones)),
    };
    lines.push(format!(
        "{}, replication factor {}{zones}; map version {}",
        count(partitions, "partition", "partitions"),
        map.replication_factor,
        map.version
    ));
    let waiting = map.brokers.iter().filter(|broker| broker.state == MapBrokerState::Waiting);
    let waiting: Vec<String> = waiting
        .filter(|broker| broker.reachable && !adding.contains(&broker.node_id))
        .map(|broker| broker.node_id.to_string())
        .collect();
    if !waiting.is_empty() {
        let nodes = waiting.join(" ");
        lines.push(format!("a waiting broker holds nothing until you run `evenkeel cluster add {nodes}`"));
    }
    lines.extend(warnings(&map.warnings));
    lines.join("\n")
}

/// One row for each broker of the map.
pub fn brokers_table(map: &Map) -> Table {
    let mut rows = table(["broker", "address", "zone", "state", "replicas", "leaders", "size"]);
    for broker in &map.brokers {
        let state = broker.state.to_string().to_lowercase();
        let is_missed = !broker.reachable && broker.state != MapBrokerState::Left;
        rows.add_row([
            broker.node_id.to_string(),
            broker.address.clone(),
            if broker.zone.is_empty() { "-".to_owned() } else { broker.zone.clone() },
            if is_missed { format!("{state}, down") } else { state },
            broker.replicas.to_string(),
            broker.leaders.to_string(),
            ByteSize(broker.bytes).to_string(),
        ]);
    }
    right_align(&mut rows, &[0, 4, 5, 6]);
    rows
}

fn replicas_table(map: &Map) -> Table {
    let listed = |replicas: &[MapReplica]| {
        listed(replicas.iter().map(|replica| format!("{} ({})", replica.node_id, replica.priority)))
    };
    let mut rows = table(["partition", "brokers (priority)", "moving to"]);
    for partition in &map.partitions {
        let target = or_dash(partition.target.as_deref().map(listed));
        rows.add_row([group(partition.partition_id), listed(&partition.replicas), target]);
    }
    right_align(&mut rows, &[0]);
    rows
}

/// A change or a plan: its splits and moves, its new priorities, its warnings, and where it stands.
pub fn change_text(change: &Change, output: Output) -> String {
    text_within(change, output, if output.is_abridged() { ROWS_MAX } else { usize::MAX })
}

fn text_within(change: &Change, output: Output, rows_max: usize) -> String {
    let mut lines = Vec::new();
    if !change.splits.is_empty() {
        lines.push(splits_table(change, rows_max).to_string());
    }
    if !change.moves.is_empty() {
        lines.push(moves_table(change, rows_max).to_string());
    }
    // With moves or splits, priorities change as a side effect.
    let shows_priorities = change.moves.is_empty() && change.splits.is_empty() || output == Output::Wide;
    if shows_priorities && !change.priorities.is_empty() {
        let mut rows = table(["partition", "broker", "new priority"]);
        for new in change.priorities.iter().take(rows_max) {
            rows.add_row([group(new.partition_id), new.node_id.to_string(), new.priority.to_string()]);
        }
        right_align(&mut rows, &[0, 1, 2]);
        lines.push(rows.to_string());
    }
    let rows = if shows_priorities { change.priorities.len() } else { 0 }
        .max(change.moves.len())
        .max(change.splits.len());
    if rows > rows_max {
        lines.push(format!("{} more; --output wide shows all", rows - rows_max));
    }
    lines.extend(preferred_leaders(change));
    lines.extend(warnings(&change.warnings));
    lines.push(progress_sentence(change));
    lines.join("\n")
}

/// Every preferred leader that a plan changes, with one line for each pair of brokers.
pub fn preferred_leaders(plan: &Change) -> impl Iterator<Item = String> {
    let mut by_pair: BTreeMap<(Option<u64>, Option<u64>), Vec<u32>> = BTreeMap::new();
    for change in &plan.preferred_leaders {
        by_pair.entry((change.to, change.from)).or_default().push(change.partition_id);
    }
    by_pair.into_iter().map(|((to, from), ids)| {
        let broker =
            |node: Option<u64>| node.map_or_else(|| "none".to_owned(), |node| format!("broker {node}"));
        let noun = if ids.len() == 1 { "partition" } else { "partitions" };
        format!("preferred leader: {} instead of {} for {noun} {}", broker(to), broker(from), listed(ids))
    })
}

fn splits_table(change: &Change, rows_max: usize) -> Table {
    const HEADER: [&str; 6] = ["partition", "new partition", "size", "state", "pause", "stalled"];
    let has_stalls = change.splits.iter().any(|split| split.stalled.is_some());
    let columns = if change.status == ChangeStatus::Planned { 3 } else { 5 + usize::from(has_stalls) };
    let mut splits: Vec<&PlannedSplit> = change.splits.iter().collect();
    if splits.len() > rows_max {
        splits.sort_by_key(|split| {
            (split.stalled.is_none(), split.state == SplitStage::Done, split.state == SplitStage::Pending)
        });
    }
    let mut rows = table(HEADER.into_iter().take(columns));
    for split in splits.into_iter().take(rows_max) {
        let done = ByteSize(split.bytes_done);
        let size = ByteSize(split.bytes);
        let row = [
            split.partition_id.to_string(),
            split.child_id.to_string(),
            if split.state == SplitStage::Copying { format!("{done} of {size}") } else { size.to_string() },
            split.state.to_string().to_lowercase(),
            or_dash(split.pause_ms.map(|pause| format!("{pause:.1} ms"))),
            split.stalled.clone().unwrap_or_default(),
        ];
        rows.add_row(&row[..columns]);
    }
    right_align(&mut rows, &[0, 1, 2]);
    rows
}

pub(super) fn splits_done(change: &Change) -> usize {
    change.splits.iter().filter(|split| split.state == SplitStage::Done).count()
}

fn moves_table(change: &Change, rows_max: usize) -> Table {
    const HEADER: [&str; 6] = ["partition", "from", "to", "size", "state", "stalled"];
    let columns = match change.status == ChangeStatus::Planned {
        true => 4,
        false => 5 + usize::from(change.moves.iter().any(|planned| planned.stalled.is_some())),
    };
    let mut moves: Vec<&PlannedMove> = change.moves.iter().collect();
    if moves.len() > rows_max {
        // What is in flight must not be among the rows that are left out.
        let is_in_flight = |planned: &PlannedMove| {
            matches!(planned.state.known(), Some(MoveState::Copying | MoveState::Switching))
        };
        moves.sort_by_key(|planned| (planned.stalled.is_none(), !is_in_flight(planned)));
    }
    let mut rows = table(HEADER.into_iter().take(columns));
    for planned in moves.into_iter().take(rows_max) {
        let size = match planned.state == MoveState::Copying {
            true => format!("{} of {}", ByteSize(planned.bytes_done), ByteSize(planned.bytes)),
            false => ByteSize(planned.bytes).to_string(),
        };
        let row = [
            group(planned.partition_id),
            or_dash(planned.from),
            or_dash(planned.to),
            size,
            planned.state.to_string().to_lowercase(),
            planned.stalled.clone().unwrap_or_default(),
        ];
        rows.add_row(&row[..columns]);
    }
    right_align(&mut rows, &[0, 1, 2, 3]);
    rows
}

/// Where a change stands, in one line.
pub fn progress_sentence(change: &Change) -> String {
    let id = change.id;
    let summary = escape(&change.summary);
    let splits = count(change.splits.len(), "split", "splits");
    let bytes = ByteSize(change.bytes);
    let copies = count(change.copies, "copy", "copies");
    let split = format!("{} of {splits}", splits_done(change));
    let copied = format!("{} of {copies}", change.copies_done);
    let (work, done) = match (change.splits.len(), change.copies) {
        (0, _) => (copies, copied),
        (_, 0) => (splits, split),
        _ => (format!("{splits} and {copies}"), format!("{split}, {copied}")),
    };
    let done = format!("{done}, {} of {bytes}", ByteSize(change.bytes_done));
    let status = change.status.to_string().to_lowercase();
    match (change.status.known(), &change.stalled) {
        (Some(ChangeStatus::Planned), _) => {
            format!("dry run: {summary} would make {work} of about {bytes}; nothing was changed")
        }
        (Some(ChangeStatus::Unchanged), _) => "nothing to change: the cluster is as requested".to_owned(),
        (Some(ChangeStatus::Completed), _) => format!("change {id} completed: {summary}; {work}, {bytes}"),
        (_, Some(why)) if is_running(change) => {
            format!("change {id} is {status}: {summary}; {done}; stalled: {}", escape(why))
        }
        _ => format!("change {id} is {status}: {summary}; {done}"),
    }
}

/// One row for each change.
pub fn history_table(changes: &[Change]) -> Table {
    let mut rows = table(["id", "started", "ended", "status", "change", "by", "copies", "size"]);
    for change in changes {
        let copies = format!("{}/{}", change.copies_done, change.copies);
        let work = match (change.splits.len(), change.copies) {
            (0, _) => copies,
            (splits, 0) => format!("{}/{splits} splits", splits_done(change)),
            (splits, _) => format!("{copies}, {}/{splits} splits", splits_done(change)),
        };
        let size = if splits_done(change) < change.splits.len() {
            format!("{} of {}", ByteSize(change.bytes_done), ByteSize(change.bytes))
        } else {
            ByteSize(change.bytes).to_string()
        };
        rows.add_row([
            change.id.to_string(),
            or_dash(change.started_at.as_ref()),
            or_dash(change.ended_at.as_ref()),
            change.status.to_string().to_lowercase(),
            change.summary.clone(),
            change.requested_by.clone(),
            work,
            size,
        ]);
    }
    right_align(&mut rows, &[0, 6, 7]);
    rows
}

/// One line for each warning.
pub fn warnings(warnings: &[String]) -> impl Iterator<Item = String> {
    warnings.iter().map(|warning| format!("warning: {}", escape(warning)))
}

fn group(id: u32) -> String {
    if id == 0 { "system".to_owned() } else { id.to_string() }
}

fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use evenkeel_api::changes::{MapBroker, MapPartition, PreferredLeaderChange};

    use super::*;
    use crate::testing::change;

    #[test]
    fn a_plan_shows_its_copies_and_bytes() {
        let plan =
            Change { warnings: vec!["zone a\nholds a majority".into()], ..change(ChangeStatus::Planned, 2) };
        let expected = "\
╭───────────┬──────┬────┬─────────╮
│ partition ┆ from ┆ to ┆    size │
╞═══════════╪══════╪════╪═════════╡
│    system ┆    0 ┆  3 ┆ 1.0 MiB │
│         1 ┆    0 ┆  3 ┆ 1.0 MiB │
╰───────────┴──────┴────┴─────────╯
warning: zone a\\nholds a majority
dry run: add broker 3 would make 2 copies of about 2.0 MiB; nothing was changed";
        assert_eq!(change_text(&plan, Output::Table), expected);
    }

    #[test]
    fn a_plan_names_every_preferred_leader_that_changes() {
        let moved = |partition_id, from| PreferredLeaderChange { partition_id, from, to: Some(3) };
        let preferred_leaders = (1..=60).map(|id| moved(id, Some(0))).chain([moved(61, None)]).collect();
        let text =
            change_text(&Change { preferred_leaders, ..change(ChangeStatus::Planned, 62) }, Output::Table);
        let expected = format!(
            "preferred leader: broker 3 instead of none for partition 61\n\
             preferred leader: broker 3 instead of broker 0 for partitions {}\n",
            listed(1..=60)
        );
        assert!(text.contains(&expected), "{text}");
    }

    #[test]
    fn a_long_change_keeps_its_stalled_moves_in_view() {
        let mut running = change(ChangeStatus::Running, 60);
        running.stalled = Some("broker 3 is down".into());
        running.moves[59].stalled = Some("its disk is full".into());
        let text = text_within(&running, Output::Table, ROWS_MAX);
        assert!(text.contains("its disk is full") && text.contains("\n10 more; --output wide"), "{text}");
        assert!(text.ends_with("0 of 60 copies, 0 B of 60.0 MiB; stalled: broker 3 is down"), "{text}");
        assert!(!change_text(&running, Output::Wide).contains("more;"));
    }

    #[test]
    fn a_doubling_counts_its_splits() {
        let split = |partition_id, state: SplitStage, pause_ms| PlannedSplit {
            partition_id,
            child_id: partition_id + 2,
            state: state.into(),
            bytes: 9,
            bytes_done: 4,
            pause_ms,
            stalled: None,
        };
        let splits = vec![split(1, SplitStage::Done, Some(2.54)), split(2, SplitStage::Copying, None)];
        let doubling = Change { splits, ..change(ChangeStatus::Running, 0) };
        let text = change_text(&doubling, Output::Table);
        let history = history_table(&[doubling]).to_string();
        assert!(history.contains("1/2 splits") && history.contains("0 B of"), "{history}");
        assert!(
            ["2.5 ms", "4 B of 9 B", "; 1 of 2 splits, 0 B"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }

    #[test]
    fn the_map_names_missing_and_waiting_brokers() {
        let broker = |node_id, state: MapBrokerState, reachable| MapBroker {
            node_id,
            address: "h:1".into(),
            zone: "\u{1b}[2J".into(),
            state: state.into(),
            reachable,
            replicas: 0,
            leaders: 0,
            bytes: 0,
        };
        let map = Map {
            brokers: vec![
                broker(0, MapBrokerState::Active, false),
                broker(1, MapBrokerState::Left, false),
                broker(2, MapBrokerState::Waiting, true),
            ],
            partitions: vec![MapPartition::default(), MapPartition { partition_id: 1, ..Default::default() }],
            ..Map::default()
        };
        let text = map_text(&map, &[], Output::Wide);
        assert!(text.contains("active, down") && !text.contains("left, down"), "{text}");
        assert!(text.contains("\n1 partition, ") && text.contains("`evenkeel cluster add 2`"), "{text}");
        assert!(!text.contains('\u{1b}'));
        assert!(!map_text(&map, &[2], Output::Wide).contains("cluster add"));
    }
}
