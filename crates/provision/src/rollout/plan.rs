//! Decides the steps of a deployment from the folder, the machines' reports and the cluster's state. Pure.

use std::collections::BTreeSet;

use evenkeel_api::changes::{ChangeRequest, MapBrokerState};

use super::observed::{Reports, View, any_has_data};
use crate::broker::REPLICATION_FACTOR;
use crate::inventory::Inventory;
use crate::machine::report::{BackupState, Report};

/// In the order in which they run. Credentials go first, so that no restart finds machines in disagreement.
/// Brokers start and are replaced before a healthy one restarts, since that needs their replicas.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Change the files that need no restart.
    Update(Vec<u64>),
    /// Stop the brokers of a given-up cluster on these members, so that none of them runs beside a new one.
    StopFormer(Vec<u64>),
    /// Start the brokers that do not serve, together, since founders wait for each other.
    Start(Vec<u64>),
    /// Restart this broker ahead of its turn if it still [needs that](View::needs_repair) then. The restart may be the
    /// correction that all later steps depend on.
    Repair(u64),
    /// Bring the cluster map up to the folder: cancel or await a running change, and then make the missing one.
    Change,
    /// Remove the service of a broker that [`Self::Change`] has decommissioned.
    Uninstall(u64),
    /// Restart this broker, unless it was repaired.
    Restart(u64),
    /// Finish the replacement of the CA. It needs all members, since one that misses a round is locked out.
    ReplaceCa,
    /// Wait until all brokers have caught up, and move the leaders back.
    Rebalance,
    /// Have these machines' backup units take a backup.
    Backup(Vec<u64>),
}

/// The change that gives the cluster the folder's members; `None` if it has them. Without a map, a broker that has data
/// is taken for a member.
pub fn membership(inventory: &Inventory, reports: &Reports, view: &View) -> Option<ChangeRequest> {
    let is_member = |node: u64| match view.map {
        Some(_) => matches!(view.state(node), Some(MapBrokerState::Active | MapBrokerState::Leaving)),
        None => {
            (node as usize) < inventory.founders || reports.get(&node).is_none_or(|report| report.has_data)
        }
    };
    let add: Vec<u64> = reports.keys().copied().filter(|node| !is_member(*node)).collect();
    let remove: Vec<u64> = inventory
        .leaving
        .iter()
        .copied()
        .filter(|node| is_member(*node) || view.state(*node) == Some(MapBrokerState::Waiting))
        .collect();
    // A cluster that had too few machines for the usual factor gets it with the machine that makes it possible. In a
    // larger cluster, a lower factor is the operator's choice.
    let before = inventory.present().filter(|(node, _)| is_member(*node)).count();
    let after = inventory.members().filter(|(node, _)| is_member(*node)).count() + add.len();
    let factor = view.map.as_ref().map_or(inventory.replication_factor, |map| map.replication_factor);
    let raises_factor =
        factor < REPLICATION_FACTOR && (before + 1..=after).contains(&(REPLICATION_FACTOR as usize));
    let request = ChangeRequest {
        add,
        remove,
        replication_factor: raises_factor.then_some(REPLICATION_FACTOR),
        ..ChangeRequest::default()
    };
    (request != ChangeRequest::default()).then_some(request)
}

/// Whether a change removes a broker that is to stay, or adds one that is to go. Self-healing may remove a skipped one.
pub fn contradicts(request: &ChangeRequest, inventory: &Inventory, reports: &Reports) -> bool {
    request.remove.iter().any(|node| reports.contains_key(node))
        || request.add.iter().any(|node| inventory.leaving.contains(node))
}

/// Whether this cluster takes the place of a lost one, and does not have its records yet. A backup of it would be worthless,
/// and would be the newest in the directory.
pub fn awaits_restore(inventory: &Inventory, reports: &Reports, view: &View) -> bool {
    let is_successor =
        !inventory.former_ids.is_empty() || reports.values().any(|report| report.has_only_foreign_backups);
    view.is_restoring() || is_successor && (view.is_empty || !any_has_data(reports))
}

