//! One exporter of one partition, for as long as this broker leads it.
//!
//! ```text
//! changes kept for watches ──► batch ──► sink takes it ──► position, into the partition's log once a second
//! ```
//!
//! An exporter that keeps up gets changes from memory ([`crate::change_feed`]); one that is further
//! behind reads them.
//!
//! A sink that fails is tried again after a growing pause, and nothing overtakes what it did not take. What
//! was too much for a receiver, or took it too long, is sent again in smaller batches.
//!
//! Only so many changes are kept (`data.changes_retained_max`). An exporter that falls further behind jumps
//! to what is left, and says so: in the log, in `evenkeel_exporter_lost_positions_total`, and in a line to
//! the sink.
//!
//! Cost: for each of up to `EXPORTS_MAX` exports of an exporter at once, a batch in memory and, for files, a
//! blocking thread; and one small log entry per partition, exporter and `POSITION_INTERVAL` while there is
//! something to export, none while there is not.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::Position;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::{Changes, ChangesError, Command, ExportingPhase, Offload};
use evenkeel_transport::ClientTlsError;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Exporting, Inner};
use crate::change_feed::Subscription;
use crate::config::exporters::{ExporterKind, ExporterOptions};
use crate::export::http::{HttpExport, PostError};
use crate::export::json_lines::JsonLines;
use crate::export::lines::{self, Batch};
use crate::metric_definitions as metric;
use crate::replica::{Replica, WriteResponse};

/// A position goes into a partition's log at most this often.
const POSITION_INTERVAL: Duration = Duration::from_millis(1_000);
/// How long changes gather after a batch that left none: small batches cost writes as much as large ones.
const GATHER: Duration = Duration::from_millis(10);
/// How many batches a receiver has to take before they are twice as large again.
const HALVED_FOR: u32 = 16;
const BACKOFF_MS_MIN: u64 = 100;
const BACKOFF_MS_MAX: u64 = 10_000;
/// An export that went on for this long had recovered: its next trouble is reported, even if it is the same.
const WELL_AFTER: Duration = Duration::from_secs(60);

