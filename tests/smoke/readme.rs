//! Checks that the commands, links and files named in the documentation exist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use evenkeel_harness::{evenkeel, manual_paths, page_paths, page_text, parts, repository};

/// Paths that pages name in a broker's data directory, not in the repository.
const DATA_DIRECTORY_PATHS: [&str; 7] =
    ["log/", "log.new/", "log.partial/", "log.replaced-N/", "state/", "state/tree/", "state.replaced-N/"];

/// A page, and its path from the root of the repository.
struct Page {
    path: PathBuf,
    text: String,
}

fn page(path: impl Into<PathBuf>) -> Page {
    let path = path.into();
    Page { text: page_text(&path), path }
}

/// The manual, the pages at the root of the repository, and those that describe a suite of tests.
fn documents() -> Vec<Page> {
    let others = [".", "tests", "benches", "tests/simulation", "tests/e2e/chaos", "tests/kubernetes"];
    manual_paths().into_iter().chain(others.into_iter().flat_map(page_paths)).map(page).collect()
}

fn all_pages() -> impl Iterator<Item = Page> {
    let others = ["docs/runbooks", "deploy", "dashboards", "tests/conformance", "tests/fixtures"];
    documents().into_iter().chain(others.into_iter().flat_map(page_paths).map(page))
}

/// Every command that a page shows, starting with its name: `$ evenkeel put KEY` gives `put`, `KEY`.
fn shown_commands<'a>(text: &'a str) -> BTreeSet<Vec<&'a str>> {
    let mut shown: Vec<&'a str> = Vec::new();
    for (is_code, part) in parts(text) {
        if !is_code {
            shown.extend(in_code(part).filter_map(|code| code.strip_prefix("evenkeel ")));
            continue;
        }
        let (language, block) = part.split_once('\n').unwrap_or_default();
        let prompt = match language {
            "console" => "$ ",
            "sh" => "",
            _ => continue,
        };
        shown.extend(block.lines().filter_map(|line| {
            let line = line.trim().strip_prefix(prompt)?;
            line.strip_prefix("evenkeel ").or_else(|| line.strip_prefix("cargo run --release -- "))
        }));
    }
    let first = |line: &'a str| line.split(['#', '&', ';', '|']).next().unwrap_or_default();
    let commands = shown.into_iter().map(|line| first(line).split_whitespace().collect::<Vec<_>>());
    commands.filter(|words| !words.is_empty()).collect()
}

/// Everything between backticks.
fn in_code(prose: &str) -> impl Iterator<Item = &str> {
    prose.split('`').skip(1).step_by(2)
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_commands_and_flags_exist() {
    let readme = page("README.md");
    let names: BTreeSet<&str> = shown_commands(&readme.text).iter().map(|words| words[0]).collect();
    for expected in ["dev", "demo", "status", "rebalance", "put", "get"] {
        assert!(names.contains(expected), "the README does not show `evenkeel {expected}`");
    }
    let mut known = BTreeMap::new();
    let top = help(&mut known, &["--help"]).await;
    for Page { path, text } in documents() {
        for words in shown_commands(&text) {
            let command = format!("{}: evenkeel {}", path.display(), words.join(" "));
            assert!(lists(&top, words[0]), "{command}: not a command:\n{top}");
            let mut usage = help(&mut known, &[words[0], "--help"]).await;
            if let Some(part) = words.get(1)
                && lists(&usage, part)
            {
                usage = help(&mut known, &[words[0], part, "--help"]).await;
            }
            for flag in words.iter().filter(|word| word.starts_with("--")) {
                let flag = flag.split('=').next().unwrap();
                assert!(usage.split_whitespace().any(|word| word == flag), "{command}: no {flag}:\n{usage}");
            }
        }
    }
}

async fn help(known: &mut BTreeMap<String, String>, args: &[&str]) -> String {
    if let Some(text) = known.get(&args.join(" ")) {
        return text.clone();
    }
    let output = evenkeel(args.iter().copied()).await;
    assert!(output.status.success(), "{args:?}: {output:?}");
    known.entry(args.join(" ")).or_insert(String::from_utf8(output.stdout).unwrap()).clone()
}

/// Whether a help text lists this command.
fn lists(help: &str, command: &str) -> bool {
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let mut listed = listed.take_while(|line| !line.is_empty());
    // Continuation lines are indented further.
    listed.any(|line| line.strip_prefix("  ").and_then(|line| line.split(' ').next()) == Some(command))
}

#[test]
fn links_resolve() {
    let mut followed = 0;
    for Page { path, text } in all_pages() {
        let links = text.split("](").skip(1).map(|rest| rest.split(')').next().unwrap());
        for link in links.filter(|link| !link.starts_with("http")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => path.clone(),
                file => path.parent().unwrap().join(file),
            };
            assert!(repository().join(&target).exists(), "{}: no {link}", path.display());
            followed += 1;
            if !anchor.is_empty() {
                let headings = page(target).text;
                let mut headings = headings.lines().filter_map(|line| line.strip_prefix('#'));
                assert!(
                    headings.any(|heading| anchor_of(heading) == anchor),
                    "{}: no {link}",
                    path.display()
                );
            }
        }
    }
    assert!(followed > 100, "only {followed} links were found");
}

