//! The binaries that `deploy` sends: one that installs, and one that the broker runs.
//!
//! The folder's `binaries.sha256` decides which binary the brokers run, and only `--binary` changes it. The binaries in the
//! folder are a cache: git ignores them, so a copy may have none, or those of an earlier deployment.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::files::{self, Access};
use crate::folder::{BINARIES, Folder};
use crate::git;

/// ELF's `e_machine`, and what `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

#[derive(Clone, Debug)]
pub struct Binary {
    pub path: PathBuf,
    pub digest: String,
    architecture: &'static str,
}

impl Binary {
    fn read(path: &Path) -> Result<Self, Error> {
        let unusable = |problem: &dyn std::fmt::Display| {
            Error::Invalid(format!(
                "{}: {problem}; give the file bin/evenkeel of a release's archive",
                path.display()
            ))
        };
        let mut header = Vec::new();
        File::open(path)
            .and_then(|file| file.take(20).read_to_end(&mut header))
            .map_err(|error| unusable(&error))?;
        let is_for = |(machine, _): &(u16, &str)| {
            header.starts_with(b"\x7fELF") && header.get(18..) == Some(&machine.to_le_bytes()[..])
        };
        let (_, architecture) = ARCHITECTURES
            .into_iter()
            .find(is_for)
            .ok_or_else(|| unusable(&"is no Linux program for x86_64 or aarch64"))?;
        Ok(Self {
            path: path.into(),
            digest: files::digest_of_file(path).map_err(|error| unusable(&error))?,
            architecture,
        })
    }
}

/// The binary that a broker is to run.
#[derive(Clone, Debug)]
pub struct Wanted {
    pub digest: String,
    /// `None` if the operator's machine does not have it. The broker's machine may.
    pub local: Option<Binary>,
}

impl From<Binary> for Wanted {
    fn from(binary: Binary) -> Self {
        Self { digest: binary.digest.clone(), local: Some(binary) }
    }
}

pub struct Binaries {
    own: Binary,
    /// By architecture. A machine of any other keeps the binary that it has.
    wanted: BTreeMap<&'static str, Wanted>,
    /// The architectures for which `--binary` was given.
    given: Vec<&'static str>,
    /// A binary that is wanted only because it lies in the folder, as in one of release 0.5.0.
    pub unlisted: Option<PathBuf>,
}

/// The digests in `binaries.sha256`, by architecture.
fn parse_list(text: &str) -> Result<BTreeMap<&'static str, &str>, String> {
    let mut listed = BTreeMap::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let (digest, name) = line.trim().split_once("  evenkeel-").unwrap_or_default();
        let is_digest = digest.len() == 64 && digest.bytes().all(|digit| digit.is_ascii_hexdigit());
        let known = ARCHITECTURES.into_iter().find(|(_, architecture)| *architecture == name && is_digest);
        if known.is_none_or(|(_, architecture)| listed.insert(architecture, digest).is_some()) {
            return Err(format!(
                "line {}: each architecture needs one line of sha256sum; restore the file, or delete it and pass --binary",
                index + 1
            ));
        }
    }
    Ok(listed)
}

impl Binaries {
    pub fn read(folder: &Folder, given: &[PathBuf]) -> Result<Self, Error> {
        let listed = parse_list(&folder.binaries).map_err(|problem| {
            Error::Invalid(format!("{}: {problem}", folder.path.join(BINARIES).display()))
        })?;
        let was_listed = || {
            ARCHITECTURES.iter().any(|(_, name)| previous(&stored(&folder.path, name)).exists())
                || !git::commits(&folder.path, &[BINARIES]).is_empty()
        };
        if listed.is_empty() && given.is_empty() && was_listed() {
            return Err(Error::Invalid(format!(
                "{}: is gone, as after a revert of the commit that made it, so it is unknown which binary the machines are to run; \
                 restore the file to keep theirs, or name one with --binary FILE",
                folder.path.join(BINARIES).display()
            )));
        }
        let mut this = Self {
            own: Binary::read(&std::env::current_exe()?)?,
            wanted: BTreeMap::new(),
            given: Vec::new(),
            unlisted: None,
        };
        for path in given {
            let binary = Binary::read(path)?;
            this.given.push(binary.architecture);
            if this.wanted.insert(binary.architecture, binary.into()).is_some() {
                return Err(Error::Invalid("--binary: give one for each architecture".into()));
            }
        }
        for (_, architecture) in ARCHITECTURES.into_iter().filter(|(_, name)| !this.given.contains(name)) {
            let path = stored(&folder.path, architecture);
            if let Some(&digest) = listed.get(architecture) {
                let cached = [path.clone(), previous(&path)].into_iter().flat_map(|path| Binary::read(&path));
                let local =
                    std::iter::once(this.own.clone()).chain(cached).find(|binary| binary.digest == digest);
                this.wanted.insert(architecture, Wanted { digest: digest.to_owned(), local });
            } else if given.is_empty() && path.exists() {
                this.wanted.insert(architecture, Binary::read(&path)?.into());
                this.unlisted = Some(path);
            }
        }
        Ok(this)
    }

    /// The text of `binaries.sha256`.
    pub fn list(&self) -> String {
        self.wanted
            .iter()
            .map(|(architecture, wanted)| format!("{}  evenkeel-{architecture}\n", wanted.digest))
            .collect()
    }

    /// The installer, and the broker's binary unless the machine keeps its own. This program installs wherever it can
    /// run, since the broker's may be of an older release.
    pub fn for_machine(&self, architecture: &str) -> Result<(Wanted, Option<Wanted>), Error> {
        let broker = self.wanted.get(architecture).cloned();
        let own = (self.own.architecture == architecture).then(|| self.own.clone().into());
        match own
            .or_else(|| broker.clone())
            .filter(|_| self.given.is_empty() || self.given.contains(&architecture))
        {
            Some(installer) => Ok((installer, broker)),
            None => {
                let other = self.given.first().unwrap_or(&self.own.architecture);
                Err(Error::Invalid(format!(
                    "is {architecture}, and the binary is for {other}; give a binary for it with --binary"
                )))
            }
        }
    }

    /// A new cluster runs this program, unless others are wanted. Returns whether that changed the choice.
    pub fn default_to_own(&mut self) -> bool {
        let has_none = self.wanted.is_empty();
        self.wanted.extend(has_none.then(|| (self.own.architecture, self.own.clone().into())));
        has_none
    }

    /// Caches the wanted binaries in the folder, for machines that are added later. The one before stays, for a revert.
    pub fn store(&self, folder: &Path) -> Result<(), Error> {
        for binary in self.wanted.values().flat_map(|wanted| &wanted.local) {
            let path = stored(folder, binary.architecture);
            if !files::are_same(&binary.path, &path) {
                // The source may be the previous one.
                let staged = path.with_extension("new");
                files::copy(&binary.path, &staged, Access::PROGRAM)?;
                if path.exists() {
                    std::fs::rename(&path, previous(&path))?;
                }
                std::fs::rename(&staged, &path)?;
            }
        }
        Ok(())
    }
}

fn previous(stored: &Path) -> PathBuf {
    stored.with_extension("previous")
}

fn stored(folder: &Path, architecture: &str) -> PathBuf {
    folder.join(format!("evenkeel-{architecture}"))
}
