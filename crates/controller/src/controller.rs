//! Connects the controller's parts and starts their background tasks.

use std::sync::Arc;

use futures::FutureExt;
use strum::VariantNames;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::audit::Audit;
use crate::changes::Changes;
use crate::cluster::Cluster;
use crate::maps::{MapStore, push_to_brokers};
use crate::operations::OperationsReader;
use crate::pools::Pools;
use crate::runs::{Rebalancer, RunLimits};
use crate::steps::outcome::PartitionResult;
use crate::system_store::SystemStore;
use crate::triggers::automatic::decisions::Skipped;
use crate::triggers::automatic::{self, AutomaticRebalancer};
use crate::triggers::drain::Drains;
use crate::triggers::esc::EscOwnership;
use crate::triggers::first_layout::spread_over_zones;
use crate::triggers::healing::Healing;
use crate::upkeep::Upkeep;
use crate::{backups, metric_definitions, pause_gauge};

/// Handles to a running controller. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    /// Starts, shows and cancels runs.
    pub rebalancer: Rebalancer,
    /// Starts, shows and cancels changes of brokers, replicas and priorities.
    pub changes: Changes,
    /// Drains and undrains brokers.
    pub drains: Drains,
    /// Serves Cisco ESC's ownership API.
    pub ownership: EscOwnership,
    /// Shares out the shards of applications.
    pub pools: Pools,
    /// Records what operators do.
    pub audit: Audit,
    /// Reads and writes the system group.
    pub store: SystemStore,
    /// Reads what health depends on.
    pub operations: OperationsReader,
}

impl Controller {
    /// Starts the controller on the current runtime. `automatic` is `None` if automatic rebalancing is off.
    ///
    /// Runs and operator actions are spawned on `tasks`, which the process waits for after it has cancelled
    /// `stopping`. Loops that may be aborted at any time are spawned on `background`.
    pub fn start(
        cluster: Arc<dyn Cluster>,
        limits: RunLimits,
        automatic: Option<automatic::Config>,
        tasks: &TaskTracker,
        stopping: &CancellationToken,
        background: &mut JoinSet<()>,
    ) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        let topology = cluster.topology().clone();
        let rebalancer = Rebalancer::new(Arc::clone(&cluster), limits, tasks.clone(), stopping.clone());
        background.spawn(rebalancer.clone().watch_for_takeover());
        background.spawn(rebalancer.clone().hide_superseded_runs());
        let (audit, audit_writer) = Audit::new(store.clone(), tasks.clone());
        background.spawn(audit_writer.run());
        let drains = Drains::new(Arc::clone(&cluster), rebalancer.clone(), audit.clone(), stopping.clone());
        background.spawn(drains.clone().publish_drained());
        background.spawn(drains.clone().reconcile());
        let cool_down = automatic.as_ref().map(|config| config.cool_down);
        if let Some(config) = automatic {
            let (rebalancer, audit) = (rebalancer.clone(), audit.clone());
            background.spawn(
                AutomaticRebalancer::new(config, rebalancer, audit, topology.clone(), stopping.clone()).run(),
            );
        }
        let pause_gauge = pause_gauge::run(store.clone(), topology.clone());
        let backup_gauges = backups::run_gauges(store.clone(), topology);
        let maps = MapStore::new(Arc::clone(&cluster));
        let changes = Changes::new(
            Arc::clone(&cluster),
            maps.clone(),
            rebalancer.clone(),
            audit.clone(),
            tasks.clone(),
            stopping.clone(),
        );
        background.spawn(changes.clone().watch_for_takeover());
        background.spawn(push_to_brokers(Arc::clone(&cluster)));
        let upkeep = Upkeep::new(Arc::clone(&cluster), maps, changes.clone()).run();
        let healing = Healing::new(Arc::clone(&cluster), changes.clone(), audit.clone()).run();
        let layout = spread_over_zones(Arc::clone(&cluster), changes.clone(), audit.clone());
        for task in
            [pause_gauge.boxed(), backup_gauges.boxed(), upkeep.boxed(), healing.boxed(), layout.boxed()]
        {
            background.spawn(stopping.clone().run_until_cancelled_owned(task).map(drop));
        }
        let ownership = EscOwnership::new(
            Arc::clone(&cluster),
            rebalancer.clone(),
            changes.clone(),
            audit.clone(),
            tasks.clone(),
        );
        let pools = Pools::start(cluster, audit.clone(), stopping.clone(), background);
        let operations = OperationsReader::new(
            store.clone(),
            rebalancer.clone(),
            changes.clone(),
            pools.clone(),
            cool_down,
        );
        Self { rebalancer, changes, drains, ownership, pools, audit, store, operations }
    }
}

/// Describes the controller's metrics to the installed recorder.
pub fn register_metrics() {
    metric_definitions::register(Skipped::VARIANTS, PartitionResult::VARIANTS);
}
