//! `evenkeel broker rebuild --keep-copy`: accepts a stopped broker's old copy of groups that have nothing newer left.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::ReplicaSet;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::{Affected, GroupId, Wal};

use super::peer_survey::PeerSurvey;
use super::rebuild::open_stopped;
use crate::config::Options;
use crate::disk::open::storage_options;
use crate::error::BrokerError;

/// Records that the old copies of the `named` groups, or all if none is named, become voters at the next start.
/// Returns those groups.
///
/// # Errors
/// When the broker is running, one of them is no old copy, or another broker may have something newer.
pub async fn keep_copy(options: Options, named: Affected) -> Result<BTreeSet<GroupId>, BrokerError> {
    let (validated, data, map) = open_stopped(&options)?;
    let failed = |source| BrokerError::Rebuilding { directory: options.data.directory.clone(), source };
    let mut marks = data.rebuilding().map_err(failed)?;
    let groups = match named {
        Affected::Groups(groups) if !groups.is_empty() => groups,
        _ if marks.old_copies.is_empty() => return Err(BrokerError::KeepCopy(no_old_copy("any partition"))),
        _ => marks.old_copies.clone(),
    };
    if let Some(group) = groups.difference(&marks.old_copies).next() {
        return Err(BrokerError::KeepCopy(no_old_copy(&format!("partition {group}"))));
    }
    let survey = PeerSurvey::take(map, &validated, &data).await?;
    let hosted = survey.hosted(validated.node);
    let wal = Wal::open_on_disk(storage_options(&options, &data).0)?;
    let last_index = |group: GroupId| {
        let log = wal.group(group);
        log.range().map(|(_, last)| last).max(log.committed().map(|id| id.index)).unwrap_or(0)
    };
    let copies: Vec<_> = groups.iter().map(|group| (PartitionId(*group), last_index(*group))).collect();
    wal.close().await.map_err(|error| BrokerError::LogFailed(error.to_string()))?;
    for (partition, last) in copies {
        let members = hosted.iter().find(|(id, _)| *id == partition).map(|(_, members)| members);
        check_nothing_newer(partition, members, (validated.node, last), &survey.intact_logs(partition))
            .map_err(BrokerError::KeepCopy)?;
    }
    marks.kept.extend(&groups);
    data.set_rebuilding(&marks).map_err(failed)?;
    Ok(groups)
}

fn no_old_copy(of: &str) -> String {
    format!(
        "this broker has no old copy of {of} that waits to recover; start it, and follow `evenkeel health`"
    )
}

/// Checks that keeping this log, which ends at `last`, discards nothing newer. A kept copy wins every election, so
/// every other voter must respond. `intact` has each responder's last index, or `None` if it has no intact replica.
fn check_nothing_newer(
    partition: PartitionId,
    members: Option<&ReplicaSet>,
    (me, last): (NodeId, u64),
    intact: &BTreeMap<NodeId, Option<u64>>,
) -> Result<(), String> {
    let members =
        members.ok_or_else(|| format!("partition {partition} has moved to other brokers; leave it out"))?;
    let may_serve = members.quorum().is_met(|node| node != me && matches!(intact.get(&node), Some(Some(_))));
    members.nodes().filter(|node| *node != me).try_for_each(|node| match intact.get(&node) {
        None => Err(format!(
            "broker {node} does not respond, and may have newer data of partition {partition}; start it, on an empty \
             data.directory if its disk is lost"
        )),
        Some(Some(theirs)) if may_serve || *theirs >= last => Err(format!(
            "broker {node} has an intact replica of partition {partition}; start this broker, and follow `evenkeel health`"
        )),
        Some(_) => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    #[test]
    fn a_copy_is_kept_only_if_no_other_voter_may_have_more() {
        let intact = [(1, None), (2, Some(8)), (4, Some(5))].map(|(node, last)| (NodeId(node), last)).into();
        let table: [(u64, &[u64], Option<&str>); 7] = [
            (7, &[0], None),
            (7, &[0, 1], None),
            (8, &[0, 1, 2], Some("broker 2 has an intact replica")),
            (9, &[0, 1, 2], None),
            (9, &[0, 2, 4], Some("broker 2 has an intact replica")),
            (7, &[0, 1, 3], Some("broker 3 does not respond")),
            (7, &[], Some("has moved")),
        ];
        for (last, nodes, refusal) in table {
            let member = |node: &u64| Member { node: NodeId(*node), priority: Priority(1) };
            let members = (!nodes.is_empty()).then(|| ReplicaSet::new(nodes.iter().map(member)));
            match (check_nothing_newer(PartitionId(1), members.as_ref(), (NodeId(0), last), &intact), refusal)
            {
                (Ok(()), None) => {}
                (Err(why), Some(part)) if why.contains(part) => {}
                (other, _) => panic!("{last} on {nodes:?}: {other:?}"),
            }
        }
    }
}