/// The steps that bring the machines and the cluster up to the folder; none if they are.
pub fn steps(inventory: &Inventory, reports: &Reports, view: &View) -> Vec<Step> {
    assert!(
        reports.keys().all(|node| inventory.members().any(|(member, _)| member == *node)),
        "only members are surveyed"
    );
    let nodes = |is_chosen: fn(&Report) -> bool| -> Vec<u64> {
        reports.iter().filter(|(_, report)| is_chosen(report)).map(|(node, _)| *node).collect()
    };
    let updated = nodes(|report| report.is_serving && (!report.is_recorded || !report.files.is_empty()));
    let replaced = nodes(|report| report.replaces.is_some());
    let stops_former = !replaced.is_empty() && !inventory.former_ids.is_empty();
    let started = nodes(|report| !report.is_serving);
    let restarted = nodes(Report::needs_restart);
    let mut repaired: Vec<u64> = restarted.iter().copied().filter(|node| view.needs_repair(*node)).collect();
    // The quorum may depend on those that work, until the others are back.
    repaired.sort_by_key(|node| view.risks.get(node).is_some_and(|risk| risk.recovered));
    // If the cluster's state is unknown, the step finds out what is left to do.
    let changes = view.map.is_none()
        || view.changes.is_none()
        || view.membership_change().is_some()
        || membership(inventory, reports, view).is_some();
    let moves_leaders = changes || !started.is_empty() || !restarted.is_empty();
    let is_balanced =
        view.health.as_ref().is_some_and(|health| health.balanced || health.paused == Some(true));
    let has_recovered = view.risks.values().all(|risk| risk.recovered);
    let has_all_members = reports.len() == inventory.members().count();
    let replaces_ca = inventory.new_ca.is_some() && has_all_members;
    let mut unproven = nodes(|report| report.backup == BackupState::Unproven);
    // Each round of a new CA changes the unit of the continuous backup.
    let continuous = inventory.continuous_backup().map(|(node, _)| node);
    unproven.extend(continuous.filter(|node| replaces_ca && reports[node].backup == BackupState::Proven));

    let mut steps = Vec::new();
    steps.extend((!updated.is_empty()).then_some(Step::Update(updated)));
    steps.extend(stops_former.then_some(Step::StopFormer(replaced)));
    steps.extend((!started.is_empty()).then_some(Step::Start(started)));
    steps.extend(repaired.into_iter().map(Step::Repair));
    steps.extend(changes.then_some(Step::Change));
    steps.extend(inventory.leaving.iter().copied().map(Step::Uninstall));
    steps.extend(restarted.into_iter().map(Step::Restart));
    steps.extend(replaces_ca.then_some(Step::ReplaceCa));
    steps.extend(
        (has_all_members && (moves_leaders || !is_balanced || !has_recovered)).then_some(Step::Rebalance),
    );
    steps.extend(
        (!unproven.is_empty() && !awaits_restore(inventory, reports, view)).then_some(Step::Backup(unproven)),
    );
    steps
}

/// Whether the first steps may end an outage, by starting a broker or giving it new credentials.
pub fn may_recover(reports: &Reports) -> bool {
    reports.values().any(|report| !report.is_serving || report.changes_credentials())
}

fn describe_change(inventory: &Inventory, reports: &Reports, view: &View) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(running) = view.membership_change() {
        let verb = if contradicts(&running.request, inventory, reports) { "cancel" } else { "wait for" };
        lines.push(format!("{verb} the running change {} ({})", running.id, running.summary));
    }
    let request = membership(inventory, reports, view).unwrap_or_default();
    lines.extend(request.add.iter().map(|node| format!("add broker {node} to the cluster")));
    lines.extend(
        request
            .remove
            .iter()
            .map(|node| format!("decommission broker {node}, whose replicas move to the others")),
    );
    lines
        .extend(request.replication_factor.map(|factor| format!("raise the replication factor to {factor}")));
    lines
}

/// A line for each token that stops working.
pub fn describe_tokens(reports: &Reports) -> BTreeSet<String> {
    let revoked = reports
        .values()
        .flat_map(|report| &report.revoked_tokens)
        .map(|token| format!("revoke the token {token} for good"));
    let dropped = reports.values().flat_map(|report| &report.dropped_tokens);
    revoked
        .chain(dropped.map(|token| format!("refuse the token {token} until its line is back in `tokens`")))
        .collect()
}

/// A line for each machine that the step changes.
pub fn describe(step: &Step, inventory: &Inventory, reports: &Reports, view: &View) -> Vec<String> {
    let host = |node: &u64| &inventory.hosts[*node as usize];
    match step {
        Step::Update(nodes) => {
            let changed = nodes.iter().filter(|node| !reports[node].files.is_empty());
            changed
                .map(|node| format!("update {} on {}", reports[node].files.join(", "), host(node)))
                .collect()
        }
        Step::StopFormer(nodes) => {
            let line = |node| Some(format!("stop {} on {}", reports[node].replaces.as_ref()?, host(node)));
            nodes.iter().filter_map(line).collect()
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
        // Its restart has the line.
        Step::Repair(_) => Vec::new(),
        Step::Change => describe_change(inventory, reports, view),
        Step::Uninstall(node) => {
            vec![format!("uninstall {} if it answers; its settings and backups stay", host(node))]
        }
        Step::Restart(node) => {
            vec![format!("restart {} for {}", host(node), reports[node].restart_for.join("; "))]
        }
        Step::ReplaceCa => vec!["switch to the new CA".into()],
        Step::Rebalance => vec!["rebalance".into()],
        Step::Backup(nodes) => {
            let keep = inventory.backup.as_ref().map_or(0, |backup| backup.keep);
            nodes
                .iter()
                .map(|node| format!("take a backup on {}, which keeps the newest {keep}", host(node)))
                .collect()
        }
    }
}
