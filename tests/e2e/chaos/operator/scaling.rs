//! Grows the cluster to all brokers, shrinks it to its first size, and begins again.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::time::sleep;

use super::Outcome;
use crate::chaos::shape::Shape;
use crate::chaos::site::Site;

/// One attempt in so many is cancelled, and then repeated.
const CANCEL_EVERY: u32 = 5;
const CANCEL_AFTER_MS: std::ops::Range<u64> = 0..1_000;

pub struct Progress {
    pub changes: u32,
    /// The brokers to add after an even number of changes, and else to remove.
    outside: Vec<usize>,
}

impl Progress {
    pub fn new(shape: &Shape) -> Self {
        Self { changes: 0, outside: (shape.founders..shape.brokers()).collect() }
    }

    fn command(&self) -> String {
        let brokers: Vec<String> = self.outside.iter().map(ToString::to_string).collect();
        let verb = if self.changes.is_multiple_of(2) { "add" } else { "decommission" };
        format!("cluster {verb} {}", brokers.join(","))
    }

    fn advance(&mut self, shape: &Shape, random: &mut StdRng) {
        self.changes += 1;
        if !self.changes.is_multiple_of(2) {
            let zones_without = |outside: &[usize]| {
                let staying = (0..shape.brokers()).filter(|broker| !outside.contains(broker));
                staying.map(|broker| shape.zone(broker)).collect::<BTreeSet<_>>()
            };
            let mut choices = std::iter::repeat_with(|| (0..shape.brokers()).sample(random, shape.spares));
            self.outside = choices.find(|outside| zones_without(outside) == zones_without(&[])).unwrap();
        }
    }
}

/// Makes the next change, or continues one that has failed.
pub async fn change(site: &Site, progress: &Mutex<Progress>, random: &mut StdRng) -> Outcome {
    let command = progress.lock().command();
    site.cli("cluster status --watch").await.output()?;
    if random.random_ratio(1, CANCEL_EVERY) {
        site.cli(&format!("{command} --no-wait")).await.output()?;
        sleep(Duration::from_millis(random.random_range(CANCEL_AFTER_MS))).await;
        site.cli("cluster cancel").await.output()?;
    }
    site.cli(&command).await.output()?;
    progress.lock().advance(&site.shape, random);
    Ok(())
}
