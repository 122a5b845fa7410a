//! The HTTP calls of `evenkeel pools`. Every `name` must be a valid pool name, which needs no escaping.

use std::time::Duration;

use evenkeel_api::ownership::OwnershipRebalance;
use evenkeel_api::pools::{MoveShard, Pool, PoolList};
use http::Method;

use crate::client::cluster_api::ClusterApi;
use crate::failure::Failure;

const POOLS_PATH: &str = "/v1/pools";
/// Members have 30 s to respond to a rebalance.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(45);

impl ClusterApi {
    /// Every pool, in order of name.
    pub async fn pools(&self) -> Result<Vec<Pool>, Failure> {
        Ok(self.call::<PoolList>(Method::GET, POOLS_PATH, None).await?.pools)
    }

    pub async fn pool(&self, name: &str) -> Result<Pool, Failure> {
        self.call(Method::GET, &format!("{POOLS_PATH}/{name}"), None).await
    }

    /// Asks the members that own too many shards to unload some, and waits until they have responded.
    pub async fn rebalance_pool(&self, name: &str, dry_run: bool) -> Result<OwnershipRebalance, Failure> {
        let path = format!("{POOLS_PATH}/{name}/rebalance{}", if dry_run { "?dryRun=true" } else { "" });
        self.with_timeout(REBALANCE_TIMEOUT).call(Method::PUT, &path, None).await
    }

    pub async fn evict_member(&self, name: &str, id: &str) -> Result<Pool, Failure> {
        self.call(Method::DELETE, &format!("{POOLS_PATH}/{name}/members/{id}"), None).await
    }

    /// Waits until the member has responded.
    pub async fn drain_member(&self, name: &str, id: &str, is_drained: bool) -> Result<Pool, Failure> {
        let method = if is_drained { Method::PUT } else { Method::DELETE };
        self.with_timeout(REBALANCE_TIMEOUT)
            .call(method, &format!("{POOLS_PATH}/{name}/members/{id}/drain"), None)
            .await
    }

    /// Waits until the owner has responded.
    pub async fn move_shard(&self, name: &str, shard: u32, to: String) -> Result<Pool, Failure> {
        let body = serde_json::json!(MoveShard { shard, to });
        self.with_timeout(REBALANCE_TIMEOUT)
            .call(Method::POST, &format!("{POOLS_PATH}/{name}/moves"), Some(&body))
            .await
    }

    /// Deletes a pool that has no members.
    pub async fn delete_pool(&self, name: &str) -> Result<(), Failure> {
        self.call(Method::DELETE, &format!("{POOLS_PATH}/{name}"), None).await
    }
}
