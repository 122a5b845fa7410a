//! Client of a gateway's admin API: rebalances, brokers, drains, ownership and the audit log.
//!
//! An error response becomes a [`Failure`] with the gateway's message and the matching exit code.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use evenkeel_api::audit::AuditEntry;
use evenkeel_api::brokers::{Broker, BrokerList, Drained, Undrained};
use evenkeel_api::health::ISOLATED_HEADER;
use evenkeel_api::ownership::{Ownership, Paused};
use evenkeel_api::partitions::{Partition, PartitionList};
use evenkeel_api::rebalance::{
    Cancelled, PartitionBalance, PartitionResult, PartitionState, RebalanceRequest, Run, RunSummary,
};
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_api::traffic::Traffic;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::errors::{accepted, lacks_route, missing_route, reject_proxy_error};
use crate::client::http::{Http, HttpResponse, join};
use crate::client::ports::{Endpoint, Locator};
use crate::failure::{EXIT_AUTH, Failure};
use crate::polling::with_timeout;

/// The console, which every gateway serves without authentication.
const PAGE_PATH: &str = "/";
/// After this long without a response, the next gateway is probed as well.
const SLOW_AFTER: Duration = Duration::from_millis(500);
const REBALANCE_PATH: &str = "/cluster/v2/rebalance";
const BROKERS_PATH: &str = "/cluster/v2/brokers";
pub(super) const PARTITIONS_PATH: &str = "/cluster/v2/partitions";
const TRAFFIC_PATH: &str = "/cluster/v2/traffic";
const AUDIT_PATH: &str = "/cluster/v2/audit";
const OWNERSHIP_PATH: &str = "/ESCManager/internal/ownership";

/// The admin API of a cluster. Requests go to one gateway, and fail over to the next if it does not respond.
/// Clones use the same gateway.
#[derive(Clone, Debug)]
pub struct ClusterApi {
    http: Http,
    bases: Arc<[Endpoint]>,
    /// Absent if the URLs are used as they are.
    locator: Option<Arc<Locator>>,
    /// Index of the current gateway, modulo their number.
    index: Arc<AtomicUsize>,
}

impl ClusterApi {
    /// `bases` are the URLs of the gateways' API ports, at least one.
    pub fn new(http: Http, bases: Vec<String>) -> Self {
        Self {
            http,
            bases: bases.into_iter().map(Endpoint::at).collect(),
            locator: None,
            index: Arc::default(),
        }
    }

    /// Each port is located and checked when it is first needed, so that a command can wait for its gateways.
    pub(super) fn locating(locator: Locator, bases: Vec<Endpoint>) -> Self {
        let http = locator.http.clone();
        Self { http, bases: bases.into(), locator: Some(Arc::new(locator)), index: Arc::default() }
    }

    /// A client of each gateway alone.
    pub fn of_each_gateway(&self) -> Vec<Self> {
        let alone =
            |base: &Endpoint| Self { bases: [base.clone()].into(), index: Arc::default(), ..self.clone() };
        self.bases.iter().map(alone).collect()
    }

    /// The URL of the current gateway's API.
    pub async fn base(&self) -> Result<String, Failure> {
        self.base_at(self.index.load(Relaxed)).await
    }

    /// Locates one gateway's API, so that the next request need not.
    pub async fn locate(&self) -> Result<(), Failure> {
        if self.locator.is_some() {
            self.base_at(self.responsive_gateway().await?).await?;
        }
        Ok(())
    }

    async fn base_at(&self, index: usize) -> Result<String, Failure> {
        match (self.bases.get(index % self.bases.len().max(1)), &self.locator) {
            (Some(base), Some(locator)) => locator.url(base).await,
            (Some(base), None) => Ok(base.presumed()),
            (None, _) => Err(Failure::usage("no gateway is named; give --gateway or --api")),
        }
    }

    async fn url(&self, index: usize, path: &str) -> Result<String, Failure> {
        Ok(join(&self.base_at(index).await?, path))
    }

    /// Switches to the next gateway.
    pub fn fail_over(&self) {
        self.index.fetch_add(1, Relaxed);
    }

    /// See [`Http::with_idempotency_key`].
    #[must_use]
    pub fn with_idempotency_key(&self) -> Self {
        Self { http: self.http.with_idempotency_key(), ..self.clone() }
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { http: self.http.with_timeout(timeout), ..self.clone() }
    }

