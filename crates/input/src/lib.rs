//! Reads files and values as people save and type them.

mod escape;
mod shell;

pub use escape::{escape, needs_escape};
pub use shell::{shell_command, shell_word};
