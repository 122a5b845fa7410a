//! The waits and requests of a deployment that go to the cluster's API.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evenkeel_admin::changes::follow::{Watcher, follow, has_joined, start};
use evenkeel_admin::changes::is_running;
use evenkeel_admin::changes::report::progress_sentence;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_ALREADY_ACTIVE, EXIT_AUTH, Failure};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, poll_until, with_timeout};
use evenkeel_admin::rebalance::report::outcome_sentence;
use evenkeel_admin::rebalance::{self, RunExt};
use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus};
use evenkeel_api::rebalance::RebalanceRequest;
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_client::ListQuery;
use evenkeel_protocol::v1::TopologyResponse;
use futures::future::join_all;
use tokio::sync::watch;

use super::observed::{Reports, RunningChange, View};
use super::restart::{Clearance, clearance, repair_clearance};
use crate::broker::Ports;
use crate::context;
use crate::error::Error;
use crate::folder::Folder;

/// A broker that has just restarted may refuse leadership for a moment.
const REBALANCE_ATTEMPTS: usize = 5;
const REBALANCE_PAUSE: Duration = Duration::from_secs(2);
/// Copying may take hours, and continues without this command.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(86_400);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A wait says nothing for this long. Just after a restart, the cluster still advises starting the broker that is back,
/// and counts it as stopping for the 10 s of its reservation.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(20);
/// An election looks like an outage for a moment, so only one that lasts this long clears a restart.
const OUTAGE_CONFIRMED_AFTER: Duration = Duration::from_secs(10);

/// Notes each new state of a change as a line of text, like the other steps.
#[derive(Default)]
struct Progress {
    last: String,
    /// Since when the change is stalled, and why.
    stall: watch::Sender<Option<(Instant, String)>>,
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
        self.stall.send_modify(|stall| {
            let since = stall.as_ref().map_or_else(Instant::now, |(since, _)| *since);
            *stall = change.stalled.clone().map(|why| (since, why));
        });
    }

    fn interrupted(&mut self, failure: &Failure) {
        self.show(format!("{failure}; retrying"));
    }
}

/// A connection to the folder's cluster. Each wait ends after `timeout`, except that for a change which makes
/// progress.
pub struct Cluster {
    connection: Connection,
    pub api: ClusterApi,
    /// The URL of each gateway's API.
    apis: Vec<String>,
    /// The URL of each serving broker's monitoring port, which reports its restart risk without a gateway.
    monitoring: BTreeMap<u64, String>,
    /// The names of the clusters that were given up. Their gateways may still respond at the same addresses.
    former_ids: Vec<String>,
    timeout: Duration,
}

impl Cluster {
    /// Uses the ports of the folder and those that the brokers have now, since a deployment may change them.
    pub fn new(folder: &Folder, reports: &Reports, timeout: Duration) -> Result<Self, Error> {
        Self::with_token_of("operator", folder, reports, timeout)
    }

    /// The same with another token of the folder. The role `read` is enough for [`Self::view`].
    pub fn with_token_of(
        holder: &str,
        folder: &Folder,
        reports: &Reports,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let mut connection =
            Connection { token_file: Some(folder.token_path(holder)), ..context::connection(folder)? };
        let mut monitoring = BTreeMap::new();
        let mut apis = connection.apis();
        let include = |list: &mut Vec<String>, address: String| {
            if !list.contains(&address) {
                list.push(address);
            }
        };
        for (node, report) in reports {
            let host = &folder.inventory.hosts[*node as usize];
            for listeners in std::iter::once(&report.listeners)
                .chain(&report.present_listeners)
                .filter(|listeners| listeners.ports.has_gateway)
            {
                include(&mut apis, format!("https://{host}:{}", listeners.ports.api));
                include(&mut connection.gateway, format!("{host}:{}", listeners.ports.gateway));
            }
            let present =
                report.present_listeners.as_ref().map_or(Ports::DEFAULT, |listeners| listeners.ports);
            monitoring
                .extend(report.is_serving.then(|| (*node, format!("https://{host}:{}", present.monitoring))));
        }
        let api = ClusterApi::new(connection.http()?, apis.clone());
        Ok(Self {
            api,
            apis,
            connection,
            monitoring,
            former_ids: folder.inventory.former_ids.clone(),
            timeout,
        })
    }

