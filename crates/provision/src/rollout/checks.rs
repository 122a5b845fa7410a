//! Judges a deployment: what forbids it beforehand, and what differs from the folder afterwards. Pure.

use evenkeel_admin::changes::partition_count;
use evenkeel_admin::client::address::host_of;
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::changes::{MapBroker, MapBrokerState};
use evenkeel_api::health::FindingKind;
use evenkeel_api::restart_risk::RiskReason;

use super::observed::{Reports, View, any_has_data};
use super::plan::{self, Step};
use super::restart::{Clearance, repair_clearance};
use crate::broker::REPLICATION_FACTOR;
use crate::inventory::Inventory;
use crate::machine::report::{BackupState, Report};

/// Why no step may run. `folder` is the folder's path, for the remedies.
pub fn objections(
    inventory: &Inventory,
    reports: &Reports,
    view: &View,
    folder: &str,
    allows_downtime: bool,
) -> Vec<String> {
    let mut found = foreign_machines(inventory, reports, view, folder);
    found.extend(conflicts_with_map(inventory, reports, view, folder));
    found.extend(denied_restart(inventory, reports, view, allows_downtime));
    if reports.is_empty() {
        found.push("--skip leaves no machine; name only those that are down".into());
    } else if found.is_empty() {
        found.extend(missing_founders(inventory, reports, view, folder));
    }
    found
}

/// Why the machines would wait for ever: there is no cluster to join, and bootstrapping one needs every founder.
pub fn missing_founders(
    inventory: &Inventory,
    reports: &Reports,
    view: &View,
    folder: &str,
) -> Option<String> {
    let founders = (0..).zip(&inventory.hosts).take(inventory.founders);
    let missing: Vec<&str> =
        founders.filter(|(node, _)| !reports.contains_key(node)).map(|(_, host)| host.as_str()).collect();
    (view.map.is_none() && !any_has_data(reports) && !missing.is_empty()).then(|| {
        format!(
            "no cluster responds, these machines have none of its data, and a new one needs every founder; start {}, and \
             deploy without --skip. If the cluster was never deployed, or is lost, name the machines that you have with \
             `evenkeel init {folder} --start-over --host HOSTS`",
            missing.join(", ")
        )
    })
}

/// Whether some group of a deployed cluster would lack a majority even if all surveyed machines ran. An empty broker
/// counts only if half of its group's replicas have the data, since it recovers from no fewer.
pub fn has_lost_majority(inventory: &Inventory, reports: &Reports, view: &View) -> bool {
    let has_data = |node: &&u64| match reports.get(node) {
        Some(report) => report.has_data,
        None => view.broker(**node).is_some_and(|broker| broker.reachable),
    };
    let is_lost = |nodes: Vec<u64>, size: usize| {
        let running = nodes.iter().filter(|node| has_data(node) || reports.contains_key(node)).count();
        nodes.iter().filter(has_data).count() * 2 < size || running * 2 <= size
    };
    let is_any_lost = match &view.map {
        Some(map) => map
            .partitions
            .iter()
            .any(|group| is_lost(group.replicas.iter().map(|it| it.node_id).collect(), group.replicas.len())),
        // Wherever the replicas are, too few machines are left for any group.
        None => is_lost(
            reports.keys().copied().collect(),
            inventory.present().count().min(inventory.replication_factor as usize),
        ),
    };
    is_any_lost && inventory.uuid.is_some() && view.outage().is_some() && !view.rejects_token
}

/// Why the machines and the folder do not belong together.
fn foreign_machines(inventory: &Inventory, reports: &Reports, view: &View, folder: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut uuid = inventory.uuid.as_ref();
    for (node, host) in inventory.members() {
        // An unlisted broker has to be listed first, or this remedy would give its id to another machine.
        if view.state(node) == Some(MapBrokerState::Left) && next_unlisted(inventory, view).is_none() {
            found.push(format!(
                "{host}: broker {node} has left the cluster; run `evenkeel init {folder} --remove {host}`, or take the \
                 machine back with `evenkeel init {folder} --add {host}`"
            ));
        }
        if let Some(own) = reports.get(&node).and_then(|report| report.uuid.as_ref())
            && own != *uuid.get_or_insert(own)
        {
            found.push(format!(
                "{host}: has data of cluster {own}, not of {}; see docs/operations/special-recoveries.md. If that is intended, \
                 set `uuid` in cluster.toml",
                uuid.unwrap_or(own)
            ));
        }
    }
    let has_all_members = reports.len() == inventory.members().count();
    if inventory.uuid.is_some() && has_all_members && !any_has_data(reports) && inventory.leaving.is_empty() {
        found.push(format!(
            "no machine has the cluster's data; mount the disks, or if they are lost, run `evenkeel init {folder} --start-over`"
        ));
    }
    found
}

