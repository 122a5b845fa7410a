//! Makes an election end as the priorities say: its winner transfers to a replica that should have won.
//!
//! Priorities only give a head start, which a replica loses if it is a moment late or lacks the last entry. Waiting for
//! it would delay writes. So the winner serves, and within [`WINDOW`] passes the leadership on to the highest priority
//! that has caught up.
//!
//! The targets are fixed when the election is won, and can only drop out. A broker that has failed is none, so it gets
//! its leaders back only through a rebalance. A leadership that a transfer has brought is never passed on, and a
//! request for a transfer ends the window. So this undoes nobody's decision, and moves a partition at most once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_cluster::{FREEZE_MS_MAX, freeze_left};
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::step_down::{Purpose, Transfers};
use crate::clock;
use crate::election::elector::Elector;
use crate::replica::Replica;
use crate::replication::peer::Peer;

/// How long the winner waits for a higher priority to start and catch up.
const WINDOW: Duration = Duration::from_secs(5);
/// Transfers begin once this broker has won no election for so long. The other elections of a failover, and the writes
/// that have waited for them, go first.
const QUIET: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A transfer limits the writes in flight while its target catches up.
const CATCH_UP_MS: u64 = 1_000;
const CONCURRENCY: usize = 4;

/// What a leader knows about another voter.
#[derive(Clone, Copy, Debug)]
struct Facts {
    /// It should lead rather than this replica.
    precedes: bool,
    /// How often its broker had connected when the election was won, and how often it has by now.
    connections: (u64, u64),
    is_connected: bool,
    /// Whether its broker is neither deprioritized nor ineligible; `None` until it has reported on this connection.
    is_willing: Option<bool>,
    has_caught_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// It is starting or catching up.
    Pending,
    /// For good.
    Out,
}

impl Facts {
    fn readiness(self) -> Readiness {
        // A broker that has never connected has not failed, as far as this one knows. They may be starting together.
        let (allowed, now) = (self.connections.0.max(1), self.connections.1);
        let has_failed = now > allowed || now == allowed && !self.is_connected;
        match self.is_willing {
            _ if has_failed || !self.precedes => Readiness::Out,
            Some(false) => Readiness::Out,
            Some(true) if self.has_caught_up => Readiness::Ready,
            Some(true) | None => Readiness::Pending,
        }
    }
}

/// The index of the target to try now, among those in order of priority. A lower one would not pass the leadership on,
/// so it gets its turn only at the end.
fn choose(targets: &[Readiness], is_last_try: bool) -> Option<usize> {
    let ready = targets.iter().position(|target| *target == Readiness::Ready)?;
    (is_last_try || !targets[..ready].contains(&Readiness::Pending)).then_some(ready)
}

struct Target {
    peer: Arc<Peer>,
    /// When the election was won.
    connections: u64,
}

/// Serves all replicas of a broker.
pub struct PriorityTransfers {
    transfers: Transfers,
    elector: Elector,
    permits: Semaphore,
    last_win: Mutex<Instant>,
}

impl PriorityTransfers {
    pub fn new(transfers: Transfers, elector: Elector) -> Arc<Self> {
        let (permits, last_win) = (Semaphore::new(CONCURRENCY), Mutex::new(clock::now()));
        Arc::new(Self { transfers, elector, permits, last_win })
    }

