//! `evenkeel backup --data-directory`: saves the replicas of stopped brokers, without a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use evenkeel_admin::atomic_file::directory_of;
use evenkeel_admin::output::note;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::restore_source::{RESTORE_KEY, RESTORED_KEY};
use evenkeel_protocol::v2::Keyspace;
use evenkeel_protocol::{ClusterUuid, partition_under};
use evenkeel_raft_storage::data_dir::MAP_FILE;
use evenkeel_raft_storage::{SalvagedDisk, SalvagedReplica};
use serde::Deserialize;

use crate::compression::Compression;
use crate::error::Error;
use crate::format::{BackupWriter, Ending, Header, Summary, Time, listed};
use crate::lineage::with_parents;
use crate::part::{in_background, shown, warn_of_lacking_writes};
use crate::partial_file;
use crate::precedence::latest;
use crate::progress::Progress;
use crate::save::{not_created, unless_stopped, unwritable};

#[derive(Deserialize)]
struct MapFile {
    map: ClusterMap,
}

/// Writes a new file, or else to standard output.
pub async fn save(
    directories: Vec<PathBuf>,
    file: Option<&Path>,
    compression: Option<Compression>,
) -> Result<Summary, Error> {
    let name = file.map_or_else(|| "standard output".to_owned(), shown);
    if file.is_some_and(|file| file.symlink_metadata().is_ok()) {
        return Err(Error::Conflict(format!(
            "{name} exists, and may have writes that these replicas lack; name a new file"
        )));
    }
    let create = |file| {
        partial_file::create(directory_of(file), "disk").map_err(not_created(directory_of(file), file))
    };
    let partial = file.map(create).transpose()?;
    let out: Box<dyn Write + Send> = match &partial {
        Some(partial) => Box::new(partial.as_file().try_clone()?),
        None => Box::new(io::stdout()),
    };
    let compression = compression.or(file.and_then(Compression::of)).unwrap_or(Compression::None);
    // /tmp is often in memory.
    let scratch = tempfile::tempdir_in(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()))
        .map_err(|error| {
            Error::Directory(format!("{error}; set TMPDIR to a directory with space for a copy of the data"))
        })?;
    let copies = scratch.path().to_owned();
    let runtime = tokio::runtime::Handle::current();
    let shown_name = name.clone();
    let way_around =
        if directories.len() > 1 { ". Each other directory can be saved without it" } else { "" };
    let work = move || {
        let open = |(index, directory): (usize, &PathBuf)| {
            runtime
                .block_on(Box::pin(SalvagedDisk::open(directory, &copies.join(index.to_string()))))
                .map_err(unwritable(&shown(directory)))
                .map_err(|error| error.context("", way_around))
        };
        let disks: Vec<_> = directories.iter().enumerate().map(open).collect::<Result<_, _>>()?;
        for aside in disks.iter().flat_map(|disk| disk.directory.moved_aside()) {
            note(format_args!(
                "warning: this leaves out the data that was moved aside to {}; to save that, name it instead",
                shown(&aside)
            ));
        }
        let content = Content::choose(&disks)?;
        let mut encoder = compression.encoder(out)?;
        let written = content.write(BufWriter::new(encoder.as_writer()));
        written.and_then(|summary| encoder.finish().map(|()| summary)).map_err(unwritable(&shown_name))
    };
    let summary = unless_stopped(&name, async { in_background(work).await? }).await?;
    partial
        .zip(file)
        .map_or(Ok(()), |(partial, file)| partial.commit_new(file))
        .map_err(unwritable(&name))?;
    let missing = summary.header.missing();
    if !missing.is_empty() {
        note(format_args!(
            "warning: the file lacks partition {}, which has no readable replica here; save another broker's disk too",
            listed(&missing)
        ));
    }
    warn_of_lacking_writes(&name, summary.may_lack());
    Ok(summary)
}

/// What the file will have.
struct Content<'a> {
    header: Header,
    ending: Ending,
    /// The latest replica of each partition.
    replicas: BTreeMap<u32, &'a SalvagedReplica>,
    /// For each partition of the file, the replica that has its keys.
    holders: BTreeMap<u32, u32>,
    /// The file's other partitions: those that only a parent still has, as they were at the split.
    from_parents: BTreeMap<u32, &'a SalvagedReplica>,
    /// How many partitions the cluster began with.
    first_count: u32,
}

