//! The format of backups: JSON Lines, checked as a whole before any of it is used.
//!
//! ```text
//! {"evenkeelBackup":1,"begunAt":"2026-12-21T02:00:00Z","brokers":["10.0.0.1:26501"],"partitions":12,"clusterUuid":"…"}
//! {"key":"a","value":"1"}                             a record, as it was listed
//! {"keyBase64":"/w==","value":""}                     bytes that are not text
//! {"key":"b","ttlMs":5000,"value":"1"}                a record with a TTL, which older releases refuse
//! {"event":"put","key":"a","value":"2"}               it was written after it was listed,
//! {"event":"delete","key":"a"}                        and deleted
//! {"event":"anew","partitionId":3}                    no earlier line of partition 3 counts
//! {"checksum":"…","event":"end","lines":6}            of the lines before, by 128-bit XXH3
//! ```
//!
//! The checksum covers each line with one LF, so it survives other line ends and added blank lines.
//!
//! The last line also has an [`Ending`]. A *segment* has the same form, with only changes, each with its
//! `partitionId`. Its first line names the checksum of the file that it continues.
//!
//! Only the last line of a key in a partition counts, and [`crate::latest`] finds those.

mod checked;
mod entries;
#[cfg(test)]
mod tests;
mod time;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::BufRead;

use evenkeel_cluster::advice::ranges;
use evenkeel_cluster::chain::{Origin, Positions};
use evenkeel_input::Error as InputError;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::v2::{Colocation, Keyspace};
use evenkeel_protocol::{ClusterUuid, PartitionId, partition_under};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

pub use self::checked::{Checked, Line};
pub use self::time::Time;
pub use self::writer::BackupWriter;

/// The last recoveries of each partition that has had any, oldest first.
pub type Recoveries = BTreeMap<u32, Vec<Recovery>>;

/// Format of this version's backups. Another number means that older versions would misread them.
const FORMAT: u32 = 1;
/// The same with `colocations` in the header.
const FORMAT_WITH_RULES: u32 = 2;
const FORMAT_OF_SEGMENTS: u32 = 3;
/// A backup of some partitions, which releases before 0.6.0 would take for a whole one.
const FORMAT_OF_SOME_PARTITIONS: u32 = 4;

/// The reason in [`Ending::may_lack`] for a partition between a loss and its repair.
pub(crate) const UNREPAIRED: &str =
    "it had recovered from a loss, and its lost writes were not known to be restored";

/// The first line: where the records are from.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    evenkeel_backup: u32,
    /// RFC 3339.
    pub begun_at: String,
    /// `host:port` of each broker of the cluster.
    pub brokers: Vec<String>,
    pub partitions: u32,
    /// Absent if the cluster had none, and in the backups of releases before 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_uuid: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub colocations: Vec<Colocation>,
    /// The highest token when the backup began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_floor: Option<u64>,
    /// In a segment, the checksum of the file that it continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// The file has only the keys of these partitions. Empty if it has all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub only: BTreeSet<u32>,
    /// How often the cluster did not confirm the previous backup in this destination, as after a revert to snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reverts: u32,
    /// The schedule that took it, where several may share a directory. `--keep` leaves those of other schedules alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Header {
    /// Reads only the first line, so nothing confirms it.
    pub(crate) fn read(input: impl BufRead) -> Result<Self, FormatError> {
        entries::Entries::begin(input).map(|(header, _)| header)
    }

    pub(crate) fn lacks_partitions(&self) -> bool {
        (1..self.partitions as usize).contains(&self.only.len())
    }

    /// Whether the file has the keys of this partition, which may be one of a later doubling.
    pub(crate) fn has(&self, partition: u32) -> bool {
        self.only.is_empty() || self.only.contains(&self.origin().ancestor(partition))
    }

    /// The partitions whose keys the file does not have.
    pub(crate) fn missing(&self) -> BTreeSet<u32> {
        let count = if self.only.is_empty() { 0 } else { self.partitions };
        (1..=count).filter(|id| !self.has(*id)).collect()
    }

    /// For a backup of `only` these partitions, out of so many.
    pub(crate) fn with_only(self, only: BTreeSet<u32>, partitions: u32) -> Self {
        assert!(!only.is_empty() && self.previous.is_none(), "a chain has all partitions");
        Self { evenkeel_backup: FORMAT_OF_SOME_PARTITIONS, only, partitions, ..self }
    }

    /// The partition of a line that names none.
    fn partition_of(&self, key: &[u8]) -> u32 {
        partition_under(&self.colocations, key, self.partitions).0
    }

    pub fn new(
        begun_at: String,
        brokers: Vec<String>,
        partitions: u32,
        cluster: Option<ClusterUuid>,
    ) -> Self {
        let cluster_uuid = cluster.map(|uuid| uuid.to_string());
        Self { evenkeel_backup: FORMAT, begun_at, brokers, partitions, cluster_uuid, ..Self::default() }
    }

    pub fn with_keyspace(self, Keyspace { colocations, last_token }: Keyspace) -> Self {
        let evenkeel_backup = if colocations.is_empty() { FORMAT } else { FORMAT_WITH_RULES };
        Self { evenkeel_backup, colocations, token_floor: (last_token > 0).then_some(last_token), ..self }
    }

    /// For the segment that continues this file.
    pub fn after(previous: &Summary) -> Self {
        let Origin { cluster, partitions } = previous.header.origin();
        Self {
            evenkeel_backup: FORMAT_OF_SEGMENTS,
            previous: Some(previous.checksum.clone()),
            reverts: previous.header.reverts,
            ..Self::new(previous.at().to_string(), Vec::new(), partitions, cluster)
        }
    }

    pub fn origin(&self) -> Origin {
        Origin { cluster: self.cluster(), partitions: self.partitions }
    }

    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.cluster_uuid.as_deref().and_then(ClusterUuid::from_wire)
    }
}

