//! Exchanges revoked tokens with every broker, and reports which tokens and CAs this gateway accepts.
//!
//! A revocation that one process has read reaches all others within two rounds. Brokers store it, so a gateway
//! that starts with an old file learns it from any of them, before it serves.

use std::time::Duration;

use evenkeel_cluster::topology::{BrokerView, SharedTopology, Topology};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{CompareCredentialsRequest, CredentialsSummary};
use evenkeel_transport::Security;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::links::broker_links::BrokerLinks;
use crate::rights::Authentication;
use crate::topology::discovery;

const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a gateway that starts waits to hear from all brokers.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Exchange {
    pub(crate) security: Security,
    pub(crate) authentication: Authentication,
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) links: BrokerLinks,
    /// Empty for an embedded gateway.
    pub(crate) address: String,
}

impl Exchange {
    /// Starts nothing yet. Returns the task, which runs until the gateway stops, and cancels `may_serve` once
    /// clients may be admitted.
    pub(crate) fn task(self, may_serve: CancellationToken) -> impl Future<Output = ()> + use<> {
        if self.security.has_tokens() {
            self.authentication.set_awaits_revocations(true);
        } else {
            may_serve.cancel();
        }
        self.run(may_serve)
    }

    async fn run(mut self, may_serve: CancellationToken) {
        if !self.security.has_tokens() && !self.security.has_tls() {
            return;
        }
        let _ = timeout(FIRST_CONTACT_TIMEOUT, self.topology.wait_for(|view| has_tried_all(view))).await;
        loop {
            let brokers = reachable(&self.topology.borrow());
            if join_all(brokers.iter().map(|broker| self.is_in_step_with(*broker))).await.contains(&true) {
                self.authentication.set_awaits_revocations(false);
            }
            may_serve.cancel();
            let changed = self.topology.wait_for(|view| reachable(view) != brokers);
            if matches!(timeout(INTERVAL, changed).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Returns whether this gateway now knows all that the broker does.
    async fn is_in_step_with(&self, node: NodeId) -> bool {
        matches!(timeout(CALL_TIMEOUT, self.compare(node)).await, Ok(Ok(())))
    }

    async fn compare(&self, node: NodeId) -> Result<(), Status> {
        let link = self.links.get(node).ok_or_else(|| Status::unavailable("it is no longer listed"))?;
        let (mut client, history) = (link.credentials_client(), self.security.token_history());
        let request = |revoked| CompareCredentialsRequest {
            summary: Some(CredentialsSummary { gateway: self.address.clone(), ..self.security.summary() }),
            revoked,
        };
        let theirs = client.compare(request(Vec::new())).await?.into_inner();
        history.merge(&theirs.revoked);
        if history.digest() != theirs.revoked_digest {
            client.compare(request(history.revoked())).await?;
        }
        Ok(())
    }
}

/// How findings name a separate gateway. It listens on an address that may be unspecified, and may share its
/// certificate with others.
pub(crate) fn own_address(port: u16) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}:{port}", host.trim())
}

fn reachable(topology: &Topology) -> Vec<NodeId> {
    let brokers = topology.brokers.iter().chain(&topology.standby).filter(|broker| broker.reachable);
    brokers.map(|broker| broker.node).collect()
}

/// Whether some broker has responded, and every other has too or has failed to. The first may have an empty disk.
fn has_tried_all(topology: &Topology) -> bool {
    let was_tried = |broker: &BrokerView| broker.reachable || !broker.route.error.is_empty();
    topology.is_reachable() && discovery::is_complete(topology) && topology.brokers.iter().all(was_tried)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_gateway_waits_for_every_broker_that_may_still_respond() {
        let unreachable = BrokerView { reachable: false, ..BrokerView::reachable(1) };
        let mut view =
            Topology { brokers: vec![BrokerView::reachable(0), unreachable], ..Topology::default() };
        assert!(!has_tried_all(&view));
        view.brokers[1].route.error = "connection refused".to_owned();
        assert!(has_tried_all(&view));
        view.brokers[0].map_version = 2;
        assert!(!has_tried_all(&view), "the map may name more");
        view.brokers.remove(0);
        assert!(!has_tried_all(&view), "none has responded");
    }
}
