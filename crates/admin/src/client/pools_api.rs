//! The HTTP calls of `evenkeel pools`. Every `name` must be a valid pool name, which needs no escaping.

use std::time::Duration;

use evenkeel_api::ownership::OwnershipRebalance;
use evenkeel_api::pools::{Pool, PoolList};
use http::Method;

use crate::client::cluster_api::ClusterApi;
use crate::failure::Failure;

const POOLS_PATH: &str = "/v1/pools";
/// Members have 30 s to respond to a rebalance.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(45);

impl ClusterApi {
    /// Every pool, in order of name.
    pub async fn pools(&self) -> Result<Vec<Pool>, Failure> {
        Ok(self.call_since_0_3::<PoolList>(Method::GET, POOLS_PATH, None).await?.pools)
    }

    pub async fn pool(&self, name: &str) -> Result<Pool, Failure> {
        self.call_since_0_3(Method::GET, &format!("{POOLS_PATH}/{name}"), None).await
    }

    /// Asks the members that own too many shards to unload some, and waits until they have responded.
    pub async fn rebalance_pool(&self, name: &str, dry_run: bool) -> Result<OwnershipRebalance, Failure> {
        let path = format!("{POOLS_PATH}/{name}/rebalance{}", if dry_run { "?dryRun=true" } else { "" });
        self.with_timeout(REBALANCE_TIMEOUT).call_since_0_3(Method::PUT, &path, None).await
    }

    /// Deletes a pool that has no members.
    pub async fn delete_pool(&self, name: &str) -> Result<(), Failure> {
        self.call_since_0_3(Method::DELETE, &format!("{POOLS_PATH}/{name}"), None).await
    }
}