    /// `None` if no gateway reports it.
    pub async fn topology(&self) -> Option<TopologyResponse> {
        let topology = Box::pin(async { Ok(self.connection.client().await?.topology().await?) });
        with_timeout(EXTRAS_TIMEOUT, topology).await.ok()
    }

    /// Asks once for the health, the map and the running changes.
    async fn state(&self) -> View {
        let asked = Box::pin(async {
            tokio::join!(
                with_timeout(EXTRAS_TIMEOUT, self.api.health()),
                with_timeout(EXTRAS_TIMEOUT, self.api.map()),
                with_timeout(EXTRAS_TIMEOUT, self.api.changes())
            )
        });
        let (health, map, changes) = asked.await;
        let name = health.as_ref().ok().and_then(|health| health.cluster_name.as_ref());
        if let Some(name) = name.filter(|name| self.former_ids.contains(name)) {
            self.api.fail_over();
            let failure =
                format!("a gateway still serves cluster {name}, which was given up; restart that gateway");
            return View { failure: Some(failure), ..View::default() };
        }
        let failure = health.as_ref().err().or(map.as_ref().err()).or(changes.as_ref().err());
        if failure.is_some() {
            self.api.fail_over();
        }
        let rejects_token = failure.is_some_and(|failure| failure.code == EXIT_AUTH);
        let failure =
            failure.map_or_else(|| "it has no map yet".to_owned(), |failure| failure.message.clone());
        let running = |changes: Vec<Change>| {
            changes
                .into_iter()
                .filter(is_running)
                .map(|Change { id, summary, request, .. }| RunningChange { id, summary, request })
                .collect()
        };
        View {
            health: health.ok(),
            map: map.ok().filter(|map| map.version > 0),
            changes: changes.ok().map(running),
            failure: Some(failure),
            rejects_token,
            ..View::default()
        }
    }

    /// Asks once for all that a plan needs. What the cluster does not tell in time is unknown.
    pub async fn view(&self) -> View {
        let risks =
            join_all(self.monitoring.keys().map(async |node| Some((*node, self.risk(*node).await.ok()?))));
        let (view, risks) = tokio::join!(self.state(), risks);
        let first_page = Box::pin(async {
            let client = self.connection.client().await?;
            client.identify_as_restore();
            Ok(client.list(ListQuery { page_size: 1, ..ListQuery::default() }).await?)
        });
        let is_empty = view.outage().is_none()
            && with_timeout(EXTRAS_TIMEOUT, first_page)
                .await
                .is_ok_and(|page| page.records.is_empty() && page.next_page_token.is_empty());
        View { risks: risks.into_iter().flatten().collect(), is_empty, ..view }
    }

    /// A broker's restart risk, from a gateway or else from the broker itself.
    async fn risk(&self, node: u64) -> Result<RestartRisk, Failure> {
        let ask = Box::pin(async {
            match (self.api.restart_risk(node).await, self.monitoring.get(&node)) {
                (Err(failure), Some(url)) => self
                    .api
                    .restart_risk_of_broker_at(url)
                    .await
                    .ok()
                    .filter(|risk| risk.node_id == node)
                    .ok_or(failure),
                (answer, _) => answer.map(|(risk, _)| risk),
            }
        });
        with_timeout(EXTRAS_TIMEOUT, ask).await
    }

