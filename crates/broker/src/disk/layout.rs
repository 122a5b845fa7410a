//! The layout that a data directory was bootstrapped with: the brokers, and the placement of replicas.
//!
//! Until the cluster has a map, only the configuration says where replicas are. A broker restarted with another
//! layout would bootstrap partitions whose records are elsewhere, or count votes of brokers that hold nothing. So
//! the layout is stored in `layout.json`, and a different configuration is refused before anything is opened.
//! Priorities are not part of it: they only order campaigns. Once a map is cached, it alone counts.
//!
//! Each partition's log also names its voters. They are compared too, and a directory without the file gets
//! it only once all of them match.
//!
//! A new directory has nothing to compare with. So brokers also send their configured layout with each call,
//! and refuse callers with another one ([`LayoutFingerprint`]). The map keeps that fingerprint for good.

use std::fmt;
use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};
use evenkeel_cluster::placement::{Distribution, hand_ranked};
use evenkeel_protocol::wire_version::{self, LAYOUT};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::DataDirectory;
use evenkeel_raft_storage::data_dir::LAYOUT_FILE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::{Request, Status};

use crate::config::{BrokerAddress, Options, Scheme, Validated};
use crate::error::LayoutError;

/// The brokers, and the placement of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Node ids, ascending.
    brokers: Vec<NodeId>,
    replication_factor: u32,
    /// Node ids of each partition's replicas, ascending, from partition 1 on; as text, so that each takes one
    /// line.
    replica_sets: Vec<String>,
}

impl Layout {
    fn of(seed: &ClusterMap) -> Self {
        let set = |group: &GroupEntry| nodes(group.replicas.iter().map(|placed| placed.node));
        Self {
            brokers: seed.brokers.keys().copied().collect(),
            replication_factor: seed.head.replication_factor,
            replica_sets: seed.groups.iter().skip(1).map(set).collect(),
        }
    }

    fn read(data: &DataDirectory) -> Result<Option<Self>, LayoutError> {
        read_file(data, LAYOUT_FILE)?.map_err(|Damaged(what)| {
            LayoutError(format!(
                "{what}; restore it from a copy, or delete it and start with unchanged settings"
            ))
        })
    }

    /// The numbers of brokers, partitions and replicas, and a checksum of everything that must match.
    fn fingerprint(self, cluster_id: &str) -> String {
        let Self { brokers, replication_factor, replica_sets } = self;
        let (size, partitions) = (brokers.len(), replica_sets.len());
        let all = format!("{cluster_id}\n{}\n{}", nodes(brokers.into_iter()), replica_sets.join("\n"));
        format!("{size}-{partitions}-{replication_factor}-{:08x}", crc32c::crc32c(all.as_bytes()))
    }
}

/// The map that the configuration describes, with version 0; `None` for a broker that joins.
pub fn seed(options: &Options, validated: &Validated) -> Option<ClusterMap> {
    let distribution = validated.distribution.as_ref()?;
    let broker = |(node, address): (&NodeId, &BrokerAddress)| {
        let (address, zone) = if *node == validated.node {
            (&validated.address, options.cluster.zone.clone())
        } else {
            (address, String::new())
        };
        (
            *node,
            BrokerEntry {
                uuid: String::new(),
                address: address.to_string(),
                zone,
                state: MemberState::Active,
            },
        )
    };
    let system = Distribution::system_group(&validated.brokers.keys().copied().collect::<Vec<_>>());
    let partitions =
        distribution.partitions().map(|id| GroupEntry::seeded(distribution.replicas(id).iter().copied()));
    let mut seed = ClusterMap {
        head: Head {
            version: 0,
            cluster_uuid: None,
            cluster_id: options.cluster.id.clone(),
            layout: String::new(),
            replication_factor: options.cluster.replication_factor,
            leader_zones: Vec::new(),
            exporting: None,
            growth: None,
            hand_ranked: None,
        },
        brokers: validated.brokers.iter().map(broker).collect(),
        groups: std::iter::once(GroupEntry::seeded(system)).chain(partitions).collect(),
    };
    let is_fixed = options.partitioning.scheme == Scheme::Fixed;
    seed.head.hand_ranked = Some(if is_fixed { hand_ranked(&seed, true) } else { [].into() });
    seed.head.layout = Layout::of(&seed).fingerprint(&options.cluster.id);
    Some(seed)
}

