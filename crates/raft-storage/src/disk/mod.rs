//! What the WAL needs from a file system, and the real one.
//!
//! The WAL does its I/O through [`Disk`] so that the same code runs on a real disk ([`RealDisk`]), on the
//! fault-injecting disk of the tests (`testing::faulty_disk`) and inside a simulation.

pub(crate) mod files;
pub(crate) mod gradual_release;
mod journal;
pub(crate) mod private;
pub(crate) mod rescue;
mod space;

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

pub use self::space::DiskSpace;

/// How many times to retry when no file descriptor is free, and the pause before each retry: one minute in
/// all.
const OPEN_RETRIES_MAX: u32 = 1_200;
const OPEN_RETRY_MS: u64 = 50;

/// A file system, as far as the WAL needs one.
///
/// Creating, renaming and removing are durable only after [`Disk::sync_directory`].
pub trait Disk: Debug + Send + Sync + 'static {
    /// Creates the directory and its parents; an existing one is fine.
    fn create_directory(&self, directory: &Path) -> io::Result<()>;
    /// Names of the files in the directory, in any order.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file for reading and writing; an existing one is emptied.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Gives a file another name in the same directory, atomically.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Handles that are open stay readable.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes every creation, renaming and removal in the directory durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// Whether a sync that extends a file in the directory may have to commit a journal. Affects only speed.
    fn has_journal(&self, _directory: &Path) -> bool {
        true
    }
    /// Extra time that the next file sync takes beyond the call itself. Only a committer that runs as a task
    /// waits for it: a sync cannot block in a simulation, yet other things must be able to happen during it.
    fn sync_takes(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file. Every method may be called from several threads at once.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Length in bytes, unsynced writes included.
    fn length(&self) -> io::Result<u64>;
    /// Fills `buffer` from `offset`; fewer bytes in the file is an error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`; durable only after [`DiskFile::sync`].
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Cuts the file to `length` bytes.
    fn set_length(&self, length: u64) -> io::Result<()>;
    /// Makes content and length durable (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Closes a file that was removed durably, in a way that holds up no sync of another.
    fn release(self: Arc<Self>) {}
}

/// Whether the error means that the disk is full, or this user's quota on it.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Runs an operation that needs a file descriptor, and retries while none is free: connections take
/// descriptors and give them back. Running out says nothing about the disk, which has not been touched yet.
pub(crate) fn wait_for_fd<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for retry in 0..OPEN_RETRIES_MAX {
        match open() {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                if retry == 0 {
                    // If this lasts, the only other thing this broker reports is that its disk does not
                    // respond.
                    tracing::warn!(
                        %error,
                        "writes wait for a file descriptor: raise the limit of open files, or see who holds so many connections"
                    );
                }
                std::thread::sleep(Duration::from_millis(OPEN_RETRY_MS));
            }
            outcome => return outcome,
        }
    }
    open()
}

/// The file system of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_directory(&self, directory: &Path) -> io::Result<()> {
        if directory.is_dir() {
            return Ok(());
        }
        private::create_dir(directory)?;
        match directory.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => self.sync_directory(parent),
            _ => Ok(()),
        }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let open = || private::writing().read(true).truncate(true).open(path);
        Ok(Arc::new(wait_for_fd(open)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        wait_for_fd(|| File::open(directory))?.sync_all()
    }

    fn has_journal(&self, directory: &Path) -> bool {
        !journal::is_absent(directory)
    }
}

impl DiskFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn release(self: Arc<Self>) {
        gradual_release::release(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fd_exhaustion_is_retried_and_it_is_logged_once() {
        let mut outcomes = [
            Err(Errno::MFILE.into()),
            Err(Errno::NFILE.into()),
            tempfile::tempfile(),
            Err(io::ErrorKind::StorageFull.into()),
        ]
        .into_iter();
        let mut open = || wait_for_fd(|| outcomes.next().unwrap());
        let log = tempfile::NamedTempFile::new().unwrap();
        let logging = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::with_default(logging, || open().unwrap());
        let reported = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(reported.matches("writes wait for a file descriptor").count(), 1, "{reported}");
        assert!(is_full(&open().unwrap_err()));
    }
}
