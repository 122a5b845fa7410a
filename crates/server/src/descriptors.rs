//! Notices that the process has run out of file descriptors. That otherwise looks like a disk that hangs, or a
//! network that fails.

use std::os::fd::AsFd;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// With fewer free descriptors, they are taken as soon as they are returned.
const SPARE: usize = 4;

/// How many files and connections the process may have open.
#[must_use]
pub fn limit() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize)
}

/// Whether hardly any file or connection can be opened. Touches no disk.
#[must_use]
pub fn are_exhausted() -> bool {
    let spare: std::io::Result<Vec<_>> =
        (0..SPARE).map(|_| std::io::stderr().as_fd().try_clone_to_owned()).collect();
    spare.is_err_and(|error| matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)))
}