/// Whether `seed` has the name of the cluster of `map`, and a count that it got by doubling. Its layout then never existed.
pub fn has_later_count(seed: &ClusterMap, map: &ClusterMap) -> bool {
    seed.head.cluster_id == map.head.cluster_id && is_later_count(seed.partitions_count(), map)
}

fn is_later_count(count: u32, map: &ClusterMap) -> bool {
    map.head.growth.is_some() && count > map.first_count() && map.can_have(count)
}

/// The groups of which the directory was bootstrapped with a replica; none for a broker that joined.
pub fn bootstrapped_groups(data: &DataDirectory) -> Result<Vec<PartitionId>, LayoutError> {
    let Some(layout) = Layout::read(data)? else { return Ok(Vec::new()) };
    let system = nodes(Distribution::system_group(&layout.brokers).iter().map(|member| member.node));
    let me = data.node_id().to_string();
    let sets = (SYSTEM_GROUP.0..).map(PartitionId).zip(std::iter::once(system).chain(layout.replica_sets));
    Ok(sets.filter(|(_, set)| set.split(", ").any(|node| node == me)).map(|(id, _)| id).collect())
}

/// The configured layout, with the settings that an error must name.
#[derive(Clone, Debug)]
pub struct ConfiguredLayout {
    layout: Layout,
    scheme: Scheme,
}

impl ConfiguredLayout {
    pub fn new(options: &Options, seed: &ClusterMap) -> Self {
        Self { layout: Layout::of(seed), scheme: options.partitioning.scheme }
    }

    /// Refuses a layout that differs from the stored one. Returns whether one is stored.
    ///
    /// # Errors
    /// When they differ, or the stored layout cannot be read.
    pub fn check(&self, data: &DataDirectory) -> Result<bool, LayoutError> {
        let Some(stored) = Layout::read(data)? else { return Ok(false) };
        self.compare(&stored, data)?;
        Ok(true)
    }

    /// Stores this layout durably.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn store(&self, data: &DataDirectory) -> Result<(), LayoutError> {
        data.write_file(LAYOUT_FILE, &self.layout).map_err(|error| not_accessible(data, LAYOUT_FILE, &error))
    }

    /// Refuses a replica set other than the one that the partition's own log names.
    ///
    /// # Errors
    /// When they differ.
    pub fn check_voters(
        &self,
        data: &DataDirectory,
        partition: PartitionId,
        given: impl Iterator<Item = NodeId>,
        stored: impl Iterator<Item = NodeId>,
    ) -> Result<(), LayoutError> {
        let (given, stored) = (nodes(given), nodes(stored));
        if given == stored {
            return Ok(());
        }
        Err(self.other_set(data, partition, &given, &stored))
    }

    fn compare(&self, stored: &Layout, data: &DataDirectory) -> Result<(), LayoutError> {
        let (given, path) = (&self.layout, data.path().display());
        if given.brokers != stored.brokers {
            let [given, stored] = [given, stored].map(|layout| nodes(layout.brokers.iter().copied()));
            return Err(LayoutError(format!(
                "cluster.brokers = {given}: data directory {path} was bootstrapped with brokers {stored}; name exactly these \
                 (addresses may change), and add or remove brokers with `evenkeel cluster`"
            )));
        }
        if given.replication_factor != stored.replication_factor {
            let [given, stored] = [given, stored].map(|layout| layout.replication_factor);
            return Err(LayoutError(format!(
                "cluster.replication_factor = {given}: data directory {path} was bootstrapped with {stored}; set \
                 cluster.replication_factor = {stored}, and change it with `evenkeel cluster set-replication-factor`"
            )));
        }
        let sets = given.replica_sets.iter().zip(&stored.replica_sets);
        match (1..).map(PartitionId).zip(sets).find(|(_, (given, stored))| given != stored) {
            Some((partition, (given, stored))) => Err(self.other_set(data, partition, given, stored)),
            None => Ok(()),
        }
    }

    /// The error for a partition whose replicas would be elsewhere.
    fn other_set(
        &self,
        data: &DataDirectory,
        partition: PartitionId,
        given: &str,
        stored: &str,
    ) -> LayoutError {
        let (key, remedy) = match self.scheme {
            Scheme::Fixed => ("partitioning.fixed".to_owned(), "list those in [[partitioning.fixed]]"),
            computed => (
                format!("partitioning.scheme = {:?}", computed.name()),
                "set it to \"fixed\" and list those in [[partitioning.fixed]]",
            ),
        };
        let partition = match partition {
            SYSTEM_GROUP => "the system group".to_owned(),
            partition => format!("partition {partition}"),
        };
        let path = data.path().display();
        LayoutError(format!(
            "{key}: puts {partition} on brokers {given}, but data directory {path} was bootstrapped with brokers {stored} for it; \
             {remedy}, and move replicas with `evenkeel cluster move`"
        ))
    }
}