impl<'a> Content<'a> {
    fn choose(disks: &'a [SalvagedDisk]) -> Result<Self, Error> {
        let useful: Vec<&SalvagedDisk> = disks.iter().filter(|disk| !disk.replicas.is_empty()).collect();
        let cluster = common_cluster(&useful)?;
        let mut candidates = BTreeMap::<u32, Vec<&SalvagedReplica>>::new();
        for replica in useful.iter().flat_map(|disk| &disk.replicas) {
            if !replica.reader.split().is_waiting() {
                candidates.entry(replica.partition).or_default().push(replica);
            }
        }
        if candidates.is_empty() {
            let causes = disks.iter().filter_map(|disk| {
                let cause = (1..=first_count(&[disk]).unwrap_or(1)).find_map(|id| disk.loss_beyond(id, 0))?;
                Some(format!("{}: {cause}; ", shown(disk.directory.path())))
            });
            return Err(Error::Conflict(format!(
                "{}no replica is readable there, so nothing was written. Try another broker's disk, or restore a backup",
                causes.collect::<String>()
            )));
        }
        let first_count = first_count(&useful).ok_or_else(|| {
            Error::Conflict(format!(
                "nothing was written, because identity.json and {MAP_FILE} are both lost, and with them the number of \
                 partitions; copy {MAP_FILE} from any broker of the cluster into the directory"
            ))
        })?;

        let mut replicas = BTreeMap::new();
        let mut doubts = BTreeMap::<u32, Vec<String>>::new();
        for (id, candidates) in candidates {
            let (replica, its_doubts) = choose_replica(candidates, first_count)?;
            replicas.insert(id, replica);
            doubts.insert(id, its_doubts);
        }
        let moduli = replicas.iter().map(|(id, it)| (*id, modulus(it, first_count))).collect();
        let (count, holders) = holders(&moduli, first_count);
        let from_parents: BTreeMap<_, _> = (1..=count)
            .filter(|id| !holders.contains_key(id))
            .filter_map(|id| Some((id, sealed_parent(disks, &moduli, id, first_count)?)))
            .collect();
        let routing =
            replicas.values().filter_map(|it| it.reader.routing()).max_by_key(|routing| routing.version);
        let keyspace = Keyspace {
            colocations: routing.map(|routing| routing.rules.clone()).unwrap_or_default(),
            last_token: replicas.values().map(|replica| replica.last_token).max().unwrap_or(0),
        };
        let mut ending = ending_of(replicas.values().copied())?.with_keyspace(keyspace.clone());
        if ending.at == Time::default() {
            ending.at = Time::now();
        }
        ending.as_split = from_parents.keys().copied().collect();
        let is_restoring = system_record(&useful, RESTORE_KEY)?.is_some();
        let restored = system_record(&useful, RESTORED_KEY)?.map(|json| serde_json::from_slice(&json));
        let restored: BTreeMap<u32, u64> = restored.and_then(Result::ok).unwrap_or_default();
        for id in 1..=count {
            let saved = holders.get(&id).map(|holder| replicas[holder]);
            let mut causes = saved.map(|it| doubts[&it.partition].clone()).unwrap_or_default();
            causes.extend(disks.iter().filter_map(|disk| loss_on(disk, id, saved)));
            let parent = from_parents.get(&id).copied();
            causes.extend(parent.map(|it| format!("it is as it was split from partition {}", it.partition)));
            if is_restoring {
                causes.push(
                    "a restore into its cluster was unfinished, so keep the files of that restore".to_owned(),
                );
                ending.unrestored.insert(id);
            }
            if !causes.is_empty() {
                ending.may_lack.insert(id, describe(&causes, saved.or(parent)));
            }
            if let Some(replica) = saved
                && let Some(last) = replica.reader.last_recovery()
                && restored.get(&replica.partition) != Some(&last.id)
            {
                ending.note_unrepaired(id);
            }
        }
        let origins = useful.iter().map(|disk| origin(disk)).collect();
        // Always in the format of some partitions: a replica may have lagged, so no cluster may record it as its backup.
        let header = Header::new(ending.at.to_string(), origins, count, cluster)
            .with_keyspace(keyspace)
            .with_only(holders.keys().chain(from_parents.keys()).copied().collect(), count);
        Ok(Self { header, ending, replicas, holders, from_parents, first_count })
    }