/// Why an export did not go on.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error("files: {0}")]
    Files(io::Error),
    #[error(transparent)]
    Post(#[from] PostError),
    #[error(transparent)]
    Trust(#[from] ClientTlsError),
    #[error("reading changes: {0}")]
    Changes(io::Error),
    #[error("no majority confirms that this broker still leads")]
    Unconfirmed,
    #[error("the broker is stopping")]
    Stopping,
}

impl Exporting {
    /// Never ends unless the broker stops.
    pub(super) async fn export(&self, replica: &Arc<Replica>, exporter: &ExporterOptions) {
        let (partition, name) = (replica.partition(), exporter.name.as_str());
        let known = replica.reader().exported(name);
        // A new exporter begins with what is still kept: what came before is not for it.
        let begin = || Position(replica.reader().first_available_position().0.saturating_sub(1));
        let (after, untold) = (known.unwrap_or_else(begin), known.is_none());
        let mut export = Export::new(&self.0, replica, exporter, after, untold);
        tracing::info!(%partition, exporter = name, after = after.0, begins = untold, "exporting");
        // Before anything is exported, even if its files have to be mended first: as long as the partition's
        // log does not know where the exporter begins, nobody would notice what is dropped.
        export.tell_if_due().await;
        let (mut failures, mut said) = (0, String::new());
        loop {
            let began = (Instant::now(), export.after);
            let Err(error) = export.run().await;
            if matches!(error, ExportError::Stopping) {
                return;
            }
            metric::exports_failed(partition.0, name, 1);
            let went_on = export.after > began.1;
            failures = if went_on { 0 } else { failures + 1 };
            let went_on_for = if went_on { began.0.elapsed() } else { Duration::ZERO };
            if is_news(&mut said, &error.to_string(), went_on_for) {
                tracing::warn!(%partition, exporter = name, "exporting: {error}; trying again");
            }
            export.subscription = None;
            sleep(backoff(failures, rand::random())).await;
        }
    }
}

/// Whether an exporter's trouble should be reported: once per kind and outage, not once per attempt.
fn is_news(said: &mut String, words: &str, went_on_for: Duration) -> bool {
    let is_news = *said != *words || went_on_for >= WELL_AFTER;
    words.clone_into(said);
    is_news
}

/// Doubling, with jitter, so that partitions do not retry in step.
fn backoff(failures: u32, random: f64) -> Duration {
    let full = (BACKOFF_MS_MIN << failures.min(16)).min(BACKOFF_MS_MAX);
    Duration::from_millis(full).mul_f64(0.5 + random / 2.0)
}

impl Inner {
    async fn post(&self, exporter: &ExporterOptions, batch: &Batch) -> Result<(), ExportError> {
        let known = self.endpoints.lock().get(&exporter.name).cloned();
        let endpoint = match known {
            Some(endpoint) => endpoint,
            None => {
                let endpoint = HttpExport::new(exporter)?;
                self.endpoints.lock().insert(exporter.name.clone(), endpoint.clone());
                endpoint
            }
        };
        let posted = endpoint.post(batch).await;
        if !matches!(posted, Ok(()) | Err(PostError::Refused { .. })) {
            // Without an answer from the receiver, the next batch reads again whom to trust.
            self.endpoints.lock().remove(&exporter.name);
        }
        Ok(posted?)
    }
}

/// The files of one partition and exporter, shared by all its leaderships here: a write of the previous one
/// may still hang when the next one begins, which then has to wait for it.
#[derive(Default)]
pub struct Files {
    /// How often they have been opened.
    opened: u64,
    current: Option<JsonLines>,
}

pub type SharedFiles = Arc<Mutex<Files>>;

/// Access to the files for one leadership.
struct OpenFiles {
    files: SharedFiles,
    opened: u64,
}

impl Drop for OpenFiles {
    fn drop(&mut self) {
        // Otherwise whoever opens them next closes these.
        if let Some(mut files) = self.files.try_lock().filter(|files| files.opened == self.opened) {
            files.current = None;
        }
    }
}

/// Works on files, on a thread that may wait for their disk for ever. The room is taken for as long as the
/// thread is, even if the leadership ends before: there are only so many threads, and reads need them too.
async fn on_files<T: Send + 'static>(
    offload: Offload,
    room: OwnedSemaphorePermit,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ExportError> {
    let work = move || {
        let done = work();
        drop(room);
        done
    };
    offload.run(work).await.map_err(|_| ExportError::Stopping)?.map_err(ExportError::Files)
}

enum Sink {
    Files(OpenFiles),
    Http,
}

/// One exporter of one partition, while this broker leads it.
struct Export<'a> {
    all: &'a Inner,
    replica: &'a Arc<Replica>,
    exporter: &'a ExporterOptions,
    /// Only while the sink takes changes: everything that is applied is kept in memory for it.
    subscription: Option<Subscription>,
    /// The sink has taken everything up to here.
    after: Position,
    /// Whether the partition's log has yet to be told.
    untold: bool,
    told_at: Option<Instant>,
    /// Whether there was more when the last batch was taken.
    has_more: bool,
    /// How many batches the sink has to take before they may be of full size: every [`HALVED_FOR`] of them
    /// halve the next one.
    until_full: u32,
}

impl<'a> Export<'a> {
    fn new(
        all: &'a Inner,
        replica: &'a Arc<Replica>,
        exporter: &'a ExporterOptions,
        after: Position,
        untold: bool,
    ) -> Self {
        let (subscription, told_at, has_more, until_full) = (None, None, false, 0);
        Self { all, replica, exporter, subscription, after, untold, told_at, has_more, until_full }
    }

