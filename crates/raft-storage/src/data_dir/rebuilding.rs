//! `rebuilding.json` and `rebuild-unfinished`: which replicas are not voters yet.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use super::identity::Format;
use super::{DataDirectory, checked_json};
use crate::disk::files::{read_if_present, set_flag};
use crate::type_config::GroupId;

/// Version of `rebuilding.json`.
const REBUILDING_FORMAT: u32 = 1;
pub(super) const REBUILDING_FILE: &str = "rebuilding.json";
pub(super) const UNFINISHED_FILE: &str = "rebuild-unfinished";

/// Groups whose replicas on this broker are not voters yet. The field names are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveringReplicas {
    /// Replicas that lost their hard state, or may have.
    pub groups: BTreeSet<GroupId>,
    /// Replicas that may never have voted: the directory was empty, and the cluster may be new as well.
    #[serde(default)]
    pub may_be_new: BTreeSet<GroupId>,
    /// Pairs of a group and a node to recover it from, because all its other replicas are lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub relies_on: BTreeSet<(GroupId, u64)>,
    /// Groups whose replicas here differ from the majority, and take no part until they are rebuilt. These
    /// are not in `groups`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub quarantined: BTreeSet<GroupId>,
    /// Those of `groups` that still have the data of an old or incomplete copy of the directory.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub old_copies: BTreeSet<GroupId>,
    /// Those of `old_copies` that an operator has accepted, because nothing newer is left.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept: BTreeSet<GroupId>,
}

impl RecoveringReplicas {
    /// Notes that this group's replica is a voter.
    pub fn remove(&mut self, group: GroupId) {
        self.groups.remove(&group);
        self.may_be_new.remove(&group);
        self.quarantined.remove(&group);
        self.old_copies.remove(&group);
        self.kept.remove(&group);
        self.relies_on.retain(|(relying, _)| *relying != group);
    }
}

/// What `rebuilding.json` holds.
#[derive(Serialize, Deserialize)]
struct Rebuilding {
    format: u32,
    #[serde(flatten)]
    recovering: RecoveringReplicas,
}

impl DataDirectory {
    /// The replicas that lost their hard state, or may have, and must not vote yet.
    ///
    /// # Errors
    /// When the file exists but cannot be read; a broker that does not know must not take part.
    pub fn rebuilding(&self) -> io::Result<RecoveringReplicas> {
        let path = self.path.join(REBUILDING_FILE);
        let Some(json) = read_if_present(&path)? else { return Ok(RecoveringReplicas::default()) };
        let unreadable = |what: String| {
            let text = format!("{} {what}; restore it or rebuild every partition with --all", path.display());
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        let undecodable = |error| unreadable(format!("cannot be read ({error})"));
        let Format { format } = serde_json::from_slice(&json).map_err(undecodable)?;
        if format > REBUILDING_FORMAT {
            return Err(unreadable(format!("has format {format}, newer than {REBUILDING_FORMAT}")));
        }
        let rebuilding: Rebuilding = checked_json::parse(&json).map_err(undecodable)?;
        Ok(rebuilding.recovering)
    }

    /// Records, durably, which replicas are recovering.
    ///
    /// # Errors
    /// When the directory cannot be written; then either the earlier record or this one holds.
    pub fn set_rebuilding(&self, recovering: &RecoveringReplicas) -> io::Result<()> {
        if *recovering == RecoveringReplicas::default() {
            // Damage to this file cannot be repaired, so it exists only while it is needed.
            return self.remove_file(REBUILDING_FILE);
        }
        let rebuilding = Rebuilding { format: REBUILDING_FORMAT, recovering: recovering.clone() };
        self.write_file(REBUILDING_FILE, &rebuilding)
    }

    /// Whether the process ended while replicas were being wiped.
    pub(crate) fn is_rebuild_unfinished(&self) -> io::Result<bool> {
        self.path.join(UNFINISHED_FILE).try_exists()
    }

    /// Records, durably, whether replicas are being wiped.
    pub(crate) fn set_rebuild_unfinished(&self, unfinished: bool) -> io::Result<()> {
        set_flag(&self.path, UNFINISHED_FILE, unfinished)
    }
}
