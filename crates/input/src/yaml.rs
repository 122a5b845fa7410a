//! Reads settings from YAML.

use std::collections::{BTreeMap, BTreeSet};
use std::str::Chars;

use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle::Plain;

use crate::invisible::is_invisible;
use crate::properties::{LineError, Property, read_naming_invisible};

/// Deepest nesting of YAML mappings and sequences.
const DEPTH_MAX: usize = 32;
/// Most bytes of names and values once aliases are expanded. A few lines of aliases can stand for gigabytes.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
/// What a node counts towards that limit besides its text.
const NODE_BYTES: usize = 64;

/// Lists the scalars of a YAML text in order, with aliases and merge keys expanded. Of two properties with one
/// name, the later one counts.
///
/// # Errors
/// If the text is not YAML, has text outside any setting, is nested too deeply, or expands to too much.
pub fn yaml_properties(text: &str) -> Result<Vec<Property>, LineError> {
    read_naming_invisible(text, read)
}

fn read(text: &str) -> Result<Vec<Property>, LineError> {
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
                    if matches!(&self.nodes[root], Node::Scalar { value, .. } if !value.is_empty()) {
                        return Err("expected `name: value` or NAME=VALUE".into());
                    }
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
                // To YAML, `name:` with a no-break space and a value is one text.
                if style == Plain && value.split(':').skip(1).any(|after| after.starts_with(is_invisible)) {
                    return Err("a colon must be followed by a plain space".into());
                }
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
            // To YAML, an indentation with no-break spaces is a part of the key.
            if key.starts_with(is_invisible) {
                return Err("a key must begin with a visible character".into());
            }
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
    use crate::properties::shown;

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
    fn a_document_of_bare_text_is_refused() {
        let error = yaml_properties("a: 1\n---\n---\nB=2").unwrap_err();
        assert_eq!(error.to_string(), "line 4: expected `name: value` or NAME=VALUE");
    }

    #[test]
    fn an_invisible_character_is_named_if_it_is_the_cause() {
        for (text, expected) in [
            ("a:\n\u{a0}\u{a0}b: 1", "line 2: it has a no-break or other special space (U+00A0)"),
            ("a:\n  b:\u{a0}1", "line 2: it has a no-break or other special space (U+00A0)"),
            ("a: 1\nb:\u{202f}2\nc: 3", "line 2: it has a no-break or other special space (U+202F)"),
            ("a:\n  b: 1\n\u{200b}  c: 2", "line 3: it has an invisible character (U+200B)"),
            ("a: 'x\u{a0}y'\nb: 'open", "line 2: not valid YAML"),
        ] {
            let error = yaml_properties(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
        assert_eq!(yaml_properties("a: x\u{a0}y # \u{200b}").unwrap()[0].value, "x\u{a0}y");
    }
}