    async fn run(&mut self) -> Result<std::convert::Infallible, ExportError> {
        let sink = self.open().await?;
        let mut told = self.all.phase.subscribe();
        loop {
            let phase = *told.borrow_and_update();
            match phase {
                ExportingPhase::Exporting => self.tell_if_due().await,
                ExportingPhase::SoftPaused => {}
                // Nor does it write its position then: a soft pause may have come before.
                ExportingPhase::Paused => {
                    self.subscription = None;
                    drop(told.wait_for(|phase| *phase != ExportingPhase::Paused).await);
                    continue;
                }
            }
            let has_exported = self.step(&sink).await;
            // Other exporters may have needed its place there.
            self.untold |= self.replica.reader().exported(&self.exporter.name).is_none();
            if !has_exported? {
                let due = self.due();
                // If there is none, it was paused while it waited for room.
                let Some(subscription) = &mut self.subscription else { continue };
                tokio::select! {
                    () = subscription.woken() => {}
                    _ = told.changed() => {}
                    () = sleep_until(due), if self.untold && phase == ExportingPhase::Exporting => {}
                }
            } else if !self.has_more {
                sleep(GATHER).await;
            }
        }
    }

    async fn open(&self) -> Result<Sink, ExportError> {
        match self.exporter.kind {
            ExporterKind::Http => Ok(Sink::Http),
            ExporterKind::JsonLines => {
                let (options, node, partition) =
                    (self.exporter.clone(), self.all.node, self.replica.partition());
                let room = self.room().await?;
                let key = (partition, options.name.clone());
                let files = Arc::clone(self.all.files.lock().entry(key).or_default());
                let open = move || {
                    let mut shared = files.lock();
                    shared.opened += 1;
                    let opened = shared.opened;
                    shared.current = Some(JsonLines::open(&options, node, partition)?);
                    drop(shared);
                    Ok(OpenFiles { files, opened })
                };
                Ok(Sink::Files(on_files(self.all.offload, room, open).await?))
            }
        }
    }

    async fn room(&self) -> Result<OwnedSemaphorePermit, ExportError> {
        let room = self.all.room.get(&self.exporter.name).ok_or(ExportError::Stopping)?;
        Arc::clone(room).acquire_owned().await.map_err(|_| ExportError::Stopping)
    }

    /// Exports the next batch. Returns whether there was one.
    async fn step(&mut self, sink: &Sink) -> Result<bool, ExportError> {
        // A leader that was paused or is cut off may have a successor that is further: what comes late would
        // put old values over new ones. Boxed because it takes kilobytes, which every exporter would keep.
        if Box::pin(self.replica.confirm_leadership()).await.is_err() {
            return Err(ExportError::Unconfirmed);
        }
        let room = self.room().await?;
        // The wait for room may have been long, and whoever has paused exporting meanwhile relies on the
        // pause.
        if *self.all.phase.borrow() == ExportingPhase::Paused {
            return Ok(false);
        }
        let (partition, after) = (self.replica.partition(), self.after);
        let halvings = self.until_full.div_ceil(HALVED_FOR);
        let records_max = self.exporter.batch_records_max >> halvings;
        let bytes_max = (self.exporter.batch_bytes_max >> halvings).max(1);
        let subscription = self.subscription.get_or_insert_with(|| {
            self.all.watches.subscribe(partition.0, self.replica.reader(), Bytes::new())
        });
        // What is no longer kept is a gap, even if it is still in memory.
        let is_gone = after.0 + 1 < self.replica.reader().first_available_position().0;
        let at_hand =
            if is_gone { Err(after.0) } else { subscription.at_hand(after.0, records_max, bytes_max) };
        // Decided now, since whatever comes from here on may gather. An exporter that has to read is behind.
        self.has_more = at_hand.as_ref().map_or(true, |changes| subscription.is_behind(changes.up_to.0));
        let read = match at_hand {
            Ok(Changes { events, up_to }) if events.is_empty() => Ok((None, up_to)),
            // Lines of large values take as long to make as changes take to read.
            at_hand => {
                let read = self.replica.reader().off_runtime(move |reader| {
                    let read = |after| reader.changes(Position(after), &[], records_max, bytes_max);
                    let Changes { events, up_to } = at_hand.or_else(read)?;
                    Ok((lines::batch(partition, &events, up_to), up_to))
                });
                read.await.map_err(|_| ExportError::Stopping)?
            }
        };
        let (batch, jumps_to) = match read {
            Ok((Some(batch), _)) => (batch, None),
            Ok((None, up_to)) => {
                self.reach(up_to);
                return Ok(false);
            }
            Err(ChangesError::Io(error)) => return Err(ExportError::Changes(error)),
            Err(ChangesError::OutOfRange { first_available: first }) => {
                (lines::gap(partition, after, first), Some(first))
            }
        };
        let delivered = self.deliver(sink, &batch, room).await;
        match &delivered {
            Ok(()) => self.until_full = self.until_full.saturating_sub(1),
            Err(ExportError::Post(error)) if error.asks_for_less() && records_max > 1 => {
                self.until_full += HALVED_FOR;
            }
            Err(_) => {}
        }
        delivered?;
        // Only now: a gap that the receiver did not take grows, and is sent again.
        if let Some(first) = jumps_to {
            self.lost(after, first);
        }
        metric::exported(partition.0, &self.exporter.name, batch.count as u64);
        self.untold = true;
        self.reach(batch.up_to);
        Ok(true)
    }

