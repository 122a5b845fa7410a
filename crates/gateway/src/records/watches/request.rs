//! Validates a watch request, and resolves its partitions and start positions.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_cluster::Owners;
use evenkeel_cluster::map::Refounding;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::{ClusterUuid, Cursor, PartitionId, hash_under};
use tokio::time::{Instant, timeout};

use super::order::{Scope, Starts, has_begun, lineage};
use crate::records::cluster_identity::check_cluster;
use crate::records::router::{KnownRules, Router};
use crate::records::routing_source;
use crate::refusals::Refusal;

/// How long a watch waits for this gateway to learn what its client or a leader knows already.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A request that has been checked.
pub(crate) struct CheckedWatch {
    pub(super) scope: Scope,
    pub(super) starts: Starts,
    /// The routing view from which `starts` was computed.
    pub(super) owners: Owners,
    /// The cluster that the positions in `starts` belong to, if the client has named it.
    pub(super) cluster: Option<ClusterUuid>,
}

/// Validates a request, and chooses its scope.
///
/// A resumed watch within one co-located group follows only the group's partition if its cursor names no unrelated
/// one. Otherwise it could miss the deletes that emptied the prefix before the rule was declared. A new watch is
/// narrowed only with `narrows_new`, because gRPC clients may wait for a message from every partition.
pub(crate) async fn check(
    router: &Router,
    request: WatchRequest,
    narrows_new: bool,
    deadline: Instant,
) -> Result<CheckedWatch, Refusal> {
    let mut request = router.wait_for_partitions(request, deadline).await?;
    let cluster = cluster_of(&request)?;
    if let Some(theirs) = cluster {
        check_cluster(&router.topology, theirs, deadline).await?;
    }
    if !request.key.is_empty() {
        if !request.prefix.is_empty() || !request.partition_ids.is_empty() {
            let problem = "a watch of one key takes no prefix and no partitions; give one or the other";
            return Err(Refusal::invalid("BAD_WATCH", "key", problem));
        }
        if matches!(router.rules(), KnownRules::Unknown) {
            routing_source::refresh(router, deadline).await?;
        }
    }
    catch_up(router, &request).await?;
    let owners = router.owners();
    let scope = if !request.key.is_empty() {
        Scope::Key(hash_of(router, &request.key))
    } else if request.partition_ids.is_empty() {
        let group = router.partition_of_prefix(&request.prefix).map(|_| hash_of(router, &request.prefix));
        let narrows = |hash: &u64| {
            if request.after.is_empty() { narrows_new } else { resumes_group(&request, *hash, &owners) }
        };
        group.filter(narrows).map_or(Scope::All, Scope::Group)
    } else {
        Scope::Named
    };
    if let Some(hash) = scope.shared_hash() {
        narrow(&mut request, hash, &owners)?;
    }
    Ok(CheckedWatch { scope, starts: starts(&request, owners.count())?, owners, cluster })
}

/// The hash that places a key, by the known rules.
pub(super) fn hash_of(router: &Router, key: &[u8]) -> u64 {
    hash_under(router.rules().declared(), key)
}

/// Waits briefly for a map with so many partitions.
pub(super) async fn wait_for_map(router: &Router, count: u32) {
    let has_them = |view: &SharedTopology| {
        view.partitions_count >= count && view.map.as_ref().is_some_and(|map| map.partitions_count() >= count)
    };
    let mut topology = router.topology.clone();
    // Ignore a timeout. A watch that needs a child's first position from the map fails later.
    let _ = timeout(CATCH_UP_TIMEOUT, topology.wait_for(has_them)).await;
}

/// Waits briefly for the doubling or the rule that the request implies. The client may come from a gateway that
/// learned of it earlier.
async fn catch_up(router: &Router, request: &WatchRequest) -> Result<(), Refusal> {
    let owners = router.owners();
    let in_later_eras =
        request.after.iter().filter(|at| (Refounding::INDEX_STEP..Cursor::NOT_BEGUN).contains(&at.position));
    let resumed = in_later_eras.map(|at| at.partition_id).max().unwrap_or(0);
    let named = request.partition_ids.iter().copied().filter(|id| id.div_ceil(2) <= owners.count());
    let highest = named.fold(resumed.max(owners.count()), u32::max);
    if highest > owners.first_count() {
        wait_for_map(router, highest).await;
    }
    let owners = router.owners();
    if resumed > owners.count() {
        return Err(Refusal::NoTopology);
    }
    // Without its rule, a group's cursor would seem to be from before the doubling.
    let may_be_of_group =
        !request.prefix.is_empty()
            && request.partition_ids.is_empty()
            && request.after.iter().map(|at| at.partition_id).max().is_some_and(|youngest| {
                resumes_group(request, u64::from(youngest.saturating_sub(1)), &owners)
            });
    if owners.has_grown() && may_be_of_group && router.partition_of_prefix(&request.prefix).is_none() {
        // If this fails, the watch follows more partitions than it needs.
        let _ = routing_source::refresh(router, Instant::now() + CATCH_UP_TIMEOUT).await;
    }
    Ok(())
}

/// Whether the request has positions only where the group with this hash has been, and was never of all partitions.
fn resumes_group(request: &WatchRequest, hash: u64, owners: &Owners) -> bool {
    let names = |id: u32| request.after.iter().any(|at| at.partition_id == id);
    let was_of_all = names(1) && names(2);
    !was_of_all && request.after.iter().all(|at| lineage(hash, owners).any(|id| id.0 == at.partition_id))
}

