//! One exporter of one partition, for as long as this broker leads it.
//!
//! ```text
//! change feed ──► batch ──► sink ──► position, committed to the partition's log once a second
//! ```
//!
//! An exporter that keeps up gets changes from memory ([`crate::change_feed`]). One that lags reads them from
//! the state database.
//!
//! A failed batch is retried with backoff, and nothing overtakes it. If it was too large or too slow for the
//! receiver, it is resent in smaller batches. A receiver's `Retry-After` holds back every partition.
//!
//! Replicas keep what it has yet to export while their disks have space ([`crate::retention`]). If that has gone,
//! it skips to the oldest retained change. It reports the gap in health, in the log, in
//! `evenkeel_exporter_lost_positions_total`, and in a line to the sink.
//!
//! Cost: for each of up to `EXPORTS_MAX` exports of an exporter at once, a batch in memory and, for files, a
//! blocking thread; and one small log entry per partition, exporter and `POSITION_INTERVAL` while there is
//! something to export, none while there is not.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Backoff, Position};
use evenkeel_raft_storage::{Changes, ChangesError, ExportingPhase};
use tokio::time::{Instant, sleep, sleep_until};

use super::handover::{crosses_seal, waits_for_parent};
use super::sink::{ExportError, Sink};
use super::{Exporting, Inner, POLL_INTERVAL, committed};
use crate::change_feed::Subscription;
use crate::config::exporters::ExporterOptions;
use crate::export::lines;
use crate::metric_definitions as metric;
use crate::replica::{Replica, WriteResponse};

/// A position is committed at most this often.
const POSITION_INTERVAL: Duration = Duration::from_millis(1_000);
/// How long changes accumulate once the exporter has caught up. Small batches slow writes as much as large
/// ones.
const LINGER: Duration = Duration::from_millis(10);
/// How many batches a receiver must accept before their size doubles again.
const HALVED_FOR: u32 = 16;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// An export that ran this long had recovered, so its next error is logged even if it is the same.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

impl Exporting {
    /// Never ends unless the broker stops.
    pub(super) async fn export(&self, replica: &Arc<Replica>, exporter: &ExporterOptions) {
        let (partition, name) = (replica.partition(), exporter.name.as_str());
        let known = committed(replica, name);
        // A new exporter starts at the oldest retained change.
        let begin = || Position(replica.reader().first_available_position().0.saturating_sub(1));
        // The exporter's position may have been lost with the partition, or with the majority of a child that now
        // waits again. Its receiver is then told of a gap.
        let before_loss = || match replica.placement().refounding? {
            loss if loss.is_loss() => loss.first_index().checked_sub(1).map(Position),
            child => replica.reader().split().is_waiting().then(|| Position(child.first_index())),
        };
        let after = known.or_else(before_loss).unwrap_or_else(begin);
        let mut export = Export {
            all: &self.0,
            replica,
            exporter,
            subscription: None,
            after,
            is_uncommitted: known.is_none(),
            committed_at: None,
            parent_done: false,
            has_more: false,
            until_full: 0,
        };
        tracing::info!(%partition, exporter = name, after = after.0, begins = known.is_none(), "exporting");
        // Commit the start position first, even before files are repaired. Until the log has it, a gap would
        // go unnoticed.
        export.commit_if_due().await;
        while waits_for_parent(replica, name) {
            sleep(POLL_INTERVAL).await;
            export.commit_if_due().await;
        }
        export.parent_done = replica.reader().is_parent_done(name);
        let (mut failures, mut last_error) = (0, String::new());
        loop {
            let began = (Instant::now(), export.after);
            let Err(error) = export.run().await;
            if matches!(error, ExportError::Stopping) {
                return;
            }
            metric::exports_failed(partition.0, name, 1);
            let progressed = export.after > began.1;
            failures = if progressed { 0 } else { failures + 1 };
            let healthy_for = if progressed { began.0.elapsed() } else { Duration::ZERO };
            if should_log(&mut last_error, &error.kind(), healthy_for) {
                tracing::warn!(%partition, exporter = name, "exporting: {error}; trying again");
            }
            export.subscription = None;
            sleep(backoff(failures, rand::random())).await;
        }
    }
}

