//! Runs the topology: takes events from the broker links, merges them, and publishes the view and its
//! metrics.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_cluster::topology::{
    BrokerView, ClusterState, Event, Group, Listed, PartitionView, SharedTopology, StatusRefused, Topology,
    TopologyDelta,
};
use evenkeel_protocol::{AgentPrefix, ClusterUuid, NodeId, PartitionId, SYSTEM_GROUP, wire_version};
use evenkeel_server::supervision::Progress;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::links::broker_links::BrokerLinks;
use crate::{clock, metric_definitions};

/// How often to check for silence.
const TICK: Duration = Duration::from_millis(250);
/// After a view that took at least this long, the same time is left to others, but no more than the maximum:
/// leaders must be known soon.
const PAUSE_MIN: Duration = Duration::from_micros(500);
const PAUSE_MAX: Duration = Duration::from_millis(5);
/// Most events that are merged into one new view.
const EVENTS_MERGED_MAX: usize = 256;

/// Publishes a new view after every change, and keeps `links` to the brokers in it. Reports progress at least
/// every tick.
pub(crate) async fn run(
    mut state: ClusterState,
    mut events: mpsc::Receiver<Event>,
    publish: watch::Sender<SharedTopology>,
    links: BrokerLinks,
    progress: Progress,
) {
    let mut linked: Vec<Listed> = state.listed().cloned().collect();
    let mut refusals: HashMap<NodeId, String> = HashMap::new();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut batch = Vec::with_capacity(EVENTS_MERGED_MAX);
    loop {
        tokio::select! {
            received = events.recv_many(&mut batch, EVENTS_MERGED_MAX) => {
                if received == 0 {
                    return;
                }
            }
            _ = tick.tick() => batch.push(Event::Tick),
        }
        progress.beat();
        let now = clock::now();
        for event in batch.drain(..) {
            apply(&mut state, event, now, &mut refusals);
        }
        if !state.listed().eq(&linked) {
            linked = state.listed().cloned().collect();
            links.set(&linked);
        }
        let began = clock::now();
        let delta = state.delta(&publish.borrow(), now);
        if let Some(delta) = delta {
            name_cluster(&links.prefix, publish.borrow().cluster_uuid, delta.cluster_uuid());
            record_changes(&publish.borrow(), &delta);
            // In place, unless somebody still holds the previous view.
            publish.send_modify(|view| Arc::make_mut(view).apply(delta));
        }
        // A delta of thousands of replicas takes milliseconds. Whatever arrives in the meantime is merged
        // into the next view.
        let took = clock::now().saturating_duration_since(began);
        if took >= PAUSE_MIN {
            tokio::time::sleep(took.min(PAUSE_MAX)).await;
        }
    }
}

/// Applies an event. A refused status is logged once for each broker and reason; `refusals` has the last
/// ones.
fn apply(state: &mut ClusterState, event: Event, now: Instant, refusals: &mut HashMap<NodeId, String>) {
    let node = match &event {
        Event::Status(status) => Some(NodeId(status.head.node_id)),
        Event::Lost(_)
        | Event::Route(..)
        | Event::Unclaimed(..)
        | Event::Drained(_)
        | Event::Map(_)
        | Event::Tick => None,
    };
    match (state.apply(event, now), node) {
        (Ok(()), Some(node)) => drop(refusals.remove(&node)),
        (Err(refused), Some(node)) => {
            let text = refused.to_string();
            if refusals.insert(node, text.clone()).as_ref() != Some(&text) {
                if matches!(refused, StatusRefused::ForeignBroker(foreign) if foreign.may_be_starting()) {
                    tracing::warn!("status ignored: {text}");
                } else {
                    tracing::error!("status ignored: {text}");
                }
            }
        }
        (_, None) => {}
    }
}

/// Makes calls to brokers name the cluster that they are meant for.
fn name_cluster(prefix: &AgentPrefix, before: Option<ClusterUuid>, now: Option<ClusterUuid>) {
    if before == now {
        return;
    }
    prefix.set(&now.map_or_else(String::new, |uuid| format!("{}{uuid}", wire_version::CLUSTER)));
    if let Some(before) = before {
        let now = now.map_or_else(|| "a new one".to_owned(), |uuid| uuid.to_string());
        tracing::warn!("most brokers do not belong to cluster {before}: this gateway now serves {now}");
    }
}

