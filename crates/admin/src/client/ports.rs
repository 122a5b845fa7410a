//! Finds the HTTP ports of the cluster that was named.
//!
//! A command may use three ports, and their addresses may come from different sources. The source of the highest rank
//! decides the cluster. Any other address may lead to another one, so the clusters' UUIDs are compared before it is used.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::{Client, Options};
use evenkeel_protocol::v1::TopologyResponse;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde_json::Value;

use crate::client::errors::accepted;
use crate::client::http::{Http, join};
use crate::failure::{EXIT_UNREACHABLE, Failure};
use crate::polling::with_timeout;

/// How long each port may take to name its cluster, if the command cannot go on without that.
const REQUIRED_TIMEOUT: Duration = Duration::from_secs(15);
/// The same, if it can.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Where an address comes from, lowest rank first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// This program has chosen it, as `deploy` does from its directory.
    #[default]
    Program,
    Default,
    CurrentContext,
    Variable,
    NamedContext,
    Flag,
}

/// The sources of a connection's addresses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sources {
    pub gateway: Source,
    pub api: Source,
    pub monitoring: Source,
}

/// One of a gateway's HTTP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Api,
    Monitoring,
}

impl Port {
    fn default_number(self) -> u32 {
        match self {
            Self::Api => 8080,
            Self::Monitoring => 9600,
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Self::Api => "--api",
            Self::Monitoring => "--monitoring",
        }
    }
}

/// What an address must show before it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Check {
    Nothing,
    /// It is used unless it is known to belong to another cluster than the gateway.
    NoOtherCluster,
    /// It is used only if it is known to belong to the gateway's cluster.
    SameCluster,
}

impl Check {
    /// For an address from `source`, beside a gateway from the source `gateway`.
    pub(super) fn of(port: Port, source: Source, gateway: Source) -> Self {
        match (port, source) {
            _ if gateway == Source::Program => Self::Nothing,
            // It is only read, and names its cluster only while the system group has a leader.
            (Port::Monitoring, _) => Self::NoOtherCluster,
            // The API decides, and the gateway is checked instead.
            _ if source > gateway => Self::Nothing,
            // One variable may be left over from work with another cluster.
            (_, Source::Variable) => Self::SameCluster,
            _ if source == gateway => Self::NoOtherCluster,
            _ => Self::SameCluster,
        }
    }
}

/// Where one HTTP port may be. It has a `named` URL, a `host`, or both.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Endpoint {
    pub(super) port: Port,
    pub(super) named: Option<String>,
    /// The scheme and host of the gateway, if its own ports may be tried.
    pub(super) host: Option<String>,
    /// Those that know the right cluster.
    pub(super) gateways: Vec<String>,
    pub(super) check: Check,
}

impl Endpoint {
    /// An API that is used as it is.
    pub(super) fn at(url: String) -> Self {
        Self { port: Port::Api, named: Some(url), host: None, gateways: Vec::new(), check: Check::Nothing }
    }

    /// The URLs to try, in order. The gateway has `reported` a port, or 0. A proxy may serve that at the default one.
    fn candidates(&self, reported: u32) -> Vec<String> {
        let mut urls: Vec<String> = self.named.iter().cloned().collect();
        for number in [reported, self.port.default_number()] {
            let url = self.host.as_ref().map(|host| format!("{host}:{number}"));
            let new = url.filter(|url| number != 0 && !urls.contains(url));
            urls.extend(new);
        }
        urls
    }

    /// The URL to use without asking anybody.
    pub(super) fn presumed(&self) -> String {
        self.candidates(0).into_iter().next().unwrap_or_default()
    }
}

/// The URLs that have passed their checks. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Found(Arc<Mutex<HashMap<Endpoint, String>>>);

/// Asks the ports which cluster they belong to.
#[derive(Clone, Debug)]
pub(super) struct Locator {
    pub(super) options: Options,
    pub(super) http: Http,
    pub(super) found: Found,
}

impl Locator {
    /// The first of the endpoint's URLs that passes its check.
    pub(super) async fn url(&self, endpoint: &Endpoint) -> Result<String, Failure> {
        if endpoint.check == Check::Nothing {
            return Ok(endpoint.presumed());
        }
        let known = self.found.0.lock().get(endpoint).cloned();
        if let Some(url) = known {
            return Ok(url);
        }
        let (url, is_final) = Box::pin(self.search(endpoint)).await.map_err(|failure| {
            // The command's own request has not been sent, so its outcome is not in doubt.
            if failure.is_transient() { Failure::unreachable(failure.message) } else { failure }
        })?;
        if is_final {
            self.found.0.lock().insert(endpoint.clone(), url.clone());
        }
        Ok(url)
    }

