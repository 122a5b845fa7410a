//! Reads the pages of the manual.

use std::path::{Path, PathBuf};

/// The root of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The text of a page, given its path from the root of the repository.
pub fn page_text(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(repository().join(path)).unwrap()
}

/// The paths of the pages directly in `folder`, sorted.
pub fn page_paths(folder: &str) -> Vec<String> {
    let entries = std::fs::read_dir(repository().join(folder)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut paths: Vec<String> =
        names.filter(|name| name.ends_with(".md")).map(|name| format!("{folder}/{name}")).collect();
    assert!(!paths.is_empty(), "{folder} has no pages");
    paths.sort();
    paths
}

/// The paths of all pages under `docs`, except the runbooks, which `tests/e2e/monitoring` checks.
pub fn manual_paths() -> Vec<String> {
    let folders = ["docs", "docs/applications", "docs/operations", "docs/reference", "docs/internals"];
    folders.into_iter().flat_map(page_paths).collect()
}

/// A page's prose and its code blocks, in turn. A code block has its language in the first line.
pub fn parts(text: &str) -> impl Iterator<Item = (bool, &str)> {
    text.split("```").enumerate().map(|(i, part)| (i % 2 == 1, part))
}

/// The commands in a page's `sh` blocks, without comments.
pub fn shell_commands(page: &str) -> Vec<String> {
    let text = page_text(page).replace("\\\n", "");
    let blocks =
        parts(&text).filter(|(is_code, _)| *is_code).filter_map(|(_, part)| part.strip_prefix("sh\n"));
    let lines =
        blocks.flat_map(str::lines).map(|line| line.split(" #").next().unwrap_or(line).trim().to_owned());
    lines.filter(|line| !line.is_empty()).collect()
}