/// The cluster's broker with the id that the folder would give to its next machine, as after a revert of an addition.
fn next_unlisted<'a>(inventory: &Inventory, view: &'a View) -> Option<&'a MapBroker> {
    view.broker(inventory.hosts.len() as u64).filter(|broker| broker.state != MapBrokerState::Left)
}

/// Where a revert, a merge or an edit has made the folder contradict the cluster map in a way that no step resolves.
pub fn conflicts_with_map(
    inventory: &Inventory,
    reports: &Reports,
    view: &View,
    folder: &str,
) -> Vec<String> {
    let Some(map) = &view.map else { return Vec::new() };
    let mut found = Vec::new();
    if let Some(next) = next_unlisted(inventory, view) {
        let host = host_of(&next.address);
        found.push(format!(
            "the cluster has broker {} on {host}, and cluster.toml does not; list it again with `evenkeel init {folder} --add {host}`. \
             If it is to go, then also run `evenkeel init {folder} --remove {host}`",
            next.node_id
        ));
    }
    for (node, _) in reports.iter().filter(|(_, report)| !report.is_installed) {
        let host = &inventory.hosts[*node as usize];
        if let Some(other) =
            view.broker(*node).filter(|broker| broker.reachable && host_of(&broker.address) != host)
        {
            found.push(format!(
                "{host}: broker {node} runs at {}; put that host back into cluster.toml, and use `evenkeel init {folder} --add` or `--replace`",
                other.address
            ));
        }
    }
    let is_edited = |key: &str| {
        reports
            .values()
            .flat_map(|report| &report.restart_for)
            .any(|keys| keys.contains(&format!("cluster.{key}")))
    };
    let count = partition_count(map);
    for (key, value, matches_map) in [
        (
            "partitions",
            inventory.partitions,
            [Some(count), map.first_partitions_count].contains(&Some(inventory.partitions)),
        ),
        (
            "replication_factor",
            inventory.replication_factor,
            inventory.replication_factor == map.replication_factor,
        ),
    ] {
        if is_edited(key) && !matches_map {
            found.push(format!(
                "cluster.toml: {key} = {value} only applies to a new cluster; take that edit back, and run `evenkeel cluster set-{} {value}`",
                key.replace('_', "-")
            ));
        }
    }
    let staying = map.brokers.iter().filter(|broker| {
        matches!(broker.state.known(), Some(MapBrokerState::Active | MapBrokerState::Leaving))
            && !inventory.leaving.contains(&broker.node_id)
    });
    if let Some(request) = plan::membership(inventory, reports, view)
        && let Some(first) = request.remove.first()
        && staying.count() + request.add.len() < map.replication_factor as usize
    {
        found.push(format!(
            "too few machines would remain for a replication factor of {}; add one, lower the factor with `evenkeel cluster \
             set-replication-factor N`, or keep the machine with `evenkeel init {folder} --add {}`",
            map.replication_factor, inventory.hosts[*first as usize]
        ));
    }
    found
}

