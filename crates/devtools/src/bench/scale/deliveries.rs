//! Checks that a watch and an exporter deliver every acknowledged write of the load.
//!
//! The load only puts, and one client writes each key, so a key's versions count from 1 without a gap.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, WatchQuery};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// A change counts as missed once nothing that is missing has arrived for this long.
const QUIET_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of acknowledged writes of each key.
pub type Acknowledged = BTreeMap<Bytes, u64>;

/// The versions of each key that have arrived.
#[derive(Debug, Default)]
struct Delivered(HashMap<Bytes, Vec<u64>>);

impl Delivered {
    fn add(&mut self, key: &[u8], version: u64) {
        match self.0.get_mut(key) {
            Some(versions) => versions.push(version),
            // A slice of a response would keep all of it in memory.
            None => drop(self.0.insert(Bytes::copy_from_slice(key), vec![version])),
        }
    }

    /// How many acknowledged writes have not arrived. Repeats and order do not matter.
    fn missing(&self, acknowledged: &Acknowledged) -> u64 {
        let of_key = |(key, writes): (&Bytes, &u64)| {
            let mut versions = self.0.get(key).cloned().unwrap_or_default();
            versions.retain(|version| (1..=*writes).contains(version));
            versions.sort_unstable();
            versions.dedup();
            writes - versions.len() as u64
        };
        acknowledged.iter().map(of_key).sum()
    }
}

/// A watch that runs until this is dropped.
pub struct Watcher {
    delivered: Arc<Mutex<Delivered>>,
    task: JoinHandle<()>,
}

impl Watcher {
    pub async fn start(client: &Client, prefix: &'static str) -> Result<Self, Failure> {
        let mut watch = client.watch(WatchQuery { prefix: prefix.into(), ..WatchQuery::default() }).await?;
        let delivered = Arc::new(Mutex::new(Delivered::default()));
        let shared = Arc::clone(&delivered);
        let task = tokio::spawn(async move {
            loop {
                let response = match watch.next().await {
                    Ok(response) => response,
                    Err(error) => return note(format_args!("the watch ended: {error}")),
                };
                let mut delivered = shared.lock();
                for record in response.events.iter().filter_map(|event| event.record.as_ref()) {
                    delivered.add(&record.key, record.version);
                }
            }
        });
        Ok(Self { delivered, task })
    }

    pub async fn missed(&self, acknowledged: &Acknowledged) -> Result<u64, Failure> {
        settled(async || Ok(self.delivered.lock().missing(acknowledged))).await
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The section of a broker's configuration that exports to this directory, and keeps every file.
pub fn exporter_settings(directory: &Path) -> String {
    let directory = toml::Value::from(directory.display().to_string());
    format!("\n[[exporters]]\nname = \"bench\"\nkind = \"json-lines\"\ndirectory = {directory}\n")
}

/// How many acknowledged writes are in none of the exporter's files.
pub async fn missed_by_exporter(
    directory: &Path,
    prefix: &str,
    acknowledged: &Acknowledged,
) -> Result<u64, Failure> {
    settled(async || {
        let (directory, prefix) = (directory.to_owned(), prefix.to_owned());
        let read = tokio::task::spawn_blocking(move || exported(directory, &prefix)).await;
        Ok(read.map_err(io::Error::other)??.missing(acknowledged))
    })
    .await
}

/// Polls a count until it is 0, or has stopped falling.
async fn settled(missing: impl AsyncFn() -> Result<u64, Failure>) -> Result<u64, Failure> {
    let (mut least, mut since) = (u64::MAX, Instant::now());
    loop {
        let now = missing().await?;
        if now < least {
            (least, since) = (now, Instant::now());
        }
        if now == 0 || since.elapsed() > QUIET_MAX {
            return Ok(now);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn exported(directory: PathBuf, prefix: &str) -> io::Result<Delivered> {
    #[derive(Deserialize)]
    struct Line {
        key: String,
        version: u64,
    }
    let (mut delivered, mut paths) = (Delivered::default(), vec![directory]);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            for entry in std::fs::read_dir(path)? {
                paths.push(entry?.path());
            }
        } else if path.is_file() {
            for line in BufReader::new(std::fs::File::open(path)?).lines() {
                // The last line may be incomplete. The next poll reads it.
                let line = Some(line?).filter(|line| line.contains(prefix));
                if let Some(Line { key, version }) = line.and_then(|line| serde_json::from_str(&line).ok()) {
                    delivered.add(key.as_bytes(), version);
                }
            }
        }
    }
    Ok(delivered)
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeat_does_not_hide_a_gap_in_the_export() {
        let directory = tempfile::tempdir().unwrap();
        let line = |version| format!("{{\"type\":\"put\",\"version\":{version},\"key\":\"load-a\"}}\n");
        for (broker, versions) in [("broker-0", [3, 3]), ("broker-1", [1, 5])] {
            std::fs::create_dir(directory.path().join(broker)).unwrap();
            std::fs::write(directory.path().join(broker).join("0.jsonl"), versions.map(line).concat())
                .unwrap();
        }
        for (writes, missed) in [([1, 0], 0), ([3, 0], 1), ([4, 2], 4)] {
            let acknowledged = [("load-a".into(), writes[0]), ("load-b".into(), writes[1])].into();
            assert_eq!(missed_by_exporter(directory.path(), "load-", &acknowledged).await.unwrap(), missed);
        }
    }

    #[tokio::test]
    async fn the_watch_counts_what_arrives() {
        let gateway = FakeGateway::default();
        let watcher = Watcher::start(&gateway.client().await, "load-").await.unwrap();
        (0..3).for_each(|_| gateway.change("load-a", Some(Bytes::new())));
        assert_eq!(watcher.missed(&[("load-a".into(), 3)].into()).await.unwrap(), 0);
        assert_eq!(watcher.delivered.lock().missing(&[("load-a".into(), 4)].into()), 1);
    }
}
