//! Exchanges reports of callers and keys with the other gateways, through a few brokers. It needs no quorum.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_api::traffic::Traffic;
use evenkeel_protocol::internal::v1::{CollectTrafficRequest, PublishTrafficRequest, TrafficReport};
use futures::future::join_all;
use prost::Message;
use tokio::time::{sleep, timeout};

use crate::clock;
use crate::links::broker_link::BrokerLink;
use crate::records::router::Router;
use crate::traffic::of_cluster;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Gateways use the same brokers, and still share one if they disagree about a broker or two.
const BROKERS_USED: usize = 3;

/// Publishes this gateway's report, for ever.
pub(crate) async fn publish(router: Arc<Router>) {
    loop {
        sleep(PUBLISH_INTERVAL).await;
        let report = Bytes::from(router.traffic.report(clock::now()).encode_to_vec());
        let calls = brokers(&router).into_iter().map(|link| {
            let request = PublishTrafficRequest { gateway: router.links.gateway, report: report.clone() };
            // A broker that misses a report says so to whoever collects it.
            async move { timeout(CALL_TIMEOUT, link.traffic_client().publish(request)).await.is_ok() }
        });
        join_all(calls).await;
    }
}

/// The traffic of all gateways, as far as it is known.
pub(crate) async fn collect(router: &Router) -> Traffic {
    let calls = brokers(router).into_iter().map(|link| async move {
        let response = timeout(CALL_TIMEOUT, link.traffic_client().collect(CollectTrafficRequest {})).await;
        Some(response.ok()?.ok()?.into_inner().reports)
    });
    let responses = join_all(calls).await.into_iter().flatten().collect();
    let (mut reports, complete) = of_others(router.links.gateway, responses);
    reports.push(router.traffic.report(clock::now()));
    of_cluster(&reports, complete)
}

/// The reachable brokers with the lowest ids.
fn brokers(router: &Router) -> Vec<Arc<BrokerLink>> {
    let topology = router.topology.borrow().clone();
    let mut links = router.links.members();
    links.retain(|link| topology.broker(link.node).is_some_and(|broker| broker.reachable));
    links.truncate(BROKERS_USED);
    links
}

/// One report of each other gateway that a broker has one of, and whether those are all gateways.
fn of_others(own: u64, responses: Vec<HashMap<u64, Bytes>>) -> (Vec<TrafficReport>, bool) {
    let has_response = !responses.is_empty();
    let mut by_gateway = BTreeMap::<u64, Option<TrafficReport>>::new();
    for (gateway, report) in responses.into_iter().flatten().filter(|(gateway, _)| *gateway != own) {
        let known = by_gateway.entry(gateway).or_default();
        if known.is_none() && !report.is_empty() {
            *known = TrafficReport::decode(report).ok();
        }
    }
    let complete = has_response && by_gateway.values().all(Option::is_some);
    (by_gateway.into_values().flatten().collect(), complete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_counts_once_and_a_missing_one_is_noticed() {
        let report =
            |window_ms| Bytes::from(TrafficReport { window_ms, ..Default::default() }.encode_to_vec());
        let windows = |responses: &[&[(u64, Bytes)]]| {
            let (reports, complete) =
                of_others(1, responses.iter().map(|of| of.iter().cloned().collect()).collect());
            (reports.iter().map(|report| report.window_ms).collect::<Vec<_>>(), complete)
        };
        let none = Bytes::new;
        assert_eq!(windows(&[]), (vec![], false), "no broker has responded");
        assert_eq!(windows(&[&[(1, none())]]), (vec![], true), "a gateway has its own report");
        let restarted = [(1, report(1)), (2, none()), (3, report(3))];
        assert_eq!(windows(&[&restarted]), (vec![3], false));
        assert_eq!(windows(&[&restarted, &[(2, report(2)), (3, report(3))]]), (vec![2, 3], true));
        assert_eq!(windows(&[&[(0, none()), (2, report(2))]]), (vec![2], false), "0 never reports");
        assert_eq!(windows(&[&[(2, Bytes::from_static(b"\xff"))]]), (vec![], false));
    }
}
