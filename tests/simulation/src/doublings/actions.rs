//! Carries out the schedule while a split stands at a breakpoint.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use evenkeel_raft_storage::testing::faulty_disk::Crash;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{sleep, timeout};

use super::mirror::PAGE_SIZE_MAX;
use super::model::Model;
use super::operator::Operator;
use super::schedule::{Action, Kind, Schedule, Summary};
use super::user::User;
use crate::direct_calls::transfer_to;
use crate::machine::name;
use crate::nemesis::GATEWAY;
use crate::rng::SeededRng;
use crate::split_tap::{Breakpoint, Entry, Moment, SplitTap};

pub const DISTANT_GATEWAY: &str = "distant-gateway";
/// How long a split waits for users. Their requests may in turn be waiting for the split.
const REQUESTS_WAIT: Duration = Duration::from_millis(500);
/// The same for a request that a sealed parent must refuse.
const REFUSAL_WAIT: Duration = Duration::from_millis(80);
/// By then a parent would have expired a record with a short TTL, and has taken a snapshot.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(3_300);
const RESTART: Duration = Duration::from_millis(100);
/// Of the imports, only the last so many arrive again.
const REDELIVERED_IMPORTS_MAX: usize = 40;
const TRANSFER_TRIES_MAX: usize = 3;

/// For the loop that steps the simulation: only that can crash a host.
pub struct Outage {
    pub node: usize,
    pub crash: Crash,
    pub length: Duration,
}

pub struct Actor {
    pub user: User,
    pub operator: Operator,
    /// By child.
    pub models: BTreeMap<u32, Rc<Mutex<Model>>>,
    /// By broker.
    pub taps: Vec<Arc<SplitTap>>,
    pub outages: mpsc::Sender<Outage>,
}

/// Where an action happens.
struct Target {
    breakpoint: Breakpoint,
    summary: Summary,
    /// The entries to redeliver, in that order.
    earlier: Vec<Entry>,
    rng: SeededRng,
}

impl Actor {
    /// Each breakpoint has a task of its own, so a new leader does not wait for the actions at the old one.
    pub async fn run(
        self: Rc<Self>,
        mut breakpoints: mpsc::Receiver<Breakpoint>,
        mut schedule: Schedule,
    ) -> Result<()> {
        let (mut proposed, mut seeds) = (Vec::new(), self.user.rng("actions"));
        while let Some(breakpoint) = breakpoints.recv().await {
            let summary = Summary::of(&breakpoint.entry).context("a split proposes no step")?;
            let (node, moment) = (breakpoint.node, breakpoint.moment);
            let actions = schedule.next(moment, summary);
            let Summary { kind, parent, child, attempt } = summary;
            if kind != Kind::Import || !actions.is_empty() {
                self.user.shared.lock().note(&format!(
                    "broker {node}, {parent} to {child}, attempt {attempt}: {moment:?} {kind:?}: {actions:?}"
                ));
            }
            let earlier = if actions.contains(&Action::Redeliver) {
                newest_first(&proposed, [parent, child])
            } else {
                Vec::new()
            };
            if moment == Moment::Before {
                proposed.push((kind, breakpoint.entry.clone()));
            }
            let mut target =
                Target { breakpoint, summary, earlier, rng: SeededRng::new(seeds.number(), "action") };
            let actor = self.clone();
            self.user.spawn(async move {
                for action in actions {
                    Box::pin(actor.act(action, &mut target)).await;
                }
                Ok(())
            });
        }
        Ok(())
    }

    async fn act(&self, action: Action, target: &mut Target) {
        let Summary { parent, child, .. } = target.summary;
        let (user, model) = (self.user.clone(), self.models[&child].clone());
        let (driver, brokers, rng) = (target.breakpoint.node, self.taps.len(), &mut target.rng);
        let other = (driver + 1 + rng.index(brokers - 1)) % brokers;
        let length = rng.millis(50, 1_500);
        match action {
            Action::ChangeRecords => {
                self.begin(REQUESTS_WAIT, async move { model.lock().await.change().await }).await
            }
            Action::CheckRecords => {
                self.begin(REQUESTS_WAIT, async move { model.lock().await.check().await }).await
            }
            Action::RaiseFence => {
                self.begin(REFUSAL_WAIT, async move { model.lock().await.raise_fence().await }).await
            }
            Action::List => {
                self.begin(REFUSAL_WAIT, async move { user.list(PAGE_SIZE_MAX).await.map(drop) }).await
            }
            Action::Delay => sleep(rng.millis(30, 400)).await,
            Action::Redeliver => self.redeliver(&target.earlier).await,
            Action::Cancel => self.operator.cancel().await,
            Action::TransferParent => self.transfer(parent, rng).await,
            Action::TransferChild => self.transfer(child, rng).await,
            Action::CrashDriver => self.crash_soon(vec![driver], length, rng),
            Action::CrashOther => self.crash_soon(vec![other], length, rng),
            Action::PowerLoss => self.crash_soon((0..brokers).collect(), length, rng),
            Action::Snapshot => self.outdate(other).await,
            Action::Isolate => self.isolate(if rng.percent(60) { driver } else { other }, length * 2),
            Action::StallLink => self.stall(name(driver), other, length),
            Action::StallGateway => {
                let gateway = [GATEWAY, DISTANT_GATEWAY][rng.index(2)];
                // It may still hear one of the pair's leaders.
                for node in (0..brokers).filter(|_| rng.percent(70)) {
                    self.stall(gateway.to_owned(), node, length);
                }
            }
        }
    }