    fn lost(&self, after: Position, first: Position) {
        let (partition, exporter) = (self.replica.partition(), self.exporter.name.as_str());
        let lost = first.0.saturating_sub(after.0 + 1);
        tracing::error!(
            %partition, exporter, after = after.0, first_available = first.0,
            "changes of {lost} positions are not kept any more and will not be exported; raise data.changes_retained_max"
        );
        metric::export_lost(partition.0, exporter, lost);
    }

    fn reach(&mut self, up_to: Position) {
        self.after = up_to;
        self.all.reached.lock().insert((self.replica.partition(), self.exporter.name.clone()), up_to);
    }

    async fn deliver(
        &self,
        sink: &Sink,
        batch: &Batch,
        room: OwnedSemaphorePermit,
    ) -> Result<(), ExportError> {
        match sink {
            Sink::Http => {
                let _room = room;
                self.all.post(self.exporter, batch).await
            }
            Sink::Files(OpenFiles { files, opened }) => {
                let (files, opened, batch) = (Arc::clone(files), *opened, batch.clone());
                let add = move || {
                    let mut files = files.lock();
                    let is_mine = files.opened == opened;
                    match files.current.as_mut().filter(|_| is_mine) {
                        Some(current) => current.add(&batch),
                        None => Err(io::Error::other("a later leadership writes them")),
                    }
                };
                on_files(self.all.offload, room, add).await
            }
        }
    }

    fn due(&self) -> Instant {
        self.told_at.map_or_else(Instant::now, |at| at + POSITION_INTERVAL)
    }

