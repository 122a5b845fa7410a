//! Finds characters that cannot be seen in an editor. Text that is copied from a web page or a chat has them.

/// Whether `c` looks like a plain space, or like nothing at all.
pub(crate) fn is_invisible(c: char) -> bool {
    let has_no_width = matches!(
        c,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
    );
    (has_no_width || c.is_whitespace() || c.is_control()) && !matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// Names the first invisible character in `text`, and the remedy.
pub fn invisible_character(text: &str) -> Option<String> {
    let found = text.chars().find(|c| is_invisible(*c))?;
    let code = u32::from(found);
    Some(if found.is_whitespace() {
        format!("it has a no-break or other special space (U+{code:04X}); replace that with a plain space")
    } else {
        format!("it has an invisible character (U+{code:04X}); delete that")
    })
}

/// The line and the description of the invisible character because of which a reader fails in `line` of `text`.
///
/// `failing_line` runs that reader. A character is blamed only if the reader gets further without such characters.
/// Some errors show only in a later line, so the search goes back from `line`.
pub fn invisible_cause(
    text: &str,
    line: usize,
    failing_line: impl Fn(&str) -> Option<usize>,
) -> Option<(usize, String)> {
    let lines = (1..=line).zip(text.split('\n'));
    let cause = lines.filter_map(|(number, text)| Some((number, invisible_character(text)?))).last()?;
    let as_it_looks = |c: char| if is_invisible(c) { c.is_whitespace().then_some(' ') } else { Some(c) };
    let cleaned: String = text.chars().filter_map(as_it_looks).collect();
    failing_line(&cleaned).is_none_or(|next| next > line).then_some(cause)
}
