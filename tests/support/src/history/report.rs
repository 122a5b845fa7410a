//! Prints the operations around a response that cannot be explained.

use std::fmt::Write as _;

use crate::history::operation::{Operation, Reply, Request};

/// Most operations to show before the one that cannot be explained. Those that overlap it are always shown.
const BEFORE_COUNT_MAX: usize = 12;
/// Most possible states of the record to show.
const REGISTERS_COUNT_MAX: usize = 8;
const VALUE_CHARS_MAX: usize = 40;

pub(crate) fn around(operations: &[&Operation], refused: usize, registers: &[String]) -> String {
    let returned_at = operations[refused].returned_at.unwrap_or(u64::MAX);
    let mut shown: Vec<usize> =
        (0..operations.len()).filter(|&i| operations[i].called_at <= returned_at).collect();
    shown.sort_by_key(|&i| (operations[i].called_at, i));
    // Operations that ended long before say little, but those that are still open may matter.
    let overlapping =
        |i: usize| operations[i].returned_at.is_none_or(|at| at >= operations[refused].called_at);
    let over = shown.iter().filter(|&&i| !overlapping(i)).count();
    let mut skip = over.saturating_sub(BEFORE_COUNT_MAX);
    let skipped = skip;
    shown.retain(|&i| {
        let keep = overlapping(i) || skip == 0;
        if !keep {
            skip -= 1;
        }
        keep
    });
    let mut text = String::new();
    if skipped > 0 {
        let _ = writeln!(text, "  ({skipped} earlier operations)");
    }
    for index in shown {
        let mark = if index == refused { '>' } else { ' ' };
        let _ = writeln!(text, "{mark} {}", line(operations[index]));
    }
    let _ = write!(text, "before it the record could only have been: ");
    let _ = write!(text, "{}", registers[..registers.len().min(REGISTERS_COUNT_MAX)].join("; or "));
    if registers.len() > REGISTERS_COUNT_MAX {
        let _ = write!(text, "; or {} more", registers.len() - REGISTERS_COUNT_MAX);
    }
    text
}

fn line(operation: &Operation) -> String {
    let until = operation.returned_at.map_or_else(|| "open".to_owned(), |at| at.to_string());
    let asked = match &operation.request {
        Request::Get => "get".to_owned(),
        Request::Put { value, condition: None } => format!("put {}", shown(value)),
        Request::Put { value, condition: Some(condition) } => {
            format!("put {} if {condition:?}", shown(value))
        }
        Request::Delete { condition: None } => "delete".to_owned(),
        Request::Delete { condition: Some(condition) } => format!("delete if {condition:?}"),
    };
    let observed = match &operation.reply {
        Reply::Read(None) => "no record".to_owned(),
        Reply::Read(Some(stored)) => {
            format!("{}, version {}, position {}", shown(&stored.value), stored.version, stored.position)
        }
        Reply::Put { version, position } => format!("version {version}, position {position}"),
        Reply::Deleted { existed, position } => format!("existed {existed}, position {position}"),
        Reply::ConditionFailed { current_version: Some(version) } => {
            format!("refused, version is {version}")
        }
        Reply::ConditionFailed { current_version: None } => "refused by its condition".to_owned(),
        Reply::NotDone => "not done".to_owned(),
        Reply::Unknown => "unknown".to_owned(),
    };
    format!("[{}, {until}] client {}: {asked} -> {observed}", operation.called_at, operation.client)
}

fn shown(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(value);
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((at, _)) => format!("{:?}…", &text[..at]),
        None => format!("{text:?}"),
    }
}
