//! Chooses the program that the service runs, and asks it what it accepts.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::systemd::{LOCAL_PROGRAM, PACKAGED_PROGRAM, Service, UNIT};
use crate::command::output_of;
use crate::error::Error;
use crate::files;

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The binary that the broker and the backups are to run.
pub struct Program {
    /// The path in the units' `ExecStart`.
    pub path: PathBuf,
    /// The file to copy to `path`. The two are equal if the binary is installed already.
    pub source: PathBuf,
    pub version: String,
    /// False if the operator's own `ExecStart` runs something else, such as a wrapper.
    pub is_managed: bool,
}

impl Program {
    /// This process's binary, for an installation without systemd.
    pub fn own() -> Result<Self, Error> {
        let own = std::env::current_exe()?;
        Ok(Self { path: own.clone(), source: own, version: OWN_VERSION.into(), is_managed: false })
    }

    /// The `given` one, or else the service's, or else this one. The service cannot see home or temporary directories,
    /// so a program that is elsewhere is copied. The package's is never overwritten.
    pub fn choose(service: &Service, given: Option<&Path>) -> Result<Self, Error> {
        let own = std::env::current_exe()?;
        let usual = [PACKAGED_PROGRAM, LOCAL_PROGRAM].map(Path::new);
        let default = if own == usual[0] { usual[0] } else { usual[1] };
        let current = service.program.as_deref().unwrap_or(default);
        if !usual.contains(&current) {
            let path = usual.into_iter().rfind(|path| path.exists()).map_or(own, Path::to_owned);
            return match given {
                None => Ok(Self { version: version(&path)?, source: path.clone(), path, is_managed: false }),
                Some(_) => Err(Error::Invalid(format!(
                    "{UNIT} runs {}, which cannot be upgraded from here; set its ExecStart to {LOCAL_PROGRAM}",
                    current.display()
                ))),
            };
        }
        let (path, source) = match given {
            Some(given) if !files::are_same(given, current) => (usual[1], std::path::absolute(given)?),
            _ if current.exists() => (current, current.to_owned()),
            _ => (usual[1], own),
        };
        Ok(Self { path: path.into(), version: version(&source)?, source, is_managed: true })
    }

    /// The release of the program that the service has now.
    pub fn installed_version(&self, service: &Service) -> Option<String> {
        match service.program.as_ref().filter(|_| self.is_managed)? {
            installed if *installed == self.source => Some(self.version.clone()),
            installed => version(installed).ok(),
        }
    }

    /// Whether the service has, or still runs, another binary.
    pub fn is_new_to(&self, service: &Service) -> bool {
        let has_other = service.program.as_ref().is_some_and(|installed| *installed != self.source);
        self.is_managed && (has_other || service.runs_other_than(&self.source))
    }

    /// Lets another release judge the settings too.
    pub fn validate(&self, settings: &Path, variables: &[(String, String)]) -> Result<(), Error> {
        if self.version == OWN_VERSION {
            return Ok(());
        }
        let mut command = Command::new(&self.source);
        command
            .args(["config", "validate", "broker", "--config"])
            .arg(settings)
            .env_clear()
            .envs(variables.to_vec());
        output(&mut command)
            .map(drop)
            .map_err(|problem| Error::Invalid(format!("release {}: {problem}", self.version)))
    }
}

fn version(program: &Path) -> Result<String, Error> {
    let printed = output(Command::new(program).arg("--version"));
    let version = printed
        .and_then(|text| Ok(text.trim().strip_prefix("evenkeel ").ok_or("it is not evenkeel")?.to_owned()));
    version.map_err(|problem| {
        Error::Invalid(format!("{}: {problem}; give a binary of a release with --binary", program.display()))
    })
}

fn output(command: &mut Command) -> Result<String, String> {
    output_of(command).map_err(|problem| problem.trim_start_matches("error: ").to_owned())
}