/// Whether to log an error: once per kind and outage, not once per attempt.
fn should_log(last_error: &mut String, message: &str, healthy_for: Duration) -> bool {
    let should_log = *last_error != *message || healthy_for >= HEALTHY_AFTER;
    message.clone_into(last_error);
    should_log
}

/// Doubling, with jitter, so that partitions do not retry in step.
fn backoff(failures: u32, random: f64) -> Duration {
    Backoff::new(BACKOFF_MIN, BACKOFF_MAX).delay_after(failures, random)
}

/// One exporter of one partition, while this broker leads it.
struct Export<'a> {
    all: &'a Inner,
    replica: &'a Arc<Replica>,
    exporter: &'a ExporterOptions,
    /// Held only while the sink accepts changes, because it keeps applied changes in memory.
    subscription: Option<Subscription>,
    /// The sink has accepted everything up to here.
    after: Position,
    /// Whether the position has yet to be committed.
    is_uncommitted: bool,
    committed_at: Option<Instant>,
    /// Committed with each position, since an eviction forgets it too.
    parent_done: bool,
    /// Whether more changes were waiting after the last batch.
    has_more: bool,
    /// Batches that the sink must accept before they are full size again. Each [`HALVED_FOR`] of them halves
    /// the next batch.
    until_full: u32,
}

