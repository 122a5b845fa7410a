//! Starts the replicas that the configuration places on this broker.

use std::collections::BTreeSet;

use evenkeel_protocol::{AgentPrefix, Dialer, NodeId};
use evenkeel_raft_storage::RecoveringReplicas;

use crate::config::{BrokerAddress, Hosted, Validated};
use crate::disk::layout::LayoutFingerprint;
use crate::disk::marks::Marks;
use crate::disk::open::check_states_reach_log;
use crate::error::BrokerError;
use crate::registry::Registry;
use crate::replica::participation::{Fence, Stage};
use crate::replica::start::{Host, Stored};
use crate::replication::peer::{Peer, Peers};

/// Prepares the connections to the other brokers.
pub fn connect_peers(
    validated: &Validated,
    layout: &LayoutFingerprint,
    prefix: &AgentPrefix,
    dialer: &Dialer,
) -> Result<Peers, BrokerError> {
    let peer = |(node, address): (NodeId, &BrokerAddress)| {
        let address = address.to_string();
        Peer::new(node, address.clone(), &layout.to_string(), prefix, dialer)
            .map_err(|source| BrokerError::Address { address, source })
    };
    Ok(Peers::new(validated.peers().map(peer).collect::<Result<Vec<_>, _>>()?))
}

/// Checks the storage of all replicas, and then starts them.
pub async fn start_replicas(host: &Host, hosted: &Hosted, marks: &Marks) -> Result<Registry, BrokerError> {
    let stored = hosted.iter().map(|(partition, replica_set)| host.open(*partition, replica_set.clone()));
    let stored = stored.collect::<Result<Vec<Stored>, _>>()?;
    check_states_reach_log(stored.iter().map(|stored| (&stored.log, &stored.reader)), hosted)?;
    mark_empty(marks, &stored).await?;
    let marks = marks.recovering().await;
    let registry = Registry::default();
    for stored in stored {
        let stage = initial_stage(&stored, host.node(), &marks);
        registry.start(host, stored, stage).await?;
    }
    Ok(registry)
}

/// Records which replicas are empty before they are given anything, because they may have lost their hard state.
/// A partition's only replica has promised nothing.
async fn mark_empty(marks: &Marks, replicas: &[Stored]) -> Result<(), BrokerError> {
    let empty = replicas.iter().filter(|stored| stored.replica_set.size() > 1 && stored.is_empty());
    let empty: BTreeSet<u32> = empty.map(|stored| stored.partition().0).collect();
    let mark = |marks: &mut RecoveringReplicas| {
        marks.may_be_new.extend(empty.difference(&marks.groups));
        marks.groups.extend(empty);
    };
    marks.change(mark).await
}

fn initial_stage(stored: &Stored, node: NodeId, marks: &RecoveringReplicas) -> Stage {
    let group = stored.partition().0;
    if marks.quarantined.contains(&group) {
        Stage::Quarantined
    } else if !marks.groups.contains(&group) {
        Stage::Voter
    } else if marks.may_be_new.contains(&group) {
        Stage::Undetermined
    } else {
        let relies_on = marks.relies_on.iter().filter(|(of, _)| *of == group).map(|(_, node)| NodeId(*node));
        Stage::Recovering(Fence::new(stored.replica_set.clone(), node, relies_on.collect()))
    }
}