    fn write(self, out: impl Write) -> io::Result<Summary> {
        let Self { header, ending, replicas, holders, from_parents, first_count } = self;
        let mut file = BackupWriter::begin(out, &header)?;
        let progress = Progress::of_lines("saved");
        for (&id, replica) in &replicas {
            for record in replica.reader.stored_records()? {
                let record = record?;
                let home = partition_under(&header.colocations, &record.key, header.partitions).0;
                let is_ours = match holders.get(&home) {
                    Some(holder) if *holder == id => true,
                    // It has gone to a child.
                    _ if with_parents(home, first_count).any(|ancestor| ancestor == id) => false,
                    // A misplaced record counts only if its own partition lacks the key.
                    Some(holder) => replicas[holder].reader.get(&record.key)?.is_none(),
                    None => false,
                };
                if is_ours {
                    file.record(&record)?;
                    progress.bar.inc(1);
                }
            }
        }
        for (id, parent) in from_parents {
            for record in parent.reader.stored_records()? {
                let record = record?;
                if partition_under(&header.colocations, &record.key, header.partitions).0 == id {
                    file.record(&record)?;
                    progress.bar.inc(1);
                }
            }
        }
        file.end(ending)
    }
}

/// The state in which the nearest saved ancestor of a lost partition gave away its keys.
fn sealed_parent<'a>(
    disks: &'a [SalvagedDisk],
    saved: &BTreeMap<u32, u32>,
    partition: u32,
    first_count: u32,
) -> Option<&'a SalvagedReplica> {
    let child = with_parents(partition, first_count).take_while(|id| !saved.contains_key(id)).last()?;
    let mut parents = disks.iter().flat_map(|disk| &disk.sealed_parents);
    parents.find(|parent| parent.partition + modulus(parent, first_count) == child)
}

/// A value in the latest replica of the system group that these disks have.
fn system_record(disks: &[&SalvagedDisk], key: &str) -> io::Result<Option<Bytes>> {
    let latest = disks.iter().filter_map(|disk| disk.system.as_ref()).max_by_key(|it| *it.applied().borrow());
    let record = latest.map(|system| system.get(key.as_bytes())).transpose()?.flatten();
    Ok(record.map(|record| record.value))
}

fn map_of(disk: &SalvagedDisk) -> Option<ClusterMap> {
    disk.directory.read_file::<MapFile>(MAP_FILE).map(|file| file.map)
}

fn origin(disk: &SalvagedDisk) -> String {
    match &disk.directory.owner {
        Some(owner) => format!("the disk of broker {} of {}", owner.node_id, owner.cluster_id),
        None => format!("the disk in {}", shown(disk.directory.path())),
    }
}

/// The cluster of those disks that still say it. Fails if they disagree.
fn common_cluster(disks: &[&SalvagedDisk]) -> Result<Option<ClusterUuid>, Error> {
    let cluster_of = |disk: &SalvagedDisk| match &disk.directory.owner {
        Some(owner) => owner.cluster.uuid,
        None => map_of(disk)?.head.cluster_uuid,
    };
    let known: Vec<_> = disks.iter().filter_map(|disk| Some((cluster_of(disk)?, disk))).collect();
    if known.iter().all(|(uuid, _)| *uuid == known[0].0) {
        return Ok(known.first().map(|(uuid, _)| *uuid));
    }
    let each: Vec<String> =
        known.iter().map(|(uuid, disk)| format!("{} of {uuid}", shown(disk.directory.path()))).collect();
    Err(Error::Conflict(format!(
        "nothing was written, because the data directories are of different clusters: {}; name those of one",
        each.join(", ")
    )))
}

/// How many partitions the cluster began with. The configured count comes last, because it may be that after a doubling.
fn first_count(disks: &[&SalvagedDisk]) -> Option<u32> {
    let of_splits = disks.iter().flat_map(|disk| &disk.replicas).map(|it| it.reader.split().first_count);
    let of_maps = disks.iter().filter_map(|disk| map_of(disk)).map(|map| map.first_count());
    let configured = disks.iter().filter_map(|disk| Some(disk.directory.owner.as_ref()?.partitions));
    of_splits.chain(of_maps).chain(configured).find(|count| *count > 0)
}

fn modulus(replica: &SalvagedReplica, first_count: u32) -> u32 {
    replica.reader.split().modulus().max(first_count)
}

