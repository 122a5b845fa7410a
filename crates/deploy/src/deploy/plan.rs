//! Decides the steps of a deployment from the folder, the machines' reports and the cluster's map. Pure.

use std::collections::BTreeMap;

use evenkeel_api::changes::{Map, MapBrokerState};

use crate::inventory::Inventory;
use crate::machine::update::Report;

/// Of the members that were reached, by node id.
pub type Reports = BTreeMap<u64, Report>;

/// In the order in which they run. Credentials go first, so that no restart finds machines in disagreement. Brokers
/// start and are replaced before any restart, which needs their replicas.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Change the files that need no restart.
    Update(Vec<u64>),
    /// Start the brokers that do not serve, together, since founders wait for each other.
    Start(Vec<u64>),
    Change {
        add: Vec<u64>,
        remove: Vec<u64>,
    },
    Uninstall(u64),
    Restart(u64),
    ReplaceCa,
    Rebalance,
}

pub fn state(map: &Map, node: u64) -> Option<MapBrokerState> {
    map.brokers.iter().find(|broker| broker.node_id == node).and_then(|broker| broker.state.known())
}

/// The brokers to add and to remove. Without a map, a broker that has data is taken for a member.
pub fn membership(inventory: &Inventory, reports: &Reports, map: Option<&Map>) -> (Vec<u64>, Vec<u64>) {
    let is_in = |node: u64| match map {
        Some(map) => matches!(state(map, node), Some(MapBrokerState::Active | MapBrokerState::Leaving)),
        None => {
            (node as usize) < inventory.founders || reports.get(&node).is_none_or(|report| report.has_data)
        }
    };
    let add = reports.keys().copied().filter(|node| !is_in(*node)).collect();
    (add, inventory.leaving.iter().copied().filter(|node| is_in(*node)).collect())
}

pub fn steps(inventory: &Inventory, reports: &Reports, map: Option<&Map>) -> Vec<Step> {
    let nodes = |is_chosen: fn(&Report) -> bool| -> Vec<u64> {
        reports.iter().filter(|(_, report)| is_chosen(report)).map(|(node, _)| *node).collect()
    };
    let updated = nodes(|report| report.is_serving && (!report.is_recorded || !report.files.is_empty()));
    let started = nodes(|report| !report.is_serving);
    let (add, remove) = membership(inventory, reports, map);
    let is_whole = reports.len() == inventory.members().count();
    let mut steps = Vec::new();
    steps.extend((!updated.is_empty()).then_some(Step::Update(updated)));
    steps.extend((!started.is_empty()).then_some(Step::Start(started)));
    // Without a map, the step finds out what is left to do.
    let may_change = map.is_none() && inventory.hosts.len() > inventory.founders;
    steps.extend(
        (may_change || !add.is_empty() || !remove.is_empty()).then_some(Step::Change { add, remove }),
    );
    steps.extend(inventory.leaving.iter().copied().map(Step::Uninstall));
    steps.extend(
        nodes(|report| report.is_serving && !report.restart_for.is_empty()).into_iter().map(Step::Restart),
    );
    steps.extend((inventory.new_ca.is_some() && is_whole).then_some(Step::ReplaceCa));
    steps.extend(is_whole.then_some(Step::Rebalance));
    steps
}

/// A line for each machine that the step changes.
pub fn describe(step: &Step, inventory: &Inventory, reports: &Reports) -> Vec<String> {
    let host = |node: &u64| &inventory.hosts[*node as usize];
    match step {
        Step::Update(nodes) => {
            let changed = nodes.iter().filter(|node| !reports[node].files.is_empty());
            changed
                .map(|node| format!("update {} on {}", reports[node].files.join(", "), host(node)))
                .collect()
        }
        Step::Start(nodes) => {
            let line = |node: &u64| {
                let Report { is_installed, version, replaces, .. } = &reports[node];
                let verb = if *is_installed { "start" } else { "install" };
                let old =
                    replaces.as_ref().map(|old| format!(", in place of {old}, whose data is moved aside"));
                format!(
                    "{verb} broker {node} on {} with release {version}{}",
                    host(node),
                    old.unwrap_or_default()
                )
            };
            nodes.iter().map(line).collect()
        }
        Step::Change { add, remove } => {
            let added = add.iter().map(|node| format!("add broker {node} to the cluster"));
            added.chain(remove.iter().map(|node| format!("decommission broker {node}"))).collect()
        }
        Step::Uninstall(node) => vec![format!("uninstall {} if it answers, and keep its data", host(node))],
        Step::Restart(node) => {
            vec![format!("restart {} for {}", host(node), reports[node].restart_for.join("; "))]
        }
        Step::ReplaceCa => vec!["switch to the new CA".into()],
        Step::Rebalance => vec!["rebalance".into()],
    }
}

