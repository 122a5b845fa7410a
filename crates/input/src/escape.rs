//! Keeps users' text from acting on the terminal or the log that shows it.

use std::borrow::Cow;

/// Whether `c` controls a terminal, ends a line, or reorders the text around it.
pub fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// `text` on one line, with each character that [`needs_escape`] written as `\n`, `\t` or `\u{1b}`.
///
/// Quotes and backslashes stay as they are, so escaping twice changes nothing.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\0' => escaped.push_str("\\0"),
            c if needs_escape(c) => escaped.extend(c.escape_default()),
            c => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_once() {
        for (text, expected) in [
            ("größe \"1\" C:\\data 👩‍👧", "größe \"1\" C:\\data 👩‍👧"),
            ("a\r\nerror: b\t\0", r"a\r\nerror: b\t\0"),
            ("\u{1b}[2J\u{7f}\u{85}\u{9b}", r"\u{1b}[2J\u{7f}\u{85}\u{9b}"),
            ("a\u{2028}b\u{202e}c", r"a\u{2028}b\u{202e}c"),
        ] {
            assert_eq!(escape(text), expected);
            assert_eq!(escape(expected), expected);
        }
    }
}
