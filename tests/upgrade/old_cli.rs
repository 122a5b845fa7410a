//! A user of the previous release's CLI, who counts in one record and watches it for the whole upgrade.

use std::cell::Cell;
use std::path::Path;

use evenkeel_harness::{Process, wait_until};
use serde_json::Value;
use tempfile::TempDir;

const KEY: &str = "old-cli/count";

pub struct OldCli {
    gateways: String,
    watch: Process,
    count: Cell<u64>,
    folder: TempDir,
}

impl OldCli {
    /// Returns once the watch has begun.
    pub async fn start(binary: &Path, gateways: &[String]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let gateways = gateways.join(",");
        let words = ["watch", "--prefix", KEY, "--output", "ndjson"];
        let mut watch = Process::new("the old CLI's watch", words, &folder.path().join("watch.log"));
        binary.clone_into(&mut watch.binary);
        watch.set("gateway", &gateways);
        watch.restart();
        let cli = Self { gateways, watch, count: Cell::new(0), folder };
        wait_until("the old CLI's watch to begin", async || {
            cli.count().await;
            if cli.watched().is_empty() { Err(cli.watch.log_tail()) } else { Ok(()) }
        })
        .await;
        cli
    }

    /// Runs a command once, and returns what it printed. It must succeed.
    async fn run(&self, words: &[&str]) -> String {
        let log = tempfile::NamedTempFile::new_in(&self.folder).unwrap();
        let mut command = Process::new(format!("the old CLI's {}", words[0]), words, log.path());
        command.binary.clone_from(&self.watch.binary);
        command.set("gateway", &self.gateways);
        command.restart();
        assert!(command.ended().await.success(), "{words:?}: {}", command.log());
        command.log()
    }

    /// Increments the record, and finds the sum with a get and a list.
    pub async fn count(&self) {
        let count = self.count.get() + 1;
        self.count.set(count);
        self.run(&["increment", KEY]).await;
        for read in
            [&["get", KEY, "--output", "ndjson"][..], &["list", "--prefix", KEY, "--output", "ndjson"]]
        {
            assert_eq!(counts(&self.run(read).await), [count], "{read:?}");
        }
    }

    fn watched(&self) -> Vec<u64> {
        counts(&self.watch.log())
    }

    /// The watch must have shown each increment since its start once, and a backup must work.
    pub async fn finish(self) {
        let last = self.count.get();
        let watched = wait_until("the old CLI's watch to show the last increment", async || {
            let watched = self.watched();
            if watched.last() == Some(&last) { Ok(watched) } else { Err(self.watch.log_tail()) }
        })
        .await;
        assert_eq!(watched, Vec::from_iter(watched[0]..=last));
        let backup = self.folder.path().join("backup.jsonl");
        self.run(&["backup", backup.to_str().unwrap()]).await;
        assert!(std::fs::read_to_string(backup).unwrap().contains(KEY));
    }
}

/// The values of the records in a command's output. Its other lines are messages.
fn counts(output: &str) -> Vec<u64> {
    let records = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    records.filter_map(|record| Some(record["value"].as_str()?.parse().unwrap())).collect()
}
