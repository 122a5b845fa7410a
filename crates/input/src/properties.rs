//! Reads another program's settings as a flat list, from YAML or from `NAME=VALUE` lines.

use std::collections::BTreeMap;
use std::ops::Range;

use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle::Plain;

/// Deepest nesting of YAML mappings and sequences.
const DEPTH_MAX: usize = 32;
/// Most bytes of names and values once aliases are expanded. A few lines of aliases can stand for gigabytes.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
/// What a property counts towards that limit besides its text.
const PROPERTY_BYTES: usize = 64;

/// One setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// Keys and list indexes joined by dots, such as `fixed.0.nodes.1.priority`.
    pub name: String,
    /// As written, without quotes. YAML's null is empty, as in Spring.
    pub value: String,
    /// Counted from 1.
    pub line: usize,
    /// Which YAML document of the text holds it, counted from 0.
    pub document: usize,
}

/// What is wrong in a text, and where. The readers of properties never quote the text, which may contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct LineError {
    /// Counted from 1.
    pub line: usize,
    /// What is wrong there.
    pub problem: String,
}

/// Reads `NAME=VALUE` lines, as in `.env` and `.properties` files. `export`, quotes and comments are dropped.
///
/// # Errors
/// At the first line without `=`.
pub fn line_properties(text: &str) -> Result<Vec<Property>, LineError> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let filled = lines.filter(|(_, text)| !text.is_empty() && !text.starts_with(['#', '!']));
    let property = |(line, text): (usize, &str)| {
        let (name, value) = text
            .strip_prefix("export ")
            .unwrap_or(text)
            .split_once('=')
            .ok_or_else(|| LineError { line, problem: "expected NAME=VALUE".into() })?;
        Ok(Property { name: name.trim().into(), value: unquoted(value).into(), line, document: 0 })
    };
    filled.map(property).collect()
}

fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split_once(quote));
    quoted.or_else(|| value.split_once(" #")).map_or(value, |(value, _)| value.trim_end())
}

/// Lists the scalars of a YAML text in order, with aliases and merge keys expanded. Of two properties with one
/// name, the later one counts.
///
/// # Errors
/// If the text is not YAML, is nested too deeply, or expands to too much.
pub fn yaml_properties(text: &str) -> Result<Vec<Property>, LineError> {
    // The library's own loader recurses, and expands aliases without a limit.
    let mut parser = Parser::new_from_str(text);
    let mut flattener = Flattener::default();
    loop {
        let (event, at) = parser.next_token().map_err(|error| LineError {
            line: error.marker().line(),
            problem: format!("not valid YAML: {}", error.info()),
        })?;
        if event == Event::StreamEnd {
            return Ok(flattener.properties);
        }
        flattener.line = at.line();
        flattener.take(event).map_err(|problem| LineError { line: at.line(), problem })?;
    }
}

/// A mapping or sequence that has not ended yet.
struct Open {
    name: String,
    anchor: usize,
    /// Index of its first property.
    first: usize,
    next: Next,
}

enum Next {
    Key,
    ValueOf(String),
    Item(usize),
}

#[derive(Default)]
struct Flattener {
    properties: Vec<Property>,
    open: Vec<Open>,
    /// For each anchor, the length of its node's name and that node's properties.
    anchors: BTreeMap<usize, (usize, Range<usize>)>,
    bytes: usize,
    line: usize,
    document: usize,
}

impl Flattener {
    fn take(&mut self, event: Event) -> Result<(), String> {
        if let Some(Open { next: next @ Next::Key, .. }) = self.open.last_mut()
            && event != Event::MappingEnd
        {
            let Event::Scalar(key, ..) = event else { return Err("a key must be plain text".into()) };
            *next = Next::ValueOf(key);
            return Ok(());
        }
        let first = self.properties.len();
        match event {
            Event::Scalar(mut value, style, anchor, _) => {
                if style == Plain && ["null", "Null", "NULL", "~"].contains(&value.as_str()) {
                    value.clear();
                }
                let name = self.next_name()?;
                self.remember(anchor, &name, first..first + 1);
                self.push(name, value)?;
            }
            Event::Alias(anchor) => {
                let name = self.next_name()?;
                let (skipped, range) =
                    self.anchors.get(&anchor).cloned().ok_or("an alias contains itself")?;
                for at in range {
                    let original = &self.properties[at];
                    let below = original.name.get(skipped..).unwrap_or_default().trim_start_matches('.');
                    self.push(joined(&name, below), original.value.clone())?;
                }
            }
            Event::MappingStart(anchor, _) => self.begin(anchor, Next::Key)?,
            Event::SequenceStart(anchor, _) => self.begin(anchor, Next::Item(0))?,
            Event::MappingEnd | Event::SequenceEnd => {
                if let Some(ended) = self.open.pop() {
                    self.remember(ended.anchor, &ended.name, ended.first..first);
                }
            }
            Event::DocumentEnd => self.document += 1,
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentStart => {}
        }
        Ok(())
    }

