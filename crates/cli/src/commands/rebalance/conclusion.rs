//! Decides the exit code of a rebalance by where the leaders are afterwards, so that the same leaders give the same code.
//!
//! A run's result does not say that. A run completes if it has moved what it could, such as a dead broker's partitions to
//! their next best replicas. And no run starts if a broker with a slow disk has given its leaders away.

use std::time::{Duration, Instant};

use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::failure::{EXIT_TRANSFERS_FAILED, Failure};
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_admin::rebalance::RunExt;
use evenkeel_admin::rebalance::report::hints;
use evenkeel_api::health::{Assessment, FindingKind};
use evenkeel_api::rebalance::{Policy, RebalanceRequest, Run};

/// The gateway that is asked may learn of the last transfers this much later than the one that made them.
const LEADERS_KNOWN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where the cluster stands after a request.
pub(super) struct Conclusion {
    /// Whether the leaders are where the request wants them, or why that is unknown.
    is_reached: Result<bool, Failure>,
    health: Option<Assessment>,
}

impl Conclusion {
    /// `run` is `None` if the request found nothing to move.
    pub(super) async fn of(api: &ClusterApi, request: Option<&RebalanceRequest>, run: Option<&Run>) -> Self {
        let (began, has_succeeded) = (Instant::now(), run.is_some_and(reached_its_targets));
        loop {
            let conclusion = Self::now(api, request, run).await;
            let may_be_stale = has_succeeded && !matches!(conclusion.is_reached, Ok(true));
            if !may_be_stale || began.elapsed() >= LEADERS_KNOWN_TIMEOUT {
                return conclusion;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn now(api: &ClusterApi, request: Option<&RebalanceRequest>, run: Option<&Run>) -> Self {
        let (balanced, health) = match with_timeout(EXTRAS_TIMEOUT, api.health()).await {
            Ok(health) => (Ok(health.balanced), Some(health)),
            Err(failure) => (Err(failure), None),
        };
        let in_effect = health.as_ref().and_then(policy_of);
        let by_run = run.is_none_or(reached_its_targets);
        let is_reached = match request.filter(|request| follows_policy(request, in_effect)) {
            Some(RebalanceRequest { partitions: None, .. }) if balanced.is_ok() || by_run => balanced,
            // Any other policy judges all leaders together.
            Some(RebalanceRequest { partitions: Some(wanted), .. }) if in_effect == Some(Policy::Primary) => {
                with_timeout(EXTRAS_TIMEOUT, api.partitions())
                    .await
                    .map(|all| all.iter().all(|of| of.balanced || !wanted.contains(&of.partition_id)))
            }
            _ => Ok(by_run),
        };
        Self { is_reached, health }
    }

    /// The gateway's policy in effect.
    pub(super) fn policy(&self) -> Option<Policy> {
        policy_of(self.health.as_ref()?)
    }

    /// Whether the gateway calls the whole cluster balanced.
    pub(super) fn is_balanced(&self) -> bool {
        self.health.as_ref().is_some_and(|health| health.balanced)
    }

    /// The verdict, if the cluster has a fault. Another run does not help then, and the verdict says what does.
    fn fault(&self) -> Option<&str> {
        let health = self.health.as_ref()?;
        let is_slow = !health.balanced && health.warnings.iter().any(|of| of.kind == FindingKind::SlowDisk);
        let is_broken = health.problems.iter().any(|of| of.kind != FindingKind::ReplicaLag);
        (is_slow || is_broken).then_some(health.verdict.as_str())
    }

    /// The remedies for the run's results, unless the verdict has a better one.
    pub(super) fn hints(&self, run: &Run) -> Vec<String> {
        if self.fault().is_some() { Vec::new() } else { hints(run) }
    }

    /// The command's result. `happened` says what the request did, and `has_failed` whether its run failed.
    pub(super) fn result(&self, happened: &str, has_failed: bool) -> Result<(), Failure> {
        let remedy = match (&self.is_reached, self.fault(), &self.health) {
            (Ok(true), ..) => return Ok(()),
            (Err(failure), ..) => {
                return Err(Failure::timed_out(format!(
                    "{happened}; whether the leaders are balanced is unknown: {failure}; see `evenkeel health --balanced`"
                )));
            }
            (Ok(false), Some(verdict), _) => verdict,
            (Ok(false), None, Some(health)) if !has_failed => health.verdict.as_str(),
            (Ok(false), None, _) => "fix the causes, then run it again",
        };
        Err(Failure::new(EXIT_TRANSFERS_FAILED, format!("{happened}; {remedy}")))
    }
}

fn policy_of(health: &Assessment) -> Option<Policy> {
    health.policy.as_ref()?.known()
}

/// Whether the request wants the leaders where the gateway's policy does.
fn follows_policy(request: &RebalanceRequest, in_effect: Option<Policy>) -> bool {
    request.targets.is_empty()
        && request.max_leaders_per_broker.is_none()
        && request.load_tolerance_percent.is_none()
        && request.policy.is_none_or(|policy| Some(policy) == in_effect)
}

/// Whether the run succeeded without settling for a next best replica. The next run would fail for that partition.
fn reached_its_targets(run: &Run) -> bool {
    let mut reasons = run.transferred().filter_map(|partition| partition.reason.as_deref());
    run.succeeded()
        && !reasons
            .any(|reason| matches!(reason, "PRIMARY_UNREACHABLE" | "PRIMARY_LAGGING" | "NOT_REPLICATING"))
}
