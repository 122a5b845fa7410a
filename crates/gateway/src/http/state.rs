//! The parts of the gateway that handlers use.

use std::sync::Arc;

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::audit::Audit;
use evenkeel_controller::changes::Changes;
use evenkeel_controller::runs::Rebalancer;
use evenkeel_controller::system_store::SystemStore;
use evenkeel_controller::triggers::drain::Drains;
use evenkeel_controller::triggers::esc::EscOwnership;
use evenkeel_server::supervision::Progress;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::activity::ActivityLog;
use crate::admission::budget::Budget;
use crate::admission::usage::Usage;
use crate::limit;
use crate::pools::PoolsService;
use crate::records::colocations::Colocations;
use crate::records::router::Router as RecordsRouter;
use crate::records::service::RecordsService;
use crate::topology::leaderships::Leaderships;
use crate::verdict::Verdicts;

/// The most event streams of the topology that are open at once, and again of rebalances.
const EVENT_STREAMS_MAX: usize = 64;
/// The most operator actions in flight. They continue when a client disconnects, so connections do not bound them.
pub(super) const ACTIONS_MAX: usize = 256;
/// The most partitions that one gateway verifies at once. Each reads all of its records on every replica.
const VERIFICATIONS_MAX: usize = 4;

/// The routers' state. axum clones it for every request.
pub(super) type SharedState = Arc<HttpState>;

/// The parts of the gateway that handlers use.
#[derive(Clone)]
pub(crate) struct HttpState {
    pub(crate) colocations: Colocations,
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) rebalancer: Rebalancer,
    pub(crate) changes: Changes,
    pub(crate) last_change: Arc<Mutex<LastChange>>,
    pub(crate) drains: Drains,
    pub(crate) ownership: EscOwnership,
    pub(crate) records: Arc<RecordsService>,
    pub(crate) pools: Arc<PoolsService>,
    pub(crate) audit: Audit,
    pub(crate) verdicts: Verdicts,
    pub(crate) store: SystemStore,
    pub(crate) router: Arc<RecordsRouter>,
    pub(crate) leaderships: Leaderships,
    pub(crate) activity: ActivityLog,
    pub(crate) permits: Permits,
    pub(crate) prometheus: PrometheusHandle,
    /// Cancelled when the gateway is asked to stop.
    pub(crate) leaving: CancellationToken,
    /// Cancelled when it no longer serves.
    pub(crate) stopping: CancellationToken,
    /// Whether it has started and still makes progress.
    pub(crate) progress: Progress,
}

/// The last completed change, as this gateway last read it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastChange {
    pub(super) id: Option<u64>,
    /// The version of the map at that time, unless a change was running.
    pub(super) settled_at: Option<u64>,
}

/// Concurrency limits of long-running requests.
#[derive(Clone, Debug)]
pub(crate) struct Permits {
    pub(super) topology_streams: Budget,
    pub(super) actions: Budget,
    pub(super) run_streams: Budget,
    pub(super) verifications: Budget,
}

impl Permits {
    pub(crate) fn new(usage: &Usage) -> Self {
        Self {
            topology_streams: usage.budget(limit::TOPOLOGY_STREAMS, EVENT_STREAMS_MAX),
            actions: usage.budget(limit::OPERATOR_ACTIONS, ACTIONS_MAX),
            run_streams: usage.budget(limit::REBALANCE_STREAMS, EVENT_STREAMS_MAX),
            verifications: usage.budget(limit::VERIFICATIONS, VERIFICATIONS_MAX),
        }
    }
}
