//! Exporters push a partition's committed changes from its leader, in order and at least once. [`partition`]
//! runs one exporter for one partition.
//!
//! An export lives within a [`LeaderScope`], so an old leader has stopped exporting before its transfer
//! target campaigns. The next leader resumes at the position in the log, and repeats whatever was exported
//! after it.
//!
//! During a soft pause, exporters continue but commit no positions until they are resumed, even if a full
//! pause follows. What they export meanwhile is repeated after the next change of leader.
//!
//! [`LeaderScope`]: crate::replica::leader_scope::LeaderScope

mod files;
mod handover;
mod partition;
mod sink;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::actuator::ExporterPhase;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, PartitionId, Position};
use evenkeel_raft_storage::{DataDirectory, ExportingPhase, Offload};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

pub use self::handover::Children;
use self::sink::SharedFiles;
use super::http::HttpExport;
use crate::change_feed::ChangeFeeds;
use crate::config::exporters::ExporterOptions;
use crate::metric_definitions as metric;
use crate::replica::Replica;

/// How soon a leader scope is noticed that opens without a change of role, after an abandoned transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limits one exporter's batches in memory and threads blocked on files, over all partitions. Each exporter
/// has its own permits, so that a hung receiver blocks no other.
const EXPORTS_MAX: usize = 16;
/// How long health reports a gap after the exporter has skipped it.
const GAP_REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);

/// Cheap handle.
#[derive(Clone)]
pub struct Exporting(Arc<Inner>);

struct Inner {
    exporters: Vec<ExporterOptions>,
    node: NodeId,
    data: Arc<DataDirectory>,
    offload: Offload,
    watches: Arc<ChangeFeeds>,
    phase: watch::Sender<ExportingPhase>,
    /// Serializes changes, so that the stored phase and the effective one agree.
    changing: tokio::sync::Mutex<()>,
    /// By exporter.
    permits: BTreeMap<String, Arc<Semaphore>>,
    files: Mutex<BTreeMap<(PartitionId, String), SharedFiles>>,
    /// By exporter: the client for its receiver. All partitions share it, and so need few connections.
    endpoints: Mutex<BTreeMap<String, HttpExport>>,
    /// By exporter: the end of its receiver's latest `Retry-After`. It holds back all partitions.
    retry_at: Mutex<BTreeMap<String, Instant>>,
    /// The exporters' positions in the partitions led here.
    reached: Mutex<BTreeMap<(PartitionId, String), Position>>,
    /// When each exporter last skipped changes of a partition here, or lost one of its files.
    skipped_at: Mutex<BTreeMap<(PartitionId, String), Instant>>,
}

/// The reported state of one replica's exporters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportReport {
    /// `None` without exporters.
    pub phase: Option<ExporterPhase>,
    /// By exporter: its position and, if this broker leads, its lag.
    pub exporters: BTreeMap<String, (Option<u64>, Option<u64>)>,
}

impl Exporting {
    /// Restores the stored phase.
    pub fn load(
        exporters: Vec<ExporterOptions>,
        data: Arc<DataDirectory>,
        offload: Offload,
        watches: Arc<ChangeFeeds>,
    ) -> io::Result<Self> {
        let phase = data.exporting()?;
        if phase != ExportingPhase::Exporting && !exporters.is_empty() {
            tracing::info!("exporting is paused: POST /actuator/exporting/resume resumes it");
        }
        let permits = exporters.iter().map(|each| (each.name.clone(), Arc::new(Semaphore::new(EXPORTS_MAX))));
        let permits = permits.collect();
        Ok(Self(Arc::new(Inner {
            exporters,
            node: data.node_id(),
            data,
            offload,
            watches,
            phase: watch::Sender::new(phase),
            changing: tokio::sync::Mutex::new(()),
            permits,
            files: Mutex::default(),
            endpoints: Mutex::default(),
            retry_at: Mutex::default(),
            reached: Mutex::default(),
            skipped_at: Mutex::default(),
        })))
    }

    /// Whether there is anything to do.
    pub fn is_configured(&self) -> bool {
        !self.0.exporters.is_empty()
    }

    /// Pauses or resumes durably. Completes even if the caller is cancelled, because a stored phase must also
    /// take effect.
    pub async fn set(&self, phase: ExportingPhase) -> io::Result<()> {
        let this = self.clone();
        let changing = async move {
            let _one_at_a_time = this.0.changing.lock().await;
            let data = Arc::clone(&this.0.data);
            this.0.offload.run(move || data.set_exporting(phase)).await??;
            tracing::info!(?phase, "the exporting phase was set");
            this.0.phase.send_replace(phase);
            Ok(())
        };
        tokio::spawn(changing).await.map_err(io::Error::other)?
    }

    /// Closes the files of a partition whose replica is deleted, and forgets its positions.
    pub fn forget(&self, partition: PartitionId) {
        self.0.reached.lock().retain(|(of, _), _| *of != partition);
        // A write that still runs holds the files, and the next leadership must wait for it.
        self.0.files.lock().retain(|(of, _), files| *of != partition || Arc::strong_count(files) > 1);
    }