/// The state of these replicas, at the time of their last write if that is known.
fn ending_of<'a>(replicas: impl IntoIterator<Item = &'a SalvagedReplica>) -> io::Result<Ending> {
    let mut ending = Ending::default();
    for replica in replicas {
        let id = replica.partition;
        if replica.last_write_unix_ms > 0 {
            ending.at = ending.at.max(Time::from_unix_ms(replica.last_write_unix_ms + 1));
        }
        ending.positions.insert(id, replica.position);
        ending.epochs.insert(id, replica.epoch);
        ending.recoveries.insert(id, replica.reader.recoveries());
        ending.timelines.insert(id, replica.reader.timelines()?);
        ending.diverged.extend(replica.is_diverged.then_some(id));
    }
    Ok(ending)
}

/// The latest of one partition's replicas, and why it may lack writes. There is at least one.
fn choose_replica(
    mut replicas: Vec<&SalvagedReplica>,
    first_count: u32,
) -> io::Result<(&SalvagedReplica, Vec<String>)> {
    // The first of several equal ones is taken.
    replicas.sort_by_key(|replica| replica.caveat.is_some());
    let state_of = |replica: &&SalvagedReplica| {
        let state = Summary::of_state(None, ending_of([*replica])?);
        let header =
            state.header.clone().with_only([replica.partition].into(), modulus(replica, first_count));
        Ok(Summary { header, ..state })
    };
    let states: Vec<Summary> = replicas.iter().map(state_of).collect::<io::Result<_>>()?;
    let found = latest(&states.iter().collect::<Vec<_>>(), replicas[0].partition);
    let chosen = replicas[found.first().copied().unwrap_or(0)];
    let caveat = chosen.caveat.map(|caveat| format!("{}: {caveat}", shown(&chosen.path)));
    let rivals = found.iter().skip(1).map(|at| {
        format!(
            "{} has another history, which is left out: save it into a file of its own, and restore both with --survivors",
            shown(&replicas[*at].path)
        )
    });
    Ok((chosen, caveat.into_iter().chain(rivals).collect()))
}

/// Why the disk may have had later writes to the keys of this partition than the `saved` replica has.
fn loss_on(disk: &SalvagedDisk, partition: u32, saved: Option<&SalvagedReplica>) -> Option<String> {
    let of_holder = saved.and_then(|it| disk.loss_beyond(it.partition, it.position));
    let is_own_holder = saved.is_some_and(|it| it.partition == partition);
    let cause = of_holder.or_else(|| disk.loss_beyond(partition, 0).filter(|_| !is_own_holder))?;
    Some(format!("{}: {cause}", shown(disk.directory.path())))
}

fn describe(causes: &[String], saved: Option<&SalvagedReplica>) -> String {
    let extent = match saved.map(|replica| replica.last_write_unix_ms) {
        None => "nothing of it is saved".to_owned(),
        Some(0) => "the time of its last saved write is unknown".to_owned(),
        Some(unix_ms) => format!("its last saved write is of {}", Time::from_unix_ms(unix_ms)),
    };
    let causes: BTreeSet<&str> = causes.iter().map(String::as_str).collect();
    format!("{extent}; {}", Vec::from_iter(causes).join("; "))
}

/// The number of partitions after the last doubling that any replica has seen, and the replica that has the keys of
/// each. Replicas may be at different steps of a split. A parent has its child's keys until it has released them, but
/// a child that serves is newer. Pure.
fn holders(moduli: &BTreeMap<u32, u32>, first_count: u32) -> (u32, BTreeMap<u32, u32>) {
    let count = moduli.values().copied().max().unwrap_or(0);
    let holder = |id: u32| {
        with_parents(id, first_count)
            .find(|it| moduli.get(it).is_some_and(|modulus| (id - 1) % modulus + 1 == *it))
    };
    (count, (1..=count).filter_map(|id| Some((id, holder(id)?))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_comes_from_one_replica_at_every_step_of_a_split() {
        for (step, moduli, expected) in [
            ("before the doubling", &[(1, 2), (2, 2)][..], &[(1, 1), (2, 2)][..]),
            (
                "one child serves, and its parent lags",
                &[(1, 2), (2, 2), (3, 4)],
                &[(1, 1), (2, 2), (3, 3), (4, 2)],
            ),
            ("a parent has released a child that is not here", &[(1, 4), (2, 2)], &[(1, 1), (2, 2), (4, 2)]),
            ("only a child is here", &[(4, 4)], &[(4, 4)]),
        ] {
            assert_eq!(Vec::from_iter(holders(&moduli.iter().copied().collect(), 2).1), expected, "{step}");
        }
    }
}
