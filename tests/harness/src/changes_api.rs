//! The cluster map and its changes, at one gateway.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::changes::{Change, ChangeList, ChangeStatus, Map, MapBrokerState};
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::http::{HttpResponse, http, send};
use crate::waiting::wait_until;

const PATH: &str = "/cluster/v2/changes";

/// One gateway's `/cluster/v2/map` and `/cluster/v2/changes`.
#[derive(Clone, Debug)]
pub struct ChangesApi {
    /// URL of the API port, without a path.
    pub base: String,
}

fn parse<T: DeserializeOwned>(response: &HttpResponse) -> Result<T, String> {
    if !response.status.is_success() {
        return Err(response.text());
    }
    Ok(serde_json::from_value(response.json()).unwrap())
}

impl ChangesApi {
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        parse(&http(Method::GET, &format!("{}{path}", self.base)).await?)
    }

    pub async fn map(&self) -> Map {
        wait_until("the cluster map", async || self.get("/cluster/v2/map").await).await
    }

    /// Newest first.
    pub async fn history(&self) -> Result<Vec<Change>, String> {
        Ok(self.get::<ChangeList>(PATH).await?.changes)
    }

    /// `POST` with a query (including its `?`) and an idempotency key. The response is not checked.
    pub async fn post(&self, query: &str, key: u64, request: &Value) -> Result<HttpResponse, String> {
        let headers = [("content-type", "application/json"), ("idempotency-key", &*key.to_string())];
        send(Method::POST, &format!("{}{PATH}{query}", self.base), &headers, request.to_string()).await
    }

    /// Repeats the request while it is refused for a reason that may pass: on a busy machine, a healthy broker
    /// can seem unreachable.
    async fn accepted(&self, query: &str, request: &Value) -> Change {
        let key = rand::random();
        wait_until(&format!("{request} to be accepted"), async || {
            let response = self.post(query, key, request).await?;
            assert_ne!(response.status, 400, "{request}: {}", response.text());
            parse(&response)
        })
        .await
    }

    pub async fn dry_run(&self, request: &Value) -> Change {
        self.accepted("?dryRun=true", request).await
    }

    /// Starts a change, and returns its id.
    pub async fn start(&self, request: &Value) -> u64 {
        let change = self.accepted("", request).await;
        assert_ne!(change.status, ChangeStatus::Unchanged, "{request}");
        change.id
    }

    /// Starts a change, and waits until it has completed.
    pub async fn apply(&self, request: &Value) -> Change {
        self.completed(self.start(request).await).await
    }

    /// Waits until a dry run is refused with this status and text, and checks that the request itself is too.
    pub async fn assert_refused(&self, request: &Value, status: u16, because: &str) {
        for query in ["?dryRun=true", ""] {
            wait_until(&format!("{request} to be refused with {because:?}"), async || {
                let response = self.post(query, rand::random(), request).await?;
                assert!(!query.is_empty() || !response.status.is_success(), "{}", response.text());
                let is_right = response.status == status && response.text().contains(because);
                if is_right { Ok(()) } else { Err(response.text()) }
            })
            .await;
        }
    }

    /// Waits until this holds for a change.
    pub async fn wait_for(&self, id: u64, what: &str, holds: impl Fn(&Change) -> bool) -> Change {
        wait_until(&format!("change {id} {what}"), async || {
            let change: Change = self.get(&format!("{PATH}/{id}")).await?;
            if holds(&change) { Ok(change) } else { Err(serde_json::to_string(&change).unwrap()) }
        })
        .await
    }

    pub async fn completed(&self, id: u64) -> Change {
        let change = self.wait_for(id, "to end", |change| change.ended_at.is_some()).await;
        assert_eq!(change.status, ChangeStatus::Completed, "{change:?}");
        change
    }

    /// Cancels a change, and waits until it has ended.
    pub async fn cancel(&self, id: u64) -> Change {
        wait_until(&format!("change {id} to accept its cancellation"), async || {
            parse::<Change>(&http(Method::DELETE, &format!("{}{PATH}/{id}", self.base)).await?)
        })
        .await;
        self.wait_for(id, "to be cancelled", |change| change.status == ChangeStatus::Cancelled).await
    }
}

/// A broker's state, and whether it is reachable.
pub fn state_of(map: &Map, node: u64) -> Option<(MapBrokerState, bool)> {
    let broker = map.brokers.iter().find(|broker| broker.node_id == node)?;
    Some((broker.state.known()?, broker.reachable))
}

/// The brokers of a partition, or of the system group, highest priority first.
pub fn holders(map: &Map, partition: u32) -> Vec<u64> {
    let partition = map.partitions.iter().find(|entry| entry.partition_id == partition).unwrap();
    partition.replicas.iter().map(|replica| replica.node_id).collect()
}

/// Of how many partitions each broker holds a replica, by node id.
pub fn replicas_per_broker(map: &Map) -> Vec<usize> {
    let partitions = || map.partitions.iter().filter(|partition| partition.partition_id != 0);
    let held = |node| partitions().flat_map(|p| &p.replicas).filter(|r| r.node_id == node).count();
    map.brokers.iter().map(|broker| held(broker.node_id)).collect()
}

/// Waits until each group's voters are those in the map, and every running broker holds exactly its replicas.
pub async fn settled(cluster: &Cluster) -> Map {
    let map = cluster
        .wait_for_map("every move to end", |map| map.partitions.iter().all(|p| p.target.is_none()))
        .await;
    for broker in map.brokers.iter().filter(|broker| broker.reachable) {
        let node = usize::try_from(broker.node_id).unwrap();
        let groups = map.partitions.iter().map(|partition| partition.partition_id);
        let groups = groups.map(|id| (id, BTreeSet::from_iter(holders(&map, id))));
        let wanted: BTreeMap<_, _> = groups.filter(|(_, nodes)| nodes.contains(&broker.node_id)).collect();
        wait_until(&format!("broker {node} to have these groups and voters: {wanted:?}"), async || {
            let replicas = cluster.status_of(node).await?.replicas;
            let found = replicas.iter().map(|replica| {
                let members = replica.members.clone().unwrap_or_default();
                let is_plain = members.next_voters.is_empty() && members.learners.is_empty();
                let voters = members.voters.into_iter().filter(|_| is_plain && !replica.recovering);
                (replica.partition_id, voters.collect::<BTreeSet<u64>>())
            });
            if found.collect::<BTreeMap<_, _>>() == wanted { Ok(()) } else { Err(format!("{replicas:?}")) }
        })
        .await;
    }
    map
}