    /// What `/actuator/partitions` shows of a replica.
    pub fn report(&self, replica: &Replica) -> ExportReport {
        let leads = replica.leader_scope().is_some();
        let applied = *replica.reader().applied().borrow();
        let reached = self.0.reached.lock();
        let exporters = self.0.exporters.iter().map(|exporter| {
            let live = reached.get(&(replica.partition(), exporter.name.clone())).copied();
            let position = live.or_else(|| committed(replica, &exporter.name)).map(|position| position.0);
            let lag = leads.then(|| {
                applied.saturating_sub(position.unwrap_or_else(|| replica.placement().first_index()))
            });
            (exporter.name.clone(), (position, lag))
        });
        let exporters = exporters.collect();
        let phase = match (self.is_configured(), leads, *self.0.phase.borrow()) {
            (false, ..) => None,
            (true, false, _) => Some(ExporterPhase::Closed),
            (true, true, ExportingPhase::Paused) => Some(ExporterPhase::Paused),
            (true, true, ExportingPhase::SoftPaused) => Some(ExporterPhase::SoftPaused),
            (true, true, ExportingPhase::Exporting) => Some(ExporterPhase::Exporting),
        };
        ExportReport { phase, exporters }
    }

    /// The gaps that exporters have lately skipped here, and those that they will find when these replicas lead.
    pub fn gaps(&self, replicas: &[Arc<Replica>]) -> Vec<pb::ExportGaps> {
        let mut skipped_at = self.0.skipped_at.lock();
        skipped_at.retain(|_, at| at.elapsed() < GAP_REPORTED_FOR);
        let gaps_of = |exporter: &ExporterOptions| {
            let name = &exporter.name;
            let skipped = skipped_at.keys().filter(|(_, of)| of == name).map(|(partition, _)| partition.0);
            let ahead = replicas.iter().filter(|replica| lacks_unexported(replica, name));
            let partitions: BTreeSet<u32> =
                ahead.map(|replica| replica.partition().0).chain(skipped).collect();
            pb::ExportGaps { exporter: name.clone(), partitions: partitions.into_iter().collect() }
        };
        self.0.exporters.iter().map(gaps_of).filter(|gaps| !gaps.partitions.is_empty()).collect()
    }

    /// Brings the gauges up to date; called for each scrape.
    pub fn refresh_gauges(&self, replicas: impl Iterator<Item = Arc<Replica>>) {
        if !self.is_configured() {
            return;
        }
        metric::set_exporting_paused(*self.0.phase.borrow() != ExportingPhase::Exporting);
        for replica in replicas.filter(|replica| is_exported(replica)) {
            for (exporter, (position, lag)) in self.report(&replica).exporters {
                metric::set_exporter_gauges(
                    replica.partition().0,
                    &exporter,
                    position.unwrap_or(0),
                    lag.unwrap_or(0),
                );
            }
        }
    }

    /// Exports one partition whenever this broker leads it, until the replica stops.
    pub async fn follow(self, replica: Arc<Replica>, children: Children) {
        if !is_exported(&replica) {
            return;
        }
        let mut changes = replica.role_changes();
        loop {
            if let Some(scope) = replica.leader_scope() {
                let exports = async {
                    // Until then this leader may not know its predecessor's position. With a vote in flight
                    // to a slow disk, it may not even know that it has a successor.
                    if replica.confirm_leadership(None).await.is_ok() {
                        let exporters = self.0.exporters.iter();
                        join_all(exporters.map(|exporter| self.lead(&replica, exporter, &children))).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = scope.ended() => {}
                    () = exports => {}
                }
                self.0.reached.lock().retain(|(partition, _), _| *partition != replica.partition());
            }
            tokio::select! {
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                // Only a leader that is in a transfer, or continues after one, can open a scope without such
                // a change.
                () = sleep(POLL_INTERVAL), if replica.leads().is_some() => {}
            }
        }
    }

    /// All that a leader does for one exporter.
    async fn lead(&self, replica: &Arc<Replica>, exporter: &ExporterOptions, children: &Children) {
        tokio::select! {
            biased;
            () = self.export(replica, exporter) => {}
            () = self.start_children(replica, &exporter.name, children) => {}
        }
    }
}

/// An exporter's committed position. The 0 that a parent writes along with `parent_done` does not count as one.
fn committed(replica: &Replica, exporter: &str) -> Option<Position> {
    let reader = replica.reader();
    reader.exported(exporter).filter(|position| position.0 > 0 || !reader.is_parent_done(exporter))
}

/// Whether the replica has dropped changes after the exporter's committed position.
fn lacks_unexported(replica: &Replica, exporter: &str) -> bool {
    // In this order, because a position is published before the trim that it allows.
    let first = replica.reader().first_available_position();
    committed(replica, exporter).is_some_and(|position| position.0 + 1 < first.0)
}

/// The system group holds no user's records.
fn is_exported(replica: &Replica) -> bool {
    replica.partition() != evenkeel_protocol::SYSTEM_GROUP
}
