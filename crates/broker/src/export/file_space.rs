//! Removes the oldest exported files before they fill the data's disk.
//!
//! Nothing tells a broker that a collector has read a file, so every file that is still there counts as a backlog. It
//! has the same budget as the changes that an exporter has yet to export. Files on another disk are never removed:
//! when that disk is full, the exporter fails, and the replicas keep its changes.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use evenkeel_protocol::{NodeId, PartitionId};

use super::json_lines::{broker_directory, files_in, number_of, partition_of};

/// A file of an exporter.
#[derive(Clone, Debug)]
pub struct ExportedFile {
    pub exporter: String,
    pub partition: PartitionId,
    pub path: PathBuf,
    pub bytes: u64,
    modified: SystemTime,
    /// How many positions it spans. `None` for a partition's newest file, which is still being written.
    pub positions: Option<u64>,
}

/// The files that this broker has written below `directory`, if they share the disk of `data`. Blocks.
pub fn on_data_disk(
    exporter: &str,
    directory: &Path,
    node: NodeId,
    data: &Path,
) -> io::Result<Vec<ExportedFile>> {
    let of_broker = broker_directory(directory, node);
    let mut found = Vec::new();
    if !of_broker.try_exists()? {
        return Ok(found);
    }
    let disk = data.metadata()?.dev();
    for entry in of_broker.read_dir()? {
        let folder = entry?.path();
        let Some(partition) = partition_of(&folder) else { continue };
        if folder.metadata()?.dev() != disk {
            continue;
        }
        let paths = files_in(&folder)?;
        for (index, path) in paths.iter().enumerate() {
            // A collector may have removed it meanwhile.
            let Ok(metadata) = path.metadata() else { continue };
            let next = paths.get(index + 1).and_then(|next| number_of(next));
            found.push(ExportedFile {
                exporter: exporter.to_owned(),
                partition,
                path: path.clone(),
                bytes: metadata.len(),
                modified: metadata.modified()?,
                positions: next.zip(number_of(path)).map(|(next, first)| next.saturating_sub(first)),
            });
        }
    }
    Ok(found)
}

pub fn held_bytes(files: &[ExportedFile]) -> u64 {
    files.iter().map(|file| file.bytes).sum()
}

/// The oldest complete files, without which the rest fits into `budget` bytes. Pure.
pub fn surplus(mut files: Vec<ExportedFile>, budget: u64) -> Vec<ExportedFile> {
    let mut held = held_bytes(&files);
    files.sort_by_key(|file| file.modified);
    let complete = files.into_iter().filter(|file| file.positions.is_some());
    complete
        .take_while(|file| {
            let is_over = held > budget;
            held -= file.bytes;
            is_over
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Files of ten bytes, oldest first, beside those of others.
    fn exported() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let files = [
            "broker-7/partition-1/00000000000000000001.jsonl",
            "broker-0/partition-1/all.jsonl",
            "broker-0/collected/00000000000000000001.jsonl",
            "broker-0/partition-2/00000000000000000005.jsonl",
            "broker-0/partition-2/00000000000000000008.jsonl",
            "broker-0/partition-1/00000000000000000001.jsonl",
            "broker-0/partition-1/00000000000000000021.jsonl",
        ];
        for (second, name) in (0..).zip(files) {
            let path = directory.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, [0; 10]).unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            std::fs::File::open(path).unwrap().set_modified(modified).unwrap();
        }
        directory
    }

    #[test]
    fn only_the_oldest_complete_files_beyond_the_budget_go() {
        let directory = exported();
        let files = on_data_disk("a", directory.path(), NodeId(0), directory.path()).unwrap();
        let table: [(u64, &[(u32, u64)]); 4] =
            [(40, &[]), (39, &[(2, 3)]), (30, &[(2, 3)]), (0, &[(2, 3), (1, 20)])];
        for (budget, expected) in table {
            let removed = surplus(files.clone(), budget);
            let removed: Vec<_> =
                removed.iter().map(|file| (file.partition.0, file.positions.unwrap())).collect();
            assert_eq!(removed, expected, "{budget}");
        }
    }

    #[test]
    fn files_on_another_disk_stay() {
        let directory = exported();
        assert!(on_data_disk("a", directory.path(), NodeId(0), Path::new("/proc")).unwrap().is_empty());
    }
}
