//! Reads key, certificate and token files, and detects changes to them.

use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use evenkeel_input::read_text;

/// Far more than the certificates of a whole company or ten thousand tokens need.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Read permission for everybody.
const READABLE_BY_ALL: u32 = 0o004;

/// A file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct UnreadableFile {
    /// The file.
    pub path: PathBuf,
    /// The reason. Never contains any of the file's text.
    pub problem: String,
}

fn read_checked(
    path: &Path,
    check: impl Fn(&Metadata) -> Result<(), String>,
) -> Result<String, UnreadableFile> {
    let unreadable = |problem: String| UnreadableFile { path: path.to_owned(), problem };
    let metadata = std::fs::metadata(path).map_err(|error| unreadable(error.to_string()))?;
    check(&metadata).map_err(unreadable)?;
    read_text(path, FILE_BYTES_MAX).map_err(|error| unreadable(error.to_string()))
}

/// Reads a file that holds no secret.
pub(crate) fn read_public(path: &Path) -> Result<String, UnreadableFile> {
    read_checked(path, |_| Ok(()))
}

/// Reads a file that holds a key or a token, and returns its text as UTF-8. The file may be a pipe.
///
/// # Errors
/// If the file cannot be read, or is world-readable.
pub fn read_secret(path: &Path) -> Result<Vec<u8>, UnreadableFile> {
    read_checked(path, |metadata| {
        let mode = metadata.permissions().mode();
        if mode & READABLE_BY_ALL == 0 {
            return Ok(());
        }
        Err(format!("it is world-readable (mode {:o}); chmod 600 it", mode & 0o777))
    })
    .map(String::into_bytes)
}

/// Shows whether files have changed: the size, inode and change time of each, following links. The
/// modification time is not used, because anyone who copies a file can set it at will.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprint(Vec<Option<(i64, i64, u64, u64)>>);

impl Fingerprint {
    pub(crate) fn of<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Self {
        let fingerprint = |path: &Path| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.ctime(), metadata.ctime_nsec(), metadata.len(), metadata.ino()))
        };
        Self(paths.into_iter().map(fingerprint).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_world_readable_secret_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "secret").unwrap();
        for (mode, fine) in [(0o600, true), (0o640, true), (0o400, true), (0o644, false), (0o604, false)] {
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            let read = read_secret(&path);
            assert_eq!(read.is_ok(), fine, "{mode:o}");
            if let Err(error) = read {
                assert!(error.to_string().contains("chmod 600") && !error.to_string().contains("secret"));
            }
        }
        assert!(read_secret(&dir.path().join("none")).unwrap_err().to_string().contains("No such file"));
    }

    #[test]
    fn replacing_a_file_changes_its_fingerprint() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("a"), dir.path().join("b"));
        let fingerprint = || Fingerprint::of([path.as_path()]);
        let absent = fingerprint();
        std::fs::write(&path, "1").unwrap();
        let first = fingerprint();
        assert_eq!(first, fingerprint());
        std::fs::write(&other, "2").unwrap();
        std::fs::rename(&other, &path).unwrap();
        assert!(absent != first && first != fingerprint());

        // Overwritten in place, with the same size and modification time. File timestamps only advance in
        // ticks.
        let (second, modified) = (fingerprint(), std::fs::metadata(&path).unwrap().modified().unwrap());
        let is_noticed = (0..100_000).any(|_| {
            std::fs::write(&path, "3").unwrap();
            std::fs::File::options().write(true).open(&path).unwrap().set_modified(modified).unwrap();
            fingerprint() != second
        });
        assert!(is_noticed);
    }
}
