//! The directories to which the services write: whether they can, and what makes them writable.

use std::fs::Permissions;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use evenkeel_input::shell_word;
use rustix::fs::Access;

use super::user::User;
use crate::bundle::DATA_DIRECTORY;
use crate::error::Error;
use crate::files;

/// The broker's unit has systemd create these, and give them to the user.
const STATE_DIRECTORIES: [&str; 2] = [DATA_DIRECTORY, "/var/lib/evenkeel/exports"];
/// The sandbox gives each service its own empty copy of these directories.
const PRIVATE: [&str; 3] = ["/tmp", "/var/tmp", "/dev"];
/// The broker's unit hides these.
const HOMES: [&str; 2] = ["/home", "/root"];

/// Whether a directory that passes [`check`] can be used as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    Writable,
    /// It is missing, or is empty and belongs to somebody else, as a new mount does. [`prepare`] makes it writable.
    Unprepared,
}

/// Whether the broker's unit provides the directory without a drop-in.
pub fn is_provided(directory: &Path) -> bool {
    STATE_DIRECTORIES.iter().any(|provided| directory.starts_with(provided))
}

/// Fails unless this thread can write to the directory, or create it.
pub fn check_file_system(directory: &Path) -> Result<(), String> {
    let existing = directory.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(directory);
    if !existing.is_dir() {
        return Err(format!("{} is not a directory; move it away", existing.display()));
    }
    tempfile::tempfile_in(existing).and_then(|mut file| std::io::Write::write_all(&mut file, &[0])).map_err(
        |error| {
            format!(
                "cannot write to {}: {}; mount writable storage with free space there",
                existing.display(),
                error.kind()
            )
        },
    )
}

/// The free bytes of the file system that has the directory, or will have it.
pub fn free_bytes(directory: &Path) -> Option<u64> {
    let found = directory.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Tries the directory as the user. An error has the cause and the remedy.
pub fn check(directory: &Path, user: User) -> Result<Readiness, String> {
    let word = |path: &Path| shell_word(path.as_os_str().as_encoded_bytes());
    if let Some(private) = PRIVATE.iter().find(|private| directory.starts_with(private)) {
        return Err(format!("a service does not see the machine's {private}; choose another directory"));
    }
    if directory.to_string_lossy().contains(|c: char| c.is_control() || "\"\\".contains(c)) {
        return Err(
            "a unit cannot name it; choose a path without quotes, backslashes and control characters".into(),
        );
    }
    if user.may(Access::WRITE_OK, directory) {
        return Ok(Readiness::Writable);
    }
    if user.run(|| Ok(check_file_system(directory))).is_ok_and(|checked| checked.is_ok()) {
        return Ok(Readiness::Unprepared);
    }
    check_file_system(directory).map_err(|problem| {
        format!("{problem}. If it is a share that root may not write to, create the user evenkeel first, and give it the share")
    })?;
    if let Some(closed) =
        directory.ancestors().skip(1).filter(|path| path.exists() && !user.may(Access::EXEC_OK, path)).last()
    {
        return Err(format!(
            "the user evenkeel cannot enter {}; run `chmod o+x {}` there, or choose another directory",
            closed.display(),
            word(closed)
        ));
    }
    // A directory that is in use for something else keeps its owner.
    let is_foreign =
        |name: &str| !["lost+found", "evenkeel-2", ".evenkeel-"].iter().any(|own| name.starts_with(own));
    if files::names_in(directory).iter().any(|name| is_foreign(name)) {
        return Err(format!(
            "it has files, and the user evenkeel cannot write to it; choose a subdirectory, or if they are all Evenkeel's, run `chown -R evenkeel: {}` there",
            word(directory)
        ));
    }
    Ok(Readiness::Unprepared)
}

/// Creates the directory and gives it to the user, if [`check`] finds that necessary and harmless.
pub fn prepare(directory: &Path, user: User, mode: u32) -> Result<(), Error> {
    if check(directory, user) != Ok(Readiness::Unprepared) {
        return Ok(());
    }
    let create = || std::fs::DirBuilder::new().recursive(true).mode(mode).create(directory);
    if user.run(create).is_ok() && user.may(Access::WRITE_OK, directory) {
        return Ok(());
    }
    let attempt = || {
        std::fs::create_dir_all(directory.parent().unwrap_or(directory))?;
        create()?;
        chown(directory, Some(user.id), Some(user.group))?;
        let writable = directory.metadata()?.permissions().mode() | 0o700;
        std::fs::set_permissions(directory, Permissions::from_mode(writable))
    };
    attempt().map_err(|error| files::failed(directory, error))
}

/// The drop-in that opens the broker's sandbox for these directories. It also waits for their mounts, since the broker
/// would otherwise start with an empty directory.
pub fn drop_in(directories: &[PathBuf]) -> String {
    let quoted: Vec<String> =
        directories.iter().map(|path| format!("\"{}\"", path.to_string_lossy().replace('%', "%%"))).collect();
    let is_in_home = directories.iter().any(|path| HOMES.iter().any(|home| path.starts_with(home)));
    format!(
        "# Written by `evenkeel install`, from the broker's settings.\n[Unit]\nRequiresMountsFor={0}\n[Service]\nReadWritePaths={0}\n{1}",
        quoted.join(" "),
        if is_in_home { "ProtectHome=read-only\n" } else { "" }
    )
}
