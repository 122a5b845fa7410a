//! Reads settings from lines: `.env` and `.properties` files, and the variables of a script or a Dockerfile.
//!
//! A line is either one setting, whose value is the rest of the line, or a *list* of variables that is split as a
//! shell would. Every word of a list must be understood.

use crate::properties::{LineError, Property, read_naming_invisible};

/// Words that introduce variables.
const KEYWORDS: [&str; 9] = ["export", "ENV", "env", "declare", "typeset", "readonly", "-x", "-e", "--env"];
/// What precedes a variable in a Compose file, in a Windows script and in a command that was pasted with its prompt.
const MARKS: [&str; 3] = ["- ", "set ", "$ "];

const NO_SETTING: &str = "expected NAME=VALUE";
const STRAY_WORD: &str =
    "a word is not NAME=VALUE; put quotes around a value that has spaces, and remove any command";
const OPEN_QUOTE: &str = "a quote or a bracket is not closed on this line";
const NESTED: &str = "indented YAML follows NAME=VALUE lines; write the whole file in one of these forms";

/// Reads `NAME=VALUE` and `name: value` lines, and several variables after one `export` or `ENV`. Quotes and comments
/// are removed. A backslash continues a line, and `#---` begins another document.
///
/// # Errors
/// At the first line that has anything else.
pub fn line_properties(text: &str) -> Result<Vec<Property>, LineError> {
    read_naming_invisible(text, read)
}

/// Whether `text` is for [`line_properties`], and not YAML. Flat `name: value` lines can be both, and count as YAML
/// unless the text has something that only a properties file has.
pub fn has_line_properties(text: &str) -> bool {
    let settings = || text.lines().filter(|line| !is_comment(line));
    let begins_with_assignment = settings().flat_map(|line| line.matches(['=', ':'])).next() == Some("=");
    let is_nested = settings().any(|line| without_comment(line).ends_with(':'));
    begins_with_assignment || !is_nested && text.lines().any(is_only_of_properties)
}

fn is_only_of_properties(line: &str) -> bool {
    if is_comment(line) {
        return line.starts_with("! ") || line.trim_end() == "#---";
    }
    let after_name = line.trim_start_matches(is_of_name);
    let is_tight =
        after_name.strip_prefix(':').is_some_and(|value| value.starts_with(|c: char| c.is_ascii_graphic()));
    let is_named = after_name.len() < line.len();
    is_named
        && (is_tight
            || after_name.trim_start().starts_with('=')
            || line.ends_with('\\')
            || line.ends_with(" *"))
}

fn read(text: &str) -> Result<Vec<Property>, LineError> {
    let mut lines = (1..).zip(text.lines()).peekable();
    let mut properties = Vec::new();
    let mut document = 0;
    while let Some((line, first)) = lines.next() {
        if first.trim().is_empty() || is_comment(first) {
            document += usize::from(first.trim().get(1..) == Some("---"));
            continue;
        }
        let text = match lines.peek() {
            Some((_, next)) if ends_with_directory(first, next) => first.to_owned(),
            _ => continued(first, &mut lines.by_ref().map(|(_, next)| next)),
        };
        let settings = settings_of(&text).map_err(|problem| LineError { line, problem: problem.into() })?;
        // Java writes the colon of an address as `\:`.
        let property = |(name, value): (String, String)| Property {
            name,
            value: value.replace("\\:", ":"),
            line,
            document,
        };
        properties.extend(settings.into_iter().map(property));
    }
    Ok(properties)
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', '!'])
}

fn without_comment(text: &str) -> &str {
    text.split_once(" #").map_or(text, |(before, _)| before).trim()
}

fn is_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-[]".contains(c)
}

fn has_keyword(line: &str) -> bool {
    without_mark(line.trim()).split_whitespace().next().is_some_and(|word| KEYWORDS.contains(&word))
}

fn is_variable(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
}

fn sets_variable(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, _)| is_variable(name) && name.contains('_'))
}

/// Whether the backslash that ends `line` is that of a Windows path. Continuing would make the `next` variable part of it.
fn ends_with_directory(line: &str, next: &str) -> bool {
    let before = line.trim_end().strip_suffix('\\');
    !has_keyword(line)
        && before.is_some_and(|before| !before.ends_with(char::is_whitespace))
        && sets_variable(without_mark(next))
}

