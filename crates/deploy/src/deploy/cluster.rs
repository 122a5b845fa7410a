//! The waits and requests of a deployment that go to the cluster's API.

use std::time::{Duration, Instant};

use evenkeel_admin::changes::follow::{Watcher, follow, has_joined, start};
use evenkeel_admin::changes::is_running;
use evenkeel_admin::changes::report::progress_sentence;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_ALREADY_ACTIVE, EXIT_AUTH, Failure};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{poll_until, with_timeout};
use evenkeel_admin::rebalance::report::outcome_sentence;
use evenkeel_admin::rebalance::{self, RunExt};
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus, Map};
use evenkeel_api::rebalance::RebalanceRequest;
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_protocol::v1::TopologyResponse;

use crate::error::Error;

/// A broker that has just restarted may refuse leadership for a moment.
const REBALANCE_ATTEMPTS: usize = 5;
const REBALANCE_PAUSE: Duration = Duration::from_secs(2);
/// Copying may take hours, and continues without this command.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Notes each new state of a change as a line of text, like the other steps.
#[derive(Default)]
struct Progress {
    last: String,
}

impl Progress {
    fn show(&mut self, line: String) {
        if line != self.last {
            note(format_args!("  {line}"));
            self.last = line;
        }
    }
}

impl Watcher for Progress {
    fn polled(&mut self, change: &Change) {
        self.show(progress_sentence(change));
    }

    fn interrupted(&mut self, failure: &Failure) {
        self.show(format!("{failure}; retrying"));
    }
}

pub struct Cluster {
    connection: Connection,
    pub api: ClusterApi,
    timeout: Duration,
}

impl Cluster {
    pub fn new(connection: Connection, timeout: Duration) -> Result<Self, Error> {
        Ok(Self { api: connection.cluster_api()?, connection, timeout })
    }

    pub async fn topology(&self) -> Result<TopologyResponse, Failure> {
        Ok(self.connection.client().await?.topology().await?)
    }

    /// Polls until `awaited` has no objection. A gateway may not know a new token or a new cluster's map yet, so every
    /// failure is retried.
    async fn until<T>(
        &self,
        ask: impl AsyncFn() -> Result<T, Failure>,
        awaited: impl Fn(&T) -> Option<String>,
    ) -> Result<T, Error> {
        let ask = async || {
            ask().await.map_err(|failure| {
                if failure.code == EXIT_AUTH || failure.is_refusal() {
                    self.api.fail_over();
                }
                Failure::unreachable(failure.message)
            })
        };
        let found = poll_until(Some(self.timeout), ask, &awaited).await;
        let problem = match found {
            Ok(found) => match awaited(&found) {
                None => return Ok(found),
                Some(objection) => objection,
            },
            Err(failure) => failure.message,
        };
        Err(Error::TimedOut(format!("after {}: {problem}", humantime::format_duration(self.timeout))))
    }

    pub async fn map(&self) -> Result<Map, Error> {
        self.until(
            async || self.api.map().await,
            |map| (map.version == 0).then(|| "the cluster has no map yet".into()),
        )
        .await
    }

    pub async fn await_recovery(&self, node: u64) -> Result<(), Error> {
        let awaited = |risk: &RestartRisk| {
            (!risk.recovered)
                .then(|| risk.recovery.clone().unwrap_or_else(|| format!("broker {node} has not recovered")))
        };
        self.until(async || Ok(self.api.restart_risk(node).await?.0), awaited).await.map(drop)
    }

    /// Waits until the restart probe allows it, and reserves the restart.
    pub async fn await_restart(&self, node: u64, allows_downtime: bool) -> Result<(), Error> {
        let awaited = |risk: &RestartRisk| {
            let is_allowed = risk.safe || allows_downtime && is_permanently_unsafe(risk);
            (!is_allowed).then(|| risk.verdict.clone())
        };
        self.until(async || Ok(self.api.reserve_restart(node).await?.0), awaited).await.map(drop)
    }

    /// Waits for a change that an interrupted deployment, or anybody else, has started.
    pub async fn await_running_change(&self) -> Result<(), Error> {
        let changes = self.until(async || self.api.changes().await, |_| None).await?;
        match changes.iter().find(|change| is_running(change)) {
            Some(change) => self.follow(change.id).await,
            None => Ok(()),
        }
    }

    pub async fn change(&self, add: Vec<u64>, remove: Vec<u64>) -> Result<(), Error> {
        let missing = |map: &Map| {
            add.iter()
                .find(|node| !has_joined(map, **node))
                .map(|node| format!("broker {node} has not joined yet"))
        };
        self.until(async || self.api.map().await, missing).await?;
        let request = ChangeRequest { add, remove, ..ChangeRequest::default() };
        let started =
            poll_until(Some(self.timeout), async || start(&self.api, &request).await, |_| None).await?;
        if is_running(&started) { self.follow(started.id).await } else { Ok(()) }
    }

    async fn follow(&self, id: u64) -> Result<(), Error> {
        let ended = with_timeout(CHANGE_TIMEOUT, follow(&self.api, id, &mut Progress::default())).await?;
        match ended.status == ChangeStatus::Completed {
            true => Ok(()),
            false => Err(Error::Incomplete(progress_sentence(&ended))),
        }
    }

    pub async fn rebalance(&self) -> Result<(), Error> {
        if self.until(async || self.api.is_paused().await, |_| None).await? {
            note("rebalancing is paused, so the leaders stay where they are");
            return Ok(());
        }
        // A gateway before release 0.6.0 does not name its policy.
        let health = with_timeout(self.timeout, self.api.health()).await.ok();
        let policy = health.and_then(|health| health.policy?.known());
        let request = RebalanceRequest { policy, ..RebalanceRequest::default() };
        let start = async || match self.api.start(&request).await {
            Err(failure) if failure.code == EXIT_ALREADY_ACTIVE => Err(Failure::unreachable(failure.message)),
            started => started,
        };
        let (mut outcome, began) = (String::new(), Instant::now());
        for attempt in 1..=REBALANCE_ATTEMPTS {
            let Some(id) = poll_until(Some(self.timeout), &start, |_| None).await? else { return Ok(()) };
            let (run, _) =
                with_timeout(self.timeout, rebalance::follow::follow(&self.api, id, &mut ())).await?;
            if run.succeeded() {
                return Ok(());
            }
            outcome = outcome_sentence(&run, false);
            if attempt == REBALANCE_ATTEMPTS || began.elapsed() >= self.timeout {
                break;
            }
            note(format_args!("  {outcome}; trying again"));
            tokio::time::sleep(REBALANCE_PAUSE).await;
        }
        Err(Error::Incomplete(outcome))
    }
}
