//! Checks that the modules of each crate form layers: at no level does one depend on itself through its siblings.
//!
//! The check follows `mod` declarations from the crate root and reads paths that start with `crate` or `super`.
//! A name that the root imports counts as the module it comes from. Comments, literals and `#[cfg(test)]` code
//! are ignored. Names that arrive through a glob import of the root, or from a macro, are not resolved.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

/// Returns the text of a file, given its path below `src`.
type Sources<'a> = &'a dyn Fn(&str) -> Option<String>;

/// For each top-level module, the modules it uses and the files that use them.
type Graph = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// Splits Rust source into words, literals, `::` and single punctuation marks. Drops comments.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    while let Some(first) = text.chars().next() {
        let length = comment_or_literal_length(text).unwrap_or_else(|| match first {
            ':' if text.starts_with("::") => 2,
            _ if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
            _ => first.len_utf8(),
        });
        if !first.is_whitespace() && !text.starts_with("//") && !text.starts_with("/*") {
            found.push(&text[..length]);
        }
        text = &text[length..];
    }
    found
}

/// The length of the comment, string or character literal at the start of `text`, if there is one.
fn comment_or_literal_length(text: &str) -> Option<usize> {
    let through =
        |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    if text.starts_with("//") {
        return Some(through(2, "\n"));
    }
    if text.starts_with("/*") {
        return Some(through(2, "*/"));
    }
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let body = raw.trim_start_matches('#').strip_prefix('"')?;
        let hashes = &raw[..raw.len() - body.len() - 1];
        return Some(through(text.len() - body.len(), &format!("\"{hashes}")));
    }
    let mut chars = text.char_indices();
    let quote = chars.next().map(|(_, c)| c).filter(|c| ['"', '\''].contains(c))?;
    let is_lifetime = quote == '\'' && !text.starts_with("'\\") && text.chars().nth(2) != Some('\'');
    if is_lifetime {
        return None;
    }
    while let Some((at, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if c == quote {
            return Some(at + 1);
        }
    }
    None
}

/// The number of tokens in the item, field, statement or match arm at the start of `tokens`.
fn item_length(tokens: &[&str]) -> usize {
    let (mut depth, mut in_signature) = (0, false);
    for (at, &token) in tokens.iter().enumerate() {
        match token {
            // Commas between generic parameters do not end these.
            "fn" | "impl" | "struct" | "enum" | "trait" | "type" | "static" | "const" => in_signature = true,
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" if depth == 0 => return at,
            "}" if depth == 1 => return at + 1,
            "}" | ")" | "]" => depth -= 1,
            ";" if depth == 0 => return at + 1,
            "," if depth == 0 && !in_signature => return at + 1,
            _ => {}
        }
    }
    tokens.len()
}

/// The first segment of a path, or of each path in a `{a::b, c}` list.
fn first_segments<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let ["{", list @ ..] = tokens else { return tokens.first().copied().into_iter().collect() };
    let (mut segments, mut depth, mut previous) = (Vec::new(), 0, ",");
    for &token in &list[..item_length(tokens) - 2] {
        if depth == 0 && previous == "," {
            segments.push(token);
        }
        depth += i32::from(token == "{") - i32::from(token == "}");
        previous = token;
    }
    segments
}

/// What has been read of one crate.
struct Scan<'a> {
    sources: Sources<'a>,
    /// The top-level module behind each name in the crate root.
    modules: BTreeMap<String, String>,
    /// The words of each `use` in the crate root.
    root_imports: Vec<Vec<String>>,
    /// A top-level module, a name in the crate root that it uses, and the file that does so.
    references: Vec<(String, String, String)>,
    /// Dependencies between siblings below the top level.
    nested: Graph,
}

