//! The calls of `evenkeel cluster`: the cluster map and its changes.

use evenkeel_api::changes::{Change, ChangeList, ChangeRequest, Map};
use http::Method;

use crate::client::cluster_api::{ClusterApi, json_of};
use crate::failure::Failure;

const MAP_PATH: &str = "/cluster/v2/map";
const CHANGES_PATH: &str = "/cluster/v2/changes";

impl ClusterApi {
    /// The brokers, and the replicas that they should hold.
    pub async fn map(&self) -> Result<Map, Failure> {
        self.call_since_0_3(Method::GET, MAP_PATH, None).await
    }

    /// What a change would do.
    pub async fn plan_change(&self, request: &ChangeRequest) -> Result<Change, Failure> {
        let path = format!("{CHANGES_PATH}?dryRun=true");
        self.call_since_0_3(Method::POST, &path, Some(&json_of(request)?)).await
    }

    /// Starts a change, unless the cluster is as requested.
    pub async fn start_change(&self, request: &ChangeRequest) -> Result<Change, Failure> {
        self.call_since_0_3(Method::POST, CHANGES_PATH, Some(&json_of(request)?)).await
    }

    /// A change with its moves.
    pub async fn change(&self, id: u64) -> Result<Change, Failure> {
        self.call_since_0_3(Method::GET, &format!("{CHANGES_PATH}/{id}"), None).await
    }

    /// The recent changes, newest first and without their moves.
    pub async fn changes(&self) -> Result<Vec<Change>, Failure> {
        Ok(self.call_since_0_3::<ChangeList>(Method::GET, CHANGES_PATH, None).await?.changes)
    }

    /// Asks for a change to be cancelled. It ends once its moves are finished or undone.
    pub async fn cancel_change(&self, id: u64) -> Result<Change, Failure> {
        self.call_since_0_3(Method::DELETE, &format!("{CHANGES_PATH}/{id}"), None).await
    }
}
