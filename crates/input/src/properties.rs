//! Reads another program's settings as a flat list, from YAML or from `NAME=VALUE` lines.

use std::collections::{BTreeMap, BTreeSet};
use std::str::Chars;

use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle::Plain;

/// Deepest nesting of YAML mappings and sequences.
const DEPTH_MAX: usize = 32;
/// Most bytes of names and values once aliases are expanded. A few lines of aliases can stand for gigabytes.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
/// What a node counts towards that limit besides its text.
const NODE_BYTES: usize = 64;

/// One setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// Keys and list indexes joined by dots, such as `fixed.0.nodes.1.priority`.
    pub name: String,
    /// As written, without quotes. YAML's null is empty, as in Spring.
    pub value: String,
    /// Counted from 1.
    pub line: usize,
    /// Which document of the text holds it, counted from 0.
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

/// Reads `NAME=VALUE` lines, as in `.env` and `.properties` files. Words before a name, such as `export`, are dropped, and
/// so are quotes and comments. A backslash continues a line, and `#---` begins another document.
///
/// # Errors
/// At the first line without `=`.
pub fn line_properties(text: &str) -> Result<Vec<Property>, LineError> {
    let mut lines = (1..).zip(text.lines().map(str::trim));
    let mut properties = Vec::new();
    let mut document = 0;
    while let Some((line, text)) = lines.next() {
        if text.is_empty() || text.starts_with(['#', '!']) {
            document += usize::from(text.get(1..) == Some("---"));
            continue;
        }
        let mut text = text.to_owned();
        while text.ends_with('\\') && !text.ends_with("\\\\") {
            text.pop();
            text.extend(lines.next().map(|(_, next)| next));
        }
        let (name, value) =
            text.split_once('=').ok_or_else(|| LineError { line, problem: "expected NAME=VALUE".into() })?;
        let name = name.split_whitespace().last().unwrap_or_default().into();
        // Java writes the colon of an address so.
        properties.push(Property { name, value: unquoted(value).replace("\\:", ":"), line, document });
    }
    Ok(properties)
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
    // The library's own loader recurses, and expands aliases, without a limit.
    let parser = Parser::new_from_str(text);
    let nodes = Vec::new();
    let anchors = BTreeMap::new();
    let mut yaml = Yaml { parser, line: 0, nodes, anchors, bytes: 0, document: 0 };
    let mut properties = Vec::new();
    yaml.read_documents(&mut properties).map_err(|problem| LineError { line: yaml.line, problem })?;
    Ok(properties)
}

/// Children are indexes of other nodes, so an alias copies nothing.
#[derive(Clone)]
enum Node {
    Scalar { value: String, line: usize },
    Sequence(Vec<usize>),
    Mapping(Vec<(String, usize)>),
}

struct Yaml<'a> {
    parser: Parser<Chars<'a>>,
    line: usize,
    nodes: Vec<Node>,
    anchors: BTreeMap<usize, usize>,
    bytes: usize,
    document: usize,
}

