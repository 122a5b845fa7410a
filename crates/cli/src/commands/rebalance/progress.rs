//! A run's progress on standard error: on a terminal, a line for each partition above a progress bar;
//! elsewhere, one JSON object per line.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use evenkeel_admin::output::{for_people, note_data};
use evenkeel_admin::rebalance::follow::Watcher;
use evenkeel_admin::rebalance::report::{counted, partition_line, result_name};
use evenkeel_api::rebalance::RunPartition;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

/// How often the time shown on the bar is updated.
const BAR_TICK: Duration = Duration::from_millis(100);

/// Progress as it happens.
pub struct Live {
    bar: Option<ProgressBar>,
    results: BTreeMap<String, u64>,
}

impl Live {
    pub fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::no_length();
            if let Ok(style) =
                ProgressStyle::with_template("{bar:30} {pos}/{len} partitions  {elapsed}  {msg}")
            {
                bar.set_style(style);
            }
            bar.enable_steady_tick(BAR_TICK);
            bar
        });
        Self { bar, results: BTreeMap::new() }
    }

    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl Watcher for Live {
    fn partition_done(&mut self, partition: &RunPartition, done: usize, all: usize) {
        *self.results.entry(result_name(partition)).or_default() += 1;
        match &self.bar {
            Some(bar) => {
                bar.set_length(all as u64);
                bar.set_position(done as u64);
                bar.set_message(counted(&self.results));
                bar.println(for_people(partition_line(partition, done, all)));
            }
            None => note_data(&json!({
                "progress": "rebalance",
                "done": done,
                "all": all,
                "partitionId": partition.partition_id,
                "result": partition.result,
                "from": partition.from,
                "to": partition.to,
                "gapMs": partition.gap_ms,
                "text": partition_line(partition, done, all),
            })),
        }
    }
}