    /// Runs until the replica stops.
    pub async fn follow(self: Arc<Self>, replica: Arc<Replica>) {
        let mut changes = replica.role_changes();
        let mut led = None;
        loop {
            if let Some(epoch) = replica.leads().filter(|epoch| Some(*epoch) != led) {
                let previous = replica.last_heard_leader();
                // As after a transfer that has failed.
                let succeeds_itself = led.replace(epoch) > previous;
                if !succeeds_itself && !replica.was_directed_since(previous.map_or(0, |epoch| epoch.term)) {
                    // Boxed, because every replica has this task and few ever get here.
                    Box::pin(self.after_win(&replica, epoch, previous.map(|epoch| epoch.node))).await;
                }
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// `lost` is the leader whose loss has caused the election.
    async fn after_win(&self, replica: &Replica, epoch: Epoch, lost: Option<NodeId>) {
        let won_at = clock::now();
        *self.last_win.lock() = won_at;
        let others = replica.others().filter(|node| Some(*node) != lost);
        let peers = others.filter_map(|node| self.transfers.peers().get(node));
        let mut targets: Vec<_> =
            peers.map(|peer| Target { connections: peer.connections(), peer }).collect();
        // All attempts share one pause budget, as those of a run do.
        let mut paused = Duration::ZERO;
        loop {
            targets.retain(|target| self.readiness(replica, target) != Readiness::Out);
            let freeze = freeze_left(Duration::from_millis(FREEZE_MS_MAX), paused);
            let Some(freeze) = freeze.filter(|_| !targets.is_empty()) else { return };
            sleep(POLL_INTERVAL).await;
            let last_win = *self.last_win.lock();
            let is_last_try = clock::now() - won_at >= WINDOW;
            if !is_last_try && clock::now() - last_win < QUIET && self.is_in_charge(replica, epoch) {
                continue;
            }
            let _permit = self.permits.acquire().await;
            if !self.is_in_charge(replica, epoch) {
                return;
            }
            let readiness: Vec<_> = targets.iter().map(|target| self.readiness(replica, target)).collect();
            if let Some(at) = choose(&readiness, is_last_try) {
                paused += self.try_target(replica, epoch, &targets[at].peer, freeze).await;
            }
            if is_last_try || !self.is_in_charge(replica, epoch) {
                return;
            }
        }
    }

    /// Whether the replica still leads in `epoch`, and nobody else has chosen its successor.
    fn is_in_charge(&self, replica: &Replica, epoch: Epoch) -> bool {
        replica.leads() == Some(epoch)
            && !replica.was_directed_since(epoch.term)
            && !self.transfers.is_stopping()
    }

    fn readiness(&self, replica: &Replica, Target { peer, connections }: &Target) -> Readiness {
        let set = replica.replica_set();
        let member = set.members().iter().find(|member| member.node == peer.node && set.keeps(peer.node));
        let (connections, is_connected) = ((*connections, peer.connections()), peer.is_connected());
        let has_reported = is_connected && !peer.lease().is_zero();
        let precedes = member
            .is_some_and(|member| member.priority > replica.priority() || self.elector.is_deprioritized());
        Facts {
            precedes,
            connections,
            is_connected,
            is_willing: has_reported.then(|| !peer.is_deprioritized() && !peer.is_ineligible()),
            has_caught_up: precedes && self.transfers.has_caught_up(replica, peer.node),
        }
        .readiness()
    }

    /// Returns how much of the pause budget it has used.
    async fn try_target(&self, replica: &Replica, epoch: Epoch, peer: &Peer, freeze: Duration) -> Duration {
        // A drain may be newer than the last node heartbeat, or may not have reached a broker that has just started. And unlike
        // a transfer's probe, this one limits no writes.
        let mut client = peer.client();
        let probe = client.probe(pb::ProbeRequest { group: replica.partition().0, groups: Vec::new() });
        let response = timeout(self.transfers.limits().probe + 3 * peer.distance(), probe).await;
        let response = response.ok().and_then(Result::ok).map(tonic::Response::into_inner);
        let is_willing = response
            .is_some_and(|response| response.ready && !response.deprioritized && !response.drain_unconfirmed);
        if !is_willing || !self.is_in_charge(replica, epoch) {
            return Duration::ZERO;
        }
        tracing::info!(partition = %replica.partition(), to = %peer.node, "won ahead of a higher priority: transferring");
        let transfers = self.transfers.within(&pb::StepDownRequest {
            catch_up_ms: Some(CATCH_UP_MS),
            freeze_ms_max: u64::try_from(freeze.as_millis()).ok(),
            ..Default::default()
        });
        let response = transfers.step_down(replica, epoch.term, Purpose::Plan(vec![peer.node])).await;
        if response.idle {
            Duration::ZERO
        } else {
            Duration::from_micros(response.frozen_us) / response.freeze_scale.max(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Readiness::{Out, Pending, Ready};
    use super::*;

    #[test]
    fn only_a_willing_broker_that_has_not_failed_is_a_target() {
        let ready = Facts {
            precedes: true,
            connections: (3, 3),
            is_connected: true,
            is_willing: Some(true),
            has_caught_up: true,
        };
        let down = Facts { is_connected: false, is_willing: None, has_caught_up: false, ..ready };
        let table = [
            (ready, Ready, "it was a moment late"),
            (Facts { has_caught_up: false, ..ready }, Pending, "it lags"),
            (Facts { connections: (0, 0), ..down }, Pending, "it has yet to start"),
            (Facts { connections: (0, 1), is_willing: None, ..ready }, Pending, "it may be drained"),
            (Facts { connections: (0, 1), ..ready }, Ready, "it has started"),
            (Facts { connections: (0, 1), ..down }, Out, "it has started and failed"),
            (down, Out, "it has failed"),
            (Facts { connections: (3, 4), ..ready }, Out, "it has failed and returned"),
            (Facts { is_willing: Some(false), ..ready }, Out, "it is drained"),
            (Facts { precedes: false, ..ready }, Out, "its priority is no higher"),
        ];
        for (facts, expected, why) in table {
            assert_eq!(facts.readiness(), expected, "{why}");
        }
    }

    #[test]
    fn the_highest_priority_is_awaited_until_the_last_try() {
        let table = [
            ([Ready, Ready], [Some(0), Some(0)]),
            ([Out, Ready], [Some(1), Some(1)]),
            ([Pending, Ready], [None, Some(1)]),
            ([Pending, Out], [None, None]),
        ];
        for (targets, expected) in table {
            assert_eq!(
                [false, true].map(|is_last_try| choose(&targets, is_last_try)),
                expected,
                "{targets:?}"
            );
        }
    }
}
