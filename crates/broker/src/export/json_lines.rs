//! Exports to files: JSON Lines below `DIRECTORY/broker-NODE/partition-ID/`. Each file is named for the first
//! position in it or, if that is higher, for the number after the newest file's: the names show the order in
//! which the files were written.
//!
//! A batch is synced before its position counts as exported. A crash may leave a partial line, which is
//! truncated before the batch is written again. Full files are rotated. They stay until a collector removes them,
//! [the disk needs their space](super::file_space), or `files_max` is set and exceeded. If another program removes
//! the current file, a new one is started.
//!
//! Only the broker's user can read the files. If `DIRECTORY` has the setgid bit, its group can too, unless the umask
//! forbids that: the bit is how an operator, or Kubernetes' `fsGroup`, shares a directory.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use evenkeel_protocol::{NodeId, PartitionId};

use super::lines::Batch;
use crate::config::exporters::ExporterOptions;

const EXTENSION: &str = "jsonl";
/// How much of a file's end is searched for the last line feed at a time.
const TAIL_BYTES: u64 = 64 << 10;
const SETGID: u32 = 0o2000;

/// The files of one partition.
#[derive(Debug)]
pub struct JsonLines {
    directory: PathBuf,
    file_mode: u32,
    file_bytes_max: u64,
    files_max: usize,
    /// The newest file, and its size.
    current: Option<(File, u64)>,
}

impl JsonLines {
    /// Continues the newest file, if there is one that is not full.
    pub fn open(options: &ExporterOptions, node: NodeId, partition: PartitionId) -> io::Result<Self> {
        let directory = Path::new(&options.directory);
        // One that exists keeps its mode, since it may hold other programs' files.
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let allowed = allowed_bits(directory)?;
        let of_broker = broker_directory(directory, node);
        let directory = of_broker.join(format!("partition-{partition}"));
        DirBuilder::new().recursive(true).mode(allowed & 0o750).create(&directory)?;
        restrict(&of_broker, allowed)?;
        let files_max = usize::try_from(options.files_max).unwrap_or(usize::MAX);
        let file_bytes_max = options.file_bytes_max;
        let mut this =
            Self { directory, file_mode: allowed & 0o640, file_bytes_max, files_max, current: None };
        if let Some(newest) = files_in(&this.directory)?.pop() {
            let mut file = OpenOptions::new().read(true).append(true).open(newest)?;
            let whole = end_of_last_line(&mut file)?;
            file.set_len(whole)?;
            this.current = Some((file, whole));
        }
        Ok(this)
    }

    /// Adds a batch, durably.
    pub fn add(&mut self, batch: &Batch) -> io::Result<()> {
        if self.current.as_ref().is_none_or(|(_, bytes)| *bytes >= self.file_bytes_max) {
            self.begin_file(batch)?;
        }
        let Some((file, bytes)) = &mut self.current else {
            return Err(io::Error::other("no file was begun"));
        };
        file.write_all(&batch.lines)?;
        file.sync_data()?;
        if file.metadata()?.nlink() == 0 {
            return Err(io::Error::other("the newest file was removed; another one is begun"));
        }
        *bytes += batch.lines.len() as u64;
        Ok(())
    }

    fn begin_file(&mut self, batch: &Batch) -> io::Result<()> {
        let newest = files_in(&self.directory)?.pop().and_then(|path| number_of(&path));
        // After a jump back to an older position, the new file still comes after those that are there.
        let number = newest.map_or(batch.first.0, |newest| batch.first.0.max(newest.saturating_add(1)));
        let path = self.directory.join(file_name(number));
        // Append mode: if another program truncates the file, writing continues at its new end.
        let file = OpenOptions::new().append(true).create_new(true).mode(self.file_mode).open(path)?;
        File::open(&self.directory)?.sync_all()?;
        self.current = Some((file, 0));
        let files = files_in(&self.directory)?;
        let surplus = if self.files_max == 0 { 0 } else { files.len().saturating_sub(self.files_max) };
        for oldest in &files[..surplus] {
            std::fs::remove_file(oldest)?;
        }
        Ok(())
    }
}

/// Where one broker's files are, below an exporter's directory.
pub fn broker_directory(directory: &Path, node: NodeId) -> PathBuf {
    directory.join(format!("broker-{node}"))
}