    /// The requests go on after the wait.
    fn begin(
        &self,
        wait: Duration,
        requests: impl Future<Output = Result<()>> + 'static,
    ) -> impl Future<Output = ()> {
        let task = self.user.spawn(requests);
        async move { drop(timeout(wait, task).await) }
    }

    async fn redeliver(&self, entries: &[Entry]) {
        for entry in entries {
            let Some(leader) = self.user.leader(entry.to.0) else { continue };
            if !self.taps[leader].deliver(entry.clone()).await {
                return;
            }
            self.user.shared.lock().count("entries redelivered");
        }
    }

    /// Moves a leadership to another broker, if it can.
    pub async fn transfer(&self, partition: u32, rng: &mut SeededRng) {
        let Some(leader) = self.user.leader(partition) else { return };
        for _ in 0..TRANSFER_TRIES_MAX {
            let target = (leader + 1 + rng.index(self.taps.len() - 1)) % self.taps.len();
            Box::pin(transfer_to(&self.user.shared, rng, partition, target)).await;
            if self.user.leader(partition) != Some(leader) {
                return;
            }
        }
    }

    /// The split goes on until then, so an entry may be on its way, or on some disks only.
    fn crash_soon(&self, nodes: Vec<usize>, length: Duration, rng: &mut SeededRng) {
        let (outages, delay, seed) = (self.outages.clone(), rng.millis(0, 8), rng.number());
        let crash =
            [Crash::ProcessOnly, Crash::LosesUnsynced, Crash::Tears { seed }, Crash::Scatters { seed }]
                [rng.index(4)];
        self.user.spawn(async move {
            sleep(delay).await;
            for node in nodes {
                outages.send(Outage { node, crash, length }).await?;
            }
            Ok(())
        });
    }

    /// Logs as short as these are purged only at a start. So the others restart just before the broker returns.
    async fn outdate(&self, follower: usize) {
        let restart = |node, length| self.outages.send(Outage { node, crash: Crash::ProcessOnly, length });
        // The receiver outlives all hosts' steps.
        let _ = restart(follower, SNAPSHOT_WAIT + 3 * RESTART).await;
        sleep(SNAPSHOT_WAIT).await;
        for node in (0..self.taps.len()).filter(|node| *node != follower) {
            let _ = restart(node, RESTART).await;
        }
    }

    fn isolate(&self, node: usize, length: Duration) {
        self.user.shared.lock().event("isolations", &format!("broker {node} hears no broker for {length:?}"));
        for peer in (0..self.taps.len()).filter(|peer| *peer != node) {
            turmoil::partition(name(node), name(peer));
            self.later(length, move || turmoil::repair(name(node), name(peer)));
        }
    }

    /// All that the two send each other meanwhile arrives at the end.
    pub fn stall(&self, host: String, node: usize, length: Duration) {
        self.user
            .shared
            .lock()
            .event("stalled links", &format!("{host} and broker {node} wait {length:?} for each other"));
        turmoil::hold(host.as_str(), name(node));
        self.later(length, move || turmoil::release(host, name(node)));
    }

    fn later(&self, delay: Duration, undo: impl FnOnce() + 'static) {
        self.user.spawn(async move {
            sleep(delay).await;
            undo();
            Ok(())
        });
    }
}

/// What was proposed to these partitions, also in their earlier splits.
fn newest_first(proposed: &[(Kind, Entry)], pair: [u32; 2]) -> Vec<Entry> {
    let (mut entries, mut imports) = (Vec::new(), 0);
    for (kind, entry) in proposed.iter().rev().filter(|(_, entry)| pair.contains(&entry.to.0)) {
        imports += usize::from(*kind == Kind::Import);
        if *kind != Kind::Import || imports <= REDELIVERED_IMPORTS_MAX {
            entries.push(entry.clone());
        }
    }
    entries
}
