//! Gathers what the verdict on health depends on, and exports the verdict as metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_api::health::{Availability, State};
use evenkeel_cluster::Balance;
use evenkeel_cluster::health::{Assessment, History, Observations, Operations, judge};
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_controller::balance;
use evenkeel_controller::operations::OperationsReader;
use evenkeel_protocol::internal::v1::Vitals;
use evenkeel_transport::Security;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::admission::usage::Usage;
use crate::outcomes::Outcomes;
use crate::{clock, metric_definitions};

const INTERVAL: Duration = Duration::from_secs(2);

/// Kubernetes sets this variable in every container. Remedies then name the chart's procedures.
pub(crate) fn runs_in_kubernetes() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Verdicts {
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) operations: OperationsReader,
    pub(crate) security: Security,
    pub(crate) history: Arc<Mutex<History>>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) usage: Usage,
    /// The result of the last health check.
    pub(crate) is_healthy: Arc<AtomicBool>,
}

impl Verdicts {
    /// Reads the system group first.
    pub(crate) async fn current(&self) -> Assessment {
        let topology = self.topology.borrow().clone();
        let operations = self.operations.read(&topology).await;
        let topology = self.topology.borrow().clone();
        let found = self.judge(&topology, &balance::judge(&topology), &operations);
        self.is_healthy.store(found.healthy, Ordering::Relaxed);
        found
    }

    /// Uses the result of the last health check, so that unauthenticated callers cannot trigger a new one.
    pub(crate) fn availability(&self) -> Availability {
        if self.topology.borrow().partitions.iter().all(|partition| partition.leader.is_none()) {
            Availability::Down
        } else if self.is_healthy.load(Ordering::Relaxed) {
            Availability::Healthy
        } else {
            Availability::Degraded
        }
    }

    /// With what was last read from the system group.
    pub(crate) fn of(&self, topology: &Topology, balance: &Balance) -> Assessment {
        self.judge(topology, balance, &self.operations.last())
    }

    /// The health state alone. It does not depend on the balance, so no rebalance is planned.
    pub(crate) fn state_of(&self, topology: &Topology) -> State {
        self.of(topology, &topology.balance_by_priority()).state
    }

    fn judge(&self, topology: &Topology, balance: &Balance, operations: &Operations) -> Assessment {
        let expire_at =
            self.security.certificates_expire_at().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let vitals = Vitals {
            certificates_expire_at: expire_at.map(|at| at.as_secs()),
            unusable_file: self.security.unusable_file().unwrap_or_default(),
            out_of_descriptors: evenkeel_server::descriptors::are_exhausted(),
            ..Vitals::default()
        };
        let failing = self.outcomes.timeouts().lasting();
        let trends = self.history.lock().observe(topology, clock::now());
        let is_shedding = self.outcomes.is_shedding();
        let limits = self.usage.findings();
        let in_kubernetes = runs_in_kubernetes();
        let observed = Observations { vitals, trends, failing, is_shedding, limits, in_kubernetes };
        judge(topology, balance, operations, &observed, SystemTime::now())
    }

    /// Never returns.
    pub(crate) async fn export(self) {
        let mut before = Assessment::default();
        loop {
            let found = self.current().await;
            metric_definitions::verdict(&before, &found);
            before = found;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
