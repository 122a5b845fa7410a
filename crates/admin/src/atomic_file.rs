//! Creates, replaces and edits a file atomically and durably. All tools do so through this module.
//!
//! The content goes to a temporary file in the same directory, which has its final permissions before the first byte
//! is written. The file is synced, renamed over the target, and then the directory is synced. So after a power loss the
//! target has its old content or its new one. A failure removes the temporary file.
//!
//! A symbolic link stays a link, and the file that it leads to is written. New content that depends on the old goes
//! through [`edit`], which loses no other edit.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tempfile::NamedTempFile;

/// Random letters and digits in a temporary file's name, which keep two writers apart.
pub const RANDOM_CHARS: usize = 6;
/// The most links in a row that Linux follows.
const LINKS_MAX: usize = 40;
/// How long to wait for other edits of a file. Each takes a few syncs.
const EDIT_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// No command reads a larger file in order to edit it.
const EDITED_BYTES_MAX: u64 = 16 << 20;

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

/// Creates `path`, whose directory must exist. Fails with `AlreadyExists` if anything has that name.
pub fn create(path: &Path, content: impl Read, mode: Mode) -> io::Result<()> {
    stage(path, content, mode)?.commit_new(path)
}

/// Creates or replaces `path`, whose directory must exist, whatever it holds.
pub fn replace(path: &Path, content: impl Read, mode: Mode) -> io::Result<()> {
    let target = target_of(path)?;
    stage(&target, content, mode)?.commit(&target)
}

/// Changes a file that others may change too. It creates the file and its directory if they are missing.
///
/// `change` reads the file, and returns its new text, or `None` to leave it. A lock keeps other commands out meanwhile.
/// Editors take no lock, so `change` runs again if the file differs just before it would be replaced.
///
/// # Errors
/// The outer one is the file's, and the inner one that of `change`.
pub fn edit<E>(
    path: &Path,
    mode: Mode,
    mut change: impl FnMut() -> Result<Option<String>, E>,
) -> io::Result<Result<(), E>> {
    let deadline = Instant::now() + EDIT_TIMEOUT;
    while Instant::now() < deadline {
        let target = target_of(path)?;
        let locked = lock(&target)?;
        let before = content_of(&target)?;
        if locked.is_some() != before.is_some() {
            continue;
        }
        let text = match change() {
            Ok(Some(text)) if before.as_deref() != Some(text.as_bytes()) => text,
            unchanged => return Ok(unchanged.map(drop)),
        };
        fs::create_dir_all(directory_of(&target))?;
        let staged = stage(&target, text.as_bytes(), mode)?;
        // The slow step comes before the comparison, so that the rename follows that at once.
        staged.as_file().sync_all()?;
        if before.is_none() {
            match staged.commit_new(&target) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                committed => return committed.map(Ok),
            }
        } else if content_of(&target)? == before {
            return staged.commit(&target).map(Ok);
        }
    }
    Err(busy())
}

/// Keeps other commands from editing a file until the result is dropped. `None` if there is no such file.
pub fn lock(path: &Path) -> io::Result<Option<File>> {
    let deadline = Instant::now() + EDIT_TIMEOUT;
    while Instant::now() < deadline {
        // NFS locks only a file that is open for writing.
        let opened = File::options().read(true).write(true).open(path).or_else(|_| File::open(path));
        let Some(file) = if_found(opened)? else { return Ok(None) };
        // Any other error means a file system without locks, where the comparison in `edit` has to do.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            std::thread::sleep(LOCK_POLL_INTERVAL);
            continue;
        }
        // The previous holder may have replaced the file since it was opened here.
        let inode = file.metadata()?.ino();
        if if_found(path.metadata())?.is_some_and(|named| named.ino() == inode) {
            return Ok(Some(file));
        }
    }
    Err(busy())
}

/// The regular file that `path` names after all links. It need not exist.
pub fn target_of(path: &Path) -> io::Result<PathBuf> {
    // This also lets the kernel refuse a cycle, or another user's link in a directory such as /tmp.
    if if_found(path.metadata())?.is_some_and(|found| !found.is_file()) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "it is neither a regular file nor a link to one",
        ));
    }
    let follow = |link: &PathBuf| Some(directory_of(link).join(link.read_link().ok()?));
    Ok(std::iter::successors(Some(path.to_owned()), follow).take(LINKS_MAX + 1).last().unwrap_or_default())
}

