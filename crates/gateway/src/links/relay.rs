//! Routes the calls for a broker through another one while this gateway cannot reach it, or its requests time out.
//!
//! A relay is used only once a call has got through it and a direct one has not. So a broker that is down is never
//! relayed to, and failovers take no longer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::{NodeId, is_refusal, wire_version};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;

use super::broker_link::{BrokerLink, SILENCE_MAX};
use super::broker_links::BrokerLinks;
use crate::outcomes::Outcomes;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer than a relayed call a direct one may take.
const DIRECT_GRACE: Duration = Duration::from_millis(400);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A relay ends after direct calls have got through for this long.
const DIRECT_AGAIN_AFTER: Duration = Duration::from_secs(10);
const CANDIDATES_MAX: usize = 2;

/// Never returns.
pub(crate) async fn run(
    links: BrokerLinks,
    topology: watch::Receiver<SharedTopology>,
    outcomes: Arc<Outcomes>,
) {
    let (mut busy, mut running) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        for link in links.members().into_iter().filter(|link| is_failing(link, &outcomes)) {
            let relays = candidates(&topology.borrow(), link.node);
            if !relays.is_empty() && busy.insert(link.node) {
                running.push(Box::pin(relay_while_cut(
                    link,
                    relays.into_iter().filter_map(|node| links.get(node)).collect(),
                    &outcomes,
                )));
            }
        }
        tokio::select! {
            Some(node) = running.next() => drop(busy.remove(&node)),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

fn is_failing(link: &BrokerLink, outcomes: &Outcomes) -> bool {
    link.silent_for() > SILENCE_MAX || outcomes.timeouts().concern(link.node)
}

/// Some of the brokers that this gateway reaches directly, and that reach `node`.
fn candidates(topology: &Topology, node: NodeId) -> Vec<NodeId> {
    let direct = topology.brokers.iter().filter(|broker| broker.is_healthy() && broker.route.via.is_none());
    let mut nodes: Vec<NodeId> = direct
        .filter(|broker| broker.vitals.peers.iter().any(|peer| peer.node_id == node.0))
        .map(|broker| broker.node)
        .collect();
    nodes.shuffle(&mut rand::rng());
    nodes.truncate(CANDIDATES_MAX);
    nodes
}

async fn relay_while_cut(link: Arc<BrokerLink>, relays: Vec<Arc<BrokerLink>>, outcomes: &Outcomes) -> NodeId {
    let Some((via, endpoint)) = find(&link, &relays).await.filter(|_| is_failing(&link, outcomes)) else {
        sleep(PROBE_INTERVAL).await;
        return link.node;
    };
    tracing::warn!(broker = %link.node, %via, "the broker does not respond to this gateway: relaying its calls");
    link.set_relay(Some((via, endpoint)));
    let direct_works = async {
        let mut failed_at = Instant::now();
        while failed_at.elapsed() < DIRECT_AGAIN_AFTER {
            sleep(PROBE_INTERVAL).await;
            if link.probe(link.endpoint.clone()).await.is_err() {
                failed_at = Instant::now();
            }
        }
    };
    let relay_fails = async {
        while link.via().is_some() && link.silent_for() <= 2 * SILENCE_MAX {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = direct_works => {}
        () = relay_fails => {}
    }
    if link.via().is_some() {
        link.set_relay(None);
    }
    tracing::info!(broker = %link.node, "calls to the broker are no longer relayed");
    link.node
}

/// The first relay that works, unless something answers at the broker's own address.
async fn find(link: &BrokerLink, relays: &[Arc<BrokerLink>]) -> Option<(NodeId, Endpoint)> {
    let agent = format!("{} {}", wire_version::user_agent(link.node), wire_version::RELAY);
    let mut probes = FuturesUnordered::new();
    for relay in relays {
        let endpoint = relay.endpoint.clone().user_agent(&agent).ok()?;
        probes.push(async move { link.probe(endpoint.clone()).await.map(|()| (relay.node, endpoint)) });
    }
    let began = Instant::now();
    let found = loop {
        if let Ok(found) = probes.next().await? {
            break found;
        }
    };
    let direct = timeout(began.elapsed() + DIRECT_GRACE, link.probe(link.endpoint.clone())).await;
    let is_answered = direct.is_ok_and(|probed| probed.err().is_none_or(|status| is_refusal(&status)));
    (!is_answered).then_some(found)
}
