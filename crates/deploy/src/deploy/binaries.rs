//! The binaries that `deploy` sends: one that installs, and one that the broker runs.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::files::{self, Access};
use crate::machine::state::BINARY_CACHE;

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

    pub fn remote_path(&self) -> String {
        format!("{BINARY_CACHE}/{}", self.digest)
    }
}

pub struct Binaries {
    own: Binary,
    /// The folder's, or those of `--binary`; at most one for each architecture.
    brokers: Vec<Binary>,
    is_given: bool,
}

impl Binaries {
    pub fn read(folder: &Path, given: &[PathBuf]) -> Result<Self, Error> {
        let stored = ARCHITECTURES
            .into_iter()
            .map(|(_, architecture)| stored(folder, architecture))
            .filter(|path| path.exists());
        let paths = if given.is_empty() { stored.collect() } else { given.to_vec() };
        let brokers = paths.iter().map(|path| Binary::read(path)).collect::<Result<Vec<_>, _>>()?;
        if ARCHITECTURES
            .iter()
            .any(|(_, name)| brokers.iter().filter(|binary| binary.architecture == *name).count() > 1)
        {
            return Err(Error::Invalid("--binary: give one for each architecture".into()));
        }
        Ok(Self { own: Binary::read(&std::env::current_exe()?)?, brokers, is_given: !given.is_empty() })
    }

    /// The installer, and the broker's binary unless the machine keeps its own. This program installs wherever it can
    /// run, since the broker's may be of an older release.
    pub fn for_machine(&self, architecture: &str) -> Result<(Binary, Option<Binary>), Error> {
        let broker = self.brokers.iter().find(|binary| binary.architecture == architecture);
        let installer = Some(&self.own).filter(|own| own.architecture == architecture).or(broker);
        match installer.filter(|_| broker.is_some() || !self.is_given) {
            Some(installer) => Ok((installer.clone(), broker.cloned())),
            None => {
                let other = self.brokers.first().unwrap_or(&self.own);
                Err(Error::Invalid(format!(
                    "is {architecture}, and {} is for {}; give a binary for it with --binary",
                    other.path.display(),
                    other.architecture
                )))
            }
        }
    }

    /// A new cluster runs this program, unless others are given. Returns whether that changed the choice.
    pub fn default_to_own(&mut self) -> bool {
        let has_none = self.brokers.is_empty();
        self.brokers.extend(has_none.then(|| self.own.clone()));
        has_none
    }

    /// Later runs keep the machines on these, whichever release the operator then has.
    pub fn store(&self, folder: &Path) -> Result<(), Error> {
        self.brokers.iter().try_for_each(|binary| {
            files::copy(&binary.path, &stored(folder, binary.architecture), Access::PROGRAM)
        })
    }
}

fn stored(folder: &Path, architecture: &str) -> PathBuf {
    folder.join(format!("evenkeel-{architecture}"))
}
