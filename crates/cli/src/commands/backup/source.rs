//! Opens and checks the backup that `restore` or `backup verify` is given.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::bar;
use evenkeel_input::{Stream, escape};

use super::directory;
use super::format::{BackupError, Checked};

/// An open backup, which may be a pipe.
pub struct Source {
    /// What messages call it.
    pub name: String,
    pub file: File,
}

impl Source {
    /// Opens a file, standard input for `-`, or the newest backup in a directory.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        if path.as_os_str() == "-" {
            return Self::standard_input();
        }
        let path = if path.is_dir() { newest_in(path)? } else { path.to_owned() };
        let name = shown(&path);
        let file = File::open(&path).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
        Ok(Self { name, file })
    }

    fn standard_input() -> Result<Self, Failure> {
        if io::stdin().is_terminal() {
            return Err(Failure::usage(
                "standard input is a terminal; name a file, or pipe a backup in. With docker, kubectl or ssh, leave \
                 out -t",
            ));
        }
        Ok(Self { name: "standard input".to_owned(), file: io::stdin().as_fd().try_clone_to_owned()?.into() })
    }
}

fn newest_in(path: &Path) -> Result<PathBuf, Failure> {
    let refuse = |problem: String| Failure::usage(format!("{}: {problem}", shown(path)));
    let names = directory::list(path).map_err(|error| refuse(error.to_string()))?;
    let now = SystemTime::now();
    match &directory::newest_of_each_cluster(&names)[..] {
        [] => Err(refuse(
            "a directory without a file from `evenkeel backup --directory`; name the file".to_owned(),
        )),
        [newest] if newest.is_in_future(now) && names.len() > 1 => {
            let last_past = names.iter().rfind(|name| !name.is_in_future(now));
            let example = last_past.map(|name| format!(", such as {}", shown(&path.join(name.file_name()))));
            Err(refuse(format!(
                "{} is dated in the future, so the newest backup is unknown; check this machine's clock, or name one file{}",
                newest.file_name(),
                example.unwrap_or_default()
            )))
        }
        [newest] => Ok(path.join(newest.file_name())),
        several => {
            let files: Vec<String> = several.iter().map(|name| shown(&path.join(name.file_name()))).collect();
            Err(refuse(format!(
                "it has backups of {} clusters; name one file. `evenkeel backup verify` shows what each holds. The \
                 newest of each cluster:\n{}",
                files.len(),
                files.join("\n")
            )))
        }
    }
}

/// A path as messages show it.
pub fn shown(path: &Path) -> String {
    escape(&path.to_string_lossy()).into_owned()
}

/// Reads a backup to its end. Fails unless it is complete and undamaged.
pub fn check(name: &str, input: impl Read + Send + 'static) -> Result<Checked, Failure> {
    let checking = bar("checking  {pos} lines  {per_sec}  {elapsed}");
    let input = Stream::new(input).map_err(BackupError::from);
    let checked = input.and_then(|input| Checked::read(input, || checking.inc(1)));
    checking.finish_and_clear();
    checked.map_err(|error| unusable(name, &error))
}

pub fn unusable(name: &str, error: &BackupError) -> Failure {
    Failure::new(1, format!("{name}: {}", escape(&error.to_string())))
}