    /// Finds a gateway that responds, and stays with it. The probe is read-only: a hung gateway may still
    /// carry out a request later, and another one would repeat it. A slow gateway is not abandoned, since the
    /// others may be down. An isolated one is used only if no other responds promptly.
    async fn responsive_gateway(&self) -> Result<usize, Failure> {
        let index = self.index.load(Relaxed);
        if self.bases.len() < 2 {
            return Ok(index);
        }
        let probe = |index| async move {
            let url = self.url(index, PAGE_PATH).await?;
            self.http
                .send(&Method::HEAD, &url, None)
                .await
                .map(|response| (index, response.header(ISOLATED_HEADER).is_some()))
        };
        let (mut others, mut asked) = (index..index + self.bases.len(), FuturesUnordered::new());
        let mut failure = Failure::unreachable("no gateway responds");
        let mut isolated = None;
        let found = loop {
            asked.extend(others.next().map(probe));
            match (tokio::time::timeout(SLOW_AFTER, asked.next()).await, isolated) {
                (Ok(Some(Ok((found, false)))), _) => break found,
                (Ok(Some(Ok((found, true)))), None) => isolated = Some(found),
                (Ok(None) | Err(_), Some(found)) if others.is_empty() => break found,
                // Rejected credentials are more informative than another gateway being down.
                (Ok(Some(Err(other))), _) if failure.code != EXIT_AUTH => failure = other,
                (Ok(Some(_)) | Err(_), _) => {}
                (Ok(None), _) => return Err(failure),
            }
        };
        // Another caller may have moved on meanwhile.
        let _ = self.index.compare_exchange(index, found, Relaxed, Relaxed);
        Ok(found)
    }

    /// Sends a request to a responsive gateway. The reply may be an error.
    async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Reply, Failure> {
        let url = self.url(self.responsive_gateway().await?, path).await?;
        let response = reject_proxy_error(&method, &url, self.http.send(&method, &url, body).await?)?;
        Ok(Reply { url, response })
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Reply, Failure> {
        let reply = self.send(method, path, body).await?;
        if lacks_route(&reply.response) { Err(missing_route(&reply.url)) } else { reply.accepted() }
    }

    /// Calls a route, and reads the response. An empty one is read as `null`.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Failure> {
        let reply = self.request(method, path, body).await?;
        if reply.response.body.is_empty() { reply.parse(&Value::Null) } else { reply.read() }
    }

    async fn get(&self, path: &str) -> Result<Reply, Failure> {
        self.request(Method::GET, path, None).await
    }

    /// The body at this path, unchanged.
    pub async fn text(&self, path: &str) -> Result<String, Failure> {
        Ok(self.get(path).await?.response.text())
    }

    /// Starts a run and returns its id; `None` if there is nothing to do.
    pub async fn start(&self, body: &RebalanceRequest) -> Result<Option<u64>, Failure> {
        Ok(started_run(&self.request(Method::POST, REBALANCE_PATH, Some(&json!(body))).await?.response))
    }

    /// What a run would do, with its original JSON.
    pub async fn dry_run(&self, body: &RebalanceRequest) -> Result<(Run, Value), Failure> {
        let path = format!("{REBALANCE_PATH}?dryRun=true");
        let reply = self.request(Method::POST, &path, Some(&json!(body))).await?;
        let missing = || reply.unexpected("it has no runningRebalance, which is the plan");
        reply.with_json(reply.field("runningRebalance")?.ok_or_else(missing)?)
    }

    /// A run by its id, with its original JSON.
    pub async fn run(&self, id: u64) -> Result<(Run, Value), Failure> {
        self.get(&format!("{REBALANCE_PATH}/{id}")).await?.read_with_json().map(without_untouched)
    }

    /// The running rebalance, or otherwise the last one, with its original JSON.
    pub async fn active_or_last(&self) -> Result<Option<(Run, Value)>, Failure> {
        let reply = self.get(REBALANCE_PATH).await?;
        let found = match reply.field("runningRebalance")? {
            Some(running) => Some(running),
            None => reply.field("lastCompletedRebalance")?,
        };
        found.map(|raw| reply.with_json(raw).map(without_untouched)).transpose()
    }

    /// The partitions that do not have the leader that the gateway's policy wants.
    pub async fn unbalanced_partitions(&self) -> Result<BTreeSet<u32>, Failure> {
        let reply = self.get(REBALANCE_PATH).await?;
        let partitions: Vec<PartitionBalance> =
            reply.parse(&reply.field("partitions")?.unwrap_or_default())?;
        let unbalanced = partitions.iter().filter(|partition| partition.state != PartitionState::Balanced);
        Ok(unbalanced.map(|partition| partition.partition_id).collect())
    }

    /// The run history, newest first, with its original JSON.
    pub async fn history(&self) -> Result<(Vec<RunSummary>, Value), Failure> {
        self.get(&format!("{REBALANCE_PATH}/history")).await?.field_with_json("rebalances")
    }

    /// The audit log, newest first, with its original JSON.
    pub async fn audit(&self, limit: u32) -> Result<(Vec<AuditEntry>, Value), Failure> {
        self.get(&format!("{AUDIT_PATH}?limit={limit}")).await?.field_with_json("entries")
    }

