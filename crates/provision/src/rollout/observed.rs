//! What the machines and the cluster reported at one moment. Plans and verdicts are functions of this and the folder.

use std::collections::BTreeMap;

use evenkeel_api::changes::{ChangeRequest, Map, MapBroker, MapBrokerState};
use evenkeel_api::health::{Assessment, FindingKind, State};
use evenkeel_api::restart_risk::RestartRisk;

use crate::machine::report::Report;

/// The reports of the members that are not skipped, by node id.
pub type Reports = BTreeMap<u64, Report>;

/// Whether any of these machines has been part of the cluster.
pub fn any_has_data(reports: &Reports) -> bool {
    reports.values().any(|report| report.has_data)
}

/// A change of the cluster map that has not ended.
#[derive(Clone, Debug)]
pub struct RunningChange {
    pub id: u64,
    pub summary: String,
    pub request: ChangeRequest,
}

/// What the cluster says about itself. `None` means unknown, and so does the default.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub health: Option<Assessment>,
    pub map: Option<Map>,
    /// At most one change runs at a time.
    pub changes: Option<Vec<RunningChange>>,
    /// The restart risk of each serving broker for which a gateway, or the broker itself, has reported one.
    pub risks: BTreeMap<u64, RestartRisk>,
    /// Whether the cluster is known to have no record.
    pub is_empty: bool,
    /// Why health, map or changes are unknown.
    pub failure: Option<String>,
    /// Whether that is because the gateway does not accept the credentials.
    pub rejects_token: bool,
}

impl View {
    pub fn broker(&self, node: u64) -> Option<&MapBroker> {
        self.map.as_ref()?.brokers.iter().find(|broker| broker.node_id == node)
    }

    pub fn state(&self, node: u64) -> Option<MapBrokerState> {
        self.broker(node)?.state.known()
    }

    /// The running change, if it adds or removes brokers. The folder says nothing about other changes.
    pub fn membership_change(&self) -> Option<&RunningChange> {
        self.changes
            .iter()
            .flatten()
            .find(|change| !change.request.add.is_empty() || !change.request.remove.is_empty())
    }

    /// Whether a running broker does not do its part, or no gateway responds.
    pub fn needs_repair(&self, node: u64) -> bool {
        self.health.is_none()
            || self.risks.get(&node).is_some_and(|risk| !risk.recovered)
            || self.broker(node).is_some_and(|broker| !broker.reachable)
    }

    pub fn is_restoring(&self) -> bool {
        self.health.iter().flat_map(Assessment::findings).any(|found| found.kind == FindingKind::Restoring)
    }

    /// Why the cluster is not known to serve reads and writes on every partition; `None` if it does.
    pub fn outage(&self) -> Option<String> {
        let unknown = || {
            format!("the cluster does not respond: {}", self.failure.as_deref().unwrap_or("no broker runs"))
        };
        let Some(health) = &self.health else { return Some(unknown()) };
        let stops_requests = health.problems.iter().any(|found| {
            found.state == State::Unhealthy
                && matches!(
                    found.kind.known(),
                    Some(FindingKind::Down | FindingKind::Leaderless | FindingKind::Unwritable)
                )
        });
        if stops_requests || health.partitions == 0 {
            return Some(format!("the cluster does not serve: {}", health.verdict));
        }
        (self.map.is_none() || self.changes.is_none()).then(unknown)
    }
}
