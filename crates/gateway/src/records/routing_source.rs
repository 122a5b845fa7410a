//! Reads the rules of co-location from partitions.
//!
//! A rule is activated only after every partition has sealed its prefix. So one partition that has kept its data knows
//! every active rule, at least as sealed.

use std::time::Duration;

use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Page, Routing};
use tokio::time::Instant;

use super::lists::empty_range;
use super::lists::parts::read_served;
use super::router::Router;
use crate::refusals::Refusal;

/// How long one partition may take before the next is asked.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The rules of the first partition that knows them. `None` if all have responded, and have lost them.
pub(super) async fn read(router: &Router, deadline: Instant) -> Result<Option<Routing>, Refusal> {
    let view = router.topology.borrow().clone();
    let owners = view.owners();
    let is_led = |id: &PartitionId| view.partition(*id).is_some_and(|of| of.leader.is_some());
    let led: Vec<PartitionId> = owners.serving().filter(is_led).collect();
    let mut unheard = owners.serving().count().max(1);
    drop(view);
    for PartitionId(partition_id) in led.into_iter().take_while(|_| Instant::now() < deadline) {
        let ask = BrokerListRequest { partition_id, ..empty_range() };
        let served = read_served(router, ask, deadline.min(Instant::now() + ATTEMPT_TIMEOUT)).await;
        match served.map(|served| rules_in(served?.0)) {
            Ok(Some(routing)) => return Ok(Some(routing)),
            Ok(None) => unheard -= 1,
            Err(error) => tracing::debug!(partition_id, "no rules of co-location: {error}"),
        }
    }
    if unheard == 0 { Ok(None) } else { Err(Refusal::RoutingUnknown) }
}

/// Brings the router's rules up to date, so that a request may be refused by them.
pub(super) async fn refresh(router: &Router, deadline: Instant) -> Result<(), Refusal> {
    if router.cluster_uuid().is_some() {
        router.learn(read(router, deadline).await?.ok_or(Refusal::RoutingUnknown)?);
    }
    Ok(())
}

/// The rules according to a page, or `None` if its partition does not know them. Absent rules mean that none were
/// declared only in the first era: a later one may have lost them. A child gets explicit rules from its parent.
fn rules_in(page: Page) -> Option<Routing> {
    page.routing.or_else(|| (page.position < Some(Refounding::INDEX_STEP)).then(Routing::default))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_rules_are_not_taken_for_none() {
        let at = |position, routing| rules_in(Page { position: Some(position), routing, ..Page::default() });
        assert_eq!(at(7, None), Some(Routing::default()));
        assert_eq!(at(Refounding::INDEX_STEP, None), None);
        assert_eq!(at(Refounding::INDEX_STEP + 1, Some(Routing::default())), Some(Routing::default()));
    }
}
