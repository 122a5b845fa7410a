//! The owner's work: begins splits and moves, records their ends, and ends the change.
//!
//! Each round reads the map, decides, and writes at most once. Rounds share nothing but timers, so a new owner
//! just begins with another round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::changes::SplitStage;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::PartitionId;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::model::{ChangeHead, End, GroupSteps, Stalls, from_plan};
use super::schedule::{self, MOVES_MAX, Schedule, has_moves};
use super::splits::{self, Admission, Pair};
use super::{Changes, deferred};
use crate::balance::policy_in_effect;
use crate::clock::timestamp;
use crate::jobs::Journal;
use crate::maps::{NoMap, Seeds, StoredMap};
use crate::moves::{Direction, Mover, OBSTACLE_STALLS_AFTER};
use crate::runs::{NotStarted, RunSettings};
use crate::system_store::{Batch, Expect, SystemStoreError};

/// The longest time between two rounds. Usually the topology starts the next.
const ROUND_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The shortest is this, plus [`ROUND_INTERVAL_PER_GROUP`]: every write sends the whole map to every broker.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(5);
const ROUND_INTERVAL_PER_GROUP: Duration = Duration::from_micros(20);
/// How long the final rebalance waits for the brokers to have the final priorities.
const MAP_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long it waits for another run to end.
const REBALANCE_WAIT_MAX: Duration = Duration::from_secs(60);
const PAUSED: &str = "rebalancing is paused, so no move begins; run `evenkeel resume`";

