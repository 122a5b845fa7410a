//! The layout that a data directory was bootstrapped with: the brokers, and the placement of replicas.
//!
//! Replicas never move once there is data. A broker restarted with another layout would bootstrap partitions
//! whose records are elsewhere, or count votes of brokers that hold nothing. So the layout is stored in
//! `layout.json`, and a different configuration is refused before anything is opened. Priorities are not part
//! of it: they only order campaigns, and may change.
//!
//! Each partition's log also names its voters. They are compared too, and a directory without the file gets
//! it only once all of them match.
//!
//! A new directory has nothing to compare with. So brokers also send their configured layout with each call,
//! and refuse callers with another one ([`LayoutFingerprint`]).

use std::fmt::{self, Write as _};
use std::io;
use std::sync::Arc;

use evenkeel_protocol::wire_version::{self, LAYOUT};
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::DataDirectory;
use serde::{Deserialize, Serialize};
use tonic::{Request, Status};

use crate::config::{Options, Scheme, Validated};
use crate::error::LayoutError;

const LAYOUT_FILE: &str = "layout.json";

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

/// The configured layout, with the settings that an error must name.
#[derive(Clone, Debug)]
pub struct ConfiguredLayout {
    layout: Layout,
    scheme: Scheme,
}

impl ConfiguredLayout {
    pub fn new(options: &Options, validated: &Validated) -> Self {
        let distribution = &validated.distribution;
        let set = |partition| nodes(distribution.replicas(partition).iter().map(|replica| replica.node));
        let layout = Layout {
            brokers: validated.brokers.keys().copied().collect(),
            replication_factor: options.cluster.replication_factor,
            replica_sets: distribution.partitions().map(set).collect(),
        };
        Self { layout, scheme: options.partitioning.scheme }
    }