/// `first` with the lines that continue it.
fn continued<'a>(first: &str, rest: &mut impl Iterator<Item = &'a str>) -> String {
    // Docker skips comments and blank lines there, and keeps indentation. Java does the opposite.
    let is_script = has_keyword(first);
    let mut text = first.trim_end().to_owned();
    while text.ends_with('\\') && !text.ends_with("\\\\") {
        text.pop();
        text.extend(if is_script {
            rest.find(|next| !next.trim().is_empty() && !is_comment(next)).map(str::trim_end)
        } else {
            rest.next().map(str::trim)
        });
    }
    text
}

fn without_mark(line: &str) -> &str {
    MARKS.iter().find_map(|mark| line.strip_prefix(mark)).unwrap_or(line).trim_start()
}

/// Without a keyword, `A=x y` is one variable, as in a `.env` file. A further variable makes it a list.
fn settings_of(text: &str) -> Result<Vec<(String, String)>, &'static str> {
    let line = without_mark(text.trim());
    let value = line.split_once('=').filter(|(name, _)| is_variable(name)).map_or("", |(_, value)| value);
    let has_more = without_comment(value).split([' ', '\t', ';']).skip(1).any(sets_variable);
    let whole_line = || single(text).map(|one| vec![one]);
    if has_keyword(line) || line.starts_with(['"', '\'']) || has_more {
        list(line)
    } else if value.starts_with(['"', '\'']) {
        // Where a shell would not take it, the value keeps all of its text.
        list(line).or_else(|_| whole_line())
    } else {
        whole_line()
    }
}

fn single(line: &str) -> Result<(String, String), &'static str> {
    let text = without_mark(line.trim());
    let at = text.find(['=', ':']).ok_or(NO_SETTING)?;
    let name = text[..at].trim_end();
    let has_colon = text[at..].starts_with(':');
    if name.is_empty() || name.contains(char::is_whitespace) || has_colon && !name.chars().all(is_of_name) {
        return Err(NO_SETTING);
    }
    if has_colon && !line.starts_with(name) {
        return Err(NESTED);
    }
    Ok((name.to_owned(), unquoted(&text[at + 1..]).to_owned()))
}

/// Quotes are removed only if they enclose the whole value.
fn unquoted(value: &str) -> &str {
    let quoted =
        ['"', '\''].into_iter().find_map(|quote| value.trim().strip_prefix(quote)?.split_once(quote));
    let whole = quoted.filter(|(_, after)| without_comment(after).is_empty());
    whole.map_or_else(|| without_comment(value.trim()), |(inner, _)| inner)
}

fn list(line: &str) -> Result<Vec<(String, String)>, &'static str> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(is_of_name);
    match &line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        // Docker's older form
        ["ENV", name, value] if is_name(name) => {
            return Ok(vec![((*name).to_owned(), unquoted(value).to_owned())]);
        }
        // It sets nothing.
        ["export", name] if is_name(name) => return Ok(Vec::new()),
        _ => {}
    }
    let words = shell_words(line).ok_or(OPEN_QUOTE)?;
    // `A+=x` keeps its plus, so it passes for no known setting.
    let variable = |word: &String| {
        let split = word.split_once('=').filter(|(name, _)| is_name(name.strip_suffix('+').unwrap_or(name)));
        split.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or(STRAY_WORD)
    };
    let words = words.iter().filter(|word| *word != "&&" && !KEYWORDS.contains(&word.as_str()));
    let variables = words.map(variable).collect::<Result<Vec<_>, _>>()?;
    if variables.is_empty() { Err(NO_SETTING) } else { Ok(variables) }
}

