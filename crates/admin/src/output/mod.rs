//! Writes to the terminal: data to standard output, messages and progress to standard error.
//!
//! Everything meant for people passes through [`for_people`] or a [`tables::Table`], which escape control
//! characters.

pub mod format;
pub mod records;
pub mod suggestions;
pub mod tables;
pub mod target;

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use evenkeel_input::escape;
use indicatif::{ProgressBar, ProgressStyle};

use crate::failure::Failure;

/// How often the time shown on a [`ticking_bar`] is updated.
const BAR_TICK: Duration = Duration::from_millis(100);

/// Set once the reader of standard output has gone, as `| head` does.
static UNREAD: AtomicBool = AtomicBool::new(false);

/// Set by the fakes of unit tests, whose runner captures only what `print!` and `eprint!` write.
pub(crate) static IN_TEST: AtomicBool = AtomicBool::new(false);

/// The lines of `text` with control characters escaped, and with [`suggestions`] completed.
pub fn for_people(text: impl fmt::Display) -> String {
    let line = |line: &str| match line.starts_with(tables::ROW_START) {
        // A table has escaped its cells, and a longer one would break its columns.
        true => escape(line).into_owned(),
        false => suggestions::in_text(&escape(line)),
    };
    text.to_string().split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// Writes text for people to standard output.
pub fn say(text: impl fmt::Display) -> Result<(), Failure> {
    print(for_people(text))
}

/// Writes data to standard output, a line or more.
pub fn print(text: impl fmt::Display) -> Result<(), Failure> {
    write_out(&format!("{text}\n").into_bytes())
}

/// Writes bytes to standard output as they are. A reader that has gone away is no failure: the command
/// carries on without it and exits with the code for what it did. Commands whose output never ends check
/// [`is_read`].
pub fn write_out(bytes: &[u8]) -> Result<(), Failure> {
    if IN_TEST.load(Relaxed) {
        print!("{}", String::from_utf8_lossy(bytes));
        return Ok(());
    }
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            UNREAD.store(true, Relaxed);
            Ok(())
        }
        result => result.map_err(|error| Failure::failed(format!("standard output: {error}"))),
    }
}

/// Whether standard output still had a reader at the last write.
pub fn is_read() -> bool {
    !UNREAD.load(Relaxed)
}

/// Writes a message to standard error.
pub fn note(text: impl fmt::Display) {
    write_error(for_people(text));
}

/// Writes a JSON object to standard error, as progress for programs.
pub fn note_data(data: &serde_json::Value) {
    write_error(data);
}

fn write_error(line: impl fmt::Display) {
    if IN_TEST.load(Relaxed) {
        return eprintln!("{line}");
    }
    // A closed standard error is no reason to stop.
    let _ = writeln!(io::stderr(), "{line}");
}

/// A progress bar with this template.
pub fn bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::no_length().with_style(style)
}

/// A [`bar`] that redraws itself, and is cleared when it is dropped. `None` unless standard error is a terminal.
pub fn ticking_bar(template: &str) -> Option<ProgressBar> {
    io::stderr().is_terminal().then(|| bar(template)).inspect(|bar| bar.enable_steady_tick(BAR_TICK))
}
