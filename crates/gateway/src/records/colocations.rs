//! Declares rules of co-location, and keeps every gateway and partition up to date with them.
//!
//! The system group decides by compare-and-set, and each version then goes into every partition's log:
//!
//! 1. One version seals the prefix: no partition reads or writes its keys.
//! 2. Once all have it, a list shows whether a record has the prefix.
//! 3. The next version activates the rule or drops it. Partitions refuse keys that belong elsewhere.
//!
//! Every step may be repeated, so any gateway finishes what another has begun.
//!
//! No declaration begins during a doubling. One that overlaps it all the same is safe: each step names the keys that it
//! expects of a partition, and a parent hands its rules over with its keys.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_cluster::map::Refounding;
use evenkeel_controller::pools::Refused;
use evenkeel_controller::system_store::{COLOCATIONS_KEY as KEY, SystemStore, SystemStoreError};
use evenkeel_protocol::internal::v1::{BrokerListRequest, Command, Routing};
use evenkeel_protocol::v2::{Colocation, Keyspace};
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP, has_bug};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::lists::parts::read_part;
use super::router::{KnownRules, Router};
use super::{exemptions, routing_source};
use crate::refusals::Refusal;

const RULES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 256;
const SEGMENTS_MAX: u32 = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long one partition may take.
const TIMEOUT: Duration = Duration::from_secs(5);
const IN_FLIGHT_MAX: usize = 16;

/// Stored, so the field names are fixed.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Stored {
    routing: Routing,
    /// Some partition may lack this version.
    pending: bool,
}

/// Whom a [`Survey`] asks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    AllLeaders,
    /// The partitions that have a leader now.
    AvailableLeaders,
    /// Any replica of each partition.
    AnyReplicas,
}

/// What the partitions hold.
#[derive(Default)]
struct Survey {
    newest: Routing,
    oldest_version: Option<u64>,
    last_token: u64,
    /// A key with the prefix that was asked for.
    key: Option<Bytes>,
}

#[derive(Clone)]
pub(crate) struct Colocations {
    pub(crate) router: Arc<Router>,
    pub(crate) store: SystemStore,
}

impl Colocations {
    /// Returns all rules once this one is active.
    pub(crate) async fn declare(&self, rule: Colocation) -> Result<Vec<Colocation>, Refusal> {
        check(&rule, &[])?;
        let partitions_count = self.wait_for_owners().await?.first_count();
        // Each round loses only to another declaration, or to a record that came and went.
        for _ in 0..RULES_MAX {
            // A prefix that is in use must not be sealed even for a moment.
            let survey = self.survey(&rule.prefix, Asked::AllLeaders).await?;
            self.repair(&survey).await?;
            let routing = self.settle().await?;
            if routing.rules.contains(&rule) {
                // Until its next poll, another gateway would refuse batches that rely on the rule.
                sleep(POLL_INTERVAL * 3 / 2).await;
                return Ok(routing.rules);
            }
            check(&rule, &routing.rules)?;
            self.check_no_doubling()?;
            if let Some(key) = survey.key {
                let problem = format!(
                    "the record \"{}\" has the prefix, and no key changes its partition; declare a new prefix, or delete its records",
                    key.escape_ascii()
                );
                return Err(Refusal::Conflict { reason: "PREFIX_NOT_EMPTY", problem });
            }
            self.advance(Routing { sealed: Some(rule.clone()), partitions_count, ..routing }).await?;
        }
        Err(Refused::Busy.into())
    }

    /// As the partitions hold it, so a backup needs no system group. Every partition has the rules, so those without a
    /// leader are left out: the others can be saved while some are lost.
    pub(crate) async fn describe(&self) -> Result<Keyspace, Refusal> {
        let survey = self.survey("", Asked::AvailableLeaders).await?;
        Ok(Keyspace { colocations: survey.newest.rules, last_token: survey.last_token })
    }