/// Why the machines and the folder do not belong together.
pub fn objections(inventory: &Inventory, reports: &Reports, map: Option<&Map>, folder: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut uuid = inventory.uuid.as_ref();
    for (node, host) in inventory.members() {
        if map.is_some_and(|map| state(map, node) == Some(MapBrokerState::Left)) {
            found.push(format!(
                "{host}: broker {node} has left the cluster; run `evenkeel init {folder} --remove {host}`, or take the \
                 machine back with `evenkeel init {folder} --add {host}`"
            ));
        }
        if let Some(own) = reports.get(&node).and_then(|report| report.uuid.as_ref())
            && own != *uuid.get_or_insert(own)
        {
            found.push(format!(
                "{host}: has data of cluster {own}, not of {}; see docs/operations/disaster-recovery.md. If that is intended, \
                 set `uuid` in cluster.toml",
                uuid.unwrap_or(own)
            ));
        }
    }
    let is_whole = reports.len() == inventory.members().count();
    if inventory.uuid.is_some()
        && is_whole
        && !reports.values().any(|report| report.has_data)
        && inventory.leaving.is_empty()
    {
        found.push(format!(
            "no machine has the cluster's data; mount the disks, or if they are lost, run `evenkeel init {folder} --start-over`"
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> (Inventory, Reports) {
        let mut inventory = Inventory::default();
        inventory.found(&["a", "b", "c"].map(str::to_owned)).unwrap();
        let current = Report {
            is_installed: true,
            is_recorded: true,
            is_serving: true,
            has_data: true,
            ..Report::default()
        };
        (inventory, (0..3).map(|node| (node, current.clone())).collect())
    }

    #[test]
    fn only_what_must_restart_does() {
        let (inventory, mut reports) = cluster();
        assert_eq!(steps(&inventory, &reports, None), [Step::Rebalance]);
        reports.get_mut(&0).unwrap().files.push("tokens".into());
        reports.get_mut(&1).unwrap().restart_for.push("raft.lease".into());
        assert_eq!(
            steps(&inventory, &reports, None),
            [Step::Update(vec![0]), Step::Restart(1), Step::Rebalance]
        );
    }

    #[test]
    fn a_dead_machine_is_replaced_before_any_restart() {
        let (mut inventory, mut reports) = cluster();
        reports.insert(inventory.add("d").unwrap(), Report::default());
        inventory.remove("a").unwrap();
        reports.remove(&0);
        reports.get_mut(&1).unwrap().restart_for.push("--restart".into());
        let change = Step::Change { add: vec![3], remove: vec![0] };
        assert_eq!(
            steps(&inventory, &reports, None),
            [Step::Start(vec![3]), change, Step::Uninstall(0), Step::Restart(1), Step::Rebalance]
        );
    }

    #[test]
    fn foreign_or_missing_data_is_named() {
        let (mut inventory, mut reports) = cluster();
        inventory.uuid = Some("ours".into());
        assert_eq!(objections(&inventory, &reports, None, "prod"), [""; 0]);
        reports.get_mut(&1).unwrap().uuid = Some("theirs".into());
        assert!(
            objections(&inventory, &reports, None, "prod")[0].starts_with("b: has data of cluster theirs")
        );
        reports.values_mut().for_each(|report| *report = Report::default());
        assert!(objections(&inventory, &reports, None, "prod")[0].contains("--start-over"));
    }
}
