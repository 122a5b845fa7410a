//! Translates Zeebe's requests to a [`ChangeRequest`]. Pure. An error is the message of a 400.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::Uri;
use evenkeel_api::changes::{ChangeRequest, ReplicaMove};
use evenkeel_api::zeebe_cluster::{ZeebeBrokerId, ZeebeBrokerIds, ZeebeJoin, ZeebePatch};
use evenkeel_cluster::map::{ClusterMap, MemberState};
use evenkeel_controller::changes::AWAITED_MAX;
use evenkeel_protocol::NodeId;

use crate::http::changes::with_valid_count;
use crate::http::query::Parameters;
use crate::json_body;

type Ids = BTreeSet<u64>;

/// The parameters of a request that changes something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) dry_run: bool,
    pub(super) force: bool,
    pub(super) replication_factor: Option<u32>,
}

impl Query {
    /// Refuses any parameter but the `known` ones, because a typo must not start a change.
    pub(super) fn of(uri: &Uri, known: &[&str]) -> Result<Self, String> {
        let parameters = Parameters::of(uri, known).map_err(|refusal| refusal.to_string())?;
        let switch = |name| parameters.zeebe_switch(name).map_err(|refusal| refusal.to_string());
        let factor = parameters.number("replicationFactor", 0).map_err(|refusal| refusal.to_string())?;
        let replication_factor = (factor > 0).then_some(factor);
        Ok(Self { dry_run: switch("dryRun")?, force: switch("force")?, replication_factor })
    }
}

