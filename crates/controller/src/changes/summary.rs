//! Puts a request into words. Pure.

use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use evenkeel_cluster::words;
use evenkeel_input::escape;
use evenkeel_protocol::{NodeId, PartitionId};

use super::model::ChangeHead;

/// Such as `add brokers 3, 4`.
pub(super) fn summary(head: &ChangeHead) -> String {
    let request = ChangeRequest::from(&head.request);
    let brokers = |nodes: &[u64]| words::brokers(nodes.iter().map(|node| NodeId(*node)));
    let mut parts = Vec::new();
    if let Some(splits) = &head.splits {
        let consent = if splits.break_batches { ", even if that breaks batches" } else { "" };
        parts.push(format!("double the partitions to {}{consent}", splits.count));
    }
    match (&request.add[..], &request.remove[..]) {
        ([], []) => {}
        (add, []) => parts.push(format!("add {}", brokers(add))),
        ([], remove) if request.force => parts.push(format!("remove {} by force", brokers(remove))),
        ([], remove) => parts.push(format!("decommission {}", brokers(remove))),
        (add, remove) => parts.push(format!("replace {} with {}", brokers(remove), brokers(add))),
    }
    parts.extend(request.replication_factor.map(|factor| format!("set the replication factor to {factor}")));
    parts.extend(request.leader_zones.as_deref().map(|zones| match zones {
        [] => "prefer no zone for leaders".to_owned(),
        zones => format!("prefer leaders in {}", escape(&zones.join(", "))),
    }));
    parts.extend(request.even_out.then(|| "even out the replicas".to_owned()));
    match &request.moves[..] {
        [] => {}
        [only] => parts.push(one_move(only)),
        moves => parts.push(format!("move {} replicas", moves.len())),
    }
    match &request.priorities[..] {
        [] => {}
        [PriorityChange { partition_id, node_id, priority }] => {
            let group = words::group(PartitionId(*partition_id));
            parts.push(format!("give broker {node_id} priority {priority} in {group}"));
        }
        priorities => parts.push(format!("set {} priorities", priorities.len())),
    }
    if parts.is_empty() { "change nothing".to_owned() } else { parts.join("; ") }
}

fn one_move(only: &ReplicaMove) -> String {
    let group = words::group(PartitionId(only.partition_id));
    match (only.from, only.to) {
        (Some(from), Some(to)) => format!("move {group} from broker {from} to broker {to}"),
        (None, Some(to)) => format!("add a replica of {group} on broker {to}"),
        (Some(from), None) => format!("remove the replica of {group} from broker {from}"),
        (None, None) => format!("move no replica of {group}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_read_as_commands() {
        let table = [
            ("{}", "change nothing"),
            (r#"{"add":[4,3],"replicationFactor":5}"#, "add brokers 3, 4; set the replication factor to 5"),
            (r#"{"add":[3],"remove":[1]}"#, "replace broker 1 with broker 3"),
            (r#"{"remove":[1]}"#, "decommission broker 1"),
            (r#"{"leaderZones":["a\nb"]}"#, r"prefer leaders in a\nb"),
            (
                r#"{"moves":[{"partitionId":0,"from":1,"to":2}]}"#,
                "move the system group from broker 1 to broker 2",
            ),
        ];
        for (json, words) in table {
            let head = ChangeHead { request: serde_json::from_str(json).unwrap(), ..ChangeHead::default() };
            assert_eq!(summary(&head), words);
        }
    }
}
