//! Asks before a step that destroys data.

use std::io::{BufRead, IsTerminal, Read};

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;

const ANSWER_BYTES_MAX: u64 = 64;

/// Fails with the message `declined` unless the user agrees. Returns whether there was a terminal to ask on.
pub fn ask(question: &str, declined: &str) -> Result<bool, Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Ok(false);
    }
    note(format_args!("{question} [y/N]"));
    let mut answer = Vec::new();
    stdin.lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer)?;
    let agrees = matches!(answer.trim_ascii().to_ascii_lowercase().as_slice(), b"y" | b"yes");
    if agrees { Ok(true) } else { Err(Failure::failed(declined)) }
}
