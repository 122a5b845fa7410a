//! `evenkeel backup --data-directory`: saves the replicas of stopped brokers, without a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use evenkeel_admin::atomic_file::directory_of;
use evenkeel_admin::output::note;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Keyspace;
use evenkeel_raft_storage::data_dir::MAP_FILE;
use evenkeel_raft_storage::{DataDirectory, SalvagedDisk, SalvagedReplica};
use serde::Deserialize;

use crate::compression::Compression;
use crate::error::Error;
use crate::format::{BackupWriter, Ending, Header, Summary, Time, listed};
use crate::lineage::with_parents;
use crate::part::{in_background, shown};
use crate::partial_file;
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
    if file.is_some_and(Path::exists) {
        return Err(Error::Conflict(format!(
            "{name} exists, and may have writes that these replicas lack; name a new file"
        )));
    }
    let create = |file| {
        partial_file::create(directory_of(file), "survivor").map_err(not_created(directory_of(file), file))
    };
    let partial = file.map(create).transpose()?;
    let out: Box<dyn Write + Send> = match &partial {
        Some(partial) => Box::new(partial.as_file().try_clone()?),
        None => Box::new(io::stdout()),
    };
    let mut encoder =
        compression.or(file.and_then(Compression::of)).unwrap_or(Compression::None).encoder(out)?;
    // /tmp is often in memory.
    let scratch = tempfile::tempdir_in(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()))
        .map_err(|error| {
            Error::Directory(format!("{error}; set TMPDIR to a directory with space for a copy of the data"))
        })?;
    let copies = scratch.path().to_owned();
    let runtime = tokio::runtime::Handle::current();
    let shown_name = name.clone();
    let work = move || {
        let open = |(index, directory): (usize, &PathBuf)| {
            runtime
                .block_on(SalvagedDisk::open(directory, &copies.join(index.to_string())))
                .map_err(unwritable(&shown(directory)))
        };
        let disks: Vec<_> = directories.iter().enumerate().map(open).collect::<Result<_, _>>()?;
        let written = write(&disks, BufWriter::new(encoder.as_writer()));
        written.and_then(|summary| encoder.finish().map(|()| summary)).map_err(unwritable(&shown_name))
    };
    let summary = unless_stopped(&name, async { in_background(work).await? }).await?;
    partial.zip(file).map_or(Ok(()), |(partial, file)| partial.commit(file)).map_err(unwritable(&name))?;
    Ok(summary)
}

/// Saves the replica with the most recent log of each partition.
fn write(disks: &[SalvagedDisk], out: impl Write) -> io::Result<Summary> {
    let data = &disks[0].data;
    let cluster = disks[0].data.cluster_identity().uuid;
    if disks.iter().any(|disk| disk.data.cluster_identity().uuid != cluster) {
        return Err(io::Error::other(
            "not written: the data directories are of different clusters; name those of one",
        ));
    }
    let map = data.read_file::<MapFile>(MAP_FILE).ok().flatten().map(|file| file.map);
    let (name, configured) =
        DataDirectory::stored_cluster(data.path()).map_err(io::Error::other)?.unwrap_or_default();
    let first_count = map.map_or(configured, |map| map.first_count());
    let mut replicas: Vec<_> =
        disks.iter().flat_map(|disk| &disk.replicas).filter(|it| !it.reader.split().is_waiting()).collect();
    replicas.sort_by_key(|replica| (replica.epoch, replica.position));
    let replicas: BTreeMap<u32, &SalvagedReplica> =
        replicas.into_iter().map(|it| (it.partition, it)).collect();
    let moduli =
        replicas.iter().map(|(id, it)| (*id, it.reader.split().modulus().max(first_count))).collect();
    let (count, holders) = holders(&moduli, first_count);
    let Some(last_write) = replicas.values().map(|replica| replica.last_write_unix_ms).max() else {
        return Err(io::Error::other(
            "not written: no replica is intact there; try another broker's disk, or restore a backup",
        ));
    };
    let routing =
        replicas.values().filter_map(|it| it.reader.routing()).max_by_key(|routing| routing.version);
    let keyspace = Keyspace {
        colocations: routing.map(|routing| routing.rules.clone()).unwrap_or_default(),
        last_token: replicas.values().map(|replica| replica.last_token).max().unwrap_or(0),
    };
    let at = if last_write > 0 { Time::from_unix_ms(last_write + 1) } else { Time::now() };
    let brokers =
        disks.iter().map(|disk| format!("the disk of broker {} of {name}", disk.data.node_id())).collect();
    // Always in the format of some partitions: a replica may have lagged, so no cluster may record it as its backup.
    let header = Header::new(at.to_string(), brokers, count, cluster).with_keyspace(keyspace.clone());
    let header = header.with_only(holders.keys().copied().collect(), count);
    let mut file = BackupWriter::begin(out, &header)?;
    let progress = Progress::of_lines("saved");
    let mut ending = Ending { at, ..Ending::default() }.with_keyspace(keyspace);
    for (&id, SalvagedReplica { reader, epoch, position, .. }) in &replicas {
        for record in reader.stored_records()? {
            let record = record?;
            let home = partition_under(&header.colocations, &record.key, count).0;
            let is_ours = match holders.get(&home) {
                Some(holder) if *holder == id => true,
                // It has gone to a child.
                _ if with_parents(home, first_count).any(|ancestor| ancestor == id) => false,
                // A misplaced record counts only if its own partition lacks the key.
                holder => {
                    holder.map(|holder| replicas[holder].reader.get(&record.key)).transpose()? == Some(None)
                }
            };
            if is_ours {
                file.record(&record)?;
                progress.bar.inc(1);
            }
        }
        ending.positions.insert(id, *position);
        ending.epochs.insert(id, *epoch);
        ending.recoveries.insert(id, reader.recoveries());
        ending.timelines.insert(id, reader.timelines()?);
    }
    let missing: BTreeSet<u32> = (1..=count).filter(|id| !holders.contains_key(id)).collect();
    if !missing.is_empty() {
        note(format_args!(
            "warning: partition {} has no intact replica here; add the copy of another broker's disk with a second --data-directory",
            listed(&missing)
        ));
    }
    file.end(ending)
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
