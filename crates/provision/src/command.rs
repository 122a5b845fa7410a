//! Runs other programs on this machine.

use std::process::{Command, Stdio};

/// Runs a program to its end, and returns its standard output. An error is its standard error, or why it did not start.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    let ended = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
    }
    Err(String::from_utf8_lossy(ended.stderr.trim_ascii()).into_owned())
}