/// Splits at spaces and semicolons. Unlike `shlex`, it keeps `$(a b)` and `${A:-b c}` in one word, unexpanded.
/// `None` if a quote or a bracket stays open.
fn shell_words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut brackets = 0_usize;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            _ if quote == Some(c) => quote = None,
            '\\' if quote != Some('\'') => word.extend(chars.next()),
            _ if quote.is_some() => word.push(c),
            '"' | '\'' => quote = Some(c),
            '#' if word.is_empty() => break,
            _ if brackets == 0 && (c.is_whitespace() || c == ';') => words.push(std::mem::take(&mut word)),
            _ => {
                brackets += usize::from(matches!(c, '(' | '{'));
                brackets = brackets.saturating_sub(usize::from(matches!(c, ')' | '}')));
                word.push(c);
            }
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    (quote.is_none() && brackets == 0).then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::shown;

    #[test]
    fn lines_continue_and_form_documents() {
        let properties = line_properties("a=a\\:1,\\\n  b:2\n#---\nB=c\\\\\nC=\\").unwrap();
        assert_eq!(shown(&properties), ["1:a=a:1,b:2", "4:B=c\\\\", "5:C="]);
        assert_eq!((properties[0].document, properties[1].document), (0, 1));
    }

    #[test]
    fn a_windows_path_does_not_swallow_the_next_variable() {
        let properties = line_properties("Z_A=D:\\data\\\r\nZ_B=1 \\\r\nZ_C=2").unwrap();
        assert_eq!(shown(&properties), ["1:Z_A=D:\\data\\", "2:Z_B=1", "2:Z_C=2"]);
    }

    #[test]
    fn lines_lose_exports_quotes_and_comments() {
        let text = "# note\nexport A=\"x # y\"\n\nb.c = 2 # two\nD='='\ne = 'x' # y\n- F=1 2";
        assert_eq!(
            shown(&line_properties(text).unwrap()),
            ["2:A=x # y", "4:b.c=2", "5:D==", "6:e=x", "7:F=1 2"]
        );
    }

    #[test]
    fn every_variable_of_a_line_is_read() {
        for text in [
            "export Z_A='x y' Z_B=2",
            "export Z_A=\"x y\" \\\n  Z_B=2 # two",
            "ENV Z_A=x\\ y\\\n  # a comment\n\n  Z_B=2",
            "declare -x Z_A='x y'; export Z_B=2;",
            "export Z_A='x y' && export Z_B=2",
            "-e Z_A='x y' \\\n-e Z_B=2",
            "Z_A=x' y' Z_B=2",
            "Z_A='x y';Z_B=2",
            "- \"Z_A=x y\" Z_B=2",
        ] {
            assert_eq!(shown(&line_properties(text).unwrap()), ["1:Z_A=x y", "1:Z_B=2"], "{text}");
        }
    }

    #[test]
    fn a_value_keeps_all_of_its_text() {
        for (text, expected) in [
            ("JAVA_OPTS=-Xmx1g -Da.b=c", "1:JAVA_OPTS=-Xmx1g -Da.b=c"),
            ("URL=jdbc:x://h;user=me", "1:URL=jdbc:x://h;user=me"),
            ("a.b=\"x\",\"y\"", "1:a.b=\"x\",\"y\""),
            ("A=\"x\",\"y\"", "1:A=x,y"),
            ("export A=$((B - 1))${C##*-}", "1:A=$((B - 1))${C##*-}"),
            ("A=\"top\" secret", "1:A=\"top\" secret"),
            ("A=\"C:\\zeebe\\\"", "1:A=C:\\zeebe\\"),
            ("ENV A -Dx=y -Dz", "1:A=-Dx=y -Dz"),
            ("$ export A+=' x'\nexport A", "1:A+= x"),
            ("a.b: x=y", "1:a.b=x=y"),
            ("a[0]:x:1", "1:a[0]=x:1"),
        ] {
            assert_eq!(shown(&line_properties(text).unwrap()), [expected], "{text}");
        }
    }

    #[test]
    fn other_text_is_refused_without_being_quoted() {
        for (text, problem) in [
            ("secret", NO_SETTING),
            ("=secret", NO_SETTING),
            ("unset B=secret", NO_SETTING),
            ("export", NO_SETTING),
            ("export B=top secret", STRAY_WORD),
            ("Z_B=1 Z_C=2 ./broker", STRAY_WORD),
            ("export B='secret", OPEN_QUOTE),
            ("  b: secret", NESTED),
            ("\u{200b}export B=1", "it has an invisible character (U+200B); delete that"),
        ] {
            let error = line_properties(&format!("A=1\n{text}")).unwrap_err();
            assert_eq!(error, LineError { line: 2, problem: problem.into() }, "{text}");
        }
    }

    #[test]
    fn properties_are_told_from_yaml() {
        for text in
            ["A=1\nb: 2", "a: 1\nb = 2", "a:1", "! note\na: 1", "a: 1\n#---\na: 2", "a: x,\\\n y", "a: *"]
        {
            assert!(has_line_properties(text), "{text}");
        }
        for text in ["", "a: x=y", "a: [1, 2]", "a: # note\n  b: 1\nc=2", "a: |\n  B=1", "{\"a\":1}"] {
            assert!(!has_line_properties(text), "{text}");
        }
    }
}