    /// Refuses a layout that differs from the stored one. Returns whether one is stored.
    ///
    /// # Errors
    /// When they differ, or the stored layout cannot be read.
    pub fn check(&self, data: &DataDirectory) -> Result<bool, LayoutError> {
        let json = match std::fs::read(data.path().join(LAYOUT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            json => json.map_err(|error| not_accessible(data, &error))?,
        };
        let stored: Layout = serde_json::from_slice(&json).map_err(|error| {
            let path = data.path().display();
            LayoutError(format!(
                "data.directory = {path}: {LAYOUT_FILE} cannot be read ({error}); restore it from a copy"
            ))
        })?;
        self.compare(&stored, data)?;
        Ok(true)
    }

    /// Stores this layout durably.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn store(&self, data: &DataDirectory) -> Result<(), LayoutError> {
        data.write_file(LAYOUT_FILE, &self.layout).map_err(|error| not_accessible(data, &error))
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
                "cluster.brokers = {given}: data directory {path} was bootstrapped with brokers {stored}; name exactly these, since \
                 replicas do not move once there is data (addresses may change)"
            )));
        }
        if given.replication_factor != stored.replication_factor {
            let [given, stored] = [given, stored].map(|layout| layout.replication_factor);
            return Err(LayoutError(format!(
                "cluster.replication_factor = {given}: data directory {path} was bootstrapped with {stored}; set \
                 cluster.replication_factor = {stored}, since replicas do not move once there is data"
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
            Scheme::Fixed => ("partitioning.fixed", "list those in [[partitioning.fixed]]"),
            Scheme::RoundRobin => (
                "partitioning.scheme = \"round-robin\"",
                "set it to \"fixed\" and list those in [[partitioning.fixed]]",
            ),
        };
        let partition = match partition {
            evenkeel_protocol::SYSTEM_GROUP => "the system group".to_owned(),
            partition => format!("partition {partition}"),
        };
        let path = data.path().display();
        LayoutError(format!(
            "{key}: puts {partition} on brokers {given}, but data directory {path} was bootstrapped with brokers {stored} for it; \
             {remedy}, since replicas do not move once there is data (priorities may change)"
        ))
    }
}

fn not_accessible(data: &DataDirectory, error: &io::Error) -> LayoutError {
    let path = data.path().display();
    LayoutError(format!(
        "data.directory = {path}: {LAYOUT_FILE}: {error}; check that this user can read and write it"
    ))
}

/// Identifies a layout by the numbers of brokers, partitions and replicas, and a checksum of everything that
/// must match. It is part of a broker's user agent, so it is checked once per call and costs streams nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutFingerprint(Arc<str>);

impl LayoutFingerprint {
    pub fn new(options: &Options, validated: &Validated) -> Self {
        let Layout { brokers, replication_factor, replica_sets } =
            ConfiguredLayout::new(options, validated).layout;
        let (size, partitions) = (brokers.len(), replica_sets.len());
        let all =
            format!("{}\n{}\n{}", options.cluster.id, nodes(brokers.into_iter()), replica_sets.join("\n"));
        let checksum = crc32c::crc32c(all.as_bytes());
        Self(format!("{size}-{partitions}-{replication_factor}-{checksum:08x}").into())
    }

    /// Refuses a broker with another layout. A caller that sends none is not a broker.
    pub fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        match wire_version::product(&request, LAYOUT) {
            Some(theirs) if *theirs != *self.0 => Err(Status::failed_precondition(format!(
                "the caller was given the layout {theirs}, this broker {} (brokers, partitions, replicas, checksum): give all brokers the \
                 same [cluster] and [partitioning], those that the cluster was bootstrapped with",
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
    let mut text = String::new();
    for (i, node) in nodes.iter().enumerate() {
        let _ = write!(text, "{}{node}", if i == 0 { "" } else { ", " });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{FixedPartitionOptions, PartitioningOptions};

    fn options(brokers: u64, replication_factor: u32) -> Options {
        let mut options = Options::default();
        options.cluster.brokers = (0..brokers).map(|node| format!("{node}=b{node}:1")).collect();
        options.cluster.partitions = 2;
        options.cluster.replication_factor = replication_factor;
        options
    }

    fn fixed(sets: [&[&str]; 2]) -> Options {
        let mut options = options(3, 2);
        let entry = |(nodes, partition_id): (&&[&str], u32)| FixedPartitionOptions {
            partition_id,
            nodes: nodes.iter().map(ToString::to_string).collect(),
        };
        options.partitioning =
            PartitioningOptions { scheme: Scheme::Fixed, fixed: sets.iter().zip(1..).map(entry).collect() };
        options
    }

    fn layout(options: &Options) -> ConfiguredLayout {
        ConfiguredLayout::new(options, &options.validate().unwrap())
    }

    #[test]
    fn a_changed_layout_is_refused_but_priorities_may_change() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
        let stored = layout(&options(3, 2));
        assert!(!stored.check(&data).unwrap(), "nothing is known yet");
        stored.store(&data).unwrap();
        assert!(stored.check(&data).unwrap());
        // Round-robin gives 0, 1 and 1, 2.
        assert!(layout(&fixed([&["0=1", "1=2"], &["2=9", "1=3"]])).check(&data).unwrap(), "only priorities");
        let mut elsewhere = options(3, 2);
        elsewhere.cluster.brokers[2] = "2=moved:7".into();
        assert!(layout(&elsewhere).check(&data).unwrap(), "only an address");

        let path = folder.path().display().to_string();
        let table = [
            (
                options(4, 2),
                "cluster.brokers = 0, 1, 2, 3: data directory ",
                "bootstrapped with brokers 0, 1, 2; name",
            ),
            (
                options(3, 3),
                "cluster.replication_factor = 3: data directory ",
                "bootstrapped with 2; set cluster.replication_factor = 2",
            ),
            (
                fixed([&["0=2", "1=1"], &["0=2", "2=1"]]),
                "partitioning.fixed: puts partition 2 on brokers 0, 2, but data directory ",
                "bootstrapped with brokers 1, 2 for it; list those",
            ),
        ];
        for (options, begins, says) in table {
            let text = layout(&options).check(&data).unwrap_err().to_string();
            assert!(text.starts_with(begins) && text.contains(says) && text.contains(&path), "{text}");
            assert!(!text.contains('\n'), "{text}");
        }
        stored.check(&data).unwrap();
    }

    #[test]
    fn a_changed_round_robin_placement_names_the_scheme() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
        layout(&fixed([&["0=2", "1=1"], &["0=2", "2=1"]])).store(&data).unwrap();
        let text = layout(&options(3, 2)).check(&data).unwrap_err().to_string();
        assert!(
            text.starts_with("partitioning.scheme = \"round-robin\": puts partition 2 on brokers 1, 2"),
            "{text}"
        );
        assert!(text.contains("set it to \"fixed\""), "{text}");
    }

    #[test]
    fn a_log_that_names_other_voters_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
        let layout = layout(&options(3, 2));
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>().into_iter();
        let check = |given: &[u64], stored: &[u64]| {
            layout.check_voters(&data, PartitionId(2), ids(given), ids(stored))
        };
        assert!(check(&[2, 1], &[1, 2]).is_ok(), "their order is that of priorities");
        let text = check(&[1, 2], &[0, 2]).unwrap_err().to_string();
        assert!(text.contains("partition 2 on brokers 1, 2, but data directory"), "{text}");
    }

    #[test]
    fn callers_with_another_layout_are_refused() {
        let fingerprint = |options: &Options| LayoutFingerprint::new(options, &options.validate().unwrap());
        let ours = fingerprint(&options(3, 2));
        let check = |agent: String| {
            let mut request = Request::new(());
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            ours.check(request)
        };
        let mut elsewhere = options(3, 2);
        elsewhere.cluster.brokers[2] = "2=moved:7".into();
        for same in [&options(3, 2), &elsewhere, &fixed([&["0=1", "1=2"], &["2=9", "1=3"]])] {
            assert!(check(format!("evenkeel-wire/1-1 {} tonic/0.14", fingerprint(same))).is_ok());
        }
        assert!(check("evenkeel-wire/1-1 tonic/0.14".into()).is_ok());
        let mut other_cluster = options(3, 2);
        other_cluster.cluster.id = "other".into();
        let moved = fixed([&["0=2", "1=1"], &["0=2", "2=1"]]);
        for other in [&options(5, 2), &options(3, 3), &other_cluster, &moved] {
            let refused = check(fingerprint(other).to_string()).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
            assert!(refused.message().contains(" this broker 3-2-2-"), "{refused}");
        }
    }

    #[test]
    fn a_damaged_layout_is_refused_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
        std::fs::write(folder.path().join(LAYOUT_FILE), "{").unwrap();
        let text = layout(&options(3, 2)).check(&data).unwrap_err().to_string();
        assert!(text.contains("layout.json cannot be read"), "{text}");
    }
}
