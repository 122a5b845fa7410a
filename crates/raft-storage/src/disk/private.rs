//! Keeps other users of the machine away from files, whatever the umask.
//!
//! Records are protected by their directories, because lsm-tree chooses the modes of its own files.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Creates the directory and its missing parents, for this user alone. One that exists stays as it is.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Options that open a file for writing, and create it for this user alone.
pub(crate) fn writing() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).mode(0o600);
    options
}

/// Takes all permissions from the group and from others.
pub(crate) fn restrict(path: &Path) -> io::Result<()> {
    let mode = path.metadata()?.permissions().mode();
    // Without the setgid bit, which systemd's sandbox does not let a service set.
    if mode & 0o077 == 0 {
        Ok(())
    } else {
        std::fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
    }
}

/// Whether every user may enter the directory.
pub(crate) fn is_open_to_all(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|found| found.permissions().mode() & 0o001 != 0)
}
