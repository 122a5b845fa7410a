//! Files that get their names once they are complete and on disk.

use std::fs::{File, Permissions};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::atomic_file::{AtomicFile, Mode, RANDOM_CHARS};
use rustix::fs::{AtFlags, CWD, linkat};

const SUFFIX: &str = ".partial";
/// A partial file that nobody has written to for this long was left behind by a backup that was killed:
/// running ones write all the time, or give up.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Creates `STEM.RANDOM.partial`, which only its owner can read. Removes such files that killed backups have left
/// behind.
pub fn create(directory: &Path, stem: &str) -> io::Result<AtomicFile> {
    let prefix = format!("{stem}.");
    remove_abandoned(directory, &prefix);
    AtomicFile::create(directory, &prefix, SUFFIX, Mode::PRIVATE)
}

/// Has no name until it is complete, so a crash leaves nothing behind, and a sync tool never copies a growing file.
pub struct UnnamedFile {
    file: File,
    directory: PathBuf,
}

impl UnnamedFile {
    pub fn create(directory: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(directory)?;
        // Some network file systems have no modes.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
        Ok(Self { file, directory: directory.to_owned() })
    }

    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Durably creates `path`, which must be in the same directory, and returns its size. Where the file system
    /// cannot link such a file, it is copied to a partial file with this stem.
    pub fn persist(mut self, path: &Path, stem: &str) -> io::Result<u64> {
        if path.try_exists()? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.file.sync_all()?;
        let itself = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        if linkat(CWD, itself.as_str(), CWD, path, AtFlags::SYMLINK_FOLLOW).is_ok() {
            File::open(&self.directory)?.sync_all()?;
        } else {
            let partial = create(&self.directory, stem)?;
            self.file.rewind()?;
            io::copy(&mut self.file, &mut partial.as_file())?;
            partial.commit(path)?;
        }
        Ok(self.file.metadata()?.len())
    }
}

fn remove_abandoned(directory: &Path, prefix: &str) {
    for file in directory.read_dir().into_iter().flatten().flatten() {
        let name = file.file_name();
        let random = name.to_str().and_then(|name| name.strip_prefix(prefix)?.strip_suffix(SUFFIX));
        let is_partial = random.is_some_and(|random| {
            random.len() == RANDOM_CHARS && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
        });
        let written_at = file.metadata().and_then(|file| file.modified());
        let age = written_at.ok().and_then(|at| at.elapsed().ok());
        if is_partial && age > Some(ABANDONED_AFTER) {
            // A file that cannot be removed only wastes space.
            let _ = std::fs::remove_file(file.path());
        }
    }
}