impl Export<'_> {
    async fn run(&mut self) -> Result<std::convert::Infallible, ExportError> {
        let sink = self.open().await?;
        let mut phases = self.all.phase.subscribe();
        loop {
            let phase = *phases.borrow_and_update();
            match phase {
                ExportingPhase::Exporting => self.commit_if_due().await,
                ExportingPhase::SoftPaused => {}
                // Commit no position either: a soft pause may have come before.
                ExportingPhase::Paused => {
                    self.subscription = None;
                    drop(phases.wait_for(|phase| *phase != ExportingPhase::Paused).await);
                    continue;
                }
            }
            if let Some(retry_at) = self.all.retry_at(self.exporter) {
                self.subscription = None;
                tokio::select! {
                    () = sleep_until(retry_at + backoff(0, rand::random())) => {}
                    _ = phases.changed() => {}
                    () = sleep_until(self.due()), if self.is_uncommitted && phase == ExportingPhase::Exporting => {}
                }
                continue;
            }
            let has_exported = self.step(&sink).await;
            // Other exporters may have evicted its position, or a child waits for it.
            self.is_uncommitted |= committed(self.replica, &self.exporter.name)
                .is_none_or(|known| crosses_seal(&self.replica.reader().split(), known.0, self.after.0));
            if !has_exported? {
                let due = self.due();
                // Without a subscription, it was paused or held back while it waited for a permit.
                let Some(subscription) = &mut self.subscription else { continue };
                tokio::select! {
                    () = subscription.woken() => {}
                    _ = phases.changed() => {}
                    () = sleep_until(due), if self.is_uncommitted && phase == ExportingPhase::Exporting => {}
                }
            } else if !self.has_more {
                sleep(LINGER).await;
            }
        }
    }

    async fn open(&self) -> Result<Sink, ExportError> {
        Sink::open(self.all, self.exporter, self.replica.partition()).await
    }

    /// Exports the next batch. Returns whether there was one.
    async fn step(&mut self, sink: &Sink) -> Result<bool, ExportError> {
        // A paused or partitioned leader may have a successor that is further ahead, and a late batch would
        // overwrite newer values. Boxed because the future takes kilobytes in every exporter.
        if Box::pin(self.replica.confirm_leadership(None)).await.is_err() {
            return Err(ExportError::Unconfirmed);
        }
        let permit = self.all.permit(self.exporter).await?;
        // Exporting may have been paused during the wait for the permit.
        if *self.all.phase.borrow() == ExportingPhase::Paused {
            return Ok(false);
        }
        // Another partition may have got a `Retry-After` meanwhile.
        if self.all.retry_at(self.exporter).is_some() {
            self.subscription = None;
            return Ok(false);
        }
        let (partition, after) = (self.replica.partition(), self.after);
        let cluster = self.all.data.cluster_identity().uuid;
        let halvings = self.until_full.div_ceil(HALVED_FOR);
        let records_max = self.exporter.batch_records_max >> halvings;
        let bytes_max = (self.exporter.batch_bytes_max >> halvings).max(1);
        let subscription = self.subscription.get_or_insert_with(|| {
            self.all.watches.subscribe(partition.0, self.replica.reader(), Bytes::new())
        });
        // Changes that are no longer retained are a gap, even if they are still in memory.
        let is_gone = after.0 + 1 < self.replica.reader().first_available_position().0;
        let cached =
            if is_gone { Err(after.0) } else { subscription.cached(after.0, records_max, bytes_max) };
        // Decided now, because later changes may accumulate. An exporter that has to read is behind.
        self.has_more = cached.as_ref().map_or(true, |changes| subscription.is_behind(changes.up_to.0));
        let read = match cached {
            Ok(Changes { events, up_to }) if events.is_empty() => Ok((None, up_to)),
            // Encoding large values takes as long as reading them.
            cached => {
                let read = self.replica.reader().off_runtime(move |reader| {
                    let read = |after| reader.changes(Position(after), &[], records_max, bytes_max);
                    let Changes { events, up_to } = cached.or_else(read)?;
                    Ok((lines::batch(cluster, partition, &events, up_to), up_to))
                });
                read.await.map_err(|_| ExportError::Stopping)?
            }
        };
        let (batch, skips_to) = match read {
            Ok((Some(batch), _)) => (batch, None),
            Ok((None, up_to)) => {
                self.reach(up_to);
                return Ok(false);
            }
            Err(ChangesError::Io(error)) => return Err(ExportError::Changes(error)),
            Err(ChangesError::OutOfRange { first_available: first }) => {
                (lines::gap(cluster, partition, after, first), Some(first))
            }
        };
        let delivered = sink.deliver(self.all, self.exporter, &batch, permit).await;
        match &delivered {
            Ok(()) => self.until_full = self.until_full.saturating_sub(1),
            Err(ExportError::Post(error)) if error.asks_for_less() && records_max > 1 => {
                self.until_full += HALVED_FOR;
            }
            Err(_) => {}
        }
        delivered?;
        // Count the gap only now: one that the receiver did not accept grows, and is sent again.
        if let Some(first) = skips_to {
            self.lost(after, first);
        }
        metric::exported(partition.0, &self.exporter.name, batch.count as u64);
        self.is_uncommitted = true;
        self.reach(batch.up_to);
        Ok(true)
    }

    fn lost(&self, after: Position, first: Position) {
        let (partition, exporter) = (self.replica.partition(), self.exporter.name.as_str());
        let lost = first.0.saturating_sub(after.0 + 1);
        tracing::error!(
            %partition, exporter, after = after.0, first_available = first.0,
            "changes of {lost} positions are not kept any more and will not be exported; unless the partition has lost \
             writes, the disk had no space for them. Give the receiver a new copy of the records"
        );
        self.all.skipped_at.lock().insert((partition, exporter.to_owned()), Instant::now());
        metric::export_lost(partition.0, exporter, lost);
    }

    fn reach(&mut self, up_to: Position) {
        self.after = up_to;
        self.all.reached.lock().insert((self.replica.partition(), self.exporter.name.clone()), up_to);
    }

    fn due(&self) -> Instant {
        self.committed_at.map_or_else(Instant::now, |at| at + POSITION_INTERVAL)
    }

    /// Commits the position. A failure is retried later, and at worst causes duplicates.
    async fn commit_if_due(&mut self) {
        let is_due = self.committed_at.is_none_or(|at| at.elapsed() >= POSITION_INTERVAL);
        if !self.is_uncommitted || !is_due {
            return;
        }
        let position = pb::ExportedPosition {
            exporter: self.exporter.name.clone(),
            position: self.after.0,
            parent_done: self.parent_done,
        };
        let command = pb::Command { exported: vec![position], ..Default::default() };
        let response = self.replica.write_own(&command).await;
        self.committed_at = Some(Instant::now());
        self.is_uncommitted = !matches!(response, Some(WriteResponse::Outcome(_)));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::routing::post;
    use evenkeel_cluster::map::{FirstKeys, GroupEntry, Refounding};
    use evenkeel_protocol::v2::BatchPut;
    use evenkeel_protocol::v3::BatchOperation;
    use evenkeel_protocol::v3::batch_operation::Operation;
    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::{
        DataDirectory, EXPORTERS_MAX, Offload, StateStore, StoreOptions, Wal, WalOptions,
    };
    use http::StatusCode;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use openraft::ServerState;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::handover::parent_done;
    use super::super::{EXPORTS_MAX, is_exported};
    use super::*;
    use crate::change_feed::ChangeFeeds;
    use crate::config::Options;
    use crate::disk::layout::seed;
    use crate::disk::marks::Marks;
    use crate::membership::hosted::Starter;
    use crate::registry::Registry;
    use crate::replica::start::Host;
    use crate::replication::peers::Peers;

    const FILES: &str = "files";
    const PARTITIONS: usize = 8;

    /// A partition that is led here, with ten changes, and an exporter to files.
    struct Fixture {
        _folder: tempfile::TempDir,
        state: SimulatedState,
        exporting: Exporting,
        replica: Arc<Replica>,
    }

    impl Fixture {
        /// Keeps only the newest change.
        async fn new() -> Self {
            Self::keeping(1).await
        }

        async fn keeping(changes_retained_max: u64) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let mut options = Options::default();
            (options.cluster.partitions, options.cluster.replication_factor) = (1, 1);
            let validated = options.validate().unwrap();
            let data = DataDirectory::open(folder.path(), &options.cluster.id, 0, 1).unwrap();
            let (data, offload) = (Arc::new(data), Offload::InPlace);
            let log = Wal::open_on_disk(WalOptions::new(data.log_directory())).unwrap();
            let kept = StoreOptions { changes_retained_max, ..StoreOptions::default() };
            let state = SimulatedState::new();
            let store = StateStore::open_simulated(&state, kept).unwrap();
            let marks = Marks::read(data.clone(), offload).unwrap();
            let host = Host::new(&options, log, store, Peers::default());
            let starter =
                Starter { host, registry: Registry::default(), marks: Arc::new(marks), is_claimed: false };
            starter
                .start_held(
                    &seed(&options, &validated).unwrap(),
                    &[(evenkeel_protocol::PartitionId(1), 0)].into(),
                )
                .await
                .unwrap();
            let replica = starter.registry.iter().find(|replica| is_exported(replica)).unwrap();
            replica.campaign().await;
            replica.raft().wait(None).state(ServerState::Leader, "it leads").await.unwrap();
            assert!(replica.has_caught_up().await);

            let files = format!(
                "name = {FILES:?}\nkind = \"json-lines\"\ndirectory = {:?}",
                folder.path().join("exports").display().to_string()
            );
            let exporters = vec![toml::from_str(&files).unwrap()];
            let watches = Arc::new(ChangeFeeds::new(1));
            let exporting = Exporting::load(exporters, data, offload, watches).unwrap();
            let fixture = Self { _folder: folder, state, exporting, replica };
            for _ in 0..10 {
                fixture.put("1").await;
            }
            fixture
        }

        async fn put(&self, value: &str) {
            let put = BatchPut {
                key: "a".into(),
                value: value.to_owned().into(),
                precondition: None,
                ttl_ms: None,
            };
            let put = BatchOperation { operation: Some(Operation::Put(put)) };
            self.write(pb::Command { operations: vec![put], ..Default::default() }).await;
        }

        async fn write(&self, command: pb::Command) {
            assert!(matches!(self.replica.write_own(&command).await, Some(WriteResponse::Outcome(_))));
        }

        async fn commit_positions(&self, exporters: impl IntoIterator<Item = String>) {
            let position = |exporter| pb::ExportedPosition { exporter, position: 1, parent_done: false };
            let exported = exporters.into_iter().map(position).collect();
            self.write(pb::Command { exported, ..Default::default() }).await;
        }

        /// Returns once the partition's log knows how far the exporter is.
        async fn await_position(&self) {
            let mut applied = self.replica.reader().applied();
            while self.replica.reader().exported(FILES).is_none() {
                applied.changed().await.unwrap();
            }
        }

        fn export(&self) -> Export<'_> {
            let all = &self.exporting.0;
            Export {
                all,
                replica: &self.replica,
                exporter: &all.exporters[0],
                subscription: None,
                after: Position(1),
                is_uncommitted: false,
                committed_at: None,
                parent_done: false,
                has_more: false,
                until_full: 0,
            }
        }

        /// With an exporter to this receiver instead.
        fn posting_to(&self, listener: &TcpListener) -> Exporting {
            let address = listener.local_addr().unwrap();
            let hook = format!("name = \"hook\"\nkind = \"http\"\nurl = \"http://{address}\"");
            let Inner { data, offload, watches, .. } = &*self.exporting.0;
            let exporters = vec![toml::from_str(&hook).unwrap()];
            Exporting::load(exporters, data.clone(), *offload, watches.clone()).unwrap()
        }
    }

    #[test]
    fn a_gap_is_counted_once_despite_retries() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let scenario = async {
            let fixture = Fixture::new().await;
            let mut export = fixture.export();
            let closed = Sink::closed();
            for _ in 0..3 {
                export.step(&closed).await.unwrap_err();
            }
            let files = export.open().await.unwrap();
            assert!(fixture.exporting.gaps(&[]).is_empty());
            assert!(export.step(&files).await.unwrap());
            assert_eq!(fixture.exporting.gaps(&[])[0].partitions, [1]);
            fixture.replica.reader().first_available_position().0 - 2
        };
        let lost = metrics::with_local_recorder(&recorder, || runtime.block_on(scenario));
        let rendered = recorder.handle().render();
        let counted =
            rendered.lines().find(|line| line.starts_with("evenkeel_exporter_lost_positions_total{"));
        assert!(lost > 0 && counted.unwrap().ends_with(&format!(" {lost}")), "{lost}: {rendered}");
    }

    #[tokio::test]
    async fn a_gap_is_reported_before_the_exporter_reaches_it() {
        let fixture = Fixture::new().await;
        let replicas = std::slice::from_ref(&fixture.replica);
        assert!(fixture.exporting.gaps(replicas).is_empty(), "a new exporter has missed nothing");
        fixture.commit_positions([FILES.to_owned()]).await;
        assert_eq!(fixture.exporting.gaps(replicas)[0].partitions, [1]);
    }

    #[tokio::test]
    async fn an_exporter_that_keeps_up_reads_from_memory() {
        let fixture = Fixture::keeping(100).await;
        let mut export = fixture.export();
        export.after = Position(*fixture.replica.reader().applied().borrow());
        let files = export.open().await.unwrap();
        assert!(!export.step(&files).await.unwrap());
        fixture.put("1").await;
        export.subscription.as_mut().unwrap().woken().await;
        // From now on that fails.
        fixture.state.crash(0);
        assert!(export.step(&files).await.unwrap());
        assert!(!export.step(&files).await.unwrap());
    }

    #[tokio::test]
    async fn an_exporter_does_not_linger_while_changes_wait() {
        let fixture = Fixture::keeping(100).await;
        // Two of these changes are too much for one batch, and one does not fill it.
        let change = "1".repeat(1_000);
        let exporter = ExporterOptions { batch_bytes_max: 1_500, ..fixture.exporting.0.exporters[0].clone() };
        let mut export = Export { exporter: &exporter, ..fixture.export() };
        export.after = Position(*fixture.replica.reader().applied().borrow());
        let files = export.open().await.unwrap();
        assert!(!export.step(&files).await.unwrap());
        for _ in 0..3 {
            fixture.put(&change).await;
        }
        let newest = *fixture.replica.reader().applied().borrow();
        let subscription = export.subscription.as_mut().unwrap();
        while !subscription.is_behind(newest - 1) {
            subscription.woken().await;
        }
        let mut goes_on = Vec::new();
        while export.step(&files).await.unwrap() {
            goes_on.push(export.has_more);
        }
        assert_eq!(goes_on, [true, true, false]);
    }

    #[tokio::test]
    async fn a_paused_or_failing_exporter_buffers_nothing() {
        let fixture = Fixture::new().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to_nobody = fixture.posting_to(&listener);
        drop(listener);
        let Inner { watches, phase, .. } = &*fixture.exporting.0;
        let kept = async |expected: bool| {
            while watches.has_feed(fixture.replica.partition().0) != expected {
                tokio::task::yield_now().await;
            }
        };
        for exporting in [&fixture.exporting, &to_nobody] {
            let scenario = async {
                kept(true).await;
                phase.send_replace(ExportingPhase::Paused);
                kept(false).await;
            };
            tokio::select! {
                biased;
                () = exporting.export(&fixture.replica, &exporting.0.exporters[0]) => panic!("it gave up"),
                result = tokio::time::timeout(Duration::from_secs(10), scenario) => result.unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn an_evicted_position_is_committed_again() {
        let fixture = Fixture::new().await;
        fixture.commit_positions([FILES.to_owned()]).await;
        let mut export = fixture.export();
        // Nothing to export, so no other reason to commit.
        export.after = Position(*fixture.replica.reader().applied().borrow());
        let scenario = async {
            fixture.commit_positions((0..EXPORTERS_MAX).map(|other| other.to_string())).await;
            fixture.await_position().await;
        };
        tokio::select! {
            ended = export.run() => panic!("{ended:?}"),
            result = tokio::time::timeout(Duration::from_secs(10), scenario) => result.unwrap(),
        }
    }

    #[tokio::test]
    async fn a_new_child_waits_for_its_parent_and_has_lost_nothing() {
        let fixture = Fixture::keeping(100).await;
        let Fixture { exporting, replica, .. } = &fixture;
        // This count makes even partition 1 a child.
        let keys = Some(FirstKeys { first_count: 0, doublings: 1, waiting: false, is_new: true });
        let refounding =
            Some(Refounding { losses: 1, version: 0, founders: [].into(), needs_routing: false, keys });
        replica.set_placement(&GroupEntry { refounding, ..replica.placement() });
        let last_put = Position(*replica.reader().applied().borrow());
        let scenario = async {
            fixture.await_position().await;
            fixture.write(parent_done("another")).await;
            assert!(committed(replica, FILES) < Some(last_put) && !exporting.0.watches.has_feed(1));
            fixture.write(parent_done(FILES)).await;
            let mut applied = replica.reader().applied();
            while committed(replica, FILES) < Some(last_put) {
                applied.changed().await.unwrap();
            }
        };
        tokio::select! {
            () = exporting.export(replica, &exporting.0.exporters[0]) => panic!("it gave up"),
            result = tokio::time::timeout(Duration::from_secs(10), scenario) => result.unwrap(),
        }
    }

    #[tokio::test]
    async fn the_start_position_is_committed_although_files_fail() {
        let fixture = Fixture::new().await;
        let exporter = &fixture.exporting.0.exporters[0];
        std::fs::write(&exporter.directory, "no folder").unwrap();
        tokio::select! {
            () = fixture.exporting.export(&fixture.replica, exporter) => panic!("it gave up"),
            result = tokio::time::timeout(Duration::from_secs(10), fixture.await_position()) => {
                result.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_pause_after_a_soft_pause_commits_no_position() {
        let fixture = Fixture::new().await;
        fixture.commit_positions([FILES.to_owned()]).await;
        let known = fixture.replica.reader().exported(FILES);
        let mut export = fixture.export();
        let files = export.open().await.unwrap();
        let phase = &fixture.exporting.0.phase;
        phase.send_replace(ExportingPhase::SoftPaused);
        assert!(export.step(&files).await.unwrap());
        phase.send_replace(ExportingPhase::Paused);
        tokio::select! {
            biased;
            ended = export.run() => panic!("{ended:?}"),
            // Whatever position the exporter writes is in the log before this.
            () = fixture.write(pb::Command::default()) => {}
        }
        assert_eq!(fixture.replica.reader().exported(FILES), known);
    }

    #[tokio::test]
    async fn a_pause_stops_an_export_that_waits_for_a_permit() {
        let fixture = Fixture::new().await;
        let mut export = fixture.export();
        let files = export.open().await.unwrap();
        let Inner { permits, phase, .. } = &*fixture.exporting.0;
        let taken = permits[FILES].acquire_many(EXPORTS_MAX as u32).await.unwrap();
        {
            let mut step = std::pin::pin!(export.step(&files));
            assert!(futures::poll!(&mut step).is_pending());
            phase.send_replace(ExportingPhase::Paused);
            drop(taken);
            assert!(!step.await.unwrap());
        }
        phase.send_replace(ExportingPhase::Exporting);
        assert!(export.step(&files).await.unwrap());
    }

    #[tokio::test]
    async fn an_unconfirmed_leader_exports_nothing() {
        let fixture = Fixture::new().await;
        let mut export = fixture.export();
        let files = export.open().await.unwrap();
        fixture.replica.raft().shutdown().await.unwrap();
        assert!(matches!(export.step(&files).await, Err(ExportError::Unconfirmed)));
    }

    /// How many connections the partitions open to a receiver that responds to each batch with `status`.
    async fn connections_to_receiver(status: &'static str, is_taken: bool) -> usize {
        let fixture = Fixture::new().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporting = fixture.posting_to(&listener);
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = connections.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                    let mut request = Vec::new();
                    while stream.read_buf(&mut request).await.unwrap() > 0 {
                        if request.ends_with(b"}\n") {
                            request.clear();
                            stream.write_all(response.as_bytes()).await.unwrap();
                        }
                    }
                });
            }
        });
        for _ in 0..PARTITIONS {
            let exporter = &exporting.0.exporters[0];
            let mut export = Export { all: &exporting.0, exporter, ..fixture.export() };
            let sink = export.open().await.unwrap();
            assert_eq!(export.step(&sink).await.is_ok(), is_taken);
        }
        connections.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn partitions_share_connections_to_a_receiver() {
        for (status, is_taken) in [("200 OK", true), ("503 Service Unavailable", false)] {
            // A connection may not be free again at once.
            let opened = connections_to_receiver(status, is_taken).await;
            assert!((1..PARTITIONS).contains(&opened), "{status}: {opened}");
        }
    }

    #[tokio::test]
    async fn batches_shrink_until_the_receiver_accepts_them() {
        let fixture = Fixture::keeping(100).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporting = fixture.posting_to(&listener);
        let taken = Arc::new(AtomicUsize::new(0));
        let counted = taken.clone();
        let take = move |body: String| {
            let status = match body.lines().count() {
                lines @ 0..=2 => {
                    counted.fetch_add(lines, Ordering::Relaxed);
                    StatusCode::OK
                }
                _ => StatusCode::PAYLOAD_TOO_LARGE,
            };
            std::future::ready(status)
        };
        let routes = Router::new().route("/", post(take));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let mut export =
            Export { all: &exporting.0, exporter: &exporting.0.exporters[0], ..fixture.export() };
        let sink = export.open().await.unwrap();
        // Enough to find out how much it takes, and to export everything.
        for _ in 0..30 {
            let _ = export.step(&sink).await;
        }
        assert_eq!(taken.load(Ordering::Relaxed), 10);
    }

    #[tokio::test]
    async fn retry_after_holds_back_other_partitions_too() {
        let fixture = Fixture::keeping(100).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporting = fixture.posting_to(&listener);
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = requests.clone();
        let refuse = move |_: String| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::ready((StatusCode::TOO_MANY_REQUESTS, [("retry-after", "600")]))
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().route("/", post(refuse))).await });
        for partition in 0..PARTITIONS {
            let mut export =
                Export { all: &exporting.0, exporter: &exporting.0.exporters[0], ..fixture.export() };
            let exported = export.step(&Sink::Http).await;
            assert_eq!(exported.ok(), (partition > 0).then_some(false));
        }
        assert_eq!(requests.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn an_error_is_logged_once_per_outage() {
        let (mut last_error, brief) = (String::new(), HEALTHY_AFTER / 2);
        let table = [
            ("refused", Duration::ZERO, true),
            ("refused", Duration::ZERO, false),
            ("refused", brief, false),
            ("late", Duration::ZERO, true),
            ("late", HEALTHY_AFTER, true),
            ("late", Duration::ZERO, false),
        ];
        for (nth, (message, healthy_for, expected)) in table.into_iter().enumerate() {
            assert_eq!(should_log(&mut last_error, message, healthy_for), expected, "{nth}: {message}");
        }
    }

    #[test]
    fn backoff_grows_to_a_cap() {
        let pauses: Vec<u128> = (0..9).map(|failures| backoff(failures, 1.0).as_millis()).collect();
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        assert_eq!(backoff(60, 0.0).as_millis(), 5_000);
    }
}