/// A planned restart that neither waiting nor an earlier step will make safe.
fn denied_restart(
    inventory: &Inventory,
    reports: &Reports,
    view: &View,
    allows_downtime: bool,
) -> Option<String> {
    let change = plan::membership(inventory, reports, view)
        .or_else(|| Some(view.membership_change()?.request.clone()));
    let gains_replicas = change.as_ref().is_some_and(|change| change.replication_factor.is_some());
    let may_gain_majority = change.is_some()
        || reports.len() == inventory.members().count()
        || reports.values().any(|report| !report.is_serving)
        || view.risks.values().any(|risk| !risk.recovered);
    let restarted = reports.iter().filter(|(_, report)| report.needs_restart());
    let mut denied = restarted
        .filter(|(node, _)| repair_clearance(view, **node, allows_downtime) == Clearance::Denied)
        .map(|(node, _)| view.risks.get(node));
    denied.find_map(|risk| match risk {
        None => view.outage().filter(|_| view.risks.is_empty() && !plan::may_recover(reports)).map(|outage| {
            format!("{outage}\n  so it is unknown whether a restart is safe; restart regardless with --allow-downtime")
        }),
        Some(risk) if is_permanently_unsafe(risk) => (!gains_replicas).then(|| format!("{}; accept that with --allow-downtime", risk.verdict)),
        Some(risk) => {
            let lacks_majority = risk.partitions.iter().any(|group| group.reason == Some(RiskReason::NoMajority.into()));
            let remedy = match view.health {
                Some(_) => "bring the skipped machine back, or replace it, before a change that needs a restart",
                None => "no gateway responds anyway, so accept that with --allow-downtime",
            };
            (lacks_majority && !may_gain_majority).then(|| format!("{}\n  {remedy}", risk.verdict))
        }
    })
}

/// The outage of the cluster, if no step can end it.
pub fn lasting_outage(reports: &Reports, view: &View) -> Option<String> {
    view.outage().filter(|_| !plan::may_recover(reports) && !reports.values().any(Report::needs_restart))
}

/// The machines whose backups no step can make work.
pub fn blocked_backups(inventory: &Inventory, reports: &Reports) -> Vec<String> {
    let blocked = |(node, report): (&u64, &Report)| match &report.backup {
        BackupState::Blocked(problem) => {
            Some(format!("{} cannot take backups: {problem}", inventory.hosts[*node as usize]))
        }
        _ => None,
    };
    reports.iter().filter_map(blocked).collect()
}

/// What differs from the folder; the cluster is deployed if nothing does. With `defers_backups`, they need not have worked.
pub fn differences(
    inventory: &Inventory,
    reports: &Reports,
    view: &View,
    defers_backups: bool,
) -> Vec<String> {
    // Leaders move by themselves, so balance is no lasting state. The rebalance has checked its own result.
    let counts = |step: &Step| match step {
        Step::Rebalance => false,
        Step::Backup(_) => !defers_backups,
        _ => true,
    };
    let steps = plan::steps(inventory, reports, view).into_iter().filter(counts);
    let left = steps
        .flat_map(|step| plan::describe(&step, inventory, reports, view))
        .map(|line| format!("still to do: {line}"));
    view.outage().into_iter().chain(blocked_backups(inventory, reports)).chain(left).collect()
}

/// What the operator should know about a cluster that is deployed.
pub fn warnings(inventory: &Inventory, view: &View) -> Vec<String> {
    let (Some(map), Some(health)) = (&view.map, &view.health) else { return Vec::new() };
    // Most other warnings pass within seconds of a deployment.
    let lasting = health.warnings.iter().filter(|found| {
        matches!(
            found.kind.known(),
            Some(
                FindingKind::Layout
                    | FindingKind::Certificate
                    | FindingKind::DiskFilling
                    | FindingKind::ExportBacklog
                    | FindingKind::ExportGap
                    | FindingKind::BackupBehind
                    | FindingKind::LostWrites
            )
        )
    });
    let mut found: Vec<String> =
        health.problems.iter().chain(lasting).map(|found| format!("{}; {}", found.what, found.fix)).collect();
    if map.replication_factor < REPLICATION_FACTOR {
        let remedy = if inventory.members().count() < REPLICATION_FACTOR as usize {
            "it rises once there are three machines"
        } else {
            "raise it with `evenkeel cluster set-replication-factor 3`"
        };
        found.push(format!(
            "the replication factor is {}, so the loss of one machine stops partitions; {remedy}",
            map.replication_factor
        ));
    }
    let unlisted = map.brokers.iter().filter(|broker| {
        broker.state == MapBrokerState::Active && inventory.present().all(|(node, _)| node != broker.node_id)
    });
    found.extend(unlisted.map(|broker| {
        format!(
            "broker {} at {} is not in cluster.toml, and was left as it is",
            broker.node_id, broker.address
        )
    }));
    found
}