/// Executes one change.
pub(super) struct Executor<'a> {
    changes: &'a Changes,
    head: ChangeHead,
    plan: Arc<[GroupSteps]>,
    journal: &'a Journal<ChangeHead>,
    mover: Mover,
    /// What is stored; `None` while that is unknown.
    stalls: Option<Stalls>,
    /// Since when some moves cannot begin.
    blocked_since: Option<Instant>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        changes: &'a Changes,
        head: ChangeHead,
        plan: Arc<[GroupSteps]>,
        journal: &'a Journal<ChangeHead>,
    ) -> Self {
        let mover = Mover::new(Arc::clone(&changes.cluster));
        Self { changes, head, plan, journal, mover, stalls: None, blocked_since: None }
    }

    /// Returns the head to store. Errors are retried: once the journal cannot write either, this is dropped.
    pub(super) async fn run(mut self) -> ChangeHead {
        let mut updates = self.changes.cluster.topology().clone();
        let mut end = loop {
            let began = Instant::now();
            self.journal.confirm_ownership().await;
            let topology = updates.borrow_and_update().clone();
            match self.round(&topology).await {
                Ok(Some(end)) => break end,
                Ok(None) => {}
                Err(NoMap::Store(error)) if error.is_conflict() => {}
                Err(error) => {
                    tracing::warn!(change = self.head.id, "the change has to wait: {error}");
                    sleep(ROUND_INTERVAL_MAX).await;
                }
            }
            tokio::select! {
                Ok(()) = updates.changed() => {}
                () = self.mover.wait() => {}
                () = sleep(ROUND_INTERVAL_MAX) => {}
            }
            sleep_until(began + ROUND_INTERVAL_MIN + ROUND_INTERVAL_PER_GROUP * topology.partitions_count)
                .await;
        };
        if end.completed {
            match self.rebalance().await {
                Ok(id) => end.rebalance_id = id,
                Err(because) => self.head.warnings.push(format!("leaders were not rebalanced: {because}")),
            }
        }
        ChangeHead { end: Some(End { at: timestamp(SystemTime::now()), ..end }), ..self.head }
    }

    /// Returns the change's end, once the map needs no more writes.
    async fn round(&mut self, topology: &Topology) -> Result<Option<End>, NoMap> {
        let is_cancelled = self.journal.cancelled.is_cancelled();
        let stored = self.changes.maps.current(Seeds::OfReachable).await?;
        // After the map, because a plan is stored with a map. That write's outcome may have been unknown.
        if self.head.is_deferred
            && let Some(head) = self.changes.changes.head(self.head.id).await?
        {
            (self.plan, self.head) = (self.changes.changes.plan(&head).await?, head);
            if self.head.is_splitting() {
                if !is_cancelled || stored.map.head.growth != splits::idle_growth(&stored.map, topology) {
                    return Ok(Box::pin(self.split(&stored, topology, is_cancelled)).await.map(|()| None)?);
                }
                // Parents sweep without a change, and upkeep records that.
                self.record_splits(&stored.map, topology, &[SplitStage::Done, SplitStage::Sweeping]);
            }
            if !is_cancelled || !self.head.is_deferred {
                return Ok(self.plan_deferred(&stored, topology).await.map(|()| None)?);
            }
        }
        if !has_moves(&stored.map) && (is_cancelled || self.are_all_done(&stored.map)) {
            return Ok(Some(self.conclude(&stored, is_cancelled).await?));
        }
        let direction = if is_cancelled { Direction::Back } else { Direction::Forward };
        let edits = self.mover.advance(&stored.map, topology, |_| direction);
        let mut next = stored.successor();
        edits.apply(&mut next);
        let mut schedule =
            if is_cancelled { Schedule::default() } else { schedule::schedule(&self.plan, &next, topology) };
        let is_paused = !schedule.targets.is_empty() && self.changes.store().ownership().await?.paused;
        if is_paused {
            schedule.targets.clear();
        }
        let begins = !schedule.targets.is_empty();
        for (id, target) in schedule.targets {
            next.groups[id.0 as usize].target = Some(target);
        }
        let stalls = self.find_stalls(&next, topology, schedule.blocked, is_paused);
        if begins || !edits.is_empty() {
            self.write(&stored, next, begins, Batch::default()).await?;
            edits.count();
        }
        self.store_stalls(stalls).await?;
        Ok(None)
    }

    /// A round of a doubling: records the splits that are done, and admits the next.
    async fn split(
        &mut self,
        stored: &StoredMap,
        topology: &Topology,
        is_cancelled: bool,
    ) -> Result<(), SystemStoreError> {
        let (map, mut next) = (&*stored.map, stored.successor());
        // Upkeep does not run during a change, and a recovery may alter a group's voters.
        let edits = self.mover.advance(map, topology, |_| Direction::Forward);
        edits.apply(&mut next);
        let (growth, Admission { children, blocked, advances }) = if is_cancelled {
            (splits::idle_growth(map, topology), Admission::default())
        } else {
            (splits::without_finished(map, topology), splits::admit(map, topology))
        };
        next.head.growth = growth;
        let is_paused = !children.is_empty() && self.changes.store().ownership().await?.paused;
        let begins = !children.is_empty() && !is_paused;
        if let Some(growth) = next.head.growth.as_mut().filter(|_| begins) {
            growth.admitted.extend(children);
        }
        let has_finished = self.record_splits(map, topology, &[SplitStage::Done]);
        if has_finished || next.head.growth != map.head.growth || !edits.is_empty() {
            let mut head = Batch::default();
            self.changes.changes.put(&mut head, &self.head, &[], Expect::Anything)?;
            self.write(stored, next, begins, head).await?;
            edits.count();
            self.blocked_since = None;
        }
        let Stalls { change, moves } = self.find_stalls(map, topology, blocked, is_paused);
        self.store_stalls(Stalls { change: change.filter(|_| !advances), moves }).await
    }

    /// Marks the splits at these stages as done, and returns whether there were any.
    fn record_splits(&mut self, map: &ClusterMap, topology: &Topology, stages: &[SplitStage]) -> bool {
        let mut has_finished = false;
        for split in self.head.splits.iter_mut().flat_map(|splits| &mut splits.pairs) {
            let pair = Pair::of(split.child, map, topology);
            if !split.done && stages.contains(&pair.stage()) {
                split.done = true;
                split.pause_us = pair.progress().and_then(|progress| progress.pause_us);
                has_finished = true;
            }
        }
        has_finished
    }

    async fn plan_deferred(
        &mut self,
        stored: &StoredMap,
        topology: &Topology,
    ) -> Result<(), SystemStoreError> {
        if !self.head.is_deferred {
            return Ok(());
        }
        let (planned, plan) = match deferred::plan(&stored.map, &self.head, topology) {
            Ok(plan) => from_plan(plan, &stored.map),
            Err(why) => return self.store_stalls(Stalls { change: Some(why), ..Stalls::default() }).await,
        };
        let (head, store) = (self.head.clone().with_plan(planned), &self.changes.changes);
        let (mut batch, mut next) = (store.while_active(head.id), stored.successor());
        batch.require_absent(&store.ledger.cancel_key(head.id));
        store.put(&mut batch, &head, &plan, Expect::Anything)?;
        schedule::begin(&head, &mut next);
        self.changes.maps.write(Some(stored), next, batch).await.map(drop)
    }

    fn are_all_done(&self, map: &ClusterMap) -> bool {
        !self.head.is_deferred && self.plan.iter().all(|group| group.swaps_done(map) == group.swaps.len())
    }

    /// A write that takes the change further fails once it has a cancel marker.
    async fn write(
        &self,
        stored: &StoredMap,
        next: ClusterMap,
        goes_on: bool,
        also: Batch,
    ) -> Result<(), SystemStoreError> {
        let cancel_key = self.changes.changes.ledger.cancel_key(self.head.id);
        let mut batch = self.changes.changes.while_active(self.head.id);
        batch.append(also);
        if goes_on {
            batch.require_absent(&cancel_key);
        }
        let written = self.changes.maps.write(Some(stored), next, batch).await;
        if matches!(&written, Err(SystemStoreError::Conflict { key, .. }) if *key == cancel_key) {
            self.journal.cancelled.cancel();
        }
        written.map(drop)
    }

    /// The last write of the map. A change that has nothing left to do is completed, even if it was cancelled.
    async fn conclude(&self, stored: &StoredMap, is_cancelled: bool) -> Result<End, SystemStoreError> {
        let map = &*stored.map;
        let mut next = map.clone();
        schedule::complete(&self.head, &self.plan, &mut next);
        let completed = self.are_all_done(map) && (!is_cancelled || next == *map);
        if !completed {
            next = map.clone();
            schedule::undo(&self.head, &mut next);
        }
        if next != *map {
            next.head.version += 1;
            self.write(stored, next, completed, Batch::default()).await?;
        }
        let swaps_done: Vec<usize> = self.plan.iter().map(|group| group.swaps_done(map)).collect();
        let (mut copies_done, mut bytes_done) = (0, 0);
        for (group, done) in self.plan.iter().zip(&swaps_done) {
            let copies = group.swaps[..*done].iter().filter(|swap| swap.add.is_some()).count();
            copies_done += copies;
            bytes_done += group.bytes * copies as u64;
        }
        let swaps_done = if completed { Vec::new() } else { swaps_done };
        Ok(End { at: String::new(), completed, swaps_done, copies_done, bytes_done, rebalance_id: None })
    }

    /// The change is stalled if something is in the way and no move advances.
    fn find_stalls(
        &mut self,
        map: &ClusterMap,
        topology: &Topology,
        blocked: BTreeMap<PartitionId, String>,
        is_paused: bool,
    ) -> Stalls {
        let mut moves = BTreeMap::new();
        let mut advances = false;
        for (id, _) in map.groups().filter(|(_, entry)| entry.target.is_some()) {
            match self.mover.stall(id, topology) {
                Some(why) => drop(moves.insert(id, why)),
                None => advances = true,
            }
        }
        let in_flight = moves.values().next().cloned();
        self.blocked_since = (!blocked.is_empty()).then(|| self.blocked_since.unwrap_or_else(Instant::now));
        if self.blocked_since.is_some_and(|since| since.elapsed() >= OBSTACLE_STALLS_AFTER) {
            moves.extend(blocked.into_iter().take(MOVES_MAX.saturating_sub(moves.len())));
        }
        let why =
            in_flight.or(is_paused.then(|| PAUSED.to_owned())).or_else(|| moves.values().next().cloned());
        Stalls { change: why.filter(|_| !advances), moves }
    }

    async fn store_stalls(&mut self, stalls: Stalls) -> Result<(), SystemStoreError> {
        if self.stalls.as_ref() == Some(&stalls) {
            return Ok(());
        }
        let before = self.stalls.take().and_then(|before| before.change);
        if let Some(why) = stalls.change.as_ref().filter(|_| before.is_none()) {
            tracing::warn!(change = self.head.id, "the change is stalled: {why}");
        }
        self.changes.changes.put_stalls(self.head.id, &stalls).await?;
        self.stalls = Some(stalls);
        Ok(())
    }

    /// Runs an ordinary rebalance to its end, and returns its id unless the leaders were balanced.
    async fn rebalance(&mut self) -> Result<Option<u64>, NotStarted> {
        self.store_stalls(Stalls::default())
            .await
            .unwrap_or_else(|error| tracing::debug!("a stall may be stale: {error}"));
        self.wait_for_brokers().await;
        let rebalancer = &self.changes.rebalancer;
        let deadline = Instant::now() + REBALANCE_WAIT_MAX;
        loop {
            let policy = policy_in_effect(&self.changes.cluster.view());
            let settings = RunSettings { policy, ..rebalancer.defaults() };
            let started = match rebalancer.check_may_start().await {
                Ok(_) => rebalancer.start(&settings.into()).await,
                Err(because) => Err(because),
            };
            match started {
                Ok(accepted) => {
                    if let Some(id) = accepted.run() {
                        // The run goes on, whether or not its end can be read.
                        let _ = rebalancer.wait_for_end(id).await;
                    }
                    return Ok(accepted.run());
                }
                Err(NotStarted::Active { .. } | NotStarted::Store(_))
                    if Instant::now() < deadline && !self.journal.cancelled.is_cancelled() =>
                {
                    sleep(ROUND_INTERVAL_MAX).await;
                }
                Err(because) => return Err(because),
            }
        }
    }

    async fn wait_for_brokers(&self) {
        let Ok(stored) = self.changes.maps.current(Seeds::OfReachable).await else { return };
        let version = stored.map.head.version;
        let have_it = |view: &SharedTopology| {
            view.map.as_ref().is_some_and(|map| map.head.version >= version)
                && view.brokers.iter().all(|broker| !broker.reachable || broker.map_version >= version)
        };
        let mut topology = self.changes.cluster.topology().clone();
        // A broker that is behind only campaigns by its old priorities.
        let _ = timeout(MAP_WAIT_MAX, topology.wait_for(have_it)).await;
    }
}
