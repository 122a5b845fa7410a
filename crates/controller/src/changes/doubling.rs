//! Checks whether a doubling is safe for running clients and gateways, and warns of what they will notice.

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::advice::ranges;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::placement::{Doubling, RefusalKind, plan_doubling};
use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{Routing, TornBatch};
use evenkeel_protocol::v2::Colocation;
use serde::Deserialize;

use super::model::{Split, Splits};
use super::refusals::facts;
use super::{ChangeError, Changes};
use crate::leader_poll::{Poll, poll_leaders};
use crate::lost_writes;
use crate::moves::leaderless;
use crate::system_store::COLOCATIONS_KEY;

/// From this many partitions on, a plan warns of their cost.
const COSTLY_COUNT: u32 = 256;

/// No broker can tell whether such programs exist, so every plan names them.
const NOTICES: [&str; 2] = [
    "a batch, or a write through a key lock, whose keys share a partition only by chance may then fail with SEVERAL_PARTITIONS; \
     co-located keys stay together; this check cannot find batches that only get records, or only delete exact revisions \
     of records with a TTL",
    "a program that lists or watches a fixed set of partitions misses the keys of the new ones; what it has open during \
     a split ends with POSITION_NOT_AVAILABLE",
];

#[derive(Deserialize)]
struct StoredRules {
    routing: Routing,
}

impl Changes {
    /// The stored form of a doubling, unless the cluster's state forbids it.
    pub(super) async fn check_doubling(
        &self,
        doubling: &Doubling,
        request: &ChangeRequest,
        map: &ClusterMap,
        topology: &Topology,
    ) -> Result<Splits, ChangeError> {
        let count = doubling.count;
        let stored = self.store().get::<StoredRules>(COLOCATIONS_KEY).await?;
        let routing = stored.map(|stored| stored.value.routing).unwrap_or_default();
        let unrestored = lost_writes::unrestored(self.store(), topology).await?;
        let refusal = sealed_prefix(&routing)
            .or_else(|| awaited_repair(unrestored).filter(|_| count > map.partitions_count()))
            .or_else(|| unready_parent(doubling, map, topology))
            .or_else(|| no_space_for_groups(&routing, request, map, topology));
        if let Some(because) = refusal {
            return Err(ChangeError::Refused(because));
        }
        // Poll the leaders, because the topology may not show the batches of the last second.
        let reports = Box::pin(poll_leaders(&*self.cluster, Poll::Leaders)).await;
        let torn = torn_batch(doubling, &reports.applied_to(topology), &routing.rules);
        let torn = torn.map(|batch| (batch.is_colocated(&routing.rules), batch));
        let warning = torn.as_ref().map(|(is_colocated, batch)| describe(batch, *is_colocated, count));
        if let Some(warning) = warning.as_ref().filter(|_| !request.break_batches) {
            // No prefix can be co-located until the doubling is finished.
            let colocate = if count > map.partitions_count() && matches!(torn, Some((false, _))) {
                "`evenkeel colocate` keeps keys together but takes only an empty prefix, so follow \"Co-locate existing \
                 keys\" in docs/operations/scaling.md, or "
            } else {
                ""
            };
            return Err(ChangeError::Refused(format!(
                "{warning}; {colocate}accept that with `evenkeel cluster set-partitions {count} --break-batches` \
                 (breakBatches in the API)"
            )));
        }
        let cost = (count >= COSTLY_COUNT).then(|| {
            format!("{count} partitions cost CPU for each write, and with TTLs also when idle; see docs/operations/sizing.md")
        });
        let split = |(child, bytes): (&PartitionId, &u64)| Split {
            child: *child,
            bytes: *bytes,
            done: false,
            pause_us: None,
        };
        Ok(Splits {
            count,
            break_batches: request.break_batches,
            warnings: warning.into_iter().chain(NOTICES.map(str::to_owned)).chain(cost).collect(),
            pairs: doubling.children.iter().map(split).collect(),
        })
    }
}