    /// Writes the position to the partition's log. If that fails, it is tried again later; at worst something
    /// is repeated.
    async fn tell_if_due(&mut self) {
        let is_due = self.told_at.is_none_or(|at| at.elapsed() >= POSITION_INTERVAL);
        if !self.untold || !is_due {
            return;
        }
        let told = pb::ExportedPosition { exporter: self.exporter.name.clone(), position: self.after.0 };
        let command = pb::Command { exported: vec![told], ..Default::default() };
        let mut known = false;
        let write = self.replica.write(vec![Command(command.encode_to_vec().into())], |answer| {
            known = matches!(answer, WriteResponse::Outcome(_));
        });
        write.await;
        self.told_at = Some(Instant::now());
        self.untold = !known;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::routing::post;
    use evenkeel_protocol::v1::batch_operation::Operation;
    use evenkeel_protocol::v1::{BatchOperation, BatchPut};
    use evenkeel_raft_storage::{
        DataDirectory, EXPORTERS_MAX, LogOptions, SharedLog, SimulatedState, StateStore, StoreOptions,
    };
    use futures::FutureExt;
    use http::StatusCode;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use openraft::ServerState;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;

    use super::super::{EXPORTS_MAX, is_exported};
    use super::*;
    use crate::change_feed::ChangeFeeds;
    use crate::config::Options;
    use crate::disk::marks::Marks;
    use crate::membership::hosted::start_replicas;
    use crate::replica::start::Host;
    use crate::replication::peer::Peers;

    const FILES: &str = "files";
    const PARTITIONS: usize = 8;

    /// A partition that is led here, with ten changes, and an exporter to files.
    struct Led {
        _folder: tempfile::TempDir,
        state: SimulatedState,
        exporting: Exporting,
        replica: Arc<Replica>,
    }

    impl Led {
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
            let log = SharedLog::open_on_disk(LogOptions::new(data.log_directory())).unwrap();
            let kept = StoreOptions { changes_retained_max, ..StoreOptions::default() };
            let state = SimulatedState::new();
            let store = StateStore::open_simulated(&state, kept).unwrap();
            let marks = Marks::read(data.clone(), offload).unwrap();
            let host = Host::new(&options, log, store, Peers::default());
            let registry = start_replicas(&host, &validated.hosted(), &marks).await;
            let replica = registry.unwrap().iter().find(|replica| is_exported(replica)).unwrap();
            replica.campaign().await;
            replica.raft().wait(None).state(ServerState::Leader, "it leads").await.unwrap();
            assert!(replica.has_caught_up().await);

            let files = format!(
                "name = {FILES:?}\nkind = \"json-lines\"\ndirectory = {:?}",
                folder.path().join("exports").display().to_string()
            );
            let exporters = vec![toml::from_str(&files).unwrap()];
            let watches = Arc::new(ChangeFeeds::new(1));
            let exporting = Exporting::load(exporters, validated.node, data, offload, watches).unwrap();
            let led = Self { _folder: folder, state, exporting, replica };
            for _ in 0..10 {
                led.put("1").await;
            }
            led
        }

        async fn put(&self, value: &str) {
            let put = BatchPut { key: "a".into(), value: value.to_owned().into(), precondition: None };
            let put = BatchOperation { operation: Some(Operation::Put(put)) };
            self.write(pb::Command { operations: vec![put], ..Default::default() }).await;
        }

        async fn write(&self, command: pb::Command) {
            let command = Command(command.encode_to_vec().into());
            self.replica
                .write(vec![command], |answer| assert!(matches!(answer, WriteResponse::Outcome(_))))
                .await;
        }

        async fn tell(&self, exporters: impl IntoIterator<Item = String>) {
            let told = |exporter| pb::ExportedPosition { exporter, position: 1 };
            let exported = exporters.into_iter().map(told).collect();
            self.write(pb::Command { exported, ..Default::default() }).await;
        }

        /// Returns once the partition's log knows how far the exporter is.
        async fn told(&self) {
            let mut applied = self.replica.reader().applied();
            while self.replica.reader().exported(FILES).is_none() {
                applied.changed().await.unwrap();
            }
        }

        fn export(&self) -> Export<'_> {
            let all = &self.exporting.0;
            Export::new(all, &self.replica, &all.exporters[0], Position(1), false)
        }

