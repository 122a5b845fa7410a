//! Tells the name of a file from a guess at a subcommand, such as `evenkeel backup status`.
//!
//! Scripts write backups to names without an extension, so only words that read as commands are refused.

use std::path::Path;

use evenkeel_admin::failure::Failure;

const COMMANDS: &str = "add cancel check clean cleanup config create delete describe disable enable expire follow forget \
    get health help history info inspect list log logs ls pause progress prune purge remove restore resume rm run save \
    schedule show start stat state stats status stop take validate verify version watch";
/// A typing error in one of these gives no plausible name of a file.
const OFTEN_TYPED: [&str; 3] = ["forget", "status", "verify"];

/// Fails for a name that was probably meant as a subcommand. The backup would go where nobody looks for it, and end the
/// alert about missing backups.
pub fn refuse_command(file: &Path) -> Result<(), Failure> {
    let Some(name) = file.to_str().filter(|name| name.bytes().all(|byte| byte.is_ascii_alphabetic())) else {
        return Ok(());
    };
    let word = name.to_ascii_lowercase();
    if !COMMANDS.split(' ').any(|command| command == word)
        && !OFTEN_TYPED.iter().any(|command| is_typo(&word, command))
    {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "backup has no subcommand {name:?}, and no backup was taken. `evenkeel backup verify DIRECTORY` lists and checks \
         backups, `evenkeel health` warns of missing ones, and --help shows the rest. For a file of that name, write ./{name}"
    )))
}

/// Whether two ASCII words are the same once each has lost at most one letter.
fn is_typo(word: &str, of: &str) -> bool {
    let shortened = |word: &str| -> Vec<String> {
        (0..=word.len()).map(|at| [&word[..at], word.get(at + 1..).unwrap_or_default()].concat()).collect()
    };
    word.len().abs_diff(of.len()) <= 1 && shortened(word).iter().any(|short| shortened(of).contains(short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_their_typos_are_no_files() {
        for word in ["status", "LIST", "help", "ls", "verfiy", "staus", "get"] {
            assert!(refuse_command(Path::new(word)).unwrap_err().message.ends_with(&format!("./{word}")));
        }
        for name in ["./status", "status.jsonl", "nightly", "last", "list-1", "größe"] {
            assert!(refuse_command(Path::new(name)).is_ok(), "{name}");
        }
    }
}
