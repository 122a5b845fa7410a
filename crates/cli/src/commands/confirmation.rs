//! Asks before a step that destroys data.

use std::io::{BufRead, IsTerminal, Read};

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};

use super::view::cluster_label;

const ANSWER_BYTES_MAX: u64 = 64;

/// Whether the user agrees; `None` if there is no terminal to ask on.
pub async fn ask(connection: &Connection, question: &str) -> Result<Option<bool>, Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Ok(None);
    }
    let health = with_timeout(EXTRAS_TIMEOUT, connection.cluster_api()?.health()).await;
    let name = health.ok().and_then(|health| health.cluster_name);
    note(format_args!("{}\n{question} [y/N]", cluster_label(name.as_deref(), connection)));
    let mut answer = Vec::new();
    stdin.lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer)?;
    Ok(Some(matches!(answer.trim_ascii().to_ascii_lowercase().as_slice(), b"y" | b"yes")))
}
