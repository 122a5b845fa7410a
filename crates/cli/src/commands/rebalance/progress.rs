//! A run's progress on standard error: on a terminal, a line for each partition above a progress bar;
//! elsewhere, one JSON object per line.

use std::collections::BTreeMap;

use evenkeel_admin::output::{for_people, note_data, ticking_bar};
use evenkeel_admin::rebalance::follow::Watcher;
use evenkeel_admin::rebalance::report::{counted, partition_line, result_name};
use evenkeel_api::rebalance::RunPartition;
use indicatif::ProgressBar;
use serde_json::json;

/// Shows progress until it is dropped.
pub struct Live {
    bar: Option<ProgressBar>,
    results: BTreeMap<String, u64>,
}

impl Live {
    pub fn new() -> Self {
        let bar = ticking_bar("{bar:30} {pos}/{len} partitions  {elapsed}  {msg}");
        Self { bar, results: BTreeMap::new() }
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
