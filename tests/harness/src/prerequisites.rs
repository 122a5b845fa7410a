//! Programs that a test needs beyond Rust and a C compiler.
//!
//! Such a test carries `#[ignore = "needs …"]`, so a plain `cargo test` lists it as ignored, with the reason.
//! `--include-ignored` runs it, and it fails if its prerequisite is missing. No test returns early instead:
//! that would be reported as `ok`.

use std::process::Command;

/// Fails the test, and names the Debian package to install, unless the program is there.
#[track_caller]
pub fn require(program: &str, package: &str) {
    let found = Command::new(program).arg("--version").output().is_ok_and(|output| output.status.success());
    assert!(found, "this test needs {program}: install Debian's package `{package}`");
}