    /// Follows the system group. After a group has lost its data, it gives the rules back to it.
    pub(crate) async fn run(self) {
        let (mut topology, mut restored, mut repaired) = (self.router.topology.clone(), 0, 0);
        while topology.wait_for(|view| view.cluster_uuid.is_some()).await.is_ok() {
            let losses = self.losses();
            let is_unknown = matches!(self.router.rules(), KnownRules::Unknown);
            if (is_unknown || losses != restored) && Box::pin(self.restore()).await.is_ok() {
                restored = losses;
            }
            let (has_system_leader, are_all_led) = {
                let view = topology.borrow();
                let owners = view.owners();
                (
                    view.has_system_leader(),
                    view.partitions.iter().all(|of| of.leader.is_some() || owners.is_waiting(of.id)),
                )
            };
            if losses != repaired
                && has_system_leader
                && are_all_led
                && let Ok(survey) = self.survey("", Asked::AnyReplicas).await
                && self.repair(&survey).await.is_ok()
            {
                repaired = losses;
            }
            if has_system_leader && let Err(error) = self.settle().await {
                tracing::debug!("the rules of co-location may be stale: {error}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Learns the rules, and gives them to the partitions that have begun again. Other groups may still be lost.
    async fn restore(&self) -> Result<(), Refusal> {
        let routing = self.newest_rules().await?;
        let partitions_count = self.wait_for_owners().await?.count();
        let refounded = (1..=partitions_count).filter(|id| self.is_refounded(PartitionId(*id)) == Some(true));
        self.send_to(refounded.collect(), Command { routing: Some(Box::new(routing)), ..Command::default() })
            .await
    }

    /// The rules of a group that has kept them, unless this gateway knows newer ones.
    pub(super) async fn newest_rules(&self) -> Result<Routing, Refusal> {
        self.router.learn(self.surviving_rules().await?);
        let partitions_count = self.wait_for_owners().await?.first_count();
        match self.router.rules() {
            KnownRules::Declared(routing) => Ok(Routing::clone(&routing)),
            KnownRules::NoneDeclared => Ok(Routing { partitions_count, ..Routing::default() }),
            KnownRules::Unknown => Err(Refusal::RoutingUnknown),
        }
    }

    /// The rules, once every group has them. Refused during a doubling.
    pub(super) async fn agreed_rules(&self) -> Result<Routing, Refusal> {
        self.wait_for_owners().await?;
        self.check_no_doubling()?;
        self.repair(&self.survey("", Asked::AllLeaders).await?).await?;
        self.settle().await
    }

    /// Sends a command to a partition that would refuse its keys, with [`exemptions`] for them. Fails with
    /// [`Refusal::Misrouted`] if a later version of the rules came first.
    ///
    /// The version that ends the exemptions is stored first, as pending. So any gateway ends them if this one dies,
    /// and a command that arrives later than that version grants none.
    pub(super) async fn send_exempt(&self, partition: PartitionId, command: Command) -> Result<(), Refusal> {
        let routing = self.settle().await?;
        let owners = self.router.owners();
        let command = Command { doublings: Some(owners.doublings(partition)), ..command };
        let keys = command.operations.iter().filter_map(|operation| Some(&operation.key()?[..]));
        let Some(exempting) = exemptions::grant(&routing, &owners, partition, keys) else {
            return self.send_to(vec![partition.0], command).await;
        };
        let next = exemptions::revoke(exempting.clone());
        let reserved = self.store.change(KEY, |stored: Option<&Stored>| {
            stored
                .map_or(routing.version == 0, |stored| stored.routing == routing)
                .then(|| Stored { routing: next.clone(), pending: true })
        });
        if reserved.await.map_err(unavailable)?.is_none_or(|stored| stored.routing != next) {
            return Err(Refusal::Misrouted);
        }
        let sent =
            self.send_to(vec![partition.0], Command { routing: Some(Box::new(exempting)), ..command }).await;
        self.send_to(vec![partition.0], Command { routing: Some(Box::new(next)), ..Command::default() })
            .await?;
        self.settle().await?;
        sent
    }

    /// The rules of any group that has kept them. There are none once all groups have lost them.
    async fn surviving_rules(&self) -> Result<Routing, Refusal> {
        let of_partitions = routing_source::read(&self.router, Instant::now() + TIMEOUT).await;
        if let Ok(Some(routing)) = of_partitions {
            return Ok(routing);
        }
        if !self.router.topology.borrow().has_system_leader() {
            return Err(Refusal::RoutingUnknown);
        }
        match self.store.get::<Stored>(KEY).await.map_err(unavailable)? {
            Some(stored) => Ok(stored.value.routing),
            None if self.is_refounded(SYSTEM_GROUP) == Some(false) => Ok(Routing::default()),
            None => of_partitions.map(Option::unwrap_or_default),
        }
    }

    /// Whether a group has begun again after a loss. `None` while this gateway has no map.
    pub(super) fn is_refounded(&self, group: PartitionId) -> Option<bool> {
        let view = self.router.topology.borrow();
        Some(view.map.as_ref()?.group(group)?.refounding.as_ref().is_some_and(Refounding::is_loss))
    }

    /// Changes whenever a group begins again, or continues from a survivor.
    fn losses(&self) -> u64 {
        let view = self.router.topology.borrow();
        let groups = (0..=view.partitions_count).filter_map(|id| view.map.as_ref()?.group(PartitionId(id)));
        let losses = groups.filter_map(|group| group.refounding.as_ref()).filter(|last| last.is_loss());
        let recoveries = view.partitions.iter().chain(&view.system).map(|group| group.recovery_id);
        losses.map(Refounding::first_index).chain(recoveries).fold(0, u64::wrapping_add)
    }

    fn check_no_doubling(&self) -> Result<(), Refusal> {
        let view = self.router.topology.borrow();
        let growth = view.map.as_ref().and_then(|map| map.head.growth.as_ref());
        if growth.is_none_or(|growth| growth.unfinished.is_empty()) {
            return Ok(());
        }
        let problem = format!(
            "the partitions are being doubled, and nothing was changed; repeat this once that has finished, and \
             continue a cancelled doubling with `evenkeel cluster set-partitions {}`",
            view.partitions_count
        );
        Err(Refusal::Conflict { reason: "SPLIT_UNFINISHED", problem })
    }

    /// Waits until a new cluster has started, and returns the owners. Rules carry the initial partition count, which only
    /// partitions that have never split use.
    pub(crate) async fn wait_for_owners(&self) -> Result<Owners, Refusal> {
        self.router.require_uuid(Instant::now() + TIMEOUT).await?;
        Ok(self.router.owners())
    }

    /// Writes a command that is safe to repeat to every partition.
    pub(crate) async fn broadcast(&self, command: Command) -> Result<(), Refusal> {
        self.wait_for_owners().await?;
        self.router.send_to_all(&command, IN_FLIGHT_MAX, || Instant::now() + TIMEOUT).await.map(drop)
    }

    async fn send_to(&self, partitions: Vec<u32>, command: Command) -> Result<(), Refusal> {
        let send = |id| {
            Box::pin(self.router.send_idempotent(PartitionId(id), command.clone(), Instant::now() + TIMEOUT))
        };
        stream::iter(partitions).map(Ok).try_for_each_concurrent(IN_FLIGHT_MAX, send).await
    }

    /// Finishes a declaration that has begun.
    async fn settle(&self) -> Result<Routing, Refusal> {
        for _ in 0..3 * RULES_MAX {
            let Stored { mut routing, pending } = self
                .store
                .get(KEY)
                .await
                .map_err(unavailable)?
                .map(|stored| stored.value)
                .unwrap_or_default();
            // A system group without rules may have lost them.
            if routing.version > 0 {
                self.router.learn(routing.clone());
            }
            if !pending {
                return Ok(routing);
            }
            if !(has_bug!(ActivateBeforeSealed) && routing.sealed.is_some()) {
                self.broadcast(Command { routing: Some(Box::new(routing.clone())), ..Command::default() })
                    .await?;
            }
            if let Some(rule) = routing.sealed.take() {
                if self.survey(&rule.prefix, Asked::AllLeaders).await?.key.is_none() {
                    routing.rules.push(rule);
                }
                self.advance(routing).await?;
            } else {
                self.replace(routing.version, Stored { routing, pending: false }).await?;
            }
        }
        Err(Refused::Busy.into())
    }

    /// Stores the successor of a version.
    async fn advance(&self, routing: Routing) -> Result<(), Refusal> {
        self.replace(
            routing.version,
            Stored { routing: Routing { version: routing.version + 1, ..routing }, pending: true },
        )
        .await
    }

    /// Does nothing if there is a later version.
    async fn replace(&self, version: u64, next: Stored) -> Result<(), Refusal> {
        let changed = self.store.change(KEY, |stored: Option<&Stored>| {
            stored.is_none_or(|stored| stored.routing.version <= version).then(|| next.clone())
        });
        changed.await.map(drop).map_err(unavailable)
    }

    /// Spreads the newest version that any group or this gateway has, if a group lacks it. After a recovery from old
    /// copies, only the gateways may have it, and they route by it.
    async fn repair(&self, survey: &Survey) -> Result<(), Refusal> {
        let known = match self.router.rules() {
            KnownRules::Declared(own) if own.version > survey.newest.version => Routing::clone(&own),
            _ => survey.newest.clone(),
        };
        let changed = self.store.change(KEY, |stored: Option<&Stored>| {
            let version = stored.map_or(0, |stored| stored.routing.version);
            let newest =
                stored.map(|stored| &stored.routing).filter(|_| version >= known.version).unwrap_or(&known);
            (version.min(survey.oldest_version?) < newest.version)
                .then(|| Stored { routing: newest.clone(), pending: true })
        });
        changed.await.map(drop).map_err(unavailable)
    }

    async fn survey(&self, prefix: &str, asked: Asked) -> Result<Survey, Refusal> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.router.partitions_count(deadline).await?;
            let owners = self.router.owners();
            match self.survey_by(&owners, prefix, asked).await {
                Err(Refusal::Misrouted) => self.router.after_misrouted(&owners, deadline).await?,
                survey => return survey,
            }
        }
    }

    async fn survey_by(&self, owners: &Owners, prefix: &str, asked: Asked) -> Result<Survey, Refusal> {
        let ask = BrokerListRequest {
            prefix: prefix.to_owned().into(),
            limit: 1,
            stale: asked == Asked::AnyReplicas,
            ..BrokerListRequest::default()
        };
        let read = |id: PartitionId| {
            Box::pin(read_part(
                &self.router,
                BrokerListRequest { partition_id: id.0, doublings: owners.doublings(id), ..ask.clone() },
                Instant::now() + TIMEOUT,
            ))
        };
        let mut serving: Vec<_> = owners.serving().collect();
        if asked == Asked::AvailableLeaders {
            let view = self.router.topology.borrow();
            let led = view.partitions.iter().filter(|of| of.leader.is_some()).map(|of| of.id);
            let led: Vec<_> = led.filter(|id| serving.binary_search(id).is_ok()).collect();
            drop(view);
            // A partition that has begun again may not have the rules yet.
            if led.iter().any(|id| self.is_refounded(*id) == Some(false)) {
                serving = led;
            }
        }
        let mut pages = stream::iter(serving).map(read).buffer_unordered(IN_FLIGHT_MAX);
        let mut survey = Survey::default();
        while let Some(page) = pages.try_next().await? {
            let routing = page.routing.unwrap_or_default();
            survey.oldest_version = Some(survey.oldest_version.unwrap_or(u64::MAX).min(routing.version));
            survey.newest =
                std::cmp::max_by_key(survey.newest, exemptions::revoke(routing), |routing| routing.version);
            survey.last_token = survey.last_token.max(page.last_token);
            survey.key = survey.key.or(page.records.into_iter().next().map(|record| record.key));
        }
        Ok(survey)
    }
}

fn unavailable(error: SystemStoreError) -> Refusal {
    Refused::from(error).into()
}

/// Whether a rule may join others. Pure.
fn check(Colocation { prefix, segments }: &Colocation, rules: &[Colocation]) -> Result<(), Refusal> {
    if !(1..=PREFIX_BYTES_MAX).contains(&prefix.len()) || *segments > SEGMENTS_MAX {
        let problem =
            format!("give a prefix of 1 to {PREFIX_BYTES_MAX} bytes, and 0 to {SEGMENTS_MAX} segments");
        return Err(Refusal::invalid("BAD_COLOCATION", "prefix", problem));
    }
    if let Some(other) =
        rules.iter().find(|other| other.prefix.starts_with(prefix) || prefix.starts_with(&other.prefix))
    {
        let problem = format!(
            "the prefix overlaps {:?}, which is declared with {} segments for good; choose another",
            other.prefix, other.segments
        );
        return Err(Refusal::Conflict { reason: "PREFIX_OVERLAPS", problem });
    }
    if rules.len() >= RULES_MAX {
        let problem = format!(
            "there are {RULES_MAX} rules, the most that there may be; put the keys under one of them"
        );
        return Err(Refusal::Conflict { reason: "TOO_MANY_COLOCATIONS", problem });
    }
    Ok(())
}
