//! Reads the replicas of a stopped broker, with every write that they still have on disk.
//!
//! Each partition is judged by itself. Its replica is a state whose records are all readable, continued by as much of
//! the WAL as follows it without a gap. If the state database is damaged, the WAL alone may rebuild it. What a rebuild
//! has replaced gives further replicas. The log of a child does not begin with an empty state, so if a child is lost, its
//! parent gives the records that it had at the split.
//!
//! A follower learns that an entry is committed only after the client has. So the whole log is applied, as its next
//! leader would do. That happens in a copy: the original may yet rejoin its group, and must not have applied an entry
//! that a leader replaces.

mod state_copy;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use evenkeel_protocol::{ClusterVersion, SYSTEM_GROUP};

use self::state_copy::{Replayed, StateCopy};
use crate::data_dir::{RecoveringReplicas, StoppedDirectory, WATERMARKS_FILE};
use crate::disk::{RealDisk, rescue};
use crate::state::PartitionReader;
use crate::type_config::GroupId;
use crate::wal::remains::{DurableBatch, Remains, Rest};

/// What a data directory still gives.
pub struct SalvagedDisk {
    pub directory: StoppedDirectory,
    /// A partition may have several.
    pub replicas: Vec<SalvagedReplica>,
    /// For each child that is lost here, its parent as it was at the seal, if the files still give that.
    pub sealed_parents: Vec<SalvagedReplica>,
    /// The replica of the system group, if there is a readable one.
    pub system: Option<PartitionReader>,
    /// The partitions of which the directory had more than it gives, or may have had.
    losses: BTreeMap<GroupId, Loss>,
    /// Set if nothing even shows which partitions it had.
    total_loss: Option<Loss>,
}

/// Entries that a disk no longer gives.
#[derive(Clone, Debug)]
struct Loss {
    cause: String,
    /// The position of the last one, if that is known.
    through: Option<u64>,
}

/// A replica that has applied as much of its log as is left.
pub struct SalvagedReplica {
    pub partition: GroupId,
    /// The data directory, or what a rebuild has replaced in it.
    pub path: PathBuf,
    pub reader: PartitionReader,
    /// The term and the id of the leader that wrote its last entry.
    pub epoch: (u64, u64),
    pub position: u64,
    pub last_token: u64,
    /// 0 if that is unknown.
    pub last_write_unix_ms: u64,
    /// Why it may lack writes that its broker has acknowledged, even if its files are intact.
    pub caveat: Option<&'static str>,
    /// Whether it was found to differ from its peers at the same position.
    pub is_diverged: bool,
}

impl SalvagedDisk {
    /// Reads a data directory through a copy in the new directory `scratch`. If `path` is something that a rebuild has
    /// replaced, it reads only the replaced data. Blocks.
    ///
    /// # Errors
    /// If `path` is no stopped broker's directory that this version may read, or the copy fails. Damage is no error.
    pub async fn open(path: &Path, scratch: &Path) -> io::Result<Self> {
        let around = StoppedDirectory::around_replaced(path);
        let directory = StoppedDirectory::open(around.as_deref().unwrap_or(path), around.is_none())?;
        // The copy has the records, so only this user may read it.
        DirBuilder::new().mode(0o700).create(scratch)?;
        let mut copies = Copies { scratch, count: 0 };
        let replaced_logs: Vec<PathBuf> =
            directory.replaced_logs().iter().map(|log| copies.of(log)).collect::<io::Result<_>>()?;
        let mut disk = Self {
            directory,
            replicas: Vec::new(),
            sealed_parents: Vec::new(),
            system: None,
            losses: BTreeMap::new(),
            total_loss: None,
        };
        if around.is_none() {
            let log = copies.of(&disk.directory.log())?;
            disk.read_present(&mut copies, &log, &replaced_logs).await?;
            disk.read_sealed_parents(&mut copies, &log).await?;
        }
        disk.read_replaced(&mut copies, &replaced_logs).await?;
        Ok(disk)
    }

    /// Why this disk may have had entries of the partition beyond `position`, which it no longer gives.
    pub fn loss_beyond(&self, partition: GroupId, position: u64) -> Option<&str> {
        let loss = self.losses.get(&partition).or(self.total_loss.as_ref())?;
        loss.through.is_none_or(|through| through > position).then_some(&loss.cause)
    }

