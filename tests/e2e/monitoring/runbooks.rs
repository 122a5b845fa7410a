//! `docs/runbooks` has a page for each alert, and what the pages tell people to do exists. The queries on the
//! other pages in `docs` are checked in the same way.

use std::collections::BTreeSet;

use evenkeel_harness::evenkeel;

use super::dashboard::panels;
use super::metrics_reference::is_exported;
use super::promql::selectors;
use super::rules::alerts;
use super::{at_root, read};

const SECTIONS: [&str; 4] = ["## Meaning", "## Impact", "## Diagnosis", "## Mitigation"];

fn pages() -> Vec<(String, String)> {
    pages_in("docs/runbooks")
}

/// Names and texts of a directory's pages.
fn pages_in(folder: &str) -> Vec<(String, String)> {
    let entries = std::fs::read_dir(at_root(folder)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let pages = names.filter(|name| name.ends_with(".md"));
    let pages: Vec<_> = pages.map(|name| (name.clone(), read(&format!("{folder}/{name}")))).collect();
    assert!(!pages.is_empty(), "{folder} has no pages");
    pages
}

/// Lines of the page's code blocks in this language.
fn code<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    let blocks = page.split(fence.as_str()).skip(1).map(|rest| rest.split("```").next().unwrap());
    blocks.flat_map(str::lines).filter(|line| !line.trim().is_empty()).collect()
}

/// Every query that a page of `docs` shows, with the page's name.
pub fn documented_queries() -> Vec<(String, String)> {
    let folders = ["docs", "docs/operations", "docs/runbooks", "docs/reference", "docs/internals"];
    let pages = folders.into_iter().flat_map(pages_in);
    let queries = |(name, text): (String, String)| {
        code(&text, "promql").into_iter().map(|line| (name.clone(), line.to_owned())).collect::<Vec<_>>()
    };
    pages.flat_map(queries).collect()
}

#[test]
fn alerts_and_runbooks_match_one_to_one() {
    let pages: BTreeSet<String> =
        pages().into_iter().map(|(name, _)| name).filter(|n| n != "README.md").collect();
    let wanted: BTreeSet<String> = alerts().iter().map(|alert| format!("{}.md", alert.name)).collect();
    assert_eq!(pages, wanted);
}

/// On-call staff have only these directories, and the links in a page.
const SERVED: [&str; 2] = ["docs", "deploy"];

#[test]
fn runbook_links_stay_within_docs_and_deploy() {
    let root = at_root(".");
    let mut followed = 0;
    for alert in alerts() {
        let url = alert.line("runbook_url").unwrap();
        let path = url.strip_prefix("https://evenkeel.example.net/").unwrap();
        let page = read(path);
        for link in page.split("](").skip(1).map(|rest| rest.split([')', '#']).next().unwrap()) {
            let folder = path.rsplit_once('/').unwrap().0;
            let target = at_root(&format!("{folder}/{link}"));
            let served = SERVED.iter().any(|served| target.starts_with(root.join(served)));
            assert!(served, "{url}: {link}");
            followed += 1;
        }
    }
    assert!(followed > 10, "only {followed} links were followed");
}

#[test]
fn every_runbook_has_all_sections() {
    let index = read("docs/runbooks/README.md");
    for (name, text) in pages().iter().filter(|(name, _)| name != "README.md") {
        let alert = name.strip_suffix(".md").unwrap();
        assert!(text.starts_with(&format!("# {alert}\n")), "{name}");
        let mut after = text.as_str();
        for section in SECTIONS {
            let Some((_, rest)) = after.split_once(&format!("\n{section}\n")) else {
                panic!("{name}: no section {section:?} in its place");
            };
            after = rest;
        }
        assert!(!code(text, "sh").is_empty(), "{name} names no command");
        assert!(!code(text, "promql").is_empty(), "{name} has no query");
        assert!(index.contains(&format!("({name})")), "the index does not name {name}");
    }
}

#[test]
fn documented_queries_use_existing_metrics() {
    let pages: BTreeSet<String> = documented_queries().into_iter().map(|(name, _)| name).collect();
    assert!(pages.contains("rebalancing.md") && pages.contains("EvenkeelFollowerLag.md"), "{pages:?}");
    for (name, query) in documented_queries() {
        let asked = selectors(&query);
        assert!(!asked.is_empty(), "{name}: {query}");
        for metric in asked.iter().filter(|s| !s.is_recorded()).map(|s| s.metric.as_str()) {
            assert!(is_exported(metric), "{name}: {metric}");
        }
    }
}

#[test]
fn panels_named_in_runbooks_exist() {
    let titles: Vec<String> = panels().into_iter().map(|panel| panel.title).collect();
    let mut named = 0;
    for (name, text) in pages() {
        for after in text.split("panel *").skip(1) {
            let title = after.split('*').next().unwrap();
            assert!(titles.iter().any(|known| known == title), "{name}: no panel {title:?}");
            named += 1;
        }
    }
    assert!(named > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_named_in_runbooks_exist() {
    let mut commands = BTreeSet::new();
    for (name, text) in pages() {
        for line in code(&text, "sh") {
            let line = line.split('#').next().unwrap();
            if let Some(command) = line.trim().strip_prefix("evenkeel ") {
                commands.insert((name.clone(), command.trim().to_owned()));
            }
        }
    }
    assert!(!commands.is_empty());
    for (name, command) in commands {
        let words: Vec<&str> = command.split_whitespace().collect();
        let output = evenkeel([words[0], "--help"]).await;
        let help = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{name}: evenkeel {command}: {output:?}");
        for flag in words.iter().filter(|word| word.starts_with("--")) {
            assert!(
                help.contains(flag.split('=').next().unwrap()),
                "{name}: {flag} is no option of {}",
                words[0]
            );
        }
    }
}
