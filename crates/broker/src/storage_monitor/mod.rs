//! Measures this broker's storage once a second, for flow control, elections, metrics and the cluster's health.

mod apply_lag;
mod sync_times;

use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::{Backlog, SLOW_SYNC, StateStore, Wal};
use futures::FutureExt;

use self::apply_lag::ApplyLag;
use self::sync_times::SyncTimes;
use crate::config::Scheme;
use crate::disk::flow_control::FlowControl;
use crate::disk::free_space::copy_reserve;
use crate::election::elector::{Elector, Impediment};
use crate::metric_definitions as metric;
use crate::status::StatusHub;

const INTERVAL: Duration = Duration::from_secs(1);
/// Seconds after which throttling counts as lasting, and as over.
const THROTTLING_SECONDS: u32 = 15;
/// The same for storage that lags.
const LAGGING_SECONDS: u32 = 3;

/// A condition that changes only once most recent samples say so.
#[derive(Debug, Default)]
struct Lasting {
    score: u32,
    holds: bool,
}

impl Lasting {
    /// Returns the new state if it has changed.
    fn record(&mut self, sample: bool, samples: u32) -> Option<bool> {
        self.score = if sample { (self.score + 1).min(samples) } else { self.score.saturating_sub(1) };
        let holds = self.score == samples || self.holds && self.score > 0;
        (std::mem::replace(&mut self.holds, holds) != holds).then_some(holds)
    }
}

#[derive(Debug, Default)]
struct History {
    syncs: SyncTimes,
    applies: ApplyLag,
    throttles: Lasting,
    lags: Lasting,
    throttled_total: Duration,
}

pub struct StorageMonitor {
    pub store: StateStore,
    pub wal: Wal,
    pub flow: FlowControl,
    pub elector: Elector,
    pub status: StatusHub,
    pub scheme: Scheme,
    pub free_bytes_min: u64,
}

impl StorageMonitor {
    /// Never returns.
    pub async fn run(self) {
        let (mut history, mut backlog) = (History::default(), Backlog::default());
        let mut reading = self.store.backlog().boxed();
        loop {
            let next = tokio::time::Instant::now() + INTERVAL;
            // The database holds its lock while it syncs, and a slow disk must not hide itself.
            if let Ok(read) = tokio::time::timeout(INTERVAL / 4, &mut reading).await {
                (backlog, reading) = (read, self.store.backlog().boxed());
            }
            self.status.set_vitals(self.sample(&mut history, backlog));
            tokio::time::sleep_until(next).await;
        }
    }

    fn sample(&self, history: &mut History, backlog: Backlog) -> pb::Vitals {
        let History { syncs, applies, throttles, lags, throttled_total } = history;
        syncs.record(self.wal.take_syncs());
        // Without writes, nothing else would show that the disk has recovered.
        if syncs.typical() > SLOW_SYNC {
            self.wal.probe_disk();
        }
        let throttled = self.flow.sample(backlog, syncs.reported());
        match throttles.record(throttled > INTERVAL / 4, THROTTLING_SECONDS) {
            Some(true) => {
                tracing::warn!(backlog.l0_tables, "writes are slowed to the rate that compaction sustains")
            }
            Some(false) => tracing::info!("compaction keeps up again: writes are no longer slowed"),
            None => {}
        }
        let others: Vec<_> = self.status.peers().iter().filter_map(|peer| peer.storage()).collect();
        let (sync_time, pressure) = (syncs.typical(), self.flow.load().pressure);
        match lags.record(sync_times::lags(sync_time, pressure, &others), LAGGING_SECONDS) {
            Some(true) => tracing::warn!(
                ?sync_time,
                backlog.l0_tables,
                "storage is much slower here: other brokers should lead"
            ),
            Some(false) => tracing::info!("storage keeps up again: this broker may lead"),
            None => {}
        }
        self.elector.set_impediment(Impediment::StorageLags, lags.holds);

        let replicas = self.status.registry().list();
        let indices = replicas.iter().filter(|replica| !replica.is_quarantined()).map(|replica| {
            (replica.partition().0, replica.commit_index(), *replica.reader().applied().borrow())
        });
        let disk_use = pb::DiskUse {
            records: replicas.iter().map(|replica| replica.reader().records_bytes()).sum(),
            changes: replicas.iter().map(|replica| replica.reader().changes_bytes()).sum(),
            state: backlog.disk_bytes,
            wal: self.wal.disk_bytes(),
        };
        *throttled_total += throttled;
        metric::storage(backlog, *throttled_total, disk_use);
        let of_others = others.iter().filter_map(|other| other.sync_us.map(Duration::from_micros));
        let longest_sync = of_others.chain(syncs.reported()).max().unwrap_or_default();
        pb::Vitals {
            // Rounded, so that the status of a broker with a fast disk does not change every second.
            longest_sync_ms: (longest_sync.as_millis() / 10 * 10) as u32,
            slow_sync_ms: syncs.slow().map_or(0, |time| time.as_millis() as u32),
            storage_lags: lags.holds,
            throttles: throttles.holds,
            unapplied: applies.record(indices),
            out_of_descriptors: evenkeel_server::descriptors::are_exhausted(),
            disk_use: Some(disk_use),
            free_bytes_min: copy_reserve(self.free_bytes_min),
            has_fixed_layout: self.scheme == Scheme::Fixed,
            accepts_any_layout: self.scheme == Scheme::Auto
                && replicas.iter().all(|replica| replica.is_new()),
            ..pb::Vitals::default()
        }
    }
}