fn parents(doubling: &Doubling) -> impl Iterator<Item = PartitionId> {
    doubling.children.keys().map(|child| PartitionId(child.0 - doubling.count / 2))
}

fn sealed_prefix(routing: &Routing) -> Option<String> {
    let prefix = &routing.sealed.as_ref()?.prefix;
    Some(format!(
        "the prefix {prefix:?} is sealed while `evenkeel colocate` declares it; retry when that has ended"
    ))
}

/// A child has had no recovery of its own, so it would serve its half of the records that its parent lacks.
fn awaited_repair(unrestored: Vec<PartitionId>) -> Option<String> {
    (!unrestored.is_empty()).then(|| {
        let partitions = ranges(&unrestored.into_iter().collect());
        format!(
            "partition {partitions} recovered from a loss; first run `evenkeel restore BACKUP --lost-writes`, or accept the \
             records as they are with `evenkeel restore --abandon --partition {partitions}`"
        )
    })
}

/// Why a parent is not ready to split, if one is not. Each needs a leader, because only leaders report torn
/// batches. A parent that was rolled back must first repeat its last split.
fn unready_parent(doubling: &Doubling, map: &ClusterMap, topology: &Topology) -> Option<String> {
    let (is_new, doublings) = (doubling.count > map.partitions_count(), map.doublings());
    let is_settled = |view: &PartitionView| {
        view.split.as_ref().map_or(doublings == 0, |state| state.is_settled() && state.doublings == doublings)
    };
    parents(doubling).find_map(|id| match topology.partition(id).filter(|view| view.leader.is_some()) {
        None => Some(leaderless(topology, id)),
        Some(view) => (is_new && !is_settled(view)).then(|| {
            format!("partition {id} has not finished the last doubling; retry, and if that lasts, follow `evenkeel health`")
        }),
    })
}

/// A group of co-located keys moves whole, and no broker knows the sizes of groups. So all records may be copied.
fn no_space_for_groups(
    routing: &Routing,
    request: &ChangeRequest,
    map: &ClusterMap,
    topology: &Topology,
) -> Option<String> {
    if routing.rules.is_empty() {
        return None;
    }
    let mut worst_case = facts(topology);
    worst_case.group_bytes.values_mut().for_each(|bytes| *bytes = bytes.saturating_mul(2));
    let only_doubles = ChangeRequest { partitions: request.partitions, ..ChangeRequest::default() };
    let refusal = plan_doubling(map, &only_doubles, &worst_case).err()?;
    (refusal.kind == RefusalKind::TooLittleDisk)
        .then(|| format!("co-located keys may all move together, so each record counts twice: {refusal}"))
}

/// A recent batch that this doubling would have parted. One whose keys have been co-located since is the last choice.
fn torn_batch(doubling: &Doubling, topology: &Topology, rules: &[Colocation]) -> Option<TornBatch> {
    let batches = parents(doubling).filter_map(|id| topology.partition(id)?.torn_batch.as_deref());
    let parted = batches.filter(|batch| batch.shared_bits == (doubling.count / 2).trailing_zeros());
    parted.min_by_key(|batch| batch.is_colocated(rules)).cloned()
}

fn describe(batch: &TornBatch, is_colocated: bool, count: u32) -> String {
    let keys: Vec<String> = batch.keys.iter().map(|key| format!("\"{}\"", key.escape_ascii())).collect();
    let keys = keys.join(" and ");
    if is_colocated {
        format!(
            "the keys {keys} of a recent batch are co-located now, and stay together; but a partition remembers only \
             its last such batch, so earlier ones with other keys may fail with {count} partitions"
        )
    } else {
        format!(
            "a recent batch had the keys {keys}, which share a partition by chance; with {count} partitions it fails \
             with SEVERAL_PARTITIONS"
        )
    }
}
