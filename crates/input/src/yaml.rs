//! Reads settings from YAML.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{
    DuplicateKeyPolicy, Error, Location, MessageFormatter, NonFiniteFloatPolicy, Spanned,
    UserMessageFormatter,
};

use crate::invisible::is_invisible;
use crate::properties::{LineError, Property, read_naming_invisible};

/// Deepest nesting of YAML mappings and sequences.
const DEPTH_MAX: usize = 32;
/// Most bytes of names and values once aliases are expanded. A few lines of aliases can stand for gigabytes.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
/// What a key or a value counts towards that limit besides its text.
const NODE_BYTES: usize = 32;

/// Lists the scalars of a YAML text in order, with aliases and merge keys expanded. Of two properties with one
/// name, the later one counts.
///
/// # Errors
/// If the text is not YAML, has text outside any setting, is nested too deeply, or expands to too much.
pub fn yaml_properties(text: &str) -> Result<Vec<Property>, LineError> {
    read_naming_invisible(text, read)
}

fn read(text: &str) -> Result<Vec<Property>, LineError> {
    let options = serde_saphyr::options! {
        // The limit on nodes also bounds aliases, merges and documents.
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_total_scalar_bytes: EXPANDED_BYTES_MAX,
            max_nodes: EXPANDED_BYTES_MAX / NODE_BYTES,
            max_documents: usize::MAX,
            enforce_alias_anchor_ratio: false,
        },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        null_as_string: true,
        skip_null_documents: false,
        with_snippet: false,
    };
    let documents: Vec<Spanned<Node>> =
        serde_saphyr::from_str_multiple_with_options(text, options).map_err(|error| line_error(&error))?;
    let mut list = PropertyList { text, properties: Vec::new(), bytes: 0 };
    for (document, root) in documents.into_iter().enumerate() {
        list.add(String::new(), root, document)?;
    }
    Ok(list.properties)
}

fn line_error(error: &Error) -> LineError {
    let problem = match (error.budget_breach(), error.original_error()) {
        (Some(BudgetBreach::Depth { .. }), _) => format!("it is nested more than {DEPTH_MAX} levels deep"),
        (Some(_), _) => too_large(),
        (None, Error::RecursiveReferencesRequireWeakTypes { .. }) => "an alias contains itself".to_owned(),
        (None, cause) => format!("not valid YAML: {}", UserMessageFormatter.format_message(cause)),
    };
    LineError { line: error.location().map_or(1, |at| at.line() as usize), problem }
}

fn too_large() -> String {
    format!("its names and values expand to more than {} MiB", EXPANDED_BYTES_MAX >> 20)
}

/// Flattens documents into properties.
struct PropertyList<'a> {
    text: &'a str,
    properties: Vec<Property>,
    /// The length of all names so far. Each repeats its parents' keys, which the library's budget counts once.
    bytes: usize,
}

impl<'a> PropertyList<'a> {
    fn add(&mut self, name: String, node: Spanned<Node>, document: usize) -> Result<(), LineError> {
        let line = node.defined.line() as usize;
        let refused = |problem: &str| Err(LineError { line, problem: problem.to_owned() });
        self.bytes += name.len();
        if self.bytes > EXPANDED_BYTES_MAX {
            return refused(&too_large());
        }
        let child = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") };
        let written = self.written_at(node.defined);
        let value = match node.value {
            Node::Null => String::new(),
            // A tag makes a number of a quoted text.
            Node::NumberOrBool => written.trim_matches(['"', '\'']).to_owned(),
            // To YAML, `name:` with a no-break space and a value is one text.
            Node::Text(value) if is_plain(written, &value) && has_invisible_after_colon(&value) => {
                return refused("a colon must be followed by a plain space");
            }
            Node::Text(value) => value,
            Node::Sequence(items) => {
                let mut items = items.into_iter().enumerate();
                return items
                    .try_for_each(|(index, item)| self.add(child(&index.to_string()), item, document));
            }
            Node::Mapping(entries) => {
                return entries
                    .into_iter()
                    .try_for_each(|(key, value)| self.add(child(&checked(key)?), value, document));
            }
        };
        if name.is_empty() && !value.is_empty() {
            return refused("expected `name: value` or NAME=VALUE");
        }
        self.properties.push(Property { name, value, line, document });
        Ok(())
    }