    /// Repeats an attempt until it succeeds. A gateway may not know a new token or a new cluster's map yet, so every
    /// failure is retried.
    async fn until<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Error> {
        let began = Instant::now();
        let mut progress = Progress::default();
        loop {
            let failure = match Box::pin(attempt()).await {
                Ok(found) => return Ok(found),
                Err(failure) => failure,
            };
            if failure.code == EXIT_AUTH || failure.is_refusal() {
                self.api.fail_over();
            }
            if began.elapsed() >= self.timeout {
                return Err(Error::TimedOut(format!(
                    "after {}: {}",
                    humantime::format_duration(self.timeout),
                    failure.message
                )));
            }
            if began.elapsed() >= REPORT_WAIT_AFTER {
                progress.show(format!("{failure}; waiting"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the cluster's state passes a test.
    async fn await_state(&self, is_reached: fn(&View) -> bool) -> Result<View, Error> {
        self.until(async || match self.state().await {
            view if is_reached(&view) => Ok(view),
            view => Err(Failure::unreachable(view.outage().unwrap_or_default())),
        })
        .await
    }

    /// Waits until no gateway serves a cluster that was given up. A separate gateway does until it is restarted.
    pub async fn await_no_former_gateway(&self) -> Result<(), Error> {
        if self.former_ids.is_empty() {
            return Ok(());
        }
        let check = async |url: &String| -> Result<(), Failure> {
            let api = ClusterApi::new(self.connection.http()?, vec![url.clone()]);
            let health = Box::pin(with_timeout(EXTRAS_TIMEOUT, api.health())).await;
            match health.ok().and_then(|health| health.cluster_name) {
                Some(name) if self.former_ids.contains(&name) => Err(Failure::unreachable(format!(
                    "the gateway at {url} still serves cluster {name}, which was given up; restart it, with the new \
                     brokers in its cluster.brokers"
                ))),
                _ => Ok(()),
            }
        };
        self.until(async || {
            join_all(self.apis.iter().map(&check)).await.into_iter().collect::<Result<(), Failure>>()
        })
        .await
    }

    /// Waits until the map and the running changes are known.
    pub async fn await_map(&self) -> Result<View, Error> {
        self.await_state(|view| view.map.is_some() && view.changes.is_some()).await
    }

    /// Waits until every partition serves.
    pub async fn await_service(&self) -> Result<(), Error> {
        self.await_state(|view| view.outage().is_none()).await.map(drop)
    }

    /// Waits until the broker's replicas have caught up, so that the next broker may restart.
    pub async fn await_recovery(&self, node: u64) -> Result<(), Error> {
        self.until(async || match self.risk(node).await? {
            RestartRisk { recovered: true, .. } => Ok(()),
            risk => Err(Failure::unreachable(
                risk.recovery.unwrap_or_else(|| format!("broker {node} has not recovered")),
            )),
        })
        .await
    }

    /// Waits until the broker may restart, and reserves the restart. A reservation needs a gateway and the system group.
    /// If those stay away, the risk alone decides. Never returns [`Clearance::Denied`].
    pub async fn await_restart(&self, node: u64, allows_downtime: bool) -> Result<Clearance, Error> {
        let mut outage_since = None;
        self.until(async || {
            let asked_at = Instant::now();
            let reserved = with_timeout(EXTRAS_TIMEOUT, self.api.reserve_restart(node)).await;
            let is_reserved = reserved.is_ok();
            let risk = match reserved {
                Ok((risk, _)) => Ok(risk),
                Err(_) => self.risk(node).await,
            };
            match clearance(risk.as_ref().ok(), allows_downtime) {
                Clearance::Granted if is_reserved => return Ok(Clearance::Granted),
                Clearance::Denied => outage_since = None,
                found if outage_since.get_or_insert(asked_at).elapsed() >= OUTAGE_CONFIRMED_AFTER => {
                    return Ok(found);
                }
                _ => {}
            }
            Err(Failure::unreachable(risk?.verdict))
        })
        .await
    }

    /// Waits until a broker has needed a repair, and was cleared for it, for longer than an election takes. `None` as soon
    /// as it needs none.
    pub async fn await_repair(&self, node: u64, allows_downtime: bool) -> Result<Option<Clearance>, Error> {
        let mut cleared_since = None;
        self.until(async || {
            let asked_at = Instant::now();
            let view = self.view().await;
            match repair_clearance(&view, node, allows_downtime) {
                _ if !view.needs_repair(node) => return Ok(None),
                Clearance::Denied => cleared_since = None,
                found
                    if asked_at - *cleared_since.get_or_insert(asked_at)
                        >= OUTAGE_CONFIRMED_AFTER.min(self.timeout / 2) =>
                {
                    return Ok(Some(found));
                }
                _ => {}
            }
            let why = view
                .risks
                .get(&node)
                .map(|risk| risk.verdict.clone())
                .or_else(|| view.outage())
                .unwrap_or_default();
            let remedy = if view.health.is_none() && !allows_downtime {
                "; restart regardless with --allow-downtime"
            } else {
                ""
            };
            Err(Failure::unreachable(why + remedy))
        })
        .await
    }

    /// Waits for a change that an interrupted deployment, or anybody else, has started. It may end in any way.
    pub async fn await_change(&self, id: u64, cancels: bool) -> Result<(), Error> {
        if cancels {
            self.until(async || match self.api.change(id).await? {
                change if change.status == ChangeStatus::Running => self.api.cancel_change(id).await,
                change => Ok(change),
            })
            .await?;
        }
        self.follow(id).await.map(drop)
    }

    /// Waits until the new brokers have joined, and then runs the membership change to its end.
    pub async fn change(&self, request: &ChangeRequest) -> Result<(), Error> {
        self.until(async || {
            let map = self.api.map().await?;
            let missing = request.add.iter().find(|node| !has_joined(&map, **node));
            missing
                .map_or(Ok(()), |node| Err(Failure::unreachable(format!("broker {node} has not joined yet"))))
        })
        .await?;
        let started =
            poll_until(Some(self.timeout), async || start(&self.api, request).await, |_| None).await?;
        if !is_running(&started) {
            return Ok(());
        }
        match self.follow(started.id).await? {
            ended if ended.status == ChangeStatus::Completed => Ok(()),
            ended => Err(Error::Incomplete(progress_sentence(&ended))),
        }
    }

    /// Waits for the end of a change, as long as it makes progress.
    async fn follow(&self, id: u64) -> Result<Change, Error> {
        let mut progress = Progress::default();
        let mut stall = progress.stall.subscribe();
        let is_late = |stall: &Option<(Instant, String)>| {
            stall.as_ref().is_some_and(|(since, _)| since.elapsed() >= self.timeout)
        };
        tokio::select! {
            ended = with_timeout(CHANGE_TIMEOUT, follow(&self.api, id, &mut progress)) => Ok(ended?),
            Ok(stall) = stall.wait_for(is_late) => {
                let why = stall.as_ref().map_or("", |(_, why)| why);
                Err(Error::TimedOut(format!("change {id} is stalled: {why}")))
            }
        }
    }

    /// Moves the leaders to where the gateway's policy wants them, unless rebalancing is paused.
    pub async fn rebalance(&self) -> Result<(), Error> {
        if self.until(async || self.api.is_paused().await).await? {
            note("rebalancing is paused, so the leaders stay where they are");
            return Ok(());
        }
        // The policy in effect, which works where the configured one may not.
        let health = with_timeout(self.timeout, self.api.health()).await.ok();
        let policy = health.and_then(|health| health.policy?.known());
        let request = RebalanceRequest { policy, ..RebalanceRequest::default() };
        let start = async || match self.api.start(&request).await {
            Err(failure) if failure.code == EXIT_ALREADY_ACTIVE => Err(Failure::unreachable(failure.message)),
            started => started,
        };
        let mut outcome = String::new();
        let began = Instant::now();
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
