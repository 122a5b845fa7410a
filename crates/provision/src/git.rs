//! What git knows about a folder's past. It only reads. Without git or a repository, every answer is empty.

use std::path::Path;
use std::process::Command;

use crate::command::output_of;

/// The `.gitignore` of a folder.
pub const IGNORED: &str = "# Secrets: keep them in your secret store.\n*.key\n*.key?*\n*.token\n*.token?*\n\
                           # Derived. The bundles have secrets too.\n/broker-*.tar\n/prometheus/\n\
                           # Binaries, which binaries.sha256 names.\n/evenkeel-*\n";
/// The folder's `.gitattributes`. A union would be wrong for `tokens`: it keeps a line that one side has revoked or reverted.
pub const ATTRIBUTES: &str = "# A merge keeps the lines of both sides.\n/history merge=union\n";
/// Bounds the output. A machine's state is almost always among the last few commits.
const COMMITS_MAX: &str = "--max-count=1000";

fn output(folder: &Path, arguments: &[&str]) -> Option<String> {
    output_of(Command::new("git").arg("--no-optional-locks").args(arguments).current_dir(folder)).ok()
}

fn lines(folder: &Path, arguments: &[&str]) -> Vec<String> {
    output(folder, arguments).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Every line that the commits up to these revisions have added to a file, oldest first, also if it was reverted since.
pub fn lines_ever_in(folder: &Path, file: &str, revisions: &[&str]) -> String {
    let log = [
        "log",
        COMMITS_MAX,
        "--full-history",
        "--reverse",
        "-m",
        "--format=",
        "--unified=0",
        "--no-color",
        "--no-ext-diff",
    ];
    let patches = output(folder, &[&log, revisions, &["--", file]].concat()).unwrap_or_default();
    patches.split_inclusive('\n').filter_map(|line| line.strip_prefix('+')).collect()
}

/// The commits up to `HEAD` that have changed files with these patterns, newest first.
pub fn commits(folder: &Path, patterns: &[&str]) -> Vec<String> {
    let list = ["--glob-pathspecs", "rev-list", COMMITS_MAX, "--full-history", "--topo-order", "HEAD", "--"];
    lines(folder, &[&list, patterns].concat())
}

/// Whether git tracks any file with this pattern.
pub fn tracks(folder: &Path, pattern: &str) -> bool {
    output(folder, &["ls-files", "--", pattern]).is_some_and(|files| !files.is_empty())
}

/// Whether `git add` leaves this file out: it is ignored, and not tracked.
pub fn ignores(folder: &Path, file: &str) -> bool {
    output(folder, &["check-ignore", "--quiet", "--", file]).is_some()
}

/// The files with this pattern that git does not track, whether they are ignored or new.
pub fn untracked(folder: &Path, pattern: &str) -> Vec<String> {
    lines(folder, &["--glob-pathspecs", "ls-files", "--others", "--", pattern])
}

/// Whether all files with these patterns are committed as they are.
pub fn are_committed(folder: &Path, patterns: &[&str]) -> bool {
    let status = ["--glob-pathspecs", "status", "--porcelain", "--ignored", "--untracked-files=all", "--"];
    output(folder, &[&status, patterns].concat()).is_some_and(|changes| changes.is_empty())
}
