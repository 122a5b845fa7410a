//! Quotes the words of suggested commands, so that they work when pasted.

use crate::escape::needs_escape;

/// `word` as one argument of a shell command. A path goes in as `path.as_os_str().as_encoded_bytes()`.
///
/// Control characters and bytes that are not UTF-8 cannot be pasted, so a word with those is written as `$'…'`.
/// So is a word with a backtick, which would seem to end the suggestion.
pub fn shell_word(word: impl AsRef<[u8]>) -> String {
    let word = word.as_ref();
    match std::str::from_utf8(word) {
        Ok(text) if is_plain(text) => text.to_owned(),
        Ok(text) if !text.contains(needs_escape) && !text.contains('`') => {
            shlex::try_quote(text).map_or_else(|_| dollar_quoted(word), Into::into)
        }
        _ => dollar_quoted(word),
    }
}

/// The words as a shell command.
pub fn shell_command<W: AsRef<[u8]>>(words: impl IntoIterator<Item = W>) -> String {
    words.into_iter().map(shell_word).collect::<Vec<_>>().join(" ")
}

/// shlex also quotes `,` and `=`, which lists and flags are full of. They are safe inside a word.
fn is_plain(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "+-./:@_,=".contains(c);
    !text.is_empty() && !text.starts_with('=') && text.chars().all(plain)
}

fn dollar_quoted(word: &[u8]) -> String {
    let byte = |byte: &u8| match byte {
        b' '..=b'~' if !b"'\\!`".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!("$'{}'", word.iter().map(byte).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_what_needs_it_is_quoted() {
        let words = ["evenkeel", "--gateway=a:1,b:2", "my prod", ""];
        assert_eq!(shell_command(words), "evenkeel --gateway=a:1,b:2 'my prod' ''");
    }

    #[test]
    fn a_shell_reads_each_word_back() {
        let words: [&[u8]; 7] =
            [b"it's", b"$HOME !x ~/*", b"`id`", b"a\\b\"", "größe".as_bytes(), b"a\n\x1b1'\\", b"\xff\x01"];
        for word in words {
            let quoted = shell_word(word);
            assert!(!quoted.contains(needs_escape), "{quoted:?}");
            let printed = Command::new("bash").args(["-c", &format!("printf %s {quoted}")]).output().unwrap();
            assert_eq!(printed.stdout, word, "{quoted}");
        }
    }
}
