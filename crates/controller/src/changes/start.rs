//! Starts a change: checks the request, plans, and stores the change before anything moves.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus};
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_cluster::{placement, words};
use evenkeel_protocol::NodeId;
use tokio::time::timeout;

use super::model::{ChangeHead, Splits, fingerprint, from_plan};
use super::refusals::{facts, refused_by_partitions, refused_by_topology, removes_failed};
use super::{ChangeError, Changes, deferred, progress, schedule, splits};
use crate::clock::timestamp;
use crate::jobs::{Journal, KeyUse};
use crate::maps::Seeds;
use crate::system_store::{CHANGE_ATTEMPTS_MAX, Expect, SystemStoreError, Versioned};

/// How long a broker that has just joined may take to appear in the topology.
const JOINER_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the removal of a failed broker waits for the doubling that it has cancelled.
const CANCEL_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct How<'a> {
    dry_run: bool,
    caller: &'a str,
    key: Option<&'a str>,
    may_defer: bool,
    /// The fingerprint that the plan must have.
    confirmed: Option<&'a str>,
}

struct Planned {
    plan: placement::Plan,
    splits: Option<Splits>,
    /// `plan` is only a forecast.
    is_deferred: bool,
}

impl Changes {
    /// Starts a change, or with `dry_run` only plans it. The same `key` gives the same change for a day.
    ///
    /// # Errors
    /// If the request cannot work, its `plan` is out of date, or another change is running. Nothing has changed then,
    /// unless the error says that the outcome is unknown.
    pub async fn start(
        &self,
        request: &ChangeRequest,
        dry_run: bool,
        caller: &str,
        key: Option<&str>,
    ) -> Result<Change, ChangeError> {
        let (key, confirmed) = (key.filter(|_| !dry_run), request.plan.as_deref());
        let request = ChangeRequest { plan: None, ..request.clone() };
        self.start_with(&request, How { dry_run, caller, key, may_defer: false, confirmed }).await
    }

