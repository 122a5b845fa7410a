//! How commands read the risk of a restart.

use evenkeel_api::restart_risk::{RestartRisk, RiskReason};

/// Whether the restart is unsafe only for reasons that waiting cannot change.
pub fn is_permanently_unsafe(risk: &RestartRisk) -> bool {
    let mut reasons = risk.partitions.iter().filter_map(|group| group.reason.as_ref()).peekable();
    reasons.peek().is_some()
        && reasons
            .all(|reason| matches!(reason.known(), Some(RiskReason::OnlyReplica | RiskReason::TwoReplicas)))
}