/// Names a file whose content is wrong, and how.
pub(super) struct Damaged(pub String);

/// Reads one of the broker's JSON files; `None` if it does not exist. Some can be repaired if they are damaged, but
/// none if it cannot be accessed.
pub(super) fn read_file<T: DeserializeOwned>(
    data: &DataDirectory,
    name: &str,
) -> Result<Result<Option<T>, Damaged>, LayoutError> {
    match data.read_file(name) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Err(Damaged(format!(
            "data.directory = {}: {name} cannot be read ({error})",
            data.path().display()
        )))),
        read => read.map(Ok).map_err(|error| not_accessible(data, name, &error)),
    }
}

fn not_accessible(data: &DataDirectory, name: &str, error: &io::Error) -> LayoutError {
    let path = data.path().display();
    LayoutError(format!(
        "data.directory = {path}: {name}: {error}; check that this user can read and write it"
    ))
}

/// Identifies the layout that a cluster began with. It is part of a broker's user agent, so it is checked once per
/// call and costs streams nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutFingerprint(Arc<str>);

impl LayoutFingerprint {
    pub fn of(map: &ClusterMap) -> Self {
        Self(map.head.layout.as_str().into())
    }

    /// Makes a founder that was given a later count wait for `map`. After a final refusal it might bootstrap.
    pub fn check_count(map: &ClusterMap, request: Request<()>) -> Result<Request<()>, Status> {
        let count =
            wire_version::product(&request, LAYOUT).and_then(|theirs| theirs.split('-').nth(1)?.parse().ok());
        if count.is_some_and(|count| is_later_count(count, map)) {
            return Err(Status::unavailable("the partitions were doubled, and the caller has no map yet"));
        }
        Ok(request)
    }

    /// Refuses a broker with another layout. A caller that sends none is not a broker.
    pub fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        match wire_version::product(&request, LAYOUT) {
            Some(theirs) if *theirs != *self.0 => Err(Status::failed_precondition(format!(
                "the caller was given the layout {theirs}, this broker {} (brokers, partitions, replicas, checksum): give all brokers the \
                 same [cluster] and [partitioning], those that the cluster was bootstrapped with, or set cluster.join to \
                 enter a running cluster",
                self.0
            ))),
            _ => Ok(request),
        }
    }
}

impl fmt::Display for LayoutFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LAYOUT}{}", self.0)
    }
}

/// `0, 1, 2`.
pub fn nodes(nodes: impl Iterator<Item = NodeId>) -> String {
    let mut nodes: Vec<NodeId> = nodes.collect();
    nodes.sort_unstable();
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
