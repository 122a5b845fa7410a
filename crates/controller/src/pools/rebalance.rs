//! Cisco ESC's rebalance for a pool: asks the members that have too many shards to unload some, and reports
//! what they did.
//!
//! The asks are stored, so a rebalance goes on without the gateway that began it. Only its response is lost.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::pools::Pool;
use evenkeel_protocol::v1::HeartbeatRequest;
use tokio::time::{Instant, sleep_until};

use super::changes::Change;
use super::interventions::Intervention;
use super::plan::Progress;
use super::refused::Refused;
use super::requests::{check_member, check_pool};
use super::service::Pools;
use super::state::State;
use super::timers::ASK_TIMEOUT;
use crate::metric_definitions;
use crate::system_store::CHANGE_ATTEMPTS_MAX;
use crate::triggers::esc::Rebalanced;

/// How long after their timeout asks may take to be withdrawn.
const WITHDRAWAL_WAIT_MAX: Duration = Duration::from_secs(5);

impl Pools {
    /// Evens out a pool, and returns once every ask is answered or has timed out. A dry run changes nothing, and
    /// assumes that every member accepts.
    pub async fn rebalance(&self, name: &str, is_dry_run: bool) -> Result<Rebalanced, Refused> {
        check_pool(name)?;
        let state = self.current().await?;
        state.pool(name)?;
        if self.store.ownership().await?.paused {
            return Err(Refused::Paused);
        }
        let overdue = self.overdue.lock().get(name).cloned();
        if let Some(member) = overdue.filter(|id| state.member(name, id).is_ok()) {
            return Err(Refused::Failover { pool: name.to_owned(), member });
        }
        let progress = if is_dry_run {
            rehearse(&state, name)?
        } else {
            let asked = self.ask(name).await?;
            if !Progress::begin(asked.pool(name)?).is_finished() {
                metric_definitions::pool_rebalances("request").increment(1);
            }
            self.follow(&asked, name).await?
        };
        Ok(progress.map_or(Rebalanced::Nothing, |progress| Rebalanced::Done {
            accounts: progress.counts(),
            run: None,
        }))
    }

    /// Carries out an operator's request. Returns the pool once every ask is answered or has timed out.
    pub async fn intervene(&self, name: &str, intervention: Intervention) -> Result<Pool, Refused> {
        check_member(name, intervention.member_id())?;
        self.wait_for_uuid().await?;
        let asks = matches!(intervention, Intervention::Drain(_) | Intervention::Move { .. });
        let change = Change::Intervene(name.to_owned(), intervention);
        if asks {
            self.follow(&*self.commit_unless_paused(change).await?, name).await?;
        } else {
            self.local_copy.commit(change, None).await?;
        }
        self.get(name).await
    }

    /// Waits for the answers to the asks in this state, and until the released shards have been taken up.
    async fn follow(&self, asked: &State, name: &str) -> Result<Option<Progress>, Refused> {
        let is_settled = |pool: &super::state::Pool| pool.vacant() == pool.unowned();
        let mut progress = Progress::begin(asked.pool(name)?);
        if progress.is_finished() && is_settled(asked.pool(name)?) {
            return Ok(None);
        }
        let deadline = Instant::now() + ASK_TIMEOUT + WITHDRAWAL_WAIT_MAX;
        let mut states = self.local_copy.state.clone();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            progress.observe(state.pool(name)?);
            if progress.is_finished() && is_settled(state.pool(name)?) {
                return Ok(Some(progress));
            }
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = sleep_until(deadline) => {
                    // The copy may be behind, and no count may be reported that is not known.
                    progress.observe(self.local_copy.current().await?.pool(name)?);
                    return Ok(Some(progress));
                }
                () = self.stopping.cancelled() => return Err(Refused::Stopping),
            }
        }
    }

    /// Stores the asks of a rebalance, unless ownership is paused first. Returns the state that this left.
    pub(super) async fn ask(&self, name: &str) -> Result<Arc<State>, Refused> {
        self.commit_unless_paused(Change::Ask(name.to_owned())).await
    }

    async fn commit_unless_paused(&self, change: Change) -> Result<Arc<State>, Refused> {
        let mut attempt = 1;
        loop {
            let not_paused = self.store.not_paused().await?.ok_or(Refused::Paused)?;
            match self.local_copy.commit(change.clone(), Some(not_paused)).await {
                Err(Refused::Store(error)) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => {
                    attempt += 1
                }
                asked => return asked,
            }
        }
    }
}

/// What a rebalance would do if every member accepted. `None` if it would ask for nothing.
pub(super) fn rehearse(state: &State, name: &str) -> Result<Option<Progress>, Refused> {
    let mut draft = state.draft();
    Change::Ask(name.to_owned()).apply(&mut draft)?;
    let mut progress = Progress::begin(draft.pool(name)?);
    if progress.is_finished() {
        return Ok(None);
    }
    for (id, grants) in progress.unanswered() {
        let (pool, member_id, released) = (name.to_owned(), id.clone(), grants.clone());
        Change::Report(HeartbeatRequest { pool, member_id, released, ..HeartbeatRequest::default() })
            .apply(&mut draft)?;
    }
    progress.observe(draft.pool(name)?);
    Ok(Some(progress))
}