    /// Like [`Self::start`], but the change waits for new brokers that do not run yet, as in Zeebe. The returned moves
    /// are then a forecast.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_or_defer(
        &self,
        request: &ChangeRequest,
        dry_run: bool,
        caller: &str,
    ) -> Result<Change, ChangeError> {
        self.start_with(request, How { dry_run, caller, key: None, may_defer: true, confirmed: None }).await
    }

    async fn start_with(&self, request: &ChangeRequest, how: How<'_>) -> Result<Change, ChangeError> {
        if let Some(because) = refused_by_topology(&self.cluster.view()) {
            return Err(ChangeError::Refused(because));
        }
        self.wait_for_joiners(request).await?;
        let mut attempt = 1;
        loop {
            match Box::pin(self.try_start(request, how)).await {
                Err(ChangeError::Store(error)) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => {
                    attempt += 1
                }
                started => return started,
            }
        }
    }

    /// A script adds a broker as soon as that is ready, which may be before this gateway has heard from it.
    async fn wait_for_joiners(&self, request: &ChangeRequest) -> Result<(), ChangeError> {
        let named = request.add.iter().copied().chain(request.moves.iter().filter_map(|moved| moved.to));
        let map = self.maps.current(Seeds::OfReachable).await?.map;
        let is_due = |view: &SharedTopology, node: u64| {
            let has_reported =
                view.any_broker(NodeId(node)).is_some_and(|b| b.integrity.version_max.is_some());
            let is_standby = map.brokers.get(&NodeId(node)).is_some_and(|entry| !entry.state.is_member());
            !has_reported && is_standby || view.joiners.iter().any(|joiner| joiner.node_id == node)
        };
        let mut topology = self.cluster.topology().clone();
        // The plan refuses a broker that is still missing.
        let _ =
            timeout(JOINER_WAIT_MAX, topology.wait_for(|view| !named.clone().any(|node| is_due(view, node))))
                .await;
        Ok(())
    }

    async fn try_start(&self, request: &ChangeRequest, how: How<'_>) -> Result<Change, ChangeError> {
        let How { dry_run, caller, key, .. } = how;
        let (ledger, now) = (&self.changes.ledger, SystemTime::now());
        // The key is read last. If another gateway gets the same request, and the map or the active change
        // shows its effect, then so does the key.
        let stored = self.maps.current(Seeds::OfReachable).await?;
        let active = ledger.active().await?.map(|active| active.value.id);
        let key = match key {
            None => None,
            Some(key) => match ledger.key_use(key, now).await? {
                KeyUse::Used(id) => return self.started_before(id, request).await,
                KeyUse::Unused(unused) => Some(unused),
            },
        };
        let topology = self.cluster.view();
        let Planned { plan, splits, is_deferred } =
            self.plan(request, how, active, &stored.map, &topology).await?;
        let is_empty = plan.is_empty() && splits.is_none();
        let mut next = stored.successor();
        // A guess is stored before anything moves, so that no later plan has to make one from a half-finished change.
        next.head.hand_ranked = Some(placement::hand_ranked(&next, facts(&topology).has_fixed_layout));
        if splits.as_ref().is_some_and(|splits| splits.count > next.partitions_count()) {
            splits::add_children(&mut next, &topology);
        }
        let (id, take_id) = ledger.next_id().await?;
        let preferred_leaders = progress::preferred_leaders(&next, &plan.applied_to(&next));
        let (head, plan) = from_plan(plan, &next);
        let mut head =
            ChangeHead { id, request: request.into(), requested_by: caller.to_owned(), splits, ..head };
        let fingerprint = fingerprint(&head, &plan);
        if how.confirmed.is_some_and(|confirmed| confirmed != fingerprint) {
            return Err(ChangeError::PlanChanged { now: fingerprint });
        }
        let fingerprint = dry_run.then_some(fingerprint);
        if is_empty {
            head.id -= 1;
            return Ok(Change {
                plan: fingerprint,
                ..progress::at_rest(&head, &plan, ChangeStatus::Unchanged)
            });
        }
        if let Some(because) = refused_by_partitions(&topology) {
            return Err(ChangeError::Refused(because));
        }
        if let Some((moving, _)) = stored.map.groups().find(|(_, entry)| entry.target.is_some()) {
            return Err(ChangeError::Refused(format!(
                "a move of {} is left over from an earlier change, and is being finished; retry, and if that \
                 lasts, `evenkeel health` names the remedy",
                words::group(moving)
            )));
        }
        if dry_run {
            return Ok(Change {
                preferred_leaders,
                plan: fingerprint,
                ..progress::at_rest(&head, &plan, ChangeStatus::Planned)
            });
        }
        if let Some(id) = active {
            return Err(self.preempt(id).await);
        }
        head.started_at = Some(timestamp(now));
        let started = progress::at_rest(&head, &plan, ChangeStatus::Running);
        let (head, plan) = if is_deferred {
            (ChangeHead { is_deferred: true, ..head.with_plan(ChangeHead::default()) }, Vec::new())
        } else {
            (head, plan)
        };
        let (active, mut batch) = ledger.begin(id, &self.name)?;
        batch.append(take_id);
        self.changes.put(&mut batch, &head, &plan, Expect::Absent)?;
        if let Some(key) = key {
            ledger.claim_key(&mut batch, key, id)?;
        }
        schedule::begin(&head, &mut next);
        let version = self.maps.write(Some(&stored), next, batch).await?;
        tracing::info!(
            change = id,
            copies = head.copies,
            bytes = head.bytes,
            "change started: {}",
            started.summary
        );
        self.execute(
            head,
            Arc::from(plan),
            Journal::start(ledger.clone(), Versioned { value: active, version }),
        );
        Ok(started)
    }

    /// While a change is `active`, only an empty dry run has a plan, or a request that preempts that change.
    async fn plan(
        &self,
        request: &ChangeRequest,
        How { dry_run, may_defer, .. }: How<'_>,
        active: Option<u64>,
        stored: &ClusterMap,
        topology: &Topology,
    ) -> Result<Planned, ChangeError> {
        let mut facts = facts(topology);
        let forecast = may_defer.then(|| deferred::as_if_joined(stored, request, &mut facts)).flatten();
        let map = forecast.as_ref().unwrap_or(stored);
        let doubling = placement::plan_doubling(map, request, &facts);
        let planned = || match &doubling {
            Ok(Some(doubling)) => Ok(doubling.forecast.clone()),
            Ok(None) => placement::plan(map, request, &facts),
            Err(refusal) => Err(refusal.clone()),
        };
        let preempts = match active {
            Some(id) => removes_failed(request, topology) && self.is_splitting(id).await?,
            None => false,
        };
        let mut plan = match active.filter(|_| !preempts) {
            None => planned()?,
            // Zeebe's clients read the cluster with an empty dry run, also during a change.
            Some(id) => {
                let may_be_empty = dry_run && matches!(doubling, Ok(None));
                let empty = may_be_empty.then(planned).and_then(Result::ok).filter(placement::Plan::is_empty);
                empty.ok_or(ChangeError::Active { id })?
            }
        };
        let (doubling, present) = (doubling?, stored.partitions_count());
        let splits = match &doubling {
            Some(doubling) => Some(self.check_doubling(doubling, request, stored, topology).await?),
            None => None,
        };
        if !plan.is_empty() && splits.is_none() && splits::unfinished(map).next().is_some() {
            plan.warnings.push(format!(
                "this leaves the doubling of the partitions unfinished; run `evenkeel cluster set-partitions {present}` afterwards"
            ));
        }
        Ok(Planned { is_deferred: forecast.is_some() || splits.is_some(), plan, splits })
    }

    /// Cancels a doubling and waits for it to end. It then returns a conflict, which makes the caller plan its
    /// request again.
    async fn preempt(&self, id: u64) -> ChangeError {
        tracing::warn!(change = id, "cancelling this doubling, so that a failed broker can be removed");
        if let Err(error) = self.cancel(id).await {
            return error;
        }
        if !self.ends_within(id, CANCEL_WAIT_MAX).await {
            return ChangeError::Active { id };
        }
        SystemStoreError::Conflict { key: self.changes.ledger.active_key(), current_version: 0 }.into()
    }

    async fn started_before(&self, id: u64, request: &ChangeRequest) -> Result<Change, ChangeError> {
        let change = self.get(id).await?;
        if change.request == (ChangeRequest { break_batches: false, ..request.clone() }) {
            return Ok(change);
        }
        Err(ChangeError::Invalid(format!(
            "this Idempotency-Key started change {id} ({}), which is another request; use a new key",
            change.summary
        )))
    }
}
