//! One file of a backup, which is checked first and can then be read again. A pipe is copied to a temporary file
//! during the check.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use evenkeel_admin::output::note;
use evenkeel_input::{Stream, escape};
use tokio::sync::oneshot;

use crate::error::Error;
use crate::format::{Checked, FormatError, Line, Time};

/// Called for each line that is checked, with its key if it is a change.
pub type OnLine<'a> = &'a mut dyn FnMut(Option<&[u8]>);

/// An open file, which may be a pipe.
pub struct Unchecked {
    /// What messages call it.
    pub name: String,
    pub file: File,
}

impl Unchecked {
    /// Opens a file, or standard input for `-`.
    pub fn open(path: &Path) -> Result<Self, Error> {
        if path.as_os_str() != "-" {
            let name = shown(path);
            if path.is_dir() {
                return Err(Error::Invalid(format!(
                    "{name} is a directory, and a file is needed here; `evenkeel backup FILE --data-directory DIR` saves a \
                     broker's data as one"
                )));
            }
            let file = File::open(path).map_err(|error| Error::Invalid(format!("{name}: {error}")))?;
            return Ok(Self { name, file });
        }
        if io::stdin().is_terminal() {
            return Err(Error::Invalid(
                "standard input is a terminal; name a file, or pipe a backup in. With docker, kubectl or ssh, \
                 leave out -t"
                    .into(),
            ));
        }
        Ok(Self { name: "standard input".to_owned(), file: io::stdin().as_fd().try_clone_to_owned()?.into() })
    }

    pub fn check(self, on_line: OnLine<'_>) -> Result<Part, Error> {
        let Self { name, file } = self;
        let (first_pass, file) =
            for_more_passes(file).map_err(|error| Error::Invalid(format!("{name}: {error}")))?;
        Ok(Part { checked: check(&name, first_pass, on_line)?, name, content: Content::Open(file) })
    }
}

/// An intact file.
pub struct Part {
    pub name: String,
    pub checked: Checked,
    content: Content,
}

enum Content {
    Open(Arc<File>),
    /// A chain has more files than a process may keep open.
    Closed(PathBuf),
}

impl Part {
    pub fn check(path: PathBuf, on_line: OnLine<'_>) -> Result<Self, Error> {
        let name = shown(&path);
        let file = File::open(&path).map_err(|source| Error::File { name: name.clone(), source })?;
        Ok(Self { checked: check(&name, file, on_line)?, name, content: Content::Closed(path) })
    }

    pub fn at(&self) -> Time {
        self.checked.summary.at()
    }

    /// Begins another pass.
    pub fn lines(&self) -> Box<dyn Iterator<Item = Result<Line, Error>> + Send> {
        let name = self.name.clone();
        let file = match &self.content {
            Content::Open(file) => Ok(Arc::clone(file)),
            Content::Closed(path) => File::open(path).map(Arc::new),
        };
        match file.map_err(evenkeel_input::Error::from).and_then(|file| Stream::new(Pass { file, offset: 0 }))
        {
            Ok(input) => Box::new(
                self.checked.lines(input).map(move |line| line.map_err(|error| unusable(&name, error))),
            ),
            Err(error) => Box::new(std::iter::once(Err(unusable(&name, error.into())))),
        }
    }
}

/// A path as messages show it.
pub fn shown(path: &Path) -> String {
    escape(&path.to_string_lossy()).into_owned()
}

/// Repeats what a file says about itself.
pub fn warn_of_lacking_writes(name: &str, may_lack: impl IntoIterator<Item = (u32, String)>) {
    for (partition, why) in may_lack {
        note(format_args!("warning: partition {partition} may lack writes in {name}: {}", escape(&why)));
    }
}

/// Reads a file to its end. Fails unless it is complete and undamaged.
pub fn check(name: &str, input: impl Read + Send + 'static, on_line: OnLine<'_>) -> Result<Checked, Error> {
    let input = Stream::new(input).map_err(FormatError::from);
    input.and_then(|input| Checked::read(input, on_line)).map_err(|error| unusable(name, error))
}

fn unusable(name: &str, source: FormatError) -> Error {
    Error::Damaged { name: name.to_owned(), source }
}

/// Reads files on a thread. It is no task of the runtime, which would wait for it after a signal.
pub async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let (send, done) = oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(send.send(work())))?;
    done.await.map_err(|_| Error::Interrupted("the check of a backup ended early".into()))
}

/// Reads a file from its start. Clones of a `File` share their offset, and so would disturb each other.
struct Pass {
    file: Arc<File>,
    offset: u64,
}

impl Read for Pass {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

/// The input of the first pass, and a file that has the same content once that is read.
fn for_more_passes(file: File) -> io::Result<(Box<dyn Read + Send>, Arc<File>)> {
    if file.metadata()?.is_file() {
        let file = Arc::new(file);
        return Ok((Box::new(Pass { file: Arc::clone(&file), offset: 0 }), file));
    }
    let copy = tempfile::tempfile().map_err(uncopyable)?;
    Ok((Box::new(Copying { pipe: file, copy: copy.try_clone()? }), Arc::new(copy)))
}

/// Copies what is read from a pipe. The check reads through it, so a pipe that holds no backup is refused at its
/// first line, and not when the disk is full.
struct Copying {
    pipe: File,
    copy: File,
}

impl Read for Copying {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.pipe.read(buffer)?;
        self.copy.write_all(&buffer[..length]).map_err(uncopyable)?;
        Ok(length)
    }
}

fn uncopyable(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "a pipe is copied to {} before it is restored: {error}; set TMPDIR to another folder, or name a file",
        std::env::temp_dir().display()
    ))
}