/// What is known only at the end of a file: the state that it leads to.
///
/// Releases up to 0.4.0 refuse a new field in the last line, and ignore its `key` and `value`. So this is the JSON
/// text in `value`, and `key` is the file's checksum, which covers it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Ending {
    /// Whether the positions are a cut: all were current at one instant.
    pub consistent: bool,
    /// Why there is no cut, although one was asked for. Such a backup has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed_cut: Option<String>,
    /// Every write that was acknowledged before this time is included.
    pub asked_at: Time,
    /// No write that began after this time is included.
    pub at: Time,
    /// The time of a cut on the gateway's clock, by which the cluster judges a continuous backup.
    #[serde(default)]
    pub gateway_unix_ms: u64,
    /// Where the next segment begins.
    pub positions: Positions,
    /// The recoveries that have led to these positions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub recoveries: Recoveries,
    /// The term and the id of each partition's leader just before the cut. The file has every write of earlier leaders.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub epochs: BTreeMap<u32, (u64, u64)>,
    /// The [timelines](evenkeel_raft_storage::timelines) of each partition, read after the cut.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub timelines: BTreeMap<u32, Vec<u32>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub colocations: Vec<Colocation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_floor: Option<u64>,
    /// The interval of the continuous backup that wrote the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// The partitions that have had more writes than the file has, or may have, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub may_lack: BTreeMap<u32, String>,
    /// Those of `may_lack` that their cluster did not serve for that reason. Nor does one that is restored from them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unrestored: BTreeSet<u32>,
    /// In a saved disk, the partitions whose replica had diverged, so that its position says nothing about its records.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub diverged: BTreeSet<u32>,
    /// In a saved disk, the partitions that it has only as they were split off. Their parents' positions are later.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub as_split: BTreeSet<u32>,
}

impl Ending {
    pub(crate) fn recoveries_of(&self, partition: u32) -> &[Recovery] {
        self.recoveries.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// Records that the partition is between a loss and its repair.
    pub(crate) fn note_unrepaired(&mut self, partition: u32) {
        self.unrestored.insert(partition);
        self.may_lack.entry(partition).or_insert_with(|| UNREPAIRED.to_owned());
    }

    /// Its time by a gateway's clock, which only a cut has, or else by that of the machine that took it.
    pub(crate) fn unix_ms(&self) -> u64 {
        if self.consistent { self.gateway_unix_ms } else { self.at.unix_ms() }
    }

    pub fn with_keyspace(self, Keyspace { colocations, last_token }: Keyspace) -> Self {
        Self { colocations, token_floor: (last_token > 0).then_some(last_token), ..self }
    }
}

/// How many lines of each kind a backup has, apart from those before a partition was started over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub listed: u64,
    pub changes: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} records, and {} changes made during the backup", self.listed, self.changes)
    }
}

impl Counts {
    fn total(partitions: &PartitionCounts) -> Self {
        partitions.values().fold(Self::default(), |sum, counts| Self {
            listed: sum.listed + counts.listed,
            changes: sum.changes + counts.changes,
        })
    }
}

/// The counts of each partition since it was last started over.
type PartitionCounts = BTreeMap<u32, Counts>;

/// What a complete backup holds.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    pub header: Header,
    pub counts: Counts,
    /// Absent in the backups of releases before 0.5.0.
    pub ending: Option<Ending>,
    /// Of the whole file, whatever its compression and line ends.
    pub checksum: String,
}

impl Summary {
    /// With those that doublings have added since the chain began.
    pub fn partitions_at_end(&self) -> u32 {
        let first = self.header.partitions;
        let last = self.ending.as_ref().and_then(|ending| ending.positions.keys().max().copied());
        let factor = last.unwrap_or(first).div_ceil(first).checked_next_power_of_two();
        first.saturating_mul(factor.unwrap_or(u32::MAX))
    }

