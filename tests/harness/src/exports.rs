//! An exporter that writes files, and what it has written.

use std::path::Path;

use serde_json::Value;
use toml::Table;

/// The value of `exporters` for one that writes below `folder`.
pub fn file_exporter(folder: &Path) -> Vec<Table> {
    let directory = folder.display().to_string();
    let exporter = [("name", "files"), ("kind", "json-lines"), ("directory", &directory)];
    vec![exporter.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect()]
}

/// Every complete line in the files below a directory.
pub fn exported_lines(folder: &Path) -> Vec<Value> {
    let mut lines = Vec::new();
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            lines.extend(exported_lines(&path));
        } else {
            let text = std::fs::read_to_string(&path).unwrap();
            let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            lines.extend(complete.map(|line| serde_json::from_str::<Value>(line).unwrap()));
        }
    }
    lines
}
