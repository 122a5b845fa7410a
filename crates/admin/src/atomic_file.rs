//! Replaces a file atomically and durably. All tools do so through this module.
//!
//! The content goes to a temporary file in the same directory, which has its final permissions before the first byte
//! is written. The file is synced, renamed over the target, and then the directory is synced. So after a power loss the
//! target has its old content or its new one. A failure removes the temporary file.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use tempfile::NamedTempFile;

/// Random letters and digits in a temporary file's name, which keep two writers apart.
pub const RANDOM_CHARS: usize = 6;

/// The permissions of a new file.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// These bits without those of the umask. It also works on a file system that has no modes.
    Masked(u32),
    /// Exactly these bits. Without a user or a group, the file gets the writer's.
    Exact { bits: u32, user: Option<u32>, group: Option<u32> },
}

impl Mode {
    /// Only the owner can read and write.
    pub const PRIVATE: Self = Self::Masked(0o600);
}

/// Creates or replaces `path`, whose directory must exist. A symbolic link is replaced, not followed.
pub fn replace(path: &Path, mut content: impl Read, mode: Mode) -> io::Result<()> {
    let file = AtomicFile::create(directory_of(path), ".tmp", "", mode)?;
    io::copy(&mut content, &mut file.as_file())?;
    file.commit(path)
}

/// The directory that holds `path`; `.` for a bare name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The temporary file of a [`replace`], for content that is written piece by piece. It is removed when dropped.
pub struct AtomicFile(NamedTempFile);

impl AtomicFile {
    /// Creates an empty file, named with [`RANDOM_CHARS`] characters between `prefix` and `suffix`.
    pub fn create(directory: &Path, prefix: &str, suffix: &str, mode: Mode) -> io::Result<Self> {
        let first_bits = match mode {
            Mode::Masked(bits) => bits,
            // The writer's group must not be able to open a file that is meant for another group.
            Mode::Exact { .. } => 0o600,
        };
        let open =
            |path: &Path| File::options().read(true).write(true).create_new(true).mode(first_bits).open(path);
        let mut builder = tempfile::Builder::new();
        let file = builder.prefix(prefix).rand_bytes(RANDOM_CHARS).suffix(suffix).make_in(directory, open)?;
        if let Mode::Exact { bits, user, group } = mode {
            fchown(file.as_file(), user, group)?;
            file.as_file().set_permissions(Permissions::from_mode(bits))?;
        }
        Ok(Self(file))
    }

    pub fn as_file(&self) -> &File {
        self.0.as_file()
    }

    /// Opens it again, for reading from the start.
    pub fn reopen(&self) -> io::Result<File> {
        self.0.reopen()
    }

    /// Durably creates or replaces `path`, which must be in the same directory.
    pub fn commit(self, path: &Path) -> io::Result<()> {
        self.as_file().sync_all()?;
        self.0.persist(path).map_err(|error| error.error)?;
        File::open(directory_of(path))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        directory.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn bits(file: &File) -> u32 {
        file.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_reader_of_the_old_file_keeps_its_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        replace(&path, &b"old"[..], Mode::Exact { bits: 0o644, user: None, group: None }).unwrap();
        let old = File::open(&path).unwrap();
        replace(&path, &b"new"[..], Mode::PRIVATE).unwrap();
        assert_eq!(io::read_to_string(old).unwrap(), "old");
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(bits(&File::open(&path).unwrap()), 0o600);
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn the_mode_is_set_before_any_content() {
        let directory = tempfile::tempdir().unwrap();
        // The usual umasks would clear some of these bits.
        let exact = Mode::Exact { bits: 0o666, user: None, group: None };
        for (mode, expected) in [(Mode::PRIVATE, 0o600), (exact, 0o666)] {
            let file = AtomicFile::create(directory.path(), "a.", ".b", mode).unwrap();
            assert_eq!(bits(file.as_file()), expected, "{mode:?}");
        }
    }

    #[test]
    fn a_failed_write_keeps_the_old_file() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("broken"))
            }
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old").unwrap();
        replace(&path, b"half".chain(Broken), Mode::PRIVATE).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn a_failed_rename_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("directory");
        fs::create_dir(&path).unwrap();
        replace(&path, &b"new"[..], Mode::PRIVATE).unwrap_err();
        assert_eq!(names(directory.path()), ["directory"]);
    }

    #[test]
    fn an_error_does_not_name_the_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let error = replace(&directory.path().join("missing/file"), io::empty(), Mode::PRIVATE).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!error.to_string().contains(".tmp"), "{error}");
    }

    #[test]
    fn a_bare_name_is_in_the_current_directory() {
        assert_eq!(directory_of(Path::new("file")), Path::new("."));
        assert_eq!(directory_of(Path::new("a/file")), Path::new("a"));
    }
}