    pub fn is_consistent(&self) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.consistent)
    }

    /// See [`Ending::missed_cut`].
    pub(crate) fn missed_cut(&self) -> Option<&str> {
        self.ending.as_ref()?.missed_cut.as_deref()
    }

    /// The time that it restores. Without an ending, only its beginning is known.
    pub fn at(&self) -> Time {
        self.ending
            .as_ref()
            .map_or_else(|| self.header.begun_at.parse().unwrap_or_default(), |ending| ending.at)
    }

    pub fn colocations(&self) -> &[Colocation] {
        self.ending.as_ref().map_or(&self.header.colocations[..], |ending| &ending.colocations[..])
    }

    pub fn token_floor(&self) -> Option<u64> {
        self.header.token_floor.max(self.ending.as_ref().and_then(|ending| ending.token_floor))
    }

    /// See [`Ending::may_lack`].
    pub(crate) fn may_lack(&self) -> BTreeMap<u32, String> {
        self.ending.as_ref().map(|ending| ending.may_lack.clone()).unwrap_or_default()
    }

    /// Whether the keys of this partition, which may be one of a later doubling, are in [`Ending::may_lack`].
    pub(crate) fn may_lack_in(&self, partition: u32) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.may_lack.contains_key(&self.own_number(partition)))
    }

    /// Likewise for [`Ending::unrestored`].
    pub(crate) fn is_unrestored(&self, partition: u32) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.unrestored.contains(&self.own_number(partition)))
    }

    /// Likewise for [`Ending::as_split`].
    pub(crate) fn is_as_split(&self, partition: u32) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.as_split.contains(&self.own_number(partition)))
    }

    /// The number that the keys of a partition of a later doubling have at the end of the file.
    fn own_number(&self, partition: u32) -> u32 {
        Origin { cluster: None, partitions: self.partitions_at_end() }.ancestor(partition)
    }

    /// Where the file ends. `None` before release 0.5.0.
    pub(crate) fn positions(&self) -> Option<&Positions> {
        self.ending.as_ref().map(|ending| &ending.positions)
    }

    /// The interval of the continuous backup, if one wrote the file.
    pub(crate) fn every_ms(&self) -> Option<u64> {
        self.ending.as_ref()?.every_ms
    }

    /// What a backup of a running cluster would say about its history.
    pub(crate) fn of_state(cluster: Option<ClusterUuid>, ending: Ending) -> Self {
        let header = Header::new(String::new(), Vec::new(), ending.positions.len() as u32, cluster);
        Self { header, counts: Counts::default(), ending: Some(ending), checksum: String::new() }
    }

    /// Whether it is of one instant, and of which, for people.
    pub fn instant(&self) -> String {
        let (at, apart) = (self.at(), "consistent: false, each partition as of its own moment");
        match &self.ending {
            Some(Ending { consistent: true, .. }) => format!("consistent: true, as of {at}"),
            Some(_) if self.header.lacks_partitions() => {
                format!(
                    "only partition {} of {}; {apart} before {at}",
                    listed(&self.header.only),
                    self.header.partitions
                )
            }
            Some(_) => format!("{apart} before {at}"),
            None => format!("{apart} after {at}"),
        }
    }
}

/// Why a file cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("it is empty; check the command that wrote it. To read a pipe, docker and kubectl need -i")]
    Empty,
    #[error(
        "line 1: not how a backup begins; `evenkeel backup` writes backups, `evenkeel import` takes other JSON and CSV"
    )]
    NoBackup,
    #[error(
        "line 1: a backup of format {found}, and this version reads up to format {FORMAT_OF_SOME_PARTITIONS}; use the `evenkeel restore` that belongs to it"
    )]
    OtherFormat { found: u32 },
    #[error(
        "line {number}: the file ends here, but the backup does not: it was cut short; take another one to `evenkeel restore`"
    )]
    CutShort { number: u64 },
    #[error("line {number}: {problem}: the file is damaged; take another one to `evenkeel restore`")]
    Damaged { number: u64, problem: String },
    #[error("it was replaced after it had been checked")]
    Replaced,
    #[error(transparent)]
    Unreadable(#[from] InputError),
}

/// Partitions as `--partition` takes them: `1-3,7`.
pub(crate) fn listed(partitions: &BTreeSet<u32>) -> String {
    ranges(&partitions.iter().copied().map(PartitionId).collect())
}

fn hex(checksum: u128) -> String {
    format!("{checksum:032x}")
}

/// The checksum of a file, from that of its lines and the text of its ending.
fn seal(lines: &str, ending: &str) -> String {
    hex(xxh3_128([lines, ending].concat().as_bytes()))
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Event {
    Put,
    Delete,
    Anew,
    End,
}