/// The bytes of a file that is small enough to be edited. `None` if there is no such file.
pub fn content_of(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = if_found(File::open(path))? else { return Ok(None) };
    let mut content = Vec::new();
    file.take(EDITED_BYTES_MAX).read_to_end(&mut content)?;
    Ok(Some(content))
}

fn stage(target: &Path, mut content: impl Read, mode: Mode) -> io::Result<AtomicFile> {
    let file = AtomicFile::create(directory_of(target), ".tmp", "", mode)?;
    io::copy(&mut content, &mut file.as_file())?;
    Ok(file)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn busy() -> io::Error {
    let problem =
        format!("another program has been editing it for {EDIT_TIMEOUT:?}; wait for that, or end it");
    io::Error::new(io::ErrorKind::TimedOut, problem)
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

    /// As [`Self::commit`], but fails with `AlreadyExists` if anything has that name, even a broken link.
    pub fn commit_new(self, path: &Path) -> io::Result<()> {
        self.as_file().sync_all()?;
        self.0.persist_noclobber(path).map_err(|error| error.error)?;
        File::open(directory_of(path))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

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
    fn a_failed_commit_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("directory");
        fs::create_dir(&path).unwrap();
        create(&path, &b"new"[..], Mode::PRIVATE).unwrap_err();
        assert_eq!(names(directory.path()), ["directory"]);
    }

    #[test]
    fn an_error_does_not_name_the_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let error = replace(&directory.path().join("missing/file"), io::empty(), Mode::PRIVATE).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!error.to_string().contains(".tmp"), "{error}");
    }

    fn append(path: &Path, line: &str, mut meanwhile: impl FnMut()) {
        let change = || {
            let text = fs::read_to_string(path).unwrap_or_default() + line;
            meanwhile();
            Ok::<_, io::Error>(Some(text))
        };
        edit(path, Mode::PRIVATE, change).unwrap().unwrap();
    }

    #[test]
    fn simultaneous_edits_all_count() {
        let directory = tempfile::tempdir().unwrap();
        let (path, link) = (directory.path().join("new/file"), directory.path().join("link"));
        symlink("new/file", &link).unwrap();
        std::thread::scope(|scope| {
            for name in [&path, &link].repeat(4) {
                scope.spawn(move || append(name, "x", || {}));
            }
        });
        assert_eq!(fs::read_to_string(&path).unwrap(), "x".repeat(8));
    }

    #[test]
    fn an_edit_begins_again_after_an_editor_has_saved() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        // The editor first creates the file, and then changes it.
        let mut saves = vec!["second ", "first "];
        append(&path, "ours", || saves.pop().into_iter().for_each(|text| fs::write(&path, text).unwrap()));
        assert_eq!(fs::read_to_string(&path).unwrap(), "second ours");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn links_stay_links() {
        let directory = tempfile::tempdir().unwrap();
        let [outer, inner, file] = ["outer", "inner", "file"].map(|name| directory.path().join(name));
        symlink("inner", &outer).unwrap();
        symlink(&file, &inner).unwrap();
        let refusal = create(&outer, &b"new"[..], Mode::PRIVATE).unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::AlreadyExists);
        for content in ["created", "replaced"] {
            replace(&outer, content.as_bytes(), Mode::PRIVATE).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), content);
        }
        assert!(outer.is_symlink() && inner.is_symlink());
    }

    #[test]
    fn only_a_regular_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let [link, socket, cycle] = ["link", "socket", "cycle"].map(|name| directory.path().join(name));
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        symlink(&socket, &link).unwrap();
        symlink(&cycle, &cycle).unwrap();
        for path in [&link, &cycle] {
            replace(path, &b"new"[..], Mode::PRIVATE).unwrap_err();
            assert!(path.is_symlink() && !path.is_file());
        }
    }

    #[test]
    fn a_bare_name_is_in_the_current_directory() {
        assert_eq!(directory_of(Path::new("file")), Path::new("."));
        assert_eq!(directory_of(Path::new("a/file")), Path::new("a"));
    }
}