        /// With an exporter to this receiver instead.
        fn posting_to(&self, listener: &TcpListener) -> Exporting {
            let address = listener.local_addr().unwrap();
            let hook = format!("name = \"hook\"\nkind = \"http\"\nurl = \"http://{address}\"");
            let Inner { node, data, offload, watches, .. } = &*self.exporting.0;
            let exporters = vec![toml::from_str(&hook).unwrap()];
            Exporting::load(exporters, *node, data.clone(), *offload, watches.clone()).unwrap()
        }
    }

    #[test]
    fn what_was_lost_is_counted_once_however_often_its_receiver_failed() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let story = async {
            let led = Led::new().await;
            let mut export = led.export();
            let closed = Sink::Files(OpenFiles { files: SharedFiles::default(), opened: 1 });
            for _ in 0..3 {
                export.step(&closed).await.unwrap_err();
            }
            let files = export.open().await.unwrap();
            assert!(export.step(&files).await.unwrap());
            led.replica.reader().first_available_position().0 - 2
        };
        let lost = metrics::with_local_recorder(&recorder, || runtime.block_on(story));
        let shown = recorder.handle().render();
        let counted = shown.lines().find(|line| line.starts_with("evenkeel_exporter_lost_positions_total{"));
        assert!(lost > 0 && counted.unwrap().ends_with(&format!(" {lost}")), "{lost}: {shown}");
    }

    #[tokio::test]
    async fn an_exporter_that_keeps_up_has_nothing_read_from_the_state_database() {
        let led = Led::keeping(100).await;
        let mut export = led.export();
        export.after = Position(*led.replica.reader().applied().borrow());
        let files = export.open().await.unwrap();
        assert!(!export.step(&files).await.unwrap());
        led.put("1").await;
        export.subscription.as_mut().unwrap().woken().await;
        // From now on that fails.
        led.state.crash(0);
        assert!(export.step(&files).await.unwrap());
        assert!(!export.step(&files).await.unwrap());
    }

    #[tokio::test]
    async fn an_exporter_goes_on_at_once_while_more_waits_however_small_its_batches_are() {
        let led = Led::keeping(100).await;
        // Two of these changes are too much for one batch, and one does not fill it.
        let change = "1".repeat(1_000);
        let exporter = ExporterOptions { batch_bytes_max: 1_500, ..led.exporting.0.exporters[0].clone() };
        let mut export = Export { exporter: &exporter, ..led.export() };
        export.after = Position(*led.replica.reader().applied().borrow());
        let files = export.open().await.unwrap();
        assert!(!export.step(&files).await.unwrap());
        for _ in 0..3 {
            led.put(&change).await;
        }
        let newest = *led.replica.reader().applied().borrow();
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
    async fn no_changes_are_kept_in_memory_while_exporting_is_paused_or_the_receiver_is_away() {
        let led = Led::new().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to_nobody = led.posting_to(&listener);
        drop(listener);
        let Inner { watches, phase, .. } = &*led.exporting.0;
        let kept = async |expected: bool| {
            while watches.has_feed(led.replica.partition().0) != expected {
                tokio::task::yield_now().await;
            }
        };
        for exporting in [&led.exporting, &to_nobody] {
            let story = async {
                kept(true).await;
                phase.send_replace(ExportingPhase::Paused);
                kept(false).await;
            };
            tokio::select! {
                biased;
                () = exporting.export(&led.replica, &exporting.0.exporters[0]) => panic!("it gave up"),
                told = tokio::time::timeout(Duration::from_secs(10), story) => told.unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn an_exporter_whose_place_others_needed_tells_again_how_far_it_is() {
        let led = Led::new().await;
        led.tell([FILES.to_owned()]).await;
        let mut export = led.export();
        // Nothing to export, so nothing else to tell.
        export.after = Position(*led.replica.reader().applied().borrow());
        let story = async {
            led.tell((0..EXPORTERS_MAX).map(|other| other.to_string())).await;
            led.told().await;
        };
        tokio::select! {
            ended = export.run() => panic!("{ended:?}"),
            told = tokio::time::timeout(Duration::from_secs(10), story) => told.unwrap(),
        }
    }

    #[tokio::test]
    async fn an_exporter_tells_where_it_begins_though_its_files_cannot_be_opened() {
        let led = Led::new().await;
        let exporter = &led.exporting.0.exporters[0];
        std::fs::write(&exporter.directory, "no folder").unwrap();
        tokio::select! {
            () = led.exporting.export(&led.replica, exporter) => panic!("it gave up"),
            told = tokio::time::timeout(Duration::from_secs(10), led.told()) => told.unwrap(),
        }
    }

    #[tokio::test]
    async fn a_pause_does_not_tell_what_was_exported_while_paused_softly() {
        let led = Led::new().await;
        led.tell([FILES.to_owned()]).await;
        let known = led.replica.reader().exported(FILES);
        let mut export = led.export();
        let files = export.open().await.unwrap();
        let phase = &led.exporting.0.phase;
        phase.send_replace(ExportingPhase::SoftPaused);
        assert!(export.step(&files).await.unwrap());
        phase.send_replace(ExportingPhase::Paused);
        tokio::select! {
            biased;
            ended = export.run() => panic!("{ended:?}"),
            // Whatever position the exporter writes is in the log before this.
            () = led.write(pb::Command::default()) => {}
        }
        assert_eq!(led.replica.reader().exported(FILES), known);
    }

    #[tokio::test]
    async fn who_waits_for_room_while_exporting_is_paused_exports_nothing_until_it_is_resumed() {
        let led = Led::new().await;
        let mut export = led.export();
        let files = export.open().await.unwrap();
        let Inner { room, phase, .. } = &*led.exporting.0;
        let taken = room[FILES].acquire_many(EXPORTS_MAX as u32).await.unwrap();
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
    async fn who_cannot_tell_that_it_still_leads_exports_nothing() {
        let led = Led::new().await;
        let mut export = led.export();
        let files = export.open().await.unwrap();
        led.replica.raft().shutdown().await.unwrap();
        assert!(matches!(export.step(&files).await, Err(ExportError::Unconfirmed)));
    }

    /// How many connections the partitions open to a receiver that answers each batch with `status`.
    async fn connections_to_receiver(status: &'static str, is_taken: bool) -> usize {
        let led = Led::new().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporting = led.posting_to(&listener);
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = connections.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                    let mut request = Vec::new();
                    while stream.read_buf(&mut request).await.unwrap() > 0 {
                        if request.ends_with(b"}\n") {
                            request.clear();
                            stream.write_all(answer.as_bytes()).await.unwrap();
                        }
                    }
                });
            }
        });
        for _ in 0..PARTITIONS {
            let exporter = &exporting.0.exporters[0];
            let mut export = Export { all: &exporting.0, exporter, ..led.export() };
            let sink = export.open().await.unwrap();
            assert_eq!(export.step(&sink).await.is_ok(), is_taken);
        }
        connections.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn partitions_share_their_connections_to_a_receiver_also_when_it_refuses_batches() {
        for (status, is_taken) in [("200 OK", true), ("503 Service Unavailable", false)] {
            // A connection may not be free again at once.
            let opened = connections_to_receiver(status, is_taken).await;
            assert!((1..PARTITIONS).contains(&opened), "{status}: {opened}");
        }
    }

    #[tokio::test]
    async fn a_receiver_that_takes_only_small_batches_gets_everything() {
        let led = Led::keeping(100).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporting = led.posting_to(&listener);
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
        let mut export = Export { all: &exporting.0, exporter: &exporting.0.exporters[0], ..led.export() };
        let sink = export.open().await.unwrap();
        // Enough to find out how much it takes, and to export everything.
        for _ in 0..30 {
            let _ = export.step(&sink).await;
        }
        assert_eq!(taken.load(Ordering::Relaxed), 10);
    }

    #[tokio::test]
    async fn a_thread_that_waits_for_files_keeps_its_room_when_the_leadership_is_over() {
        let room = Arc::new(Semaphore::new(1));
        let (answers, disk) = std::sync::mpsc::channel::<()>();
        let taken = Arc::clone(&room).try_acquire_owned().unwrap();
        let export = on_files(Offload::Threads, taken, move || Ok(disk.recv().is_ok()));
        assert!(export.now_or_never().is_none());
        assert_eq!(room.available_permits(), 0);
        drop(answers);
        drop(room.acquire().await.unwrap());
    }

    #[test]
    fn trouble_is_told_once_and_again_when_the_exporter_was_well_in_between() {
        let (mut said, brief) = (String::new(), WELL_AFTER / 2);
        let table = [
            ("refused", Duration::ZERO, true),
            ("refused", Duration::ZERO, false),
            ("refused", brief, false),
            ("late", Duration::ZERO, true),
            ("late", WELL_AFTER, true),
            ("late", Duration::ZERO, false),
        ];
        for (nth, (words, went_on_for, told)) in table.into_iter().enumerate() {
            assert_eq!(is_news(&mut said, words, went_on_for), told, "{nth}: {words}");
        }
    }

    #[test]
    fn pauses_grow_to_a_cap() {
        let pauses: Vec<u128> = (0..9).map(|failures| backoff(failures, 1.0).as_millis()).collect();
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        assert_eq!(backoff(60, 0.0).as_millis(), 5_000);
    }
}
