//! Understands PromQL as far as these tests need it: which series a query asks for, and what it does with
//! them.

/// Prefixes of every metric that the processes export.
const PREFIXES: [&str; 4] = ["atomix_", "zeebe_", "evenkeel_", "process_"];

/// One vector selector of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    pub metric: String,
    /// Including the braces; empty if there are none.
    pub matchers: String,
    /// What is in the brackets after it.
    pub range: Option<String>,
    /// The function or keyword directly before it.
    pub function: Option<String>,
}

impl Selector {
    /// The selector as an instant query.
    pub fn query(&self) -> String {
        format!("{}{}", self.metric, self.matchers)
    }

    /// Whether it names a recorded series.
    pub fn is_recorded(&self) -> bool {
        self.metric.contains(':')
    }
}

/// Every selector of our own metrics and recorded series, in order.
pub fn selectors(query: &str) -> Vec<Selector> {
    let mut found = Vec::new();
    let mut at = 0;
    while let Some((start, name)) = next_name(query, at) {
        at = start + name.len();
        let ours = PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || name.contains(':');
        if !ours {
            continue;
        }
        let mut rest = query[at..].trim_start();
        let mut matchers = String::new();
        if rest.starts_with('{') {
            let end = closing(rest);
            matchers = rest[..end].to_owned();
            rest = &rest[end..];
        }
        let mut range = None;
        if let Some((inside, after)) = rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            (range, rest) = (Some(inside.to_owned()), after);
        }
        let function = query[..start]
            .trim_end()
            .strip_suffix('(')
            .map(|before| {
                let name = before.rsplit(|c: char| !is_name(c)).next();
                name.unwrap_or_default().to_owned()
            })
            .filter(|name| !name.is_empty());
        at = query.len() - rest.len();
        found.push(Selector { metric: name.to_owned(), matchers, range, function });
    }
    found
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == ':'
}

/// The next name at or after `from` that is not in a string.
fn next_name(query: &str, from: usize) -> Option<(usize, &str)> {
    let mut quoted = false;
    let mut start = None;
    for (at, c) in query[from..].char_indices().map(|(at, c)| (from + at, c)) {
        if c == '"' {
            quoted = !quoted;
        }
        match (start, is_name(c) && !quoted) {
            (None, true) => start = Some(at),
            (Some(began), false) => return Some((began, &query[began..at])),
            _ => {}
        }
    }
    start.map(|began| (began, &query[began..]))
}

/// The position after the brace that closes the first one. Braces in strings do not count.
fn closing(text: &str) -> usize {
    let mut quoted = false;
    for (at, c) in text.char_indices() {
        match c {
            '"' => quoted = !quoted,
            '}' if !quoted => return at + 1,
            _ => {}
        }
    }
    panic!("no closing brace in {text}");
}

#[test]
fn selectors_are_parsed() {
    let query = r#"histogram_quantile(0.9, sum by (le, evenkeel) (rate(evenkeel_a_bucket{x=~"[}]$y", z="atomix_b"}[$__rate_interval])))
        / a:evenkeel_c:sum > bool max(zeebe_d) and process_e or last_over_time(zeebe_f[1d:10m])"#;
    let made = |metric: &str, matchers: &str, range: Option<&str>, function: Option<&str>| Selector {
        metric: metric.to_owned(),
        matchers: matchers.to_owned(),
        range: range.map(str::to_owned),
        function: function.map(str::to_owned),
    };
    let expected = [
        made("evenkeel_a_bucket", r#"{x=~"[}]$y", z="atomix_b"}"#, Some("$__rate_interval"), Some("rate")),
        made("a:evenkeel_c:sum", "", None, None),
        made("zeebe_d", "", None, Some("max")),
        made("process_e", "", None, None),
        made("zeebe_f", "", Some("1d:10m"), Some("last_over_time")),
    ];
    assert_eq!(selectors(query), expected);
}