/// Reports to the log and to metrics what differs from the view `before`. Only gauges that have changed are
/// set: a large cluster has tens of thousands.
fn record_changes(before: &Topology, delta: &TopologyDelta) {
    let number = |yes| f64::from(u8::from(yes));
    let work = |partition: &PartitionView| {
        partition.load.map_or(0.0, |load| evenkeel_api::load::Load::from(load).work)
    };
    for broker in delta.brokers() {
        let state = |broker: &BrokerView| (broker.reachable, broker.drained);
        if before.broker(broker.node).map(state) != Some(state(broker)) {
            metric_definitions::broker_reachable(broker.node).set(number(broker.reachable));
            metric_definitions::broker_drained(broker.node).set(number(broker.drained));
        }
    }
    for broker in &before.brokers {
        if delta.brokers().binary_search_by_key(&broker.node, |member| member.node).is_err() {
            metric_definitions::retire(&metric_definitions::broker_reachable(broker.node));
            metric_definitions::retire(&metric_definitions::broker_drained(broker.node));
        }
    }
    for group in delta.groups.iter().filter(|group| group.view.id != SYSTEM_GROUP) {
        let id = group.view.id;
        let before = before.group(id);
        let earlier = before.as_ref().and_then(|group| group.view.leader);
        if earlier != group.view.leader {
            tracing::debug!(partition = %id, from = ?earlier, to = ?group.view.leader, "leader changed");
        }
        if before.is_none() || earlier != group.view.leader {
            metric_definitions::partition_leader(id, group.view.leader);
        }
        if before.as_ref().map(|before| work(&before.view)) != Some(work(&group.view)) {
            metric_definitions::partition_work(id).set(work(&group.view));
        }
        if before.as_ref().map(Group::quorum_margin) != Some(group.quorum_margin()) {
            metric_definitions::quorum_margin(id).set(group.quorum_margin() as f64);
        }
        for (node, _) in before.iter().flat_map(|group| &group.replicas) {
            if group.replicas.iter().all(|(holder, _)| holder != node) {
                metric_definitions::retire(&metric_definitions::partition_role(id, *node));
            }
        }
        for (node, replica) in &group.replicas {
            let shown = before.iter().flat_map(|group| &group.replicas).find(|(shown, _)| shown == node);
            if shown.map(|(_, replica)| replica.role) != Some(replica.role) {
                let number = metric_definitions::role_number(replica.role);
                metric_definitions::partition_role(id, *node).set(number);
            }
        }
    }
}

/// How many more replicas each partition can lose and still have a majority; below 0 it has none now.
pub(crate) fn quorum_margins(view: &Topology) -> BTreeMap<PartitionId, i64> {
    let groups = view.partitions.iter().filter_map(|partition| view.group(partition.id));
    groups.map(|group| (group.view.id, group.quorum_margin())).collect()
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::ReplicaView;
    use evenkeel_protocol::v1::{Health, Role};

    use super::*;

    /// One partition with a replica on each broker; `None` for a broker that is unreachable.
    fn view(roles: &[Option<Role>]) -> Topology {
        let broker = |(node, role): (u64, &Option<Role>)| BrokerView {
            reachable: role.is_some(),
            replicas: vec![ReplicaView {
                partition: PartitionId(1),
                role: role.unwrap_or(Role::Inactive),
                health: Health::Healthy,
                priority: 1,
                term: 1,
                lag_entries: None,
                lag_bytes: None,
                ..ReplicaView::following(0)
            }],
            ..BrokerView::reachable(node)
        };
        let partition = PartitionView {
            id: PartitionId(1),
            leader: None,
            epoch: None,
            preferred_leader: None,
            replicas: (0..roles.len() as u64).map(NodeId).collect(),
            records: 0,
            leader_caught_up: false,
            ..PartitionView::unknown(0)
        };
        let brokers = (0..).zip(roles).map(broker).collect();
        Topology { brokers, partitions: vec![partition], ..Topology::default() }
    }

    #[test]
    fn the_quorum_margin_is_what_can_be_lost_before_the_majority_is() {
        let (leader, follower, down) = (Some(Role::Leader), Some(Role::Follower), None);
        let table = [
            (vec![leader], 0),
            (vec![leader, follower], 0),
            (vec![leader, follower, follower], 1),
            (vec![leader, down, follower], 0),
            (vec![Some(Role::Candidate), down, down], -1),
            (vec![leader, Some(Role::Inactive), follower], 0),
            (vec![leader, follower, follower, follower, follower], 2),
            (vec![down, down, down], -2),
        ];
        for (roles, margin) in table {
            assert_eq!(quorum_margins(&view(&roles)), [(PartitionId(1), margin)].into(), "{roles:?}");
        }
    }
}
