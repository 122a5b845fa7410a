//! A change's progress on standard error: on a terminal, a bar in bytes; elsewhere, a JSON object whenever a
//! figure changes.

use evenkeel_api::changes::Change;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::changes::follow::Watcher;
use crate::changes::report::{progress_sentence, splits_done};
use crate::failure::Failure;
use crate::output::{for_people, note_data, ticking_bar};

/// Shows progress until it is dropped.
pub struct Progress {
    bar: Option<ProgressBar>,
    /// What was last written, so that it is not repeated with every poll.
    reported: Value,
}

impl Default for Progress {
    fn default() -> Self {
        let bar = ticking_bar("{bar:30} {bytes}/{total_bytes}  {elapsed}  {wide_msg}");
        Self { bar, reported: Value::Null }
    }
}

impl Progress {
    /// Writes `event`, or on a terminal its `text` above the bar, unless it repeats the last one.
    fn report(&mut self, event: Value) {
        if event == self.reported {
            return;
        }
        match (&self.bar, event["text"].as_str()) {
            (None, _) => note_data(&event),
            (Some(bar), Some(text)) => bar.println(for_people(text)),
            (Some(_), None) => {}
        }
        self.reported = event;
    }
}

impl Watcher for Progress {
    fn polled(&mut self, change: &Change) {
        let Some(bar) = &self.bar else {
            return self.report(json!({
                "progress": "change",
                "changeId": change.id,
                "status": change.status,
                "copiesDone": change.copies_done,
                "copies": change.copies,
                "splitsDone": splits_done(change),
                "splits": change.splits.len(),
                "bytesDone": change.bytes_done,
                "bytes": change.bytes,
                "stalled": change.stalled,
                "text": progress_sentence(change),
            }));
        };
        // Sizes are estimates.
        bar.set_length(change.bytes.max(change.bytes_done));
        bar.set_position(change.bytes_done);
        bar.set_message(if change.copies == 0 && !change.splits.is_empty() {
            format!("{}/{} splits", splits_done(change), change.splits.len())
        } else {
            format!("{}/{} copies", change.copies_done, change.copies)
        });
        self.report(json!({"text": change.stalled.as_ref().map(|why| format!("stalled: {why}"))}));
    }

    fn interrupted(&mut self, failure: &Failure) {
        self.report(json!({"progress": "retry", "text": format!("{failure}; retrying")}));
    }
}
