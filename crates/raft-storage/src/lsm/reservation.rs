//! Reserves disk space for a compaction before it begins.
//!
//! A compaction writes a lot before it frees anything, and other writers go on meanwhile. If they took the
//! space that it needs to finish, it would wait forever, and nothing else could free space. So an unnamed
//! file takes all of that space first, and shrinks as the compaction writes. It disappears with the process.
//!
//! The space is freed with the tables that the compaction replaces. So it is only [borrowed](BorrowedSpace):
//! no disk counts as full because of a compaction.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, fstat, ftruncate, open};

use crate::lsm::thread_writes::written_by_this_thread;

/// Released in advance: less than this is written between two checks.
pub(crate) const AHEAD_BYTES: u64 = 16 << 20;
/// How long a file system may take to give back the space of a deleted file.
const RETURN_TIME: Duration = Duration::from_secs(1);

thread_local! {
    /// Reserved for the compaction that this thread is about to make.
    static NEXT: RefCell<Option<Reservation>> = const { RefCell::new(None) };
}

pub(crate) struct Reservation {
    file: OwnedFd,
    /// Everything that is written from here on, in total…
    bytes: u64,
    /// …and what this thread had written before.
    written_before: u64,
}

impl Reservation {
    /// Reserves space for what the next compaction of this thread writes.
    ///
    /// # Errors
    /// When there is none, or the system does not support this.
    pub(crate) fn reserve(dir: &Path, bytes: u64) -> io::Result<()> {
        let written_before = written_by_this_thread()?;
        let file = open(dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        check_allocated(&file, bytes)?;
        NEXT.set(Some(Self { file, bytes, written_before }));
        Ok(())
    }

    /// Takes what was reserved for the compaction that this thread makes.
    pub(crate) fn take() -> Option<Self> {
        NEXT.take()
    }

    /// Shrinks the reservation by what this thread has written, and a little more.
    pub(crate) fn release_written(&self) -> io::Result<()> {
        let written = written_by_this_thread()? - self.written_before;
        Ok(ftruncate(&self.file, self.bytes.saturating_sub(written + AHEAD_BYTES))?)
    }
}

/// Disk space that compactions have taken and will give back.
#[derive(Default)]
pub(crate) struct BorrowedSpace(AssertUnwindSafe<Mutex<Vec<Loan>>>);

struct Loan {
    /// The file of a table that the compaction replaces. lsm-tree deletes it once nobody needs it any more,
    /// which may be long after the compaction.
    replaced: PathBuf,
    bytes: u64,
    gone_since: Option<Instant>,
}

impl BorrowedSpace {
    /// Must be called before a compaction takes any space.
    pub(crate) fn borrow(&self, replaced: PathBuf, bytes: u64) {
        self.0.lock().push(Loan { replaced, bytes, gone_since: None });
    }

    /// Must be called if that compaction replaced no table.
    pub(crate) fn cancel(&self, replaced: &Path) {
        self.0.lock().retain(|loan| loan.replaced != replaced);
    }

    pub(crate) fn bytes(&self) -> u64 {
        let mut loans = self.0.lock();
        loans.retain_mut(|loan| {
            loan.replaced.exists() || loan.gone_since.get_or_insert_with(Instant::now).elapsed() < RETURN_TIME
        });
        loans.iter().map(|loan| loan.bytes).sum()
    }
}

/// Fails if the system reported success but reserved nothing, as ZFS does.
fn check_allocated(file: &OwnedFd, bytes: u64) -> io::Result<()> {
    if bytes_of(file)? < bytes { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
}

/// Disk space that a file takes.
fn bytes_of(file: &OwnedFd) -> io::Result<u64> {
    Ok(fstat(file)?.st_blocks as u64 * 512)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn sparse_file_reserves_nothing() {
        let file = OwnedFd::from(tempfile::tempfile().unwrap());
        ftruncate(&file, 1 << 20).unwrap();
        assert!(check_allocated(&file, 1 << 20).is_err());
        fallocate(&file, FallocateFlags::empty(), 0, 1 << 20).unwrap();
        check_allocated(&file, 1 << 20).unwrap();
    }

    #[test]
    fn reservation_shrinks_as_the_thread_writes() {
        const MB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        Reservation::reserve(dir.path(), 3 * AHEAD_BYTES).unwrap();
        let reservation = Reservation::take().unwrap();
        assert!(Reservation::take().is_none());
        let bytes = || {
            reservation.release_written().unwrap();
            bytes_of(&reservation.file).unwrap()
        };
        assert_eq!(bytes() / MB, 32);
        let mut file = std::fs::File::create(dir.path().join("table")).unwrap();
        file.write_all(&vec![0; AHEAD_BYTES as usize]).unwrap();
        assert_eq!(bytes().div_ceil(MB), 16);
        file.write_all(&vec![0; AHEAD_BYTES as usize]).unwrap();
        assert_eq!(bytes(), 0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