/// `PATCH /actuator/cluster`.
pub(super) fn patch(map: &ClusterMap, query: Query, body: &[u8]) -> Result<ChangeRequest, String> {
    let patch: ZeebePatch = json_body::object(body)
        .map_err(|problem| with_valid_count(problem, "partitions.count", map.partitions_count()))?
        .ok_or(r#"body: send a patch, such as {"brokers":{"count":4}}"#)?;
    let (brokers, partitions) = (patch.brokers.unwrap_or_default(), patch.partitions.unwrap_or_default());
    if brokers.zone.is_some() {
        return Err("brokers.zone is not supported; set cluster.zone on each broker".into());
    }
    let (add, remove) = (ids(&brokers.add.unwrap_or_default())?, ids(&brokers.remove.unwrap_or_default())?);
    if query.force {
        if remove.is_empty() || !add.is_empty() || brokers.count.is_some() || partitions != Default::default()
        {
            return Err("force only removes brokers: give brokers.remove, and nothing else".into());
        }
        return forced(map, &(&members(map) - &remove));
    }
    if let Some(both) = add.intersection(&remove).next() {
        return Err(format!("broker {both} is in both brokers.add and brokers.remove; name it once"));
    }
    let wanted = match brokers.count {
        Some(_) if !add.is_empty() || !remove.is_empty() => {
            return Err(
                "brokers.count cannot be combined with brokers.add or brokers.remove; give one".into()
            );
        }
        // Enough to be refused, however large the count is.
        Some(count) => (0..u64::from(count)).take(map.brokers.len() + AWAITED_MAX + 1).collect(),
        None => &(&members(map) | &add) - &remove,
    };
    let request = scaled(map, &wanted, partitions.replication_factor)?;
    Ok(ChangeRequest { partitions: partitions.count, ..request })
}

/// `POST /actuator/cluster/brokers`.
pub(super) fn scale(map: &ClusterMap, query: Query, body: &[u8]) -> Result<ChangeRequest, String> {
    let ZeebeBrokerIds(wanted) = json_body::array(body)?.unwrap_or_default();
    match query {
        Query { force: false, .. } => scaled(map, &ids(&wanted)?, query.replication_factor),
        Query { replication_factor: None, .. } => forced(map, &ids(&wanted)?),
        Query { .. } => Err("force only removes brokers; leave replicationFactor out".into()),
    }
}

/// `POST /actuator/cluster/brokers/{node}`.
pub(super) fn admit(map: &ClusterMap, node: &str, body: &[u8]) -> Result<ChangeRequest, String> {
    no_body(body)?;
    let add = Some(node_id(node)?).filter(|node| !is_active(map, *node)).into_iter().collect();
    Ok(ChangeRequest { add, keep_replicas: true, ..ChangeRequest::default() })
}

/// `DELETE /actuator/cluster/brokers/{node}`.
pub(super) fn retire(map: &ClusterMap, node: &str, body: &[u8]) -> Result<ChangeRequest, String> {
    no_body(body)?;
    let node = node_id(node)?;
    if !members(map).contains(&node) {
        return Err(no_member(node));
    }
    Ok(ChangeRequest { remove: vec![node], keep_replicas: true, ..ChangeRequest::default() })
}

/// `POST /actuator/cluster/brokers/{node}/partitions/{partition}`.
pub(super) fn join(
    map: &ClusterMap,
    node: &str,
    partition: &str,
    body: &[u8],
) -> Result<ChangeRequest, String> {
    let ZeebeJoin { priority } = json_body::object(body)?.unwrap_or_default();
    let (to, priority) = (Some(node_id(node)?), Some(priority.unwrap_or(0)));
    let joins = ReplicaMove { partition_id: partition_id(map, partition)?, from: None, to, priority };
    Ok(ChangeRequest { moves: vec![joins], ..ChangeRequest::default() })
}

/// `DELETE /actuator/cluster/brokers/{node}/partitions/{partition}`.
pub(super) fn leave(
    map: &ClusterMap,
    node: &str,
    partition: &str,
    body: &[u8],
) -> Result<ChangeRequest, String> {
    no_body(body)?;
    let (partition_id, from) = (partition_id(map, partition)?, Some(node_id(node)?));
    let leaves = ReplicaMove { partition_id, from, to: None, priority: None };
    Ok(ChangeRequest { moves: vec![leaves], ..ChangeRequest::default() })
}

/// Zeebe lays all replicas out again. So this also fills a member that was only admitted, and gives every
/// partition the same number of replicas.
fn scaled(map: &ClusterMap, wanted: &Ids, replication_factor: Option<u32>) -> Result<ChangeRequest, String> {
    if wanted.is_empty() {
        return Err("no broker would be left; name at least one".into());
    }
    let partitions = map.groups.get(1..).unwrap_or_default();
    let sizes = || partitions.iter().map(|group| group.replicas.len() as u32);
    let factor = replication_factor.or_else(|| sizes().min());
    let is_met = factor == Some(map.head.replication_factor) && sizes().all(|size| Some(size) == factor);
    let mut counts: BTreeMap<u64, usize> = members(map).into_iter().map(|node| (node, 0)).collect();
    for placed in partitions.iter().flat_map(|group| &group.replicas) {
        *counts.entry(placed.node.0).or_default() += 1;
    }
    let spread = counts.values().max().zip(counts.values().min()).map_or(0, |(most, least)| most - least);
    Ok(ChangeRequest {
        add: wanted.iter().copied().filter(|node| !is_active(map, *node)).collect(),
        remove: members(map).difference(wanted).copied().collect(),
        replication_factor: factor.filter(|_| !is_met),
        even_out: spread > 1,
        ..ChangeRequest::default()
    })
}

fn forced(map: &ClusterMap, survivors: &Ids) -> Result<ChangeRequest, String> {
    let members = members(map);
    if survivors.is_empty() {
        return Err("no broker would be left; at least one must survive".into());
    }
    if let Some(stranger) = survivors.difference(&members).next() {
        return Err(no_member(*stranger));
    }
    let remove: Vec<u64> = members.difference(survivors).copied().collect();
    Ok(ChangeRequest { force: !remove.is_empty(), remove, ..ChangeRequest::default() })
}

fn members(map: &ClusterMap) -> Ids {
    map.members().map(|(node, _)| node.0).collect()
}

fn is_active(map: &ClusterMap, node: u64) -> bool {
    map.brokers.get(&NodeId(node)).is_some_and(|broker| broker.state == MemberState::Active)
}

fn no_member(node: u64) -> String {
    format!("broker {node} is not a member; GET /actuator/cluster lists the members")
}

fn ids(given: &[ZeebeBrokerId]) -> Result<Ids, String> {
    let id = |id: &ZeebeBrokerId| match id {
        ZeebeBrokerId::Number(number) => Ok(*number),
        ZeebeBrokerId::Text(text) => node_id(text),
    };
    given.iter().map(id).collect()
}

fn node_id(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("broker {text:?}: write a node id, a number from 0"))
}

fn partition_id(map: &ClusterMap, text: &str) -> Result<u32, String> {
    let count = map.partitions_count();
    let id = text.parse().ok().filter(|id| (1..=count).contains(id));
    id.ok_or_else(|| format!("partition {text:?}: write a number from 1 to {count}"))
}

/// What a body asks for, such as a dry run, must not be ignored.
pub(super) fn no_body(body: &[u8]) -> Result<(), String> {
    match json_body::object::<serde_json::Map<String, serde_json::Value>>(body) {
        Ok(members) if members.as_ref().is_none_or(serde_json::Map::is_empty) => Ok(()),
        _ => Err("this route takes no body; leave it out. A dry run is ?dryRun=true".into()),
    }
}
