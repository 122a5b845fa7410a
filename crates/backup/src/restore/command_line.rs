//! The command line of this process, changed into the one that a message recommends.

use evenkeel_input::shell_command;

use crate::format::Time;

fn arguments() -> Vec<Vec<u8>> {
    std::env::args_os().skip(1).map(|word| word.into_encoded_bytes()).collect()
}

/// The same command with another `--until`.
pub fn with_until(time: Time) -> String {
    let mut words = arguments();
    words.retain(|word| !word.starts_with(b"--until="));
    if let Some(flag) = words.windows(2).position(|pair| pair[0] == b"--until") {
        words.drain(flag..flag + 2);
    }
    format!("evenkeel {} --until {time}", shell_command(words.iter()))
}

/// The same command with one more file, which the operator has yet to name.
pub fn with_survivors(placeholder: &str) -> String {
    format!("evenkeel {} --survivors {placeholder}", shell_command(arguments().iter()))
}

/// The same command with `--diff`.
pub fn with_diff() -> String {
    let mut words = arguments();
    words.retain(|word| word != b"--diff");
    format!("evenkeel {} --diff", shell_command(words.iter()))
}
