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
//! Only the last line of a key counts. Only keys that changed after they were listed have several lines,
//! unless a partition was started over. A reader remembers those keys and no others, so its memory does not
//! grow with the number of records.

mod checked;
mod entries;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;

use evenkeel_input::Error as InputError;
use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::v2::{Colocation, Keyspace};
use serde::{Deserialize, Serialize};

pub use self::checked::Checked;
pub use self::writer::BackupWriter;

/// Format of this version's backups. Another number means that older versions would misread them.
const FORMAT: u32 = 1;
/// The same with `colocations` in the header.
const FORMAT_WITH_RULES: u32 = 2;

/// The first line: where the records are from.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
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
}

impl Header {
    pub fn new(
        begun_at: String,
        brokers: Vec<String>,
        partitions: u32,
        cluster: Option<ClusterUuid>,
    ) -> Self {
        let cluster_uuid = cluster.map(|uuid| uuid.to_string());
        Self {
            evenkeel_backup: FORMAT,
            begun_at,
            brokers,
            partitions,
            cluster_uuid,
            colocations: Vec::new(),
            token_floor: None,
        }
    }

    pub fn with_keyspace(self, Keyspace { colocations, last_token }: Keyspace) -> Self {
        let evenkeel_backup = if colocations.is_empty() { FORMAT } else { FORMAT_WITH_RULES };
        Self { evenkeel_backup, colocations, token_floor: (last_token > 0).then_some(last_token), ..self }
    }

    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.cluster_uuid.as_deref().and_then(ClusterUuid::from_wire)
    }
}

/// How many lines of each kind a backup has.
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

/// What a complete backup holds.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    pub header: Header,
    pub counts: Counts,
}

/// Why a file cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("it is empty; check the command that wrote it. To read a pipe, docker and kubectl need -i")]
    Empty,
    #[error(
        "line 1: not how a backup begins; `evenkeel backup` writes backups, `evenkeel import` takes other JSON and CSV"
    )]
    NoBackup,
    #[error(
        "line 1: a backup of format {found}, and this version reads up to format {FORMAT_WITH_RULES}; use the `evenkeel restore` that belongs to it"
    )]
    OtherFormat { found: u32 },
    #[error(
        "line {number}: the file ends here, but the backup does not: it was cut short; take another one to `evenkeel restore`"
    )]
    CutShort { number: u64 },
    #[error("line {number}: {problem}: the file is damaged; take another one to `evenkeel restore`")]
    Damaged { number: u64, problem: String },
    #[error(transparent)]
    Unreadable(#[from] InputError),
}

fn hex(checksum: u128) -> String {
    format!("{checksum:032x}")
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Event {
    Put,
    Delete,
    Anew,
    End,
}
