//! Checks fences, and raises one in several partitions, by writes without operations.

use std::collections::BTreeSet;

use bytes::Bytes;
use evenkeel_api::pools::{Grant, Pool};
use evenkeel_controller::pools::{Pools, Refused};
use evenkeel_protocol::internal::v1::{self as internal, Command};
use evenkeel_protocol::v1::{Fence, RaiseFenceResponse};
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP, partition_of};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, timeout_at};

use crate::records::router::{KnownRules, Router};
use crate::refusals::Refusal;
use crate::restore_gate::is_of_mark;

/// Most partitions that one request writes to at once.
const IN_FLIGHT_MAX: usize = 64;

/// Knows which fences have been granted, and whether any may be.
#[tonic::async_trait]
pub(crate) trait FenceChecker: Send + Sync {
    /// Refuses a fence that no pool has granted. A partition that stored it would refuse the shard's owner.
    /// Also refuses that of a restore whose mark is gone.
    async fn check(&self, fence: &Fence) -> Result<(), Refusal>;

    /// Refuses a key lock during a restore.
    async fn check_lock(&self, deadline: Instant) -> Result<(), Refusal>;
}

#[tonic::async_trait]
impl FenceChecker for Pools {
    async fn check(&self, fence: &Fence) -> Result<(), Refusal> {
        if !is_of_mark(fence) {
            return Ok(self.check_fence(fence).await?);
        }
        // Boxed because it is large and rarely needed.
        let mark = Box::pin(self.unfinished_restore()).await.map_err(Refused::from)?;
        let problem = match mark {
            Some(mark) if mark.id == fence.token => return Ok(()),
            Some(_) => "another restore has taken the place of this one",
            None => "this restore was abandoned, or another one has taken its place and ended",
        };
        Err(Refusal::invalid("BAD_RESTORE", "fence", problem))
    }

    async fn check_lock(&self, deadline: Instant) -> Result<(), Refusal> {
        match timeout_at(deadline, self.is_restoring()).await {
            Ok(Ok(false)) => Ok(()),
            Ok(Ok(true)) => Err(Refusal::Restoring),
            Ok(Err(_)) | Err(_) => Err(Refusal::Unavailable { partition: SYSTEM_GROUP, last: "no_leader" }),
        }
    }
}

/// Raises a fence in the partitions that are named and in those of `keys`, or in all if there are none.
pub(crate) async fn raise(
    router: &Router,
    fence: Fence,
    partition_ids: Vec<u32>,
    keys: Vec<Bytes>,
    deadline: Instant,
) -> Result<RaiseFenceResponse, Refusal> {
    let partitions_count = router.partitions_count(deadline).await?;
    if let Some(&partition) = partition_ids.iter().find(|id| !(1..=partitions_count).contains(*id)) {
        return Err(Refusal::UnknownPartition { partition, partitions_count });
    }
    if is_of_mark(&fence) {
        return Ok(RaiseFenceResponse { partition_ids: (1..=partitions_count).collect(), partitions_count });
    }
    let of_keys = keys.into_iter().map(|key| partition_of(&key, partitions_count).0);
    let partitions: BTreeSet<u32> = partition_ids.into_iter().chain(of_keys).collect();
    let command = Command { doublings: Some(0), ..command(fence) };
    // A rule may route the keys to other partitions, and a named partition may have split since the client read from it.
    if !partitions.is_empty()
        && matches!(router.rules(), KnownRules::NoneDeclared)
        && !router.owners().has_grown()
    {
        let partition_ids: Vec<u32> = partitions.into_iter().collect();
        let raise = |id| Box::pin(router.send_idempotent(PartitionId(id), command.clone(), deadline));
        match stream::iter(partition_ids.clone()).map(Ok).try_for_each_concurrent(IN_FLIGHT_MAX, raise).await
        {
            Err(Refusal::Misrouted) => {}
            raised => return raised.map(|()| RaiseFenceResponse { partition_ids, partitions_count }),
        }
    }
    let partitions_count = router.send_to_all(&command, IN_FLIGHT_MAX, || deadline).await?.count();
    Ok(RaiseFenceResponse { partition_ids: (1..=partitions_count).collect(), partitions_count })
}

/// Raises a fence in one partition. Safe to repeat.
pub(crate) fn command(Fence { pool, shard, token }: Fence) -> Command {
    let trace = evenkeel_server::traces::command::field(evenkeel_server::traces::current()).into();
    Command { fence: Some(internal::Fence { pool, shard, token }), trace, ..Command::default() }
}

/// Raises the fence of every present grant in partitions that may have lost it. Its owner does not raise it again.
pub(crate) async fn raise_grants(router: &Router, pools: &[Pool], partitions: &[u32]) -> Result<(), Refusal> {
    let mut fences = Vec::new();
    for pool in pools {
        let grants = pool.members.iter().flat_map(|member| &member.owns);
        fences.extend(grants.map(|&Grant { shard, token }| Fence { pool: pool.name.clone(), shard, token }));
    }
    for &id in partitions {
        let raise = |fence| async move {
            let deadline = Instant::now() + router.park_timeout;
            match Box::pin(router.send_idempotent(PartitionId(id), command(fence), deadline)).await {
                // A later owner has been there.
                Err(Refusal::Fenced { .. }) => Ok(()),
                raised => raised,
            }
        };
        stream::iter(fences.clone()).map(Ok).try_for_each_concurrent(IN_FLIGHT_MAX, raise).await?;
    }
    Ok(())
}