impl Scan<'_> {
    /// Reads the body of the module at `path`, and the modules that it declares.
    fn module(&mut self, file: &str, path: &[&str], mut rest: &[&str]) {
        let mut named_file = None;
        while !rest.is_empty() {
            let length = match rest {
                ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] => {
                    item_length(rest)
                }
                ["#", "[", "path", "=", literal, ..] => {
                    let directory = &file[..file.rfind('/').map_or(0, |slash| slash + 1)];
                    named_file = Some(format!("{directory}{}", literal.trim_matches('"')));
                    5
                }
                ["mod", name, ";" | "{", ..] => {
                    let length = item_length(rest);
                    self.submodule(file, &[path, &[name]].concat(), &rest[2..length], named_file.take());
                    length
                }
                ["use", ..] if path.is_empty() => {
                    let words = rest[1..].iter().take_while(|&&token| token != ";");
                    let words = words.filter(|token| !["crate", "self", "::"].contains(token));
                    self.root_imports.push(words.map(|&word| word.to_owned()).collect());
                    1
                }
                ["crate", "::", after @ ..] => {
                    self.refer(file, path, after);
                    self.refer_nested(file, path, 0, after);
                    2
                }
                ["super", "::", ..] => {
                    let levels = rest.chunks(2).take_while(|pair| *pair == ["super", "::"]).count();
                    self.refer_nested(file, path, path.len().saturating_sub(levels), &rest[2 * levels..]);
                    if levels == path.len() {
                        self.refer(file, path, &rest[2 * levels..]);
                    }
                    2 * levels
                }
                _ => 1,
            };
            rest = &rest[length..];
        }
    }

    /// `body` is either `;` or the module's tokens in braces. `named_file` comes from `#[path]`.
    fn submodule(&mut self, parent_file: &str, path: &[&str], body: &[&str], named_file: Option<String>) {
        self.modules.insert(path[0].to_owned(), path[0].to_owned());
        if body != [";"] {
            return self.module(parent_file, path, body);
        }
        let stem = path.join("/");
        let read = |file: String| (self.sources)(&file).map(|text| (file, text));
        let (file, text) = read(named_file.unwrap_or_else(|| format!("{stem}.rs")))
            .or_else(|| read(format!("{stem}/mod.rs")))
            .unwrap_or_else(|| panic!("{parent_file} declares {stem}, which has no file"));
        self.module(&file, path, &tokens(&text));
    }

    /// `rest` continues the first `shared` segments of `path`.
    fn refer_nested(&mut self, file: &str, path: &[&str], mut shared: usize, mut rest: &[&str]) {
        while let [name, "::", after @ ..] = rest
            && path.get(shared) == Some(name)
        {
            (shared, rest) = (shared + 1, after);
        }
        let Some(own) = path.get(shared).filter(|_| shared > 0) else { return };
        let parent = path[..shared].join("::");
        for name in first_segments(rest).into_iter().filter(|name| name != own) {
            let uses = self.nested.entry(format!("{parent}::{own}")).or_default();
            uses.entry(format!("{parent}::{name}")).or_default().insert(file.to_owned());
        }
    }

    fn refer(&mut self, file: &str, path: &[&str], from_root: &[&str]) {
        let Some(&module) = path.first() else { return };
        for name in first_segments(from_root) {
            self.references.push((module.to_owned(), name.to_owned(), file.to_owned()));
        }
    }
}

fn dependencies(sources: Sources<'_>, root: &str) -> Graph {
    let mut scan = Scan {
        sources,
        modules: BTreeMap::new(),
        root_imports: Vec::new(),
        references: Vec::new(),
        nested: Graph::new(),
    };
    scan.module(root, &[], &tokens(&sources(root).unwrap()));
    let Scan { mut modules, root_imports, references, nested: mut graph, .. } = scan;
    for import in root_imports {
        let Some(module) = modules.get(&import[0]).cloned() else { continue };
        for name in import {
            modules.entry(name).or_insert_with(|| module.clone());
        }
    }

    for (from, name, file) in references {
        if let Some(to) = modules.get(&name).filter(|&to| *to != from) {
            graph.entry(from).or_default().entry(to.clone()).or_default().insert(file);
        }
    }
    graph
}

/// The shortest path from `start` back to itself, with `start` at both ends.
fn shortest_cycle<'a>(graph: &'a Graph, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut paths, mut seen) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(path) = paths.pop_front() {
        for next in graph.get(*path.last().unwrap()).into_iter().flat_map(BTreeMap::keys) {
            let longer = [&path[..], &[next.as_str()]].concat();
            if next == start {
                return Some(longer);
            }
            if seen.insert(next) {
                paths.push_back(longer);
            }
        }
    }
    None
}

/// Describes a cycle through every module that is in one, with the files behind each step.
fn cycles(sources: Sources<'_>, root: &str) -> String {
    let graph = dependencies(sources, root);
    let (mut report, mut reported) = (String::new(), BTreeSet::new());
    for module in graph.keys() {
        if reported.contains(module.as_str()) {
            continue;
        }
        let Some(cycle) = shortest_cycle(&graph, module) else { continue };
        writeln!(report, "{}", cycle.join(" -> ")).unwrap();
        for step in cycle.windows(2) {
            let files: Vec<&str> = graph[step[0]][step[1]].iter().map(String::as_str).collect();
            writeln!(report, "  {} uses {} in {}", step[0], step[1], files.join(", ")).unwrap();
        }
        reported.extend(cycle);
    }
    report
}