    async fn read_present(
        &mut self,
        copies: &mut Copies<'_>,
        log: &Path,
        replaced_logs: &[PathBuf],
    ) -> io::Result<()> {
        let state = StateCopy::open(&copies.of(&self.directory.state())?)?;
        let mut logs = vec![self.read_log(log, &|group| state.applied(group))];
        if let Some(cause) = self.unproven_end() {
            logs[0].note_break(cause);
        }
        // The rebuild has replaced the WAL, and perhaps not yet wiped the state.
        if self.directory.is_rebuild_unfinished() {
            logs.extend(replaced_logs.iter().map(|log| self.read_log(log, &|group| state.applied(group))));
        }
        let partitions = partitions_of(&state, &logs);
        let mut replayed = state.replay(&partitions, &logs).await?;
        self.system = state.replay_through(SYSTEM_GROUP.0, &logs, u64::MAX).await?.map(|it| it.reader);
        let rest = |replayed: &[Replayed], partition| {
            let reached = replayed.iter().filter(|it| it.partition == partition).map(|it| it.applied).max();
            logs[0].rest(partition, reached)
        };
        if state.damage.is_some() {
            let mut short = partitions.clone();
            short.retain(|partition| rest(&replayed, *partition) != Rest::Nothing);
            let whole_log = self.read_log(log, &|group| if short.contains(&group) { 0 } else { u64::MAX });
            replayed.extend(StateCopy::open(&copies.empty()?)?.replay(&short, &[whole_log]).await?);
        }

        let damage: Vec<&str> = state.damage.iter().chain(&logs[0].damage).map(String::as_str).collect();
        let cause = if damage.is_empty() {
            "the WAL does not continue the state database".to_owned()
        } else {
            damage.join(", and ")
        };
        for &partition in &partitions {
            let through = match rest(&replayed, partition) {
                Rest::Nothing => continue,
                Rest::Through(last) => Some(last),
                Rest::Unknown => None,
            };
            self.losses.insert(partition, Loss { cause: cause.clone(), through });
        }
        if partitions.is_empty() && !damage.is_empty() {
            self.total_loss = Some(Loss { cause, through: None });
        }
        let marks = self.directory.recovering();
        for replayed in replayed {
            let is_diverged = marks.as_ref().is_some_and(|it| it.quarantined.contains(&replayed.partition));
            let caveat = caveat(marks.as_ref(), replayed.partition);
            self.replicas
                .push(SalvagedReplica { is_diverged, ..replica(replayed, self.directory.path(), caveat) });
        }
        Ok(())
    }

    /// Replays the parents of lost children once more, from the state database and from nothing, and stops at the seal.
    async fn read_sealed_parents(&mut self, copies: &mut Copies<'_>, log: &Path) -> io::Result<()> {
        for mut seals in self.seals_of_lost_children() {
            for copy in [copies.of(&self.directory.state())?, copies.empty()?] {
                let state = StateCopy::open(&copy)?;
                let wanted_from =
                    |group| if seals.contains_key(&group) { state.applied(group) } else { u64::MAX };
                let logs = [self.read_log(log, &wanted_from)];
                for (parent, sealed_at) in seals.clone() {
                    let replayed = state.replay_through(parent, &logs, sealed_at).await?;
                    if let Some(sealed) = replayed.filter(|it| it.reader.split().sealed_at == sealed_at) {
                        self.sealed_parents.push(replica(sealed, self.directory.path(), None));
                        seals.remove(&parent);
                    }
                }
            }
        }
        Ok(())
    }

    /// The position of the seal by parent, with one map for each doubling that has a lost child.
    fn seals_of_lost_children(&self) -> Vec<BTreeMap<GroupId, u64>> {
        let is_given =
            |child| self.replicas.iter().any(|it| it.partition == child && !it.reader.split().is_waiting());
        let mut by_doubling = BTreeMap::<u32, BTreeMap<GroupId, u64>>::new();
        for handover in self.replicas.iter().flat_map(|it| it.reader.split().handovers.clone()) {
            if handover.sealed_at > 0
                && self.losses.contains_key(&handover.child)
                && !is_given(handover.child)
            {
                let count_before = handover.child.abs_diff(handover.parent);
                by_doubling.entry(count_before).or_default().insert(handover.parent, handover.sealed_at);
            }
        }
        by_doubling.into_values().collect()
    }