impl Yaml<'_> {
    fn read_documents(&mut self, properties: &mut Vec<Property>) -> Result<(), String> {
        loop {
            match self.next_event()? {
                Event::StreamEnd => return Ok(()),
                Event::DocumentEnd => self.document += 1,
                Event::Nothing | Event::StreamStart | Event::DocumentStart => {}
                event => {
                    let root = self.read_node(event, 0)?;
                    self.flatten(root, String::new(), 0, properties)?;
                }
            }
        }
    }

    fn next_event(&mut self) -> Result<Event, String> {
        let next = self.parser.next_token();
        self.line = next.as_ref().map_or_else(|error| error.marker().line(), |(_, at)| at.line());
        next.map(|(event, _)| event).map_err(|error| format!("not valid YAML: {}", error.info()))
    }

    /// Reads the node that begins with `event`.
    fn read_node(&mut self, event: Event, depth: usize) -> Result<usize, String> {
        self.spend(1, depth)?;
        let (node, anchor) = match event {
            Event::Scalar(value, style, anchor, _) => {
                let is_null = style == Plain && ["null", "Null", "NULL", "~"].contains(&value.as_str());
                (Node::Scalar { value: if is_null { String::new() } else { value }, line: self.line }, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                let mut items = Vec::new();
                while let Some(event) = Some(self.next_event()?).filter(|event| *event != Event::SequenceEnd)
                {
                    items.push(self.read_node(event, depth + 1)?);
                }
                (Node::Sequence(items), anchor)
            }
            Event::MappingStart(anchor, _) => (Node::Mapping(self.read_entries(depth + 1)?), anchor),
            Event::Alias(anchor) => {
                return Ok(*self.anchors.get(&anchor).ok_or("an alias contains itself")?);
            }
            _ => return Err("not valid YAML: a value is missing".into()),
        };
        self.anchors.insert(anchor, self.nodes.len());
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// A mapping's own keys win over merged ones, and those of an earlier merge over those of a later one.
    fn read_entries(&mut self, depth: usize) -> Result<Vec<(String, usize)>, String> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        while let Some(event) = Some(self.next_event()?).filter(|event| *event != Event::MappingEnd) {
            let Event::Scalar(key, ..) = event else { return Err("a key must be plain text".into()) };
            let event = self.next_event()?;
            let value = self.read_node(event, depth)?;
            match &self.nodes[value] {
                _ if key != "<<" => entries.push((key, value)),
                Node::Sequence(items) => merged.extend(items),
                _ => merged.push(value),
            }
            self.spend(merged.len(), depth)?;
        }
        let mut keys: BTreeSet<String> = entries.iter().map(|(key, _)| key.clone()).collect();
        for source in merged {
            let Node::Mapping(more) = self.nodes[source].clone() else {
                return Err("<< takes mappings".into());
            };
            self.spend(more.iter().map(|(key, _)| NODE_BYTES + key.len()).sum(), depth)?;
            entries.extend(more.into_iter().filter(|(key, _)| keys.insert(key.clone())));
        }
        Ok(entries)
    }

    fn flatten(
        &mut self,
        node: usize,
        name: String,
        depth: usize,
        into: &mut Vec<Property>,
    ) -> Result<(), String> {
        self.spend(NODE_BYTES + name.len(), depth)?;
        let children = match self.nodes[node].clone() {
            Node::Scalar { value, line } => {
                self.spend(value.len(), depth)?;
                into.push(Property { name, value, line, document: self.document });
                return Ok(());
            }
            Node::Sequence(items) => (0..).map(|index: usize| index.to_string()).zip(items).collect(),
            Node::Mapping(entries) => entries,
        };
        let dot = if name.is_empty() { "" } else { "." };
        children
            .into_iter()
            .try_for_each(|(key, child)| self.flatten(child, format!("{name}{dot}{key}"), depth + 1, into))
    }

    /// Keeps the work within both bounds.
    fn spend(&mut self, bytes: usize, depth: usize) -> Result<(), String> {
        self.bytes += bytes;
        if depth > DEPTH_MAX {
            Err(format!("it is nested more than {DEPTH_MAX} levels deep"))
        } else if self.bytes > EXPANDED_BYTES_MAX {
            Err(format!("its names and values expand to more than {} MiB", EXPANDED_BYTES_MAX >> 20))
        } else {
            Ok(())
        }
    }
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
            "1:a.b.own=1",
            "1:a.b.id=1",
            "1:a.b.list.0=x",
            "1:a.b.list.1=y z",
            "6:next=true",
        ];
        assert_eq!(shown(&properties), expected);
        assert_eq!((properties[6].document, properties[7].document), (0, 1));
    }

    #[test]
    fn own_keys_win_over_merged_ones_and_earlier_merges_over_later_ones() {
        let text =
            "a: &a {x: 1, y: 1, sub: {p: 1}}\nb: &b {y: 2, z: 2}\nc: {x: 3, <<: [*a, *b], sub: {q: 3}}";
        let merged = shown(&yaml_properties(text).unwrap()).split_off(5);
        assert_eq!(merged, ["3:c.x=3", "3:c.sub.q=3", "1:c.y=1", "2:c.z=2"]);
    }

    #[test]
    fn lines_continue_and_form_documents() {
        let properties = line_properties("declare -x A=a\\:1,\\\n  b:2\n#---\nB=c\\\\\nC=\\").unwrap();
        assert_eq!(shown(&properties), ["1:A=a:1,b:2", "4:B=c\\\\", "5:C="]);
        assert_eq!((properties[0].document, properties[1].document), (0, 1));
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