    fn begin(&mut self, anchor: usize, next: Next) -> Result<(), String> {
        if self.open.len() == DEPTH_MAX {
            return Err(format!("it is nested more than {DEPTH_MAX} levels deep"));
        }
        let name = self.next_name()?;
        self.open.push(Open { name, anchor, first: self.properties.len(), next });
        Ok(())
    }

    /// The name of the node that begins now.
    fn next_name(&mut self) -> Result<String, String> {
        let Some(parent) = self.open.last_mut() else { return Ok(String::new()) };
        let name = match std::mem::replace(&mut parent.next, Next::Key) {
            Next::Item(index) => {
                parent.next = Next::Item(index + 1);
                joined(&parent.name, &index.to_string())
            }
            Next::ValueOf(key) if key != "<<" => joined(&parent.name, &key),
            Next::ValueOf(_) | Next::Key => parent.name.clone(),
        };
        self.spend(name.len())?;
        Ok(name)
    }

    /// The parser numbers anchors from 1.
    fn remember(&mut self, anchor: usize, name: &str, properties: Range<usize>) {
        if anchor > 0 {
            self.anchors.insert(anchor, (name.len(), properties));
        }
    }

    fn push(&mut self, name: String, value: String) -> Result<(), String> {
        self.spend(PROPERTY_BYTES + name.len() + value.len())?;
        self.properties.push(Property { name, value, line: self.line, document: self.document });
        Ok(())
    }

    fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += bytes;
        if self.bytes > EXPANDED_BYTES_MAX {
            return Err(format!("its names and values expand to more than {} MiB", EXPANDED_BYTES_MAX >> 20));
        }
        Ok(())
    }
}

fn joined(parent: &str, child: &str) -> String {
    let dot = if parent.is_empty() || child.is_empty() { "" } else { "." };
    format!("{parent}{dot}{child}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(properties: &[Property]) -> Vec<String> {
        properties.iter().map(|found| format!("{}:{}={}", found.line, found.name, found.value)).collect()
    }

    #[test]
    fn yaml_is_flattened_with_aliases_and_merges() {
        let text = "base: &b { id: &i 1, list: [x, 'y z'] }\na.b:\n  <<: *b\n  own: *i\n---\nnext: true\n";
        let properties = yaml_properties(text).unwrap();
        let expected = [
            "1:base.id=1",
            "1:base.list.0=x",
            "1:base.list.1=y z",
            "3:a.b.id=1",
            "3:a.b.list.0=x",
            "3:a.b.list.1=y z",
            "4:a.b.own=1",
            "6:next=true",
        ];
        assert_eq!(shown(&properties), expected);
        assert_eq!((properties[6].document, properties[7].document), (0, 1));
    }

    #[test]
    fn null_is_empty_unless_it_is_quoted() {
        let properties = yaml_properties("a: &n null\nb: ~\nc:\nd: *n\ne: NULL\nf: 'null'").unwrap();
        let values: Vec<&str> = properties.iter().map(|found| found.value.as_str()).collect();
        assert_eq!(values, ["", "", "", "", "", "null"]);
    }

    #[test]
    fn yaml_is_bounded_in_depth_and_expansion() {
        let mut doubling = "a0: &a0 [x, x]\n".to_owned();
        for level in 1..60 {
            doubling += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        }
        for (text, expected) in [
            (doubling, "expand to more than 4 MiB"),
            ("- ".repeat(100_000), "nested more than 32 levels"),
            ("a: &a [*a]".to_owned(), "an alias contains itself"),
            ("[a]: b".to_owned(), "a key must be plain text"),
            ("a: 1\nb: 'open".to_owned(), "line 2: not valid YAML"),
        ] {
            let error = yaml_properties(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn lines_lose_exports_quotes_and_comments() {
        let text = "# note\nexport A=\"x # y\"\n\nb.c = 2 # two\nD='='\n";
        assert_eq!(shown(&line_properties(text).unwrap()), ["2:A=x # y", "4:b.c=2", "5:D=="]);
        assert_eq!(line_properties("A=1\nsecret").unwrap_err().to_string(), "line 2: expected NAME=VALUE");
    }
}
