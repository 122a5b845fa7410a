//! Keeps the generated tables of the manual current.
//!
//! A page has each table between `<!-- generated: NAME -->` and `<!-- end -->`. If `UPDATE_GOLDEN=1` is set in the
//! environment, the page is rewritten. Review the diff.

#![allow(clippy::unwrap_used, clippy::panic)] // Only tests call this, and a page that does not fit should fail them.

use std::collections::BTreeMap;
use std::path::Path;

const BEGIN: &str = "<!-- generated: ";
const END: &str = "<!-- end -->";

/// A table in Markdown.
pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let line = |cells: Vec<String>| {
        let cell = |text: &String| match text.as_str() {
            "" => " |".to_owned(),
            text => format!(" {} |", text.replace('|', "\\|")),
        };
        format!("|{}\n", cells.iter().map(cell).collect::<String>())
    };
    let head = [header.iter().map(ToString::to_string).collect(), vec!["---".to_owned(); header.len()]];
    head.into_iter().chain(rows).map(line).collect()
}

/// Fails unless `page`, a path from the root of the repository, has exactly these tables under their names.
pub fn check(page: &str, mut tables: BTreeMap<String, String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
    let committed = std::fs::read_to_string(&path).unwrap();
    let mut parts = committed.split(BEGIN);
    let mut current = parts.next().unwrap().to_owned();
    for part in parts {
        let name = part.split(" -->").next().unwrap();
        let table =
            tables.remove(name).unwrap_or_else(|| panic!("{page}: no table is generated as {name:?}"));
        let (_, after) = part.split_once(END).unwrap_or_else(|| panic!("{page}: no {END} after {name:?}"));
        current.push_str(&format!("{BEGIN}{name} -->\n\n{table}\n{END}{after}"));
    }
    assert!(tables.is_empty(), "{page} needs `{BEGIN}NAME -->` and `{END}` for {:?}", tables.keys());
    if current == committed {
        return;
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        return std::fs::write(&path, current).unwrap();
    }
    let first = current.lines().zip(committed.lines()).find(|(wanted, found)| wanted != found);
    panic!("{page} is out of date, first in {first:#?}\nUPDATE_GOLDEN=1 rewrites it; review the difference");
}
