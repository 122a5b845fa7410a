//! Formats what a plan says about load. Pure.

use evenkeel_api::rebalance::{RebalanceRequest, Run};

use crate::output::tables::{right_align, table};

/// The gateway's remarks about a run as a whole, each on a line of its own.
pub fn notes(run: &Run) -> String {
    run.note.iter().flat_map(|note| note.lines()).map(|line| ["note: ", line, "\n"].concat()).collect()
}

/// Each broker's leaders and load, before and after a plan. Empty if there is no load to show.
pub(super) fn brokers_table(plan: &Run) -> String {
    if plan.brokers.iter().all(|broker| broker.load_before.work < 1.0) {
        return String::new();
    }
    let mut rows = table(["broker", "leaders now", "leaders after", "load now", "load after"]);
    for broker in &plan.brokers {
        rows.add_row([
            broker.node_id.to_string(),
            broker.leaders_before.to_string(),
            broker.leaders_after.to_string(),
            format!("{:.0}", broker.load_before.work),
            format!("{:.0}", broker.load_after.work),
        ]);
    }
    right_align(&mut rows, &[1, 2, 3, 4]);
    format!("{rows}\n")
}

/// The request that makes exactly the plan's moves. Noise would change a plan by load that is made again.
pub(super) fn pinned(plan: &Run, request: &RebalanceRequest) -> RebalanceRequest {
    let moves = plan.partitions.iter().filter(|partition| partition.result.is_none());
    let targets = moves.filter_map(|moved| Some((moved.partition_id, moved.to.as_ref()?.parse().ok()?)));
    let mut request = RebalanceRequest { targets: targets.collect(), ..request.clone() };
    request.partitions = Some(request.targets.keys().copied().collect());
    request
}

#[cfg(test)]
mod tests {
    use evenkeel_api::load::{Load, PlannedBroker};
    use evenkeel_api::rebalance::{Policy, RunPartition, RunPolicy};

    use super::*;
    use crate::rebalance::report::plan_summary;

    #[test]
    fn a_plan_by_load_shows_brokers_and_notes_and_names_its_moves() {
        let load = |work| Load { work, ..Load::default() };
        let (load_before, load_after) = (load(900.4), load(450.0));
        let plan = Run {
            partitions: vec![RunPartition {
                partition_id: 4,
                to: Some("2".into()),
                ..RunPartition::default()
            }],
            brokers: vec![PlannedBroker {
                node_id: 0,
                leaders_before: 2,
                leaders_after: 1,
                load_before,
                load_after,
            }],
            note: Some("too hot\nwill be undone".into()),
            plan: "f".into(),
            policy: RunPolicy::Load.into(),
            ..Run::default()
        };
        let request = RebalanceRequest { policy: Some(Policy::Load), ..RebalanceRequest::default() };
        let expected = "\
╭────────┬─────────────┬───────────────┬──────────┬────────────╮
│ broker ┆ leaders now ┆ leaders after ┆ load now ┆ load after │
╞════════╪═════════════╪═══════════════╪══════════╪════════════╡
│ 0      ┆           2 ┆             1 ┆      900 ┆        450 │
╰────────┴─────────────┴───────────────┴──────────┴────────────╯
note: too hot
note: will be undone
would move 1 of 1 partitions; plan f
run just this plan: evenkeel rebalance --plan f --policy load --partition 4 --target 4=2";
        assert_eq!(plan_summary(&plan, &request, false), expected);
        let configured = plan_summary(&plan, &RebalanceRequest::default(), false);
        assert_eq!(configured, expected.replace(" --policy load", ""));
    }
}