fn cycles_in(files: &[(&str, &str)]) -> String {
    let sources = |path: &str| files.iter().find(|file| file.0 == path).map(|file| file.1.to_owned());
    cycles(&sources, "lib.rs")
}

/// Whether this text of module `b` closes a cycle with `a`, which uses `b`.
fn closes_cycle(b: &str) -> bool {
    let root = "mod a; mod b; mod c {} pub use a::{Exported, Inner as Renamed}; use std::fmt; struct Root;";
    !cycles_in(&[("lib.rs", root), ("a.rs", "use crate::b::B;"), ("b.rs", b)]).is_empty()
}

#[test]
fn a_cycle_is_reported_with_its_files() {
    let report = cycles_in(&[
        ("lib.rs", "mod a; pub mod b; mod c; mod top;"),
        ("a.rs", "use crate::b::B;"),
        ("b/mod.rs", "#[path = \"inner.rs\"] mod renamed; use super::c::C;"),
        ("b/inner.rs", "use super::super::c::C;"),
        ("c.rs", "fn f() { crate::a::f() }"),
        ("top.rs", "use crate::a;"),
    ]);
    let expected =
        "a -> b -> c -> a\n  a uses b in a.rs\n  b uses c in b/inner.rs, b/mod.rs\n  c uses a in c.rs\n";
    assert_eq!(report, expected);
}

#[test]
fn a_cycle_between_nested_siblings_is_reported() {
    let report =
        cycles_in(&[("lib.rs", "mod a { mod x { use super::y::Y; } mod y { use crate::a::{x, Z}; } }")]);
    assert_eq!(report.lines().next(), Some("a::x -> a::y -> a::x"));
}

#[test]
fn separate_cycles_are_all_reported() {
    let root =
        "mod a { use crate::b; } mod b { use crate::a; } mod c { use crate::d; } mod d { use crate::c; }";
    let report = cycles_in(&[("lib.rs", root)]);
    let headings: Vec<&str> = report.lines().filter(|line| !line.starts_with(' ')).collect();
    assert_eq!(headings, ["a -> b -> a", "c -> d -> c"]);
}

#[test]
fn every_form_of_path_is_a_dependency() {
    for b in [
        "use crate::a::A;",
        "use super::a;",
        "use crate::{c::{C, D}, a::A};",
        "use crate::Exported;",
        "use crate::Renamed;",
        "mod inner { use super::super::a::A; }",
        "macro_rules! m { () => { $crate::a::f() } }",
        "fn f<'x>(quote: &'x str) { g('\"', '\\'', \"//\", r#\"\"\"#, crate::a::A) }",
        "#[cfg(test)] mod tests { fn f() {} } use crate::a::A;",
        "struct B { #[cfg(test)] probe: u8, a: crate::a::A }",
        "#[cfg(not(test))] use crate::a::A;",
    ] {
        assert!(closes_cycle(b), "{b}");
    }
}

#[test]
fn comments_literals_and_tests_are_not_dependencies() {
    for b in [
        "/// See [`crate::a::A`].\n/* crate::a */ struct B;",
        "const B: [&str; 2] = [\"\\\" crate::a\", r#\"\" crate::a\"#];",
        "#[cfg(test)] mod tests;",
        "#[cfg(all(test, unix))] mod tests { use crate::a::A; }",
        "#[cfg(test)] fn f<T, U>() { crate::a::f() }",
    ] {
        assert!(!closes_cycle(b), "{b}");
    }
}

#[test]
fn same_names_elsewhere_are_not_dependencies() {
    for b in ["mod inner { use super::a; }", "use crate::{c::{C, a}, Root, fmt};", "use other::a::A;"] {
        assert!(!closes_cycle(b), "{b}");
    }
}

#[test]
fn no_crate_has_module_cycles() {
    let crates = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates");
    let (mut report, mut roots) = (String::new(), 0);
    for entry in std::fs::read_dir(crates).unwrap().map(Result::unwrap) {
        let sources = |file: &str| std::fs::read_to_string(entry.path().join("src").join(file)).ok();
        for root in ["lib.rs", "main.rs"].into_iter().filter(|root| sources(root).is_some()) {
            roots += 1;
            let found = cycles(&sources, root);
            if !found.is_empty() {
                write!(report, "\ncrates/{}/src:\n{found}", entry.file_name().display()).unwrap();
            }
        }
    }
    assert!(roots > 0, "no crate was found");
    assert!(
        report.is_empty(),
        "modules depend on each other; move what they share into a lower one\n{report}"
    );
}
