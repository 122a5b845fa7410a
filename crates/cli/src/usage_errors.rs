//! Corrects what clap makes of an unusual command line.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use evenkeel_input::{escape, needs_escape};

/// The error with control characters escaped in the words that it quotes.
pub fn escaped(mut error: Error) -> Error {
    let quoted = error.context().filter_map(|(kind, value)| match value {
        ContextValue::String(word) if kind != ContextKind::Usage && word.contains(needs_escape) => {
            Some((kind, escape(word).into_owned()))
        }
        _ => None,
    });
    for (kind, word) in quoted.collect::<Vec<_>>() {
        error.insert(kind, ContextValue::String(word));
        // Tips repeat the word.
        error.remove(ContextKind::Suggested);
    }
    error
}

/// A usage error if `words` has a flag such as `-h` where `put` expects its value. Showing the help would exit
/// with 0, as if the value had been stored.
pub fn help_as_value(mut command: Command, mut words: Vec<OsString>) -> Option<Error> {
    let shows_help = |word: &OsString| {
        let word = word.to_string_lossy();
        let is_short = word.strip_prefix('-').is_some_and(|flags| flags.starts_with(['h', 'V']));
        is_short || word == "--help" || word == "--version"
    };
    let at = words.iter().position(shows_help)?;
    let flag = std::mem::replace(&mut words[at], "value".into());
    command.try_get_matches_from_mut(words).ok()?.subcommand_matches("put")?;
    let flag = escape(&flag.to_string_lossy()).into_owned();
    let message = format!(
        "{flag} is a flag, so nothing was written; to store it, put -- before it: `evenkeel put KEY -- {flag}`; \
         for help, run `evenkeel put --help`"
    );
    Some(command.find_subcommand_mut("put")?.error(ErrorKind::InvalidValue, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line;

    #[test]
    fn help_in_place_of_a_value_is_refused() {
        let code = |line: &str| {
            let words = line.split(' ').map(OsString::from).collect();
            help_as_value(command_line(), words).map(|error| error.exit_code())
        };
        for flag in ["-h", "-V", "-hV", "--help", "--version"] {
            assert_eq!(code(&format!("evenkeel put opt {flag}")), Some(2), "{flag}");
        }
        for line in ["evenkeel put -h", "evenkeel put k v --help", "evenkeel get -h", "evenkeel -h"] {
            assert_eq!(code(line), None, "{line}");
        }
    }

    #[test]
    fn quoted_words_are_escaped() {
        let word = "a\u{1b}[2J\nerror: b";
        for words in [vec![word], vec!["list", "--limit", word], vec!["get", &format!("--{word}")]] {
            let error =
                command_line().try_get_matches_from(["evenkeel"].into_iter().chain(words)).unwrap_err();
            let text = escaped(error).to_string();
            assert!(text.contains(r"a\u{1b}[2J\nerror: b") && !text.contains("\nerror"), "{text}");
        }
    }
}
