//! Doubles the partitions until the cluster has as many as its shape says.
//!
//! A doubling takes seconds, and only a whole cluster accepts one. So the round begins each just before a fault. The
//! action cancels and repeats it until it is complete.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use evenkeel_client::ListQuery;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Record;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::Outcome;
use crate::chaos::site::Site;

/// Records that nobody changes. There are enough for several imports in each first split.
const PREFIX: &str = "unchanged/";
const RECORDS: usize = 1_000;
const VALUE_BYTES: usize = 2_500;
/// One attempt in so many is cancelled, and stays unfinished until the next.
const CANCEL_EVERY: u32 = 3;
const CANCEL_AFTER_MS: std::ops::Range<u64> = 0..500;
/// Another change or a rebalance may be running.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(8);
const BEGIN_RETRY_PAUSE: Duration = Duration::from_millis(100);

pub struct Doubling {
    /// The number of partitions after the last complete doubling.
    reached: AtomicU32,
    /// The same, or twice that.
    wanted: AtomicU32,
    unchanged: Vec<Record>,
}

/// The registers' batches have keys that share a partition by chance.
fn command(count: u32) -> String {
    format!("cluster set-partitions {count} --yes --break-batches")
}

async fn unchanged_records(site: &Site) -> Result<Vec<Record>, String> {
    site.list_all(ListQuery { prefix: PREFIX.into(), ..ListQuery::default() }).await
}

impl Doubling {
    /// For a healthy cluster.
    pub async fn new(site: &Site) -> Self {
        let mut unchanged = Vec::new();
        if site.shape.doubles() {
            let client = site.client();
            let pipeline = client.pipeline(64);
            let put = |number: usize| {
                pipeline.put(format!("{PREFIX}{number}"), vec![number as u8; VALUE_BYTES], None)
            };
            for written in join_all((0..RECORDS).map(put)).await {
                written.unwrap();
            }
            unchanged = unchanged_records(site).await.unwrap();
        }
        let count = site.shape.first_partitions;
        Self { reached: count.into(), wanted: count.into(), unchanged }
    }

    /// Aims at the next doubling, unless the last one is complete.
    fn want_more(&self, site: &Site) -> Option<u32> {
        let count =
            Some(2 * self.reached.load(SeqCst)).filter(|count| *count <= site.shape.last_partitions())?;
        self.wanted.store(count, SeqCst);
        Some(count)
    }

    /// Returns the number of partitions of the doubling that it has begun, if any.
    pub async fn begin(&self, site: &Site) -> Option<u32> {
        let (count, began) = (self.want_more(site)?, Instant::now());
        while began.elapsed() < BEGIN_TIMEOUT {
            let started = site.cli(&format!("{} --no-wait", command(count))).await.output();
            // The action may have been faster.
            if started.is_ok() || site.topology(0).await.is_ok_and(|seen| seen.partitions_count == count) {
                return Some(count);
            }
            sleep(BEGIN_RETRY_PAUSE).await;
        }
        None
    }

    /// Continues the doubling that was begun. Once the faults have ended, it also begins those that remain. Succeeds only
    /// after the last.
    pub async fn proceed(&self, site: &Site, faults_have_ended: bool, random: &mut StdRng) -> Outcome {
        if faults_have_ended {
            self.want_more(site);
        }
        let count = self.wanted.load(SeqCst);
        if self.reached.load(SeqCst) < count {
            if !faults_have_ended && random.random_ratio(1, CANCEL_EVERY) {
                sleep(Duration::from_millis(random.random_range(CANCEL_AFTER_MS))).await;
                site.cli("cluster cancel").await.output()?;
                self.check_unchanged(site).await?;
                return Err(format!("the doubling to {count} was cancelled"));
            }
            self.check_unchanged(site).await?;
            site.cli("cluster status --watch").await.output()?;
            site.cli(&command(count)).await.output()?;
            for record in self.check_unchanged(site).await? {
                assert_eq!(
                    record.partition_id,
                    partition_of(&record.key, count).0,
                    "{:?} of {count}",
                    record.key
                );
            }
            self.reached.store(count, SeqCst);
            println!("          there are {count} partitions");
        }
        if count == site.shape.last_partitions() {
            Ok(())
        } else {
            Err(format!("there are only {count} partitions"))
        }
    }

    /// At any time, a list has each record with its first value, version and revision. Returns the list.
    async fn check_unchanged(&self, site: &Site) -> Result<Vec<Record>, String> {
        let listed = unchanged_records(site).await?;
        assert_eq!(listed.len(), RECORDS, "records under {PREFIX}");
        for (now, before) in listed.iter().zip(&self.unchanged) {
            assert_eq!(*now, Record { partition_id: now.partition_id, ..before.clone() });
        }
        Ok(listed)
    }
}