#[test]
fn the_index_links_to_every_page() {
    let index = page_text("docs/README.md");
    for path in manual_paths().iter().filter(|path| *path != "docs/README.md") {
        let link = format!("]({})", path.strip_prefix("docs/").unwrap());
        assert!(index.contains(&link), "docs/README.md does not link to {path}");
    }
}

#[test]
fn tables_have_headers() {
    for Page { path, text } in all_pages() {
        let prose = parts(&text).filter(|(is_code, _)| !is_code).map(|(_, prose)| prose);
        for table in prose.flat_map(|prose| prose.split("\n\n")).filter(|part| part.starts_with("| ")) {
            let ruled = table.lines().nth(1).is_some_and(|line| line.starts_with("| -"));
            assert!(ruled, "{}: a table without a header renders as text: {table}", path.display());
        }
    }
}

/// The anchor that forges give to a heading.
fn anchor_of(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || "-_ ".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn documented_paths_exist() {
    let mut paths = Vec::new();
    for folder in [
        "crates",
        "proto",
        "tests",
        "deploy",
        "dashboards",
        "docs",
        "fuzz",
        "benches",
        ".ci",
        "examples",
        "clients",
    ] {
        collect(&repository().join(folder), Path::new(folder), &mut paths);
    }
    let is_path = |text: &&str| {
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        text.chars().all(plain) && (text.ends_with('/') || text.ends_with(".rs") || text.ends_with(".proto"))
    };
    for Page { path, text } in documents() {
        let prose = parts(&text).filter(|(is_code, _)| !is_code).map(|(_, prose)| prose);
        // Paths are relative to the part of the tree that the text is about, and leave out `src`.
        let missing: Vec<&str> = prose
            .flat_map(in_code)
            .filter(is_path)
            .filter(|name| {
                let parts: Vec<&str> = name.trim_end_matches('/').split('/').collect();
                !DATA_DIRECTORY_PATHS.contains(name) && !paths.iter().any(|path| ends_like(path, &parts))
            })
            .collect();
        assert!(missing.is_empty(), "{}: {missing:?}", path.display());
    }
}

/// Whether the path ends with the last part, and has the others before it in the same order.
fn ends_like(path: &Path, parts: &[&str]) -> bool {
    let mut components = path.iter().rev().filter_map(|component| component.to_str());
    let (last, before) = parts.split_last().unwrap();
    components.next() == Some(last) && before.iter().rev().all(|part| components.any(|found| found == *part))
}

fn collect(folder: &Path, name: &Path, into: &mut Vec<PathBuf>) {
    into.push(name.to_owned());
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let path = name.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            collect(&entry.path(), &path, into);
        } else {
            into.push(path);
        }
    }
}