/// Restricts a request to the partitions that have, or had, the keys with this hash.
fn narrow(request: &mut WatchRequest, hash: u64, owners: &Owners) -> Result<(), Refusal> {
    let partition = lineage(hash, owners).find(|id| !owners.is_waiting(*id)).ok_or(Refusal::NoTopology)?;
    if request.after.is_empty() {
        request.partition_ids = vec![partition.0];
        return Ok(());
    }
    // Such a cursor has followed the key to a child, from which a new rule has taken it.
    let youngest = request.after.iter().map(|at| at.partition_id).max().unwrap_or(0);
    if youngest > owners.first_count()
        && resumes_group(request, u64::from(youngest - 1), owners)
        && lineage(hash, owners).all(|id| id.0 != youngest)
    {
        return Err(Refusal::KeyElsewhere { partition });
    }
    request.after.retain(|at| {
        let named = PartitionId(at.partition_id);
        lineage(hash, owners).any(|id| id == named) && (has_begun(at.position) || !owners.is_waiting(named))
    });
    request.partition_ids = request.after.iter().map(|at| at.partition_id).collect();
    if request.after.is_empty() { Err(Refusal::KeyElsewhere { partition }) } else { Ok(()) }
}

/// The cluster that a request's positions belong to, if it names one.
fn cluster_of(request: &WatchRequest) -> Result<Option<ClusterUuid>, Refusal> {
    match ClusterUuid::from_wire(&request.cluster_uuid) {
        None if !request.cluster_uuid.is_empty() => {
            let problem = "cluster_uuid is not a UUID; pass the one that a list or watch returned, or none";
            Err(Refusal::invalid("BAD_AFTER", "cluster_uuid", problem))
        }
        cluster => Ok(cluster),
    }
}

/// Which partitions to watch, and after which position.
fn starts(request: &WatchRequest, partitions_count: u32) -> Result<Starts, Refusal> {
    let asked: BTreeSet<u32> = if request.partition_ids.is_empty() {
        (1..=partitions_count).collect()
    } else {
        request.partition_ids.iter().copied().collect()
    };
    let named = asked.iter().copied().chain(request.after.iter().map(|after| after.partition_id));
    for partition in named {
        if partition == 0 || partition > partitions_count {
            return Err(Refusal::UnknownPartition { partition, partitions_count });
        }
    }
    let mut starts: Starts = asked.into_iter().map(|partition| (PartitionId(partition), None)).collect();
    for (index, after) in request.after.iter().enumerate() {
        if after.position == Cursor::NOT_BEGUN {
            return Err(Refusal::NotBegun { partition: PartitionId(after.partition_id) });
        }
        let problem = match starts.get_mut(&PartitionId(after.partition_id)) {
            Some(start @ None) => {
                *start = Some(after.position);
                continue;
            }
            Some(Some(_)) => "is named twice in after; give one position",
            None => "is named in after but not in partition_ids; add it there",
        };
        let problem = format!("partition {} {problem}", after.partition_id);
        return Err(Refusal::invalid("BAD_AFTER", format!("after[{index}]"), problem));
    }
    Ok(starts)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use evenkeel_protocol::v1::PartitionPosition;

    use super::*;

    fn request(partition_ids: &[u32], after: &[(u32, u64)]) -> WatchRequest {
        WatchRequest {
            prefix: Bytes::new(),
            partition_ids: partition_ids.to_vec(),
            after: after
                .iter()
                .map(|&(partition_id, position)| PartitionPosition { partition_id, position })
                .collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_group_resumes_alone_only_from_its_own_partitions() {
        let table: [(u32, &[u32], bool); 6] = [
            (3, &[1], true),
            (3, &[1, 4, 10], true),
            (3, &[1, 7], false),
            (3, &[1, 2, 3], false),
            (1, &[2], true),
            (1, &[1, 2], false),
        ];
        for (first_count, named, expected) in table {
            let after: Vec<_> = named.iter().map(|id| (*id, 7)).collect();
            let owners = Owners::new(first_count, 4 * first_count, []);
            assert_eq!(resumes_group(&request(&[], &after), 9, &owners), expected, "{first_count} {named:?}");
        }
    }

    #[test]
    fn a_cursor_that_has_left_the_keys_partition_is_refused() {
        let narrowed = |after: &[(u32, u64)]| narrow(&mut request(&[], after), 0, &Owners::new(2, 4, []));
        assert_eq!(narrowed(&[(1, 7), (3, 7)]), Err(Refusal::KeyElsewhere { partition: PartitionId(1) }));
        assert_eq!(narrowed(&[(1, 7), (2, 7), (3, 7), (4, 7)]), Ok(()));
    }

    #[test]
    fn a_watch_covers_what_was_asked_for_and_refuses_contradictions() {
        let all = starts(&request(&[], &[(2, 7)]), 3).unwrap();
        let expected = [(PartitionId(1), None), (PartitionId(2), Some(7)), (PartitionId(3), None)];
        assert_eq!(all.into_iter().collect::<Vec<_>>(), expected);
        assert!(matches!(
            starts(&request(&[4], &[]), 3),
            Err(Refusal::UnknownPartition { partition: 4, partitions_count: 3 })
        ));
        for bad in [request(&[1], &[(2, 7)]), request(&[], &[(1, 1), (1, 2)])] {
            assert!(matches!(starts(&bad, 3), Err(Refusal::Invalid { reason: "BAD_AFTER", .. })));
        }
    }
}
