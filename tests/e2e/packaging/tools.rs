//! Runs other programs, and finds the static binary.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

const BINARY: &str = "EVENKEEL_STATIC_BINARY";
const BINARY_DEFAULT: &str = "target/static/evenkeel";

/// A path, given from the root of the repository.
pub fn at_root(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Whether a command succeeds.
pub fn answers(program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    let command = command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// `docker compose`, or the standalone program.
pub fn compose_program() -> Vec<&'static str> {
    let known: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
    let found = known.into_iter().find(|words| {
        let args: Vec<&str> = words[1..].iter().copied().chain(["version"]).collect();
        answers(words[0], &args)
    });
    found.expect("this test needs Compose: install conda-forge's package `docker-compose`").to_vec()
}

/// The binary from which image and package are built. Fails the test if there is none.
pub fn static_binary() -> PathBuf {
    let named = std::env::var_os(BINARY).map(PathBuf::from);
    let binary = named.unwrap_or_else(|| at_root(BINARY_DEFAULT));
    assert!(binary.is_file(), "this test needs {}: run deploy/static-binary.sh", binary.display());
    binary.canonicalize().unwrap()
}

/// Runs a command that must succeed, and returns what it wrote to standard output.
pub fn run(command: &mut Command) -> String {
    let output = output(command);
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{reported}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command to completion.
pub fn output(command: &mut Command) -> Output {
    command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

/// A command with its arguments.
pub fn command<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, args: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(program);
    command.args(args);
    command
}

/// A name for a container or a namespace. The chaos tests remove namespaces of this form that a killed run left.
pub fn unique_name() -> String {
    format!("evenkeel-{}-{:08x}", std::process::id(), rand::random::<u32>())
}
