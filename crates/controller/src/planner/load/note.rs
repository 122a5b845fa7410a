//! Tells people what limits a plan of the policy `load` as a whole.

use std::cmp::Reverse;

use evenkeel_cluster::Load;

use super::{BUSY_WORK, IDLE_WORK, Share, shown, work};
use crate::planner::cluster_view::ClusterView;
use crate::planner::constraints::Brokers;
use crate::planner::plan_request::Policy;

/// Why `fallback` was used instead.
pub(in crate::planner) fn idle_note(fallback: Policy) -> String {
    let instead = if fallback == Policy::Primary { "follow their priorities" } else { "are spread by count" };
    format!("the cluster is idle, with a load below {}, so leaders {instead}", shown(IDLE_WORK))
}

/// Why brokers stay uneven, if they do. `before` and `after` are their loads.
pub(in crate::planner) fn explain(
    cluster: &ClusterView,
    brokers: &Brokers,
    share: Share,
    before: &[Load],
    after: &[Load],
) -> Option<String> {
    if before.iter().all(|load| load.work() < BUSY_WORK) {
        return Some(format!("no broker has a load of {} or more, so none needs relief", shown(BUSY_WORK)));
    }
    let loads = brokers.iter().zip(after).map(|(broker, load)| (broker.node, load.work()));
    let (node, peak) =
        loads.min_by_key(|(_, work)| Reverse(*work)).filter(|(_, peak)| *peak > share.most())?;
    let hottest =
        cluster.partitions.iter().min_by_key(|partition| (Reverse(work(partition)), partition.id))?;
    let mean = shown(share.mean);
    Some(if work(hottest) > share.most() {
        format!(
            "partition {} is too hot for any move to help: it alone has a load of {}, where the mean of brokers is \
             {mean}; if a few keys cause that, `evenkeel top` names them: spread their requests over more keys",
            hottest.id,
            shown(work(hottest))
        )
    } else {
        format!(
            "broker {node} keeps a load of {}, where the mean is {mean}: no moves were found that are possible now \
             and lower that by more than {} %",
            shown(peak),
            share.tolerance_percent
        )
    })
}