    /// Cancels the running rebalance. Returns whether there was one.
    pub async fn cancel(&self) -> Result<bool, Failure> {
        Ok(self.request(Method::DELETE, REBALANCE_PATH, None).await?.read::<Cancelled>()?.was_running)
    }

    /// The gateway's verdict.
    pub async fn health(&self) -> Result<evenkeel_api::health::Assessment, Failure> {
        self.get("/v1/health").await?.read()
    }

    /// The verdict of each gateway that responds in time, by its URL. Empty if there is only one gateway.
    pub async fn health_of_each(&self, timeout: Duration) -> Vec<(String, evenkeel_api::health::Assessment)> {
        if self.bases.len() < 2 {
            return Vec::new();
        }
        let http = &self.http.with_timeout(timeout);
        let ask = |index: usize| async move {
            let base = with_timeout(2 * timeout, self.base_at(index)).await.ok()?;
            let url = join(&base, "/v1/health");
            let reply = Reply { response: http.get(&url).await.ok()?, url };
            Some((base, reply.accepted().ok()?.read().ok()?))
        };
        let verdicts = futures::future::join_all((0..self.bases.len()).map(ask)).await;
        let mut verdicts: Vec<(String, _)> = verdicts.into_iter().flatten().collect();
        verdicts.dedup_by(|one, other| one.0 == other.0);
        verdicts
    }

    /// Empty while the gateway does not know it.
    pub async fn cluster_uuid(&self) -> Result<String, Failure> {
        let uuid = self.get("/v2/topology").await?.field("clusterId")?;
        Ok(uuid.as_ref().and_then(Value::as_str).unwrap_or_default().to_owned())
    }

    /// Every broker.
    pub async fn brokers(&self) -> Result<Vec<Broker>, Failure> {
        Ok(self.get(BROKERS_PATH).await?.read::<BrokerList>()?.brokers)
    }

    /// Every partition.
    pub async fn partitions(&self) -> Result<Vec<Partition>, Failure> {
        Ok(self.get(PARTITIONS_PATH).await?.read::<PartitionList>()?.partitions)
    }

    /// The busiest callers and keys.
    pub async fn traffic(&self) -> Result<Traffic, Failure> {
        self.get(TRAFFIC_PATH).await?.read()
    }

    /// What restarting the broker now would cost, with the original JSON.
    pub async fn restart_risk(&self, node: u64) -> Result<(RestartRisk, Value), Failure> {
        self.get(&format!("{BROKERS_PATH}/{node}/restart-risk")).await?.read_with_json()
    }

    /// Like [`Self::restart_risk`], for a caller that stops the broker if that is safe: for a moment, other
    /// callers then see it as stopping. A caller without the role `operate` gets a plain query.
    pub async fn reserve_restart(&self, node: u64) -> Result<(RestartRisk, Value), Failure> {
        let path = format!("{BROKERS_PATH}/{node}/restart-risk");
        let url = self.url(self.responsive_gateway().await?, &path).await?;
        let response = self.http.send(&Method::POST, &url, None).await?;
        if response.status == StatusCode::FORBIDDEN {
            return self.restart_risk(node).await;
        }
        Reply { url, response }.accepted()?.read_with_json()
    }

    /// The restart risk that the broker at this monitoring port reports for itself.
    pub async fn restart_risk_of_broker_at(&self, monitoring: &str) -> Result<RestartRisk, Failure> {
        let url = join(monitoring, "/actuator/restart-risk");
        Reply { response: self.http.get(&url).await?, url }.accepted()?.read()
    }

    /// Keeps the broker from leading until it is undrained.
    pub async fn drain(&self, node: u64) -> Result<Drained, Failure> {
        self.request(Method::PUT, &format!("{BROKERS_PATH}/{node}/drain"), None).await?.read()
    }

    /// Lets the broker lead again. Returns whether it was drained.
    pub async fn undrain(&self, node: u64) -> Result<bool, Failure> {
        let reply = self.request(Method::DELETE, &format!("{BROKERS_PATH}/{node}/drain"), None).await?;
        Ok(reply.read::<Undrained>()?.was_drained)
    }

    /// Whether ownership is paused.
    pub async fn is_paused(&self) -> Result<bool, Failure> {
        let paused = self.get(OWNERSHIP_PATH).await?.read::<Ownership>()?.paused;
        paused.ok_or_else(|| Failure::unreachable("the gateway cannot read it from the system group"))
    }

    /// Pauses ownership, or resumes it. Returns whether it is paused now.
    pub async fn set_paused(&self, paused: bool) -> Result<bool, Failure> {
        let path = format!("{OWNERSHIP_PATH}/{}", if paused { "pause" } else { "resume" });
        Ok(self.request(Method::PUT, &path, None).await?.read::<Paused>()?.paused)
    }
}

