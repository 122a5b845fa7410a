//! Asks before a step that destroys data.

use std::io::{BufRead, IsTerminal, Read};

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;

const ANSWER_BYTES_MAX: u64 = 64;

/// Whether the user agrees; `None` if there is no terminal to ask on.
pub fn ask(question: &str) -> Result<Option<bool>, Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Ok(None);
    }
    note(format_args!("{question} [y/N]"));
    let mut answer = Vec::new();
    stdin.lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer)?;
    Ok(Some(matches!(answer.trim_ascii().to_ascii_lowercase().as_slice(), b"y" | b"yes")))
}