/// `None` for a directory that is not named as a partition's is.
pub fn partition_of(directory: &Path) -> Option<PartitionId> {
    directory.file_name()?.to_str()?.strip_prefix("partition-")?.parse().ok().map(PartitionId)
}

/// Our files in a partition's directory, oldest first.
pub fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if number_of(&path).is_some() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Closes the directories that an earlier release has left open, also those of brokers that export nothing now.
pub fn restrict_existing(directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    let allowed = allowed_bits(directory)?;
    let is_of_broker =
        |name: &str| name.strip_prefix("broker-").is_some_and(|node| node.parse::<u64>().is_ok());
    let entries = directory.read_dir()?.flatten();
    let of_brokers = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_of_broker));
    let results: Vec<_> = of_brokers.map(|entry| restrict(&entry.path(), allowed)).collect();
    results.into_iter().collect()
}

/// The most that the modes below an exporter's directory may allow.
fn allowed_bits(directory: &Path) -> io::Result<u32> {
    Ok(if directory.metadata()?.mode() & SETGID == 0 { 0o700 } else { SETGID | 0o770 })
}

/// Takes away the permissions that are not allowed. That may fail only if the records are not open to all anyway.
fn restrict(of_broker: &Path, allowed: u32) -> io::Result<()> {
    let mode = of_broker.metadata()?.mode();
    if mode & 0o077 & !allowed == 0 {
        return Ok(());
    }
    let is_open_to_all = |path: &Path| path.metadata().is_ok_and(|found| found.mode() & 0o001 != 0);
    match std::fs::set_permissions(of_broker, Permissions::from_mode(mode & allowed)) {
        Err(error) if of_broker.ancestors().take(2).all(is_open_to_all) => Err(io::Error::other(format!(
            "every user can read {}, and its mode cannot be changed: {error}; run `chmod o-rwx` on it",
            of_broker.display()
        ))),
        _ => Ok(()),
    }
}

fn file_name(number: u64) -> String {
    format!("{number:020}.{EXTENSION}")
}

/// `None` for a file that is not named as ours are.
pub fn number_of(path: &Path) -> Option<u64> {
    let number = path.file_stem()?.to_str()?.parse().ok()?;
    (path.file_name()? == file_name(number).as_str()).then_some(number)
}

