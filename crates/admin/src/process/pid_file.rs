//! PID files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// The file exists as long as the process does. A process that is killed leaves it behind.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
}

impl PidFile {
    pub fn write(path: &Path) -> Result<Self, Failure> {
        if let Some(id) = running(path) {
            return Err(Failure::usage(format!(
                "--pid-file {}: process {id} has it and still runs; stop that one first, or name another file",
                path.display()
            )));
        }
        let written = std::fs::write(path, format!("{}\n", std::process::id()));
        written.map_err(|error| {
            Failure::usage(format!("--pid-file {}: {error}; choose a writable place", path.display()))
        })?;
        Ok(Self { path: path.to_owned() })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Another process may have replaced it.
        let own = std::process::id().to_string();
        if std::fs::read_to_string(&self.path).is_ok_and(|text| text.trim() == own) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// The process that the file names, if it is another one that was started with this file. The id alone is not
/// enough, since it may have been reused.
pub fn running(path: &Path) -> Option<u32> {
    let id = std::fs::read_to_string(path).ok()?.trim().parse().ok()?;
    let command_line = std::fs::read(format!("/proc/{id}/cmdline")).ok()?;
    let file = path.canonicalize().ok()?;
    let directory = PathBuf::from(format!("/proc/{id}/cwd"));
    let names_file = command_line.split(|byte| *byte == 0).any(|word| {
        let named = directory.join(OsStr::from_bytes(word.strip_prefix(b"--pid-file=").unwrap_or(word)));
        named.canonicalize().is_ok_and(|named| named == file)
    });
    (names_file && id != std::process::id()).then_some(id)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::Stdio;

    use super::*;

    #[test]
    fn file_is_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("broker-0.pid");
        let file = PidFile::write(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap().trim(), std::process::id().to_string());
        drop(file);
        assert!(!path.exists());
    }

    #[test]
    fn file_of_a_running_process_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("broker-0.pid");
        let mut other = std::process::Command::new("sh");
        // A path as seen from the process's own directory.
        other.args(["-c", "echo; read line", "sh", "broker-0.pid"]).current_dir(&directory);
        other.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut other = other.spawn().unwrap();
        // Once it has responded, it also has its command line.
        other.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        std::fs::write(&path, other.id().to_string()).unwrap();
        let failure = PidFile::write(&path).unwrap_err();
        assert!(failure.message.contains("still runs"), "{failure}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), other.id().to_string());
        drop(other.stdin.take());
        other.wait().unwrap();
        drop(PidFile::write(&path).unwrap());
    }
}