    /// Also returns whether the URL needs no further check.
    async fn search(&self, endpoint: &Endpoint) -> Result<(String, bool), Failure> {
        let is_required = endpoint.check == Check::SameCluster;
        // A monitoring port need not name its cluster, so only the gateway can tell where it is.
        let needs_gateway = is_required || (endpoint.port == Port::Monitoring && endpoint.host.is_some());
        let timeout = |is_needed: bool| if is_needed { REQUIRED_TIMEOUT } else { OPTIONAL_TIMEOUT };
        let gateways = endpoint.gateways.join(",");
        let topology = match with_timeout(timeout(needs_gateway), self.topology(&endpoint.gateways)).await {
            Ok(topology) => topology,
            Err(failure) if needs_gateway => return Err(failure.context(format!("the gateway {gateways}"))),
            Err(_) => return Ok((endpoint.presumed(), true)),
        };
        let reported = if endpoint.port == Port::Api { topology.api_port } else { topology.monitoring_port };
        let ours = topology.cluster_uuid;
        let remedy = format!("name two ports of one cluster with --gateway and {}", endpoint.port.flag());
        let mut closed = None;
        let mut failures = Vec::new();
        for url in endpoint.candidates(reported) {
            match with_timeout(timeout(is_required), self.cluster_at(endpoint.port, &url)).await {
                // A gateway without a cluster can change none, but may find one later.
                Ok(theirs) if theirs == ours => return Ok((url, !ours.is_empty())),
                Ok(theirs) if !theirs.is_empty() && !ours.is_empty() => failures.push(Failure::usage(format!(
                    "{url} belongs to the cluster {theirs}, but the gateway {gateways} to {ours}; nothing was changed; {remedy}"
                ))),
                Ok(_) if !is_required => return Ok((url, true)),
                Ok(_) => failures.push(Failure::unreachable(format!(
                    "only one of {url} and the gateway {gateways} has found a cluster; try again, or {remedy}"
                ))),
                Err(failure) if is_required => failures.push(failure),
                Err(failure) if failure.code == EXIT_UNREACHABLE => closed = closed.or(Some(url)),
                Err(_) => return Ok((url, true)),
            }
        }
        match (closed, failures.into_iter().next()) {
            // The command's own request reports what is wrong with it.
            (Some(url), _) => Ok((url, false)),
            (None, failure) => Err(failure.unwrap_or_else(|| Failure::usage(remedy))),
        }
    }

    /// From the first gateway that knows its cluster, or else from any that responds.
    async fn topology(&self, gateways: &[String]) -> Result<TopologyResponse, Failure> {
        let mut asked = FuturesUnordered::new();
        for gateway in gateways {
            let options = Options { gateways: vec![gateway.clone()], ..self.options.clone() };
            asked.push(async move { Client::connect_with(options).await?.topology().await });
        }
        let mut best = Err(Failure::usage("no gateway is named; give --gateway"));
        while let Some(response) = asked.next().await {
            match response {
                Ok(topology) if !topology.cluster_uuid.is_empty() => return Ok(topology),
                response if best.is_err() => best = response.map_err(Failure::from),
                _ => {}
            }
        }
        best
    }

    /// The UUID of the cluster behind a port. It is empty if the port does not know it.
    async fn cluster_at(&self, port: Port, base: &str) -> Result<String, Failure> {
        let url = join(base, if port == Port::Api { "/v2/topology" } else { "/actuator/cluster" });
        let response = self.http.get(&url).await?;
        let response = if port == Port::Api { accepted(&url, response)? } else { response };
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        Ok(body["clusterId"].as_str().unwrap_or_default().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::process::free_ports::free_ports;
    use crate::testing::{FakeGateway, serve_http};

    #[test]
    fn only_addresses_that_were_given_together_are_trusted() {
        use Source::{CurrentContext, Default, Flag, Program, Variable};
        for (api, gateway, check) in [
            (Default, Flag, Check::SameCluster),
            (Default, CurrentContext, Check::SameCluster),
            (Variable, Flag, Check::SameCluster),
            (Variable, Variable, Check::SameCluster),
            (Flag, Flag, Check::NoOtherCluster),
            (CurrentContext, CurrentContext, Check::NoOtherCluster),
            (Default, Default, Check::NoOtherCluster),
            (Flag, CurrentContext, Check::Nothing),
            (Program, Program, Check::Nothing),
        ] {
            assert_eq!(Check::of(Port::Api, api, gateway), check, "{api:?} beside {gateway:?}");
        }
    }

    #[test]
    fn the_reported_port_comes_before_the_default() {
        let endpoint = Endpoint { host: Some("http://a".into()), ..Endpoint::at("http://b:1".into()) };
        assert_eq!(endpoint.candidates(81), ["http://b:1", "http://a:81", "http://a:8080"]);
        assert_eq!(endpoint.candidates(8080), ["http://b:1", "http://a:8080"]);
        assert_eq!(endpoint.candidates(0), endpoint.candidates(8080));
    }

    async fn api_of(cluster: Option<&'static str>) -> String {
        let topology = move || async move { Json(json!({"clusterId": cluster})) };
        serve_http(Router::new().route("/v2/topology", get(topology))).await
    }

    #[tokio::test]
    async fn another_clusters_port_is_never_used() {
        let up = FakeGateway::default().serve().await;
        let down = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
        // The exit codes with `NoOtherCluster` and with `SameCluster`.
        for (gateway, cluster, codes) in [
            (&up, Some(FakeGateway::UUID), [0, 0]),
            (&up, Some("another"), [2, 2]),
            (&up, None, [0, 3]),
            (&down, Some("another"), [0, 3]),
        ] {
            let options = Options::new([gateway.clone()]);
            let locator = Locator { options, http: Http::default(), found: Found::default() };
            let url = api_of(cluster).await;
            for (check, code) in [Check::NoOtherCluster, Check::SameCluster].into_iter().zip(codes) {
                let endpoint =
                    Endpoint { gateways: vec![gateway.clone()], check, ..Endpoint::at(url.clone()) };
                let ended = locator.url(&endpoint).await.map_or_else(|failure| failure.code, |_| 0);
                assert_eq!(ended, code, "{check:?} of {cluster:?}");
            }
        }
    }
}
