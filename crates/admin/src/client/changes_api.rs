//! The calls of `evenkeel cluster`: the cluster map and its changes.

use evenkeel_api::changes::{
    AcceptLossRequest, AcceptedLoss, Change, ChangeList, ChangeRequest, Map, MapPartition,
};
use evenkeel_cluster::Quorum;
use evenkeel_cluster::advice::JointQuorums;
use evenkeel_protocol::{NodeId, PartitionId};
use http::Method;
use serde_json::json;

use crate::client::cluster_api::ClusterApi;
use crate::failure::Failure;

const MAP_PATH: &str = "/cluster/v2/map";
const CHANGES_PATH: &str = "/cluster/v2/changes";

impl ClusterApi {
    /// The brokers, and the replicas that they should hold.
    pub async fn map(&self) -> Result<Map, Failure> {
        self.call(Method::GET, MAP_PATH, None).await
    }

    /// What a change would do.
    pub async fn plan_change(&self, request: &ChangeRequest) -> Result<Change, Failure> {
        let path = format!("{CHANGES_PATH}?dryRun=true");
        self.call(Method::POST, &path, Some(&json!(request))).await
    }

    /// Starts a change, unless the cluster is as requested.
    pub async fn start_change(&self, request: &ChangeRequest) -> Result<Change, Failure> {
        self.call(Method::POST, CHANGES_PATH, Some(&json!(request))).await
    }

    /// Lets lost partitions begin again, empty. A dry run only checks that they are lost.
    pub async fn accept_loss(
        &self,
        request: &AcceptLossRequest,
        is_dry: bool,
    ) -> Result<AcceptedLoss, Failure> {
        let path = format!("/cluster/v2/accept-loss?dryRun={is_dry}");
        self.call(Method::POST, &path, Some(&json!(request))).await
    }

    /// The quorums of the groups that are in joint consensus.
    pub async fn joint_quorums(&self) -> Result<JointQuorums, Failure> {
        let joint = |group: MapPartition| {
            let [old, new] =
                <[Vec<u64>; 2]>::try_from(group.joint_voters).ok()?.map(|set| set.into_iter().map(NodeId));
            Some((PartitionId(group.partition_id), Quorum::joint(old, new)))
        };
        Ok(self.map().await?.partitions.into_iter().filter_map(joint).collect())
    }

    /// A change with its moves.
    pub async fn change(&self, id: u64) -> Result<Change, Failure> {
        self.call(Method::GET, &format!("{CHANGES_PATH}/{id}"), None).await
    }

    /// The recent changes, newest first and without their moves.
    pub async fn changes(&self) -> Result<Vec<Change>, Failure> {
        Ok(self.call::<ChangeList>(Method::GET, CHANGES_PATH, None).await?.changes)
    }

    /// Asks for a change to be cancelled. It ends once its moves are finished or undone.
    pub async fn cancel_change(&self, id: u64) -> Result<Change, Failure> {
        self.call(Method::DELETE, &format!("{CHANGES_PATH}/{id}"), None).await
    }
}