    fn written_at(&self, location: Location) -> &'a str {
        let span = location.span();
        let range = span.byte_offset().zip(span.byte_len());
        range
            .and_then(|(start, length)| self.text.get(start as usize..(start + length) as usize))
            .unwrap_or_default()
    }
}

/// Whether a text has neither quotes nor the line ends of a block.
fn is_plain(written: &str, value: &str) -> bool {
    !written.starts_with(['"', '\'']) && !value.contains('\n')
}

fn has_invisible_after_colon(value: &str) -> bool {
    value.split(':').skip(1).any(|after| after.starts_with(is_invisible))
}

/// To YAML, an indentation with no-break spaces is a part of the key.
fn checked(key: Spanned<String>) -> Result<String, LineError> {
    if key.value.starts_with(is_invisible) {
        let problem = "a key must begin with a visible character".to_owned();
        return Err(LineError { line: key.defined.line() as usize, problem });
    }
    Ok(key.value)
}

/// Any YAML value, with the position of each part.
enum Node {
    Null,
    /// Its value is taken from the text, because a cluster may be called `007` or `1.10`.
    NumberOrBool,
    Text(String),
    Sequence(Vec<Spanned<Node>>),
    Mapping(Vec<(Spanned<String>, Spanned<Node>)>),
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_i128<E>(self, _: i128) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_u128<E>(self, _: u128) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Node, E> {
        Ok(Node::NumberOrBool)
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Node::Sequence)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| entries.next_entry().transpose()).collect::<Result<_, _>>().map(Node::Mapping)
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
    fn scalars_stay_as_they_are_written() {
        let huge = "9".repeat(50);
        let numbers = ["007", "1.10", "0x1F", "1_000", "+1", "1e3", ".inf", "18446744073709551616", &huge];
        for written in numbers.into_iter().chain(["True", "no", "2026-01-01", "12:30", "${PORT:1}"]) {
            let text = format!(
                "größe: &a {written} # 😀\r\n{written}: [*a]\r\nm: &m\r\n  k: *a\r\nn: {{<<: *m}}\r\n"
            );
            let expected = ["1:größe".to_owned(), format!("1:{written}.0"), "1:m.k".into(), "1:n.k".into()];
            assert_eq!(
                shown(&yaml_properties(&text).unwrap()),
                expected.map(|name| format!("{name}={written}"))
            );
        }
    }

    #[test]
    fn tags_blocks_and_repeated_keys_are_read() {
        let text =
            "a: {x: 1}\na: {y: !!int '2'}\nb: !!str 007\nc: !own d\nnull: |\n  e:\u{a0}f\ng: 'h:\u{a0}i'\n";
        let expected = ["1:a.x=1", "2:a.y=2", "3:b=007", "4:c=d", "6:null=e:\u{a0}f\n", "7:g=h:\u{a0}i"];
        assert_eq!(shown(&yaml_properties(text).unwrap()), expected);
        assert_eq!(yaml_properties("# nothing\n").unwrap(), []);
    }

    #[test]
    fn yaml_is_bounded_in_depth_and_expansion() {
        let mut doubling = "a0: &a0 [x, x]\n".to_owned();
        for level in 1..60 {
            doubling += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        }
        for (text, expected) in [
            (doubling, "expand to more than 4 MiB"),
            (
                format!("a: &a {}\nb: [{}]", "x".repeat(1 << 20), "*a, ".repeat(5)),
                "expand to more than 4 MiB",
            ),
            (format!("{}: [{}]", "k".repeat(1000), "x, ".repeat(5000)), "expand to more than 4 MiB"),
            ("- ".repeat(100_000), "nested more than 32 levels"),
            ("a: &a [*a]".to_owned(), "an alias contains itself"),
            ("[a]: b".to_owned(), "line 1: not valid YAML"),
            ("a: 1\nb: {<<: 1}".to_owned(), "line 2: not valid YAML"),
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
