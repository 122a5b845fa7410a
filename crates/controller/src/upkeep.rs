//! Keeps the map true while no operator acts, and the metrics of membership current.
//!
//! Every gateway does this. Its writes are compare-and-set, and its steps are safe to send twice. An idle
//! cluster costs two reads a second and no write, so the system group quiesces.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::{GroupEntry, MemberState};
use evenkeel_cluster::topology::{SharedTopology, Topology};
use tokio::time::{Instant, sleep, timeout};

use crate::changes::{ChangeError, Changes, idle_growth, stop_leaving};
use crate::cluster::Cluster;
use crate::maps::{MapStore, NoMap, Seeds, updated_brokers};
use crate::metric_definitions;
use crate::moves::{Direction, Mover, Newcomer, are_all_settled};
use crate::system_store::Batch;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two rounds, when a broker waits to join or the map is missing.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How long an import waits for brokers that are unreachable, so that their seeds are compared too.
const IMPORT_WAIT_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Upkeep {
    cluster: Arc<dyn Cluster>,
    maps: MapStore,
    changes: Changes,
    mover: Mover,
    /// Since when the cluster could have had a map.
    ready_since: Option<Instant>,
    /// The last problem that was logged.
    logged: Option<NoMap>,
}

impl Upkeep {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, maps: MapStore, changes: Changes) -> Self {
        Self {
            mover: Mover::new(Arc::clone(&cluster)),
            cluster,
            maps,
            changes,
            ready_since: None,
            logged: None,
        }
    }

    /// Runs until the topology closes.
    pub(crate) async fn run(mut self) {
        let mut updates = self.cluster.topology().clone();
        loop {
            let topology = updates.borrow_and_update().clone();
            metric_definitions::cluster_map(topology.map.as_deref(), topology.brokers.len());
            let result = if topology.is_system_group_ready() { self.round(&topology).await } else { Ok(()) };
            sleep(ROUND_INTERVAL_MIN).await;
            let is_urgent = |view: &SharedTopology| {
                let has_news = match &view.map {
                    Some(map) => !updated_brokers(map, view).is_empty(),
                    None => !Arc::ptr_eq(view, &topology),
                };
                // Only waiting helps against seeds that differ, or a system group that fails.
                has_news
                    && view.is_system_group_ready()
                    && !matches!(&result, Err(NoMap::SeedsDiffer(_) | NoMap::Store(_)))
            };
            if matches!(timeout(ROUND_INTERVAL, updates.wait_for(is_urgent)).await, Ok(Err(_))) {
                return;
            }
            self.log(result.err());
        }
    }

    fn log(&mut self, problem: Option<NoMap>) {
        match &problem {
            _ if problem == self.logged => {}
            Some(problem @ NoMap::SeedsDiffer(_)) => tracing::warn!("{problem}"),
            Some(problem) => tracing::debug!("upkeep of the cluster map: {problem}"),
            None => {}
        }
        self.logged = problem;
    }

    async fn round(&mut self, topology: &Topology) -> Result<(), NoMap> {
        let waited = self.ready_since.get_or_insert_with(Instant::now).elapsed();
        let seeds = if waited < IMPORT_WAIT_MAX { Seeds::OfAll } else { Seeds::OfReachable };
        let stored = self.maps.current(seeds).await?;
        let map = &*stored.map;
        let updated = updated_brokers(map, topology);
        if !updated.is_empty() {
            let mut next = stored.successor();
            next.brokers.extend(updated.clone());
            match self.maps.write(Some(&stored), next, Batch::default()).await {
                Ok(_) => {
                    for (node, entry) in &updated {
                        tracing::info!(%node, address = ?entry.address, zone = ?entry.zone, state = ?entry.state, "broker stored in the cluster map");
                    }
                }
                // The next round comes at once.
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
            return Ok(());
        }
        let active = self.changes.active_id().await?;
        self.report_change(active).await;
        let has_leaving = map.brokers.values().any(|broker| broker.state == MemberState::Leaving);
        let growth = idle_growth(map, topology);
        let is_outdated = has_leaving || growth != map.head.growth;
        if active.is_some() || !is_outdated && are_all_settled(map, topology) {
            self.mover = Mover::new(Arc::clone(&self.cluster));
            return Ok(());
        }
        // Nobody could cancel such a move, so it turns back by itself if its newcomer cannot take it.
        let direction = |entry: &GroupEntry| match entry
            .incoming()
            .and_then(|to| Newcomer::obstacle(topology, to.node))
        {
            Some(_) => Direction::Back,
            None => Direction::Forward,
        };
        let edits = self.mover.advance(map, topology, direction);
        if is_outdated || !edits.is_empty() {
            let mut next = stored.successor();
            edits.apply(&mut next);
            stop_leaving(&mut next);
            next.head.growth = growth;
            self.maps.write(Some(&stored), next, self.changes.while_idle()).await?;
            edits.count();
        }
        Ok(())
    }

    /// Every gateway reports the active change, so that an alert does not depend on its owner.
    async fn report_change(&self, active: Option<u64>) {
        let Some(id) = active else { return metric_definitions::active_change(None) };
        match self.changes.get(id).await {
            Ok(change) => {
                metric_definitions::active_change(Some(&change).filter(|change| change.ended_at.is_none()))
            }
            Err(ChangeError::Unknown { .. }) => metric_definitions::active_change(None),
            Err(error) => tracing::debug!("the metrics of change {id} may be stale: {error}"),
        }
    }
}