/// Drops the partitions that had their desired leader from the start. Only a few remain.
fn without_untouched((mut run, raw): (Run, Value)) -> (Run, Value) {
    run.partitions.retain(|partition| {
        partition.result != Some(PartitionResult::AlreadyLeader.into()) || partition.to.is_some()
    });
    (run, raw)
}

/// The id of the run that a request for a rebalance has started; `None` if there is nothing to do.
pub fn started_run(response: &HttpResponse) -> Option<u64> {
    let noop = response.header("rebalance-status") == Some("noop");
    response.header("location").and_then(run_id).filter(|_| !noop)
}

/// The id of the run that a `Location` header points to.
fn run_id(location: &str) -> Option<u64> {
    location.rsplit('/').next()?.parse().ok()
}

/// A response, and the URL that failures name.
struct Reply {
    url: String,
    response: HttpResponse,
}

impl Reply {
    /// Fails unless the response is a success.
    fn accepted(self) -> Result<Self, Failure> {
        Ok(Self { response: accepted(&self.url, self.response)?, url: self.url })
    }

    fn read<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.response.body).map_err(|error| self.unexpected(error))
    }

    fn read_with_json<T: DeserializeOwned>(&self) -> Result<(T, Value), Failure> {
        self.with_json(self.read()?)
    }

    /// One field of the body, unless it is null.
    fn field(&self, name: &str) -> Result<Option<Value>, Failure> {
        Ok(self.read::<Value>()?.get_mut(name).map(Value::take).filter(|value| !value.is_null()))
    }

    fn field_with_json<T: DeserializeOwned>(&self, name: &str) -> Result<(T, Value), Failure> {
        self.with_json(self.field(name)?.ok_or_else(|| self.unexpected(format!("it has no {name}")))?)
    }

    /// Parses a part of the body.
    fn parse<T: DeserializeOwned>(&self, raw: &Value) -> Result<T, Failure> {
        T::deserialize(raw).map_err(|error| self.unexpected(error))
    }

    fn with_json<T: DeserializeOwned>(&self, raw: Value) -> Result<(T, Value), Failure> {
        Ok((self.parse(&raw)?, raw))
    }

    fn unexpected(&self, detail: impl std::fmt::Display) -> Failure {
        Failure::failed(format!("{}: unexpected response: {detail}; is that a gateway's API port?", self.url))
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::{delete, get};
    use axum::{Json, Router};
    use evenkeel_api::rebalance::Policy;
    use futures::FutureExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::serve_http;

    /// Routes of a gateway through which broker 1 can be undrained.
    fn routes() -> Router {
        let undrain = || async { Json(json!({"nodeId": 1, "wasDrained": true})) };
        Router::new().route("/cluster/v2/brokers/1/drain", delete(undrain))
    }

    #[tokio::test]
    async fn hung_gateway_is_skipped() {
        // It accepts connections and never responds.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hangs = format!("http://{}", silent.local_addr().unwrap());
        let api = ClusterApi::new(Http::default(), vec![hangs, serve_http(routes()).await]);
        assert!(api.undrain(1).await.unwrap());
    }

    #[tokio::test]
    async fn slow_gateway_is_awaited_if_others_are_down() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let down = format!("http://{}", other.local_addr().unwrap());
        // The slow one responds once the other one has been asked and has ended the connection.
        let asked = async move { drop(other.accept().await) }.shared();
        let slow = serve_http(routes().route("/", get(move || asked.clone()))).await;
        let api = ClusterApi::new(Http::default(), vec![slow, down]);
        assert!(api.undrain(1).await.unwrap());
    }

    #[tokio::test]
    async fn isolated_gateway_is_the_last_resort() {
        let isolated =
            |routes: Router| serve_http(routes.route("/", get(async || [(ISOLATED_HEADER, "true")])));
        for bases in [
            vec![isolated(Router::new()).await, serve_http(routes()).await],
            vec![isolated(routes()).await, isolated(routes()).await],
        ] {
            assert!(ClusterApi::new(Http::default(), bases).undrain(1).await.unwrap());
        }
    }

    #[test]
    fn unset_parameters_are_omitted() {
        let body = RebalanceRequest { policy: Some(Policy::Records), ..RebalanceRequest::default() };
        assert_eq!(json!(body).to_string(), r#"{"policy":"records"}"#);
        assert_eq!(json!(RebalanceRequest::default()).to_string(), "{}");
    }

    #[test]
    fn a_location_names_its_run() {
        assert_eq!(run_id("/cluster/v2/rebalance/17"), Some(17));
        assert_eq!(run_id("http://a:1/cluster/v2/rebalance/17"), Some(17));
        assert_eq!(run_id("/cluster/v2/rebalance/"), None);
    }
}