    /// A rebuild of some replicas keeps only their WAL, and the two kinds are numbered apart. So each replaced state
    /// database, and an empty one, takes from every replaced WAL what continues it.
    async fn read_replaced(&mut self, copies: &mut Copies<'_>, replaced_logs: &[PathBuf]) -> io::Result<()> {
        let mut states = Vec::new();
        for path in self.directory.replaced_states() {
            states.push((copies.of(&path)?, path));
        }
        if let Some(path) = self.directory.replaced_logs().into_iter().next() {
            states.push((copies.empty()?, path));
        }
        for (copy, path) in states {
            let state = StateCopy::open(&copy)?;
            let logs: Vec<Remains> =
                replaced_logs.iter().map(|log| self.read_log(log, &|group| state.applied(group))).collect();
            let replayed = state.replay(&partitions_of(&state, &logs), &logs).await?;
            let caveat = Some("a rebuild has replaced this replica");
            self.replicas.extend(replayed.into_iter().map(|replayed| replica(replayed, &path, caveat)));
        }
        Ok(())
    }

    fn read_log(&self, copy: &Path, wanted_from: &dyn Fn(GroupId) -> u64) -> Remains {
        let durable = self.directory.watermark().map(|it| DurableBatch { wal: it.wal, batch: it.batch() });
        Remains::read(&RealDisk, copy, durable, wanted_from)
    }

    /// A copy that broke off within the WAL usually lacks the file that would show it.
    fn unproven_end(&self) -> Option<String> {
        let owner = self.directory.owner.as_ref();
        let had_watermark = owner.is_none_or(|owner| owner.cluster.version >= ClusterVersion::V0_5);
        let is_suspect = had_watermark || !self.directory.state().exists();
        (is_suspect && self.directory.watermark().is_none()).then(|| {
            format!("{WATERMARKS_FILE} is damaged or missing, so nothing shows that the WAL is complete")
        })
    }
}

/// The partitions with records that a state or a WAL knows.
fn partitions_of(state: &StateCopy, logs: &[Remains]) -> BTreeSet<GroupId> {
    let known = state.partitions().into_iter().chain(logs.iter().flat_map(Remains::groups));
    known.filter(|group| *group != SYSTEM_GROUP.0).collect()
}

fn caveat(marks: Option<&RecoveringReplicas>, partition: GroupId) -> Option<&'static str> {
    match marks {
        None => Some("the list of recovering replicas is damaged or missing"),
        Some(it) if it.quarantined.contains(&partition) => Some("the replica has diverged from its peers"),
        Some(it) if it.old_copies.contains(&partition) => Some("the replica is an old or incomplete copy"),
        Some(it) if it.groups.contains(&partition) => Some("the replica was still recovering from its peers"),
        Some(_) => None,
    }
}

fn replica(replayed: Replayed, path: &Path, caveat: Option<&'static str>) -> SalvagedReplica {
    let Replayed { partition, reader, applied, last_token, last_write_unix_ms } = replayed;
    SalvagedReplica {
        partition,
        path: path.to_owned(),
        reader,
        epoch: (applied.leader_id.term, applied.leader_id.node_id),
        position: applied.index,
        last_token,
        last_write_unix_ms,
        caveat,
        is_diverged: false,
    }
}

/// Hands out new directories in the scratch directory.
struct Copies<'a> {
    scratch: &'a Path,
    count: u32,
}

impl Copies<'_> {
    fn next(&mut self) -> PathBuf {
        self.count += 1;
        self.scratch.join(self.count.to_string())
    }

    fn empty(&mut self) -> io::Result<PathBuf> {
        let path = self.next();
        std::fs::create_dir(&path).map(|()| path)
    }

    fn of(&mut self, from: &Path) -> io::Result<PathBuf> {
        let to = self.next();
        rescue::copy_directory(from, &to).map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::PermissionDenied => "run this as the directory's owner or root",
                _ => "TMPDIR names another place",
            };
            io::Error::other(format!("copying {} to {}: {error}; {remedy}", from.display(), to.display()))
        })?;
        Ok(to)
    }
}