/// Where the last whole line ends.
fn end_of_last_line(file: &mut File) -> io::Result<u64> {
    let mut end = file.seek(SeekFrom::End(0))?;
    let mut tail = Vec::new();
    while end > 0 {
        let from = end.saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(from))?;
        tail.clear();
        Read::by_ref(file).take(end - from).read_to_end(&mut tail)?;
        if let Some(at) = tail.iter().rposition(|byte| *byte == b'\n') {
            return Ok(from + at as u64 + 1);
        }
        end = from;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use evenkeel_protocol::Position;

    use super::*;

    fn options(directory: &Path, file_bytes_max: u64, files_max: u32) -> ExporterOptions {
        let text = format!(
            "name = \"a\"\nkind = \"json-lines\"\ndirectory = {:?}\nfile_bytes_max = {file_bytes_max}\nfiles_max = {files_max}",
            directory.display().to_string()
        );
        toml::from_str(&text).unwrap()
    }

    fn batch(position: u64) -> Batch {
        let lines = Bytes::from(format!("{{\"position\":{position}}}\n"));
        Batch {
            partition: PartitionId(1),
            first: Position(position),
            up_to: Position(position),
            lines,
            count: 1,
        }
    }

    fn read(directory: &Path) -> Vec<String> {
        let mut files: Vec<_> = std::fs::read_dir(directory.join("broker-0/partition-1"))
            .unwrap()
            .map(|e| e.unwrap().path())
            .collect();
        files.sort();
        files.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect()
    }

    #[test]
    fn files_rotate_by_size_and_the_oldest_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let line = batch(10).lines.len() as u64;
        let mut files =
            JsonLines::open(&options(directory.path(), 2 * line, 2), NodeId(0), PartitionId(1)).unwrap();
        for position in 10..16 {
            files.add(&batch(position)).unwrap();
        }
        let kept = read(directory.path());
        assert_eq!(kept.len(), 2);
        assert_eq!(kept.concat(), (12..16).map(|p| format!("{{\"position\":{p}}}\n")).collect::<String>());
    }

    #[test]
    fn repeated_batches_go_into_the_newest_file() {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), 1, 1);
        for position in [10, 5, 6] {
            let mut files = JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap();
            files.add(&batch(position)).unwrap();
            assert_eq!(read(directory.path()), [format!("{{\"position\":{position}}}\n")]);
        }
    }

    fn set_mode(path: &Path, mode: u32) {
        std::fs::create_dir_all(path).unwrap();
        std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    fn mode_of(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    #[test]
    fn only_a_setgid_directory_shares_the_files_with_its_group() {
        for (mode, expected) in [(0o755, 0o700), (0o2755, 0o750)] {
            let directory = tempfile::tempdir().unwrap();
            let (own, former) = (directory.path().join("broker-0"), directory.path().join("broker-7"));
            set_mode(&own, 0o755);
            set_mode(&former, 0o755);
            set_mode(directory.path(), mode);
            let mut files =
                JsonLines::open(&options(directory.path(), 1, 1), NodeId(0), PartitionId(1)).unwrap();
            files.add(&batch(1)).unwrap();
            assert_eq!(mode_of(&own), expected);
            assert_eq!(mode_of(&own.join("partition-1").join(file_name(1))) & !expected, 0);
            restrict_existing(directory.path()).unwrap();
            assert_eq!(mode_of(&former), expected);
        }
    }

    #[test]
    fn a_new_directory_is_private_and_an_existing_one_is_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let (new, old) = (directory.path().join("new"), directory.path().join("old"));
        std::fs::create_dir(&old).unwrap();
        std::fs::set_permissions(&old, PermissionsExt::from_mode(0o750)).unwrap();
        for (path, expected) in [(new, 0o700), (old, 0o750)] {
            JsonLines::open(&options(&path, 1, 1), NodeId(0), PartitionId(1)).unwrap();
            let mode = std::fs::metadata(&path).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, expected, "{}", path.display());
        }
    }

    #[test]
    fn foreign_files_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), 1, 1);
        let others =
            ["all.jsonl", "2026.jsonl"].map(|name| directory.path().join("broker-0/partition-1").join(name));
        std::fs::create_dir_all(others[0].parent().unwrap()).unwrap();
        for other in &others {
            std::fs::write(other, "theirs").unwrap();
        }
        for _ in 0..2 {
            JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap().add(&batch(5)).unwrap();
            assert_eq!(read(directory.path()), ["{\"position\":5}\n", "theirs", "theirs"]);
        }
    }

    #[test]
    fn a_batch_fails_if_its_file_was_removed() {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), 1 << 20, 0);
        let mut files = JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap();
        files.add(&batch(10)).unwrap();
        std::fs::remove_file(directory.path().join("broker-0/partition-1/00000000000000000010.jsonl"))
            .unwrap();
        files.add(&batch(11)).unwrap_err();
        JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap().add(&batch(11)).unwrap();
        assert_eq!(read(directory.path()), ["{\"position\":11}\n"]);
    }

    #[test]
    fn a_truncated_file_continues_at_its_start() {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), 1 << 20, 0);
        let file = directory.path().join("broker-0/partition-1/00000000000000000010.jsonl");
        for _ in 0..2 {
            let mut files = JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap();
            files.add(&batch(10)).unwrap();
            OpenOptions::new().write(true).open(&file).unwrap().set_len(0).unwrap();
            files.add(&batch(11)).unwrap();
            assert_eq!(read(directory.path()), ["{\"position\":11}\n"]);
        }
    }

    #[test]
    fn a_torn_line_is_truncated_before_appending() {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), 1 << 20, 0);
        JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap().add(&batch(10)).unwrap();
        let file = directory.path().join("broker-0/partition-1/00000000000000000010.jsonl");
        OpenOptions::new().append(true).open(&file).unwrap().write_all(b"{\"posi").unwrap();
        JsonLines::open(&options, NodeId(0), PartitionId(1)).unwrap().add(&batch(11)).unwrap();
        assert_eq!(read(directory.path()), ["{\"position\":10}\n{\"position\":11}\n"]);
    }
}
