//! Decides whether a broker may restart now. Pure.

use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::restart_risk::{GroupRisk, RestartRisk, RiskReason};

use super::observed::View;

/// Whether a broker may restart now, and on what grounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearance {
    /// Every partition keeps its quorum, or has too few replicas for that and the operator accepts the downtime.
    Granted,
    /// The restart takes nothing away that is known to work, and may be the correction that ends the outage. An election
    /// looks the same for a moment, so this counts only if it lasts.
    Outage,
    /// The restart would stop a partition that serves, or that is unknown.
    Denied,
}

/// `risk` is `None` if neither a gateway nor the broker responds. The cluster may still serve others, so only the operator
/// can accept that.
pub fn clearance(risk: Option<&RestartRisk>, allows_downtime: bool) -> Clearance {
    let Some(risk) = risk else { return if allows_downtime { Clearance::Outage } else { Clearance::Denied } };
    let is_down_already = |group: &GroupRisk| {
        let reason = group.reason.as_ref().and_then(|reason| reason.known());
        !group.recovered
            && !group.leads
            && !matches!(reason, None | Some(RiskReason::OthersLag | RiskReason::OthersFull))
    };
    let mut at_risk = risk.partitions.iter().filter(|group| group.reason.is_some()).peekable();
    if risk.safe {
        Clearance::Granted
    } else if at_risk.peek().is_some() && at_risk.all(is_down_already) {
        Clearance::Outage
    } else if allows_downtime && is_permanently_unsafe(risk) {
        Clearance::Granted
    } else {
        Clearance::Denied
    }
}

/// The clearance for a repair. While no gateway responds, the operator may also give up a quorum that no client reaches.
pub fn repair_clearance(view: &View, node: u64, allows_downtime: bool) -> Clearance {
    match clearance(view.risks.get(&node), allows_downtime) {
        Clearance::Denied if view.health.is_none() && allows_downtime => Clearance::Outage,
        found => found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_never_stops_a_partition_that_serves() {
        use Clearance::{Denied, Granted, Outage};
        use RiskReason::{NoMajority, OnlyReplica};
        for (groups, expected) in [
            (&[(NoMajority, false), (NoMajority, false)][..], [Outage, Outage]),
            (&[(NoMajority, false), (NoMajority, true)], [Denied, Denied]),
            (&[(OnlyReplica, true)], [Denied, Granted]),
            (&[], [Denied, Denied]),
        ] {
            let group = |&(reason, recovered): &(RiskReason, bool)| GroupRisk {
                reason: Some(reason.into()),
                recovered,
                ..GroupRisk::default()
            };
            let risk =
                RestartRisk { partitions: groups.iter().map(group).collect(), ..RestartRisk::default() };
            assert_eq!([false, true].map(|allows| clearance(Some(&risk), allows)), expected, "{groups:?}");
        }
        assert_eq!([false, true].map(|allows| clearance(None, allows)), [Denied, Outage]);
    }
}
