//! `--watch`: repeats a frame, redrawn in place on a terminal and appended elsewhere.

use std::io::IsTerminal;
use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{for_people, is_read, note, print, write_out};
use evenkeel_admin::process::signals::stop_requested;
use serde_json::Value;
use terminal_size::{Height, Width, terminal_size_of};

/// One frame, as text and as data.
pub struct Frame {
    pub text: String,
    pub data: Value,
}

/// Shows a frame at each interval until interrupted or standard output is closed. After the first frame,
/// transient failures are reported and retried.
pub async fn repeat<F: Future<Output = Result<Frame, Failure>>>(
    output: Output,
    interval: Duration,
    mut frame: impl FnMut() -> F,
) -> Result<(), Failure> {
    let stop = stop_requested()?;
    tokio::pin!(stop);
    let mut first = true;
    loop {
        let shown = tokio::select! {
            shown = frame() => shown,
            _ = &mut stop => return Ok(()),
        };
        match shown {
            Ok(shown) => show(output, shown, first)?,
            Err(failure) if failure.is_transient() && !first => note(failure),
            Err(failure) => return Err(failure),
        }
        if !is_read() {
            return Ok(());
        }
        first = false;
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = &mut stop => return Ok(()),
        }
    }
}

fn show(output: Output, frame: Frame, first: bool) -> Result<(), Failure> {
    if !output.is_human_readable() {
        return output.print_one_of_many(frame.data);
    }
    let text = for_people(frame.text);
    if std::io::stdout().is_terminal() {
        let fitting = match terminal_size_of(std::io::stdout()) {
            Some((Width(columns), Height(rows))) => fitted(&text, columns.into(), rows.into()),
            None => text,
        };
        return write_out(redrawn(&fitting).as_bytes());
    }
    if !first {
        print("")?;
    }
    print(text)
}

/// Keeps what fits above the cursor's line: the first lines, with the headers, and the last one. Otherwise
/// the terminal would scroll, which hides the headers and leaves the top of every frame behind.
fn fitted(text: &str, columns: usize, rows: usize) -> String {
    // A long line takes several rows.
    let height = |line: &str| line.chars().count().div_ceil(columns).max(1);
    let mut lines: Vec<&str> = text.lines().collect();
    let budget = rows.saturating_sub(1);
    if lines.iter().copied().map(height).sum::<usize>() <= budget {
        return text.to_owned();
    }
    let last = lines.pop().unwrap_or_default();
    let mut taken = 1 + height(last);
    let fits = |line: &&&str| {
        taken += height(line);
        taken <= budget
    };
    let shown = lines.iter().take_while(fits).count();
    let more = format!("… {} more lines", lines.len() - shown);
    lines.truncate(shown);
    lines.extend([more.as_str(), last]);
    lines.join("\n")
}

/// Draws from the top left corner and clears the rest of each line and of the screen, which avoids the
/// flicker of a cleared screen.
fn redrawn(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("{line}\u{1b}[K\n")).collect();
    format!("\u{1b}[H{lines}\u{1b}[J")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tall_frame_keeps_first_and_last_lines() {
        let text = "1\n2\n3\n4\n5\n6\n7\n8\n9\nlast";
        assert_eq!(fitted(text, 80, 11), text);
        assert_eq!(fitted(text, 80, 5), "1\n2\n… 7 more lines\nlast");
        assert_eq!(fitted(text, 2, 5), "1\n… 8 more lines\nlast", "the last line takes two rows");
    }

    #[test]
    fn a_frame_is_drawn_over_the_last_one() {
        assert_eq!(redrawn("a\nb"), "\u{1b}[Ha\u{1b}[K\nb\u{1b}[K\n\u{1b}[J");
    }
}
