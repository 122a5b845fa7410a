//! Exporters: what a partition's leader pushes out of its committed changes, at least once and in order.
//! [`partition`] does that, for one exporter and one partition.
//!
//! A leader-side service: it begins and ends with a [`LeaderScope`], so that a leader that hands over no longer
//! exports when its target stands. The next leader continues after the position that the log names: what was
//! exported after that was written comes again.
//!
//! During a soft pause, exporters go on, but they do not write their positions until they are resumed,
//! whichever pause follows: what they export meanwhile comes again after the next change of leader. Resuming
//! writes the positions.
//!
//! [`LeaderScope`]: crate::replica::leader_scope::Tenure

mod partition;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::actuator::ExporterPhase;
use evenkeel_protocol::{NodeId, PartitionId, Position};
use evenkeel_raft_storage::{DataDirectory, ExportingPhase, Offload};
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use self::partition::SharedFiles;
use super::http::HttpExport;
use crate::change_feed::ChangeFeeds;
use crate::config::exporters::ExporterOptions;
use crate::metric_definitions as metric;
use crate::replica::Replica;

/// How soon a leadership is noticed that begins without a change of role, after a transfer that was given up.
const LOOK_INTERVAL_MS: u64 = 200;
/// How many batches of one exporter are in memory at once, and how many threads wait for its files, of all
/// partitions. Each exporter has its own, so that a receiver that hangs holds up no other.
const EXPORTS_MAX: usize = 16;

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
    /// One change at a time, so that what is remembered and what is done agree.
    changing: tokio::sync::Mutex<()>,
    /// By exporter.
    room: BTreeMap<String, Arc<Semaphore>>,
    files: Mutex<BTreeMap<(PartitionId, String), SharedFiles>>,
    /// By exporter: the client for its receiver. All partitions share it, and so need few connections.
    endpoints: Mutex<BTreeMap<String, HttpExport>>,
    /// How far the exporters of the partitions led here are.
    reached: Mutex<BTreeMap<(PartitionId, String), Position>>,
}

/// What an operator is told about one replica's exporters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// `None` without exporters.
    pub phase: Option<ExporterPhase>,
    /// By exporter: its position and, if this broker leads, what it lacks.
    pub exporters: BTreeMap<String, (Option<u64>, Option<u64>)>,
}

impl Exporting {
    /// Paused or not, as when the broker last ran.
    pub fn load(
        exporters: Vec<ExporterOptions>,
        node: NodeId,
        data: Arc<DataDirectory>,
        offload: Offload,
        watches: Arc<ChangeFeeds>,
    ) -> io::Result<Self> {
        let phase = data.exporting()?;
        if phase != ExportingPhase::Exporting && !exporters.is_empty() {
            tracing::info!("exporting is paused: POST /actuator/exporting/resume resumes it");
        }
        let room = exporters.iter().map(|each| (each.name.clone(), Arc::new(Semaphore::new(EXPORTS_MAX))));
        let room = room.collect();
        Ok(Self(Arc::new(Inner {
            exporters,
            node,
            data,
            offload,
            watches,
            phase: watch::Sender::new(phase),
            changing: tokio::sync::Mutex::new(()),
            room,
            files: Mutex::default(),
            endpoints: Mutex::default(),
            reached: Mutex::default(),
        })))
    }

    /// Whether there is anything to do.
    pub fn is_configured(&self) -> bool {
        !self.0.exporters.is_empty()
    }

    /// Pauses or resumes, from now on and durably. Runs to the end even if whoever asked has gone: what is
    /// remembered must also take effect.
    pub async fn set(&self, phase: ExportingPhase) -> io::Result<()> {
        let this = self.clone();
        let changing = async move {
            let _one_at_a_time = this.0.changing.lock().await;
            let data = Arc::clone(&this.0.data);
            this.0.offload.run(move || data.set_exporting(phase)).await??;
            tracing::info!(?phase, "told whether to export");
            this.0.phase.send_replace(phase);
            Ok(())
        };
        tokio::spawn(changing).await.map_err(io::Error::other)?
    }

    /// What `/actuator/partitions` shows of a replica.
    pub fn shown(&self, replica: &Replica) -> Exported {
        let leads = replica.leader_scope().is_some();
        let applied = *replica.reader().applied().borrow();
        let reached = self.0.reached.lock();
        let exporters = self.0.exporters.iter().map(|exporter| {
            let live = reached.get(&(replica.partition(), exporter.name.clone())).copied();
            let position =
                live.or_else(|| replica.reader().exported(&exporter.name)).map(|position| position.0);
            let lag = leads.then(|| applied.saturating_sub(position.unwrap_or(0)));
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
        Exported { phase, exporters }
    }

    /// Brings the gauges up to date; called for each scrape.
    pub fn refresh_gauges(&self, replicas: impl Iterator<Item = Arc<Replica>>) {
        if !self.is_configured() {
            return;
        }
        metric::set_exporting_paused(*self.0.phase.borrow() != ExportingPhase::Exporting);
        for replica in replicas.filter(|replica| is_exported(replica)) {
            for (exporter, (position, lag)) in self.shown(&replica).exporters {
                metric::set_exporter_gauges(
                    replica.partition().0,
                    &exporter,
                    position.unwrap_or(0),
                    lag.unwrap_or(0),
                );
            }
        }
    }

    /// Exports one partition for as long as this broker leads it, again and again, until the replica stops.
    pub async fn follow(self, replica: Arc<Replica>) {
        if !is_exported(&replica) {
            return;
        }
        let mut changes = replica.raft().server_metrics();
        loop {
            if let Some(scope) = replica.leader_scope() {
                let exports = async {
                    // Before that, this leader may not know how far the previous one got; nor, if a vote is
                    // on its way to a slow disk, that it has handed over to the next one.
                    if replica.confirm_leadership().await.is_ok() {
                        let exporters = self.0.exporters.iter();
                        join_all(exporters.map(|exporter| self.export(&replica, exporter))).await;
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
                    if changed.is_err() || !replica.await_full_metrics(&changes).await {
                        return;
                    }
                }
                // Only a leader that is handing over, or goes on leading, can begin again without such a
                // change.
                () = sleep(Duration::from_millis(LOOK_INTERVAL_MS)), if replica.leads().is_some() => {}
            }
        }
    }
}

/// The system group holds no user's records.
fn is_exported(replica: &Replica) -> bool {
    replica.partition() != evenkeel_protocol::SYSTEM_GROUP
}
