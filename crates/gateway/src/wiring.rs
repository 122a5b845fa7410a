//! The parts of a gateway apart from its listeners, and how they are connected.

use std::sync::Arc;

use evenkeel_cluster::BalanceRules;
use evenkeel_cluster::topology::{ClusterState, SharedTopology, Topology};
use evenkeel_controller::Controller;
use evenkeel_protocol::Dialer;
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::activity::ActivityLog;
use crate::admission::budget::Budget;
use crate::admission::watchers::Watchers;
use crate::backups::BackupsService;
use crate::controller_adapter::ControllerAdapter;
use crate::http::{HttpState, Permits};
use crate::limit::GRPC_CONNECTIONS;
use crate::links::broker_links::BrokerLinks;
use crate::memory::Memory;
use crate::options::{Options, OptionsError, bound};
use crate::pools::PoolsService;
use crate::records::colocations::Colocations;
use crate::records::grpc::v2::RecordsV2;
use crate::records::restores::RestoreFollower;
use crate::records::router::Router;
use crate::records::service::RecordsService;
use crate::rights::Authentication;
use crate::topology::leaderships::Leaderships;
use crate::topology::{discovery, feed};
use crate::verdict::Verdicts;

/// How many statuses may wait to be merged.
const TOPOLOGY_EVENTS_MAX: usize = 1_024;

/// The parts of a gateway apart from its listeners.
pub(crate) struct Wired {
    pub(crate) records: Arc<RecordsService>,
    pub(crate) watchers: Watchers,
    pub(crate) grpc_connections: Budget,
    pub(crate) router: Arc<Router>,
    restores: Arc<RestoreFollower>,
    pub(crate) http: HttpState,
    pub(crate) runs: TaskTracker,
    /// Aborted on drop.
    pub(crate) background: JoinSet<()>,
}

impl Wired {
    pub(crate) fn start(
        options: &Options,
        memory: Memory,
        (dialer, security): (&Dialer, Security),
        prometheus: PrometheusHandle,
        stopping: CancellationToken,
        progress: Progress,
        control: &Handle,
    ) -> Result<Self, OptionsError> {
        let runs = TaskTracker::new();
        let mut background = JoinSet::new();
        let contacts = options.contacts()?;
        let initial = Topology { rules: balance_rules(options), ..Topology::default() };
        let (publish, topology) = watch::channel(SharedTopology::new(initial));
        let (events, received) = mpsc::channel(TOPOLOGY_EVENTS_MAX);
        let links = BrokerLinks::start(&contacts, dialer, &events)?;
        let state = ClusterState::new(&contacts).pinned_to(options.pinned_cluster()?);
        background.spawn(feed::run(state, received, publish, links.clone(), progress.clone()));
        let router = Arc::new(Router::new(options, memory, topology.clone(), links));
        background.spawn(router.isolation.clone().follow());
        if options.routing.relay {
            background.spawn(crate::links::relay::run(
                router.links.clone(),
                topology.clone(),
                Arc::clone(&router.outcomes),
            ));
        }
        // Everything spawned from here on belongs to the control plane.
        let _entered = control.enter();
        background.spawn(discovery::run(topology.clone(), router.links.clone(), events.clone()));
        let adapter = Arc::new(ControllerAdapter { router: Arc::clone(&router), topology_events: events });
        let automatic = options.rebalance.config()?;
        let Controller { rebalancer, changes, drains, ownership, pools, audit, store, operations } =
            Controller::start(
                adapter,
                options.rebalance.limits(),
                automatic,
                &runs,
                &stopping,
                &mut background,
            );
        let restores =
            Arc::new(RestoreFollower::new(Arc::clone(&router), pools.clone(), options.routing.await_restore));
        background.spawn(Arc::clone(&restores).run());
        let watchers = Watchers::new(&router.usage, bound(options.limits.watchers_max), memory);
        let records = RecordsService::new(
            options,
            Arc::clone(&router),
            Authentication::of(&security),
            Box::new(pools.clone()),
            watchers.clone(),
            stopping.clone(),
        );
        let leaderships = Leaderships::default();
        background.spawn(leaderships.clone().follow(topology.clone()));
        let activity = ActivityLog::new(options.rebalance.idle_bytes_per_s.unsigned_abs());
        background.spawn(activity.clone().follow(topology.clone()));
        background.spawn(Arc::clone(&router.traffic).run());
        let verdicts = Verdicts {
            topology: topology.clone(),
            operations,
            security,
            history: Arc::default(),
            usage: router.usage.clone(),
            is_healthy: Arc::default(),
            outcomes: Arc::clone(&router.outcomes),
        };
        background.spawn(verdicts.clone().export());
        background.spawn(crate::balance::export(topology.clone()));
        let colocations = Colocations { router: Arc::clone(&router), store: store.clone() };
        background.spawn(colocations.clone().run());
        let pools = Arc::new(PoolsService::new(pools, Arc::clone(&records), watchers.clone()));
        background.spawn(Arc::clone(&pools).show_usage());
        let http = HttpState {
            colocations,
            verdicts,
            topology,
            rebalancer,
            changes,
            last_change: Arc::default(),
            drains,
            ownership,
            store,
            records: Arc::clone(&records),
            pools,
            audit,
            router: Arc::clone(&router),
            leaderships,
            activity,
            permits: Permits::new(&router.usage),
            prometheus,
            leaving: CancellationToken::new(),
            stopping,
            progress,
        };
        let grpc_connections = router.usage.budget(GRPC_CONNECTIONS, bound(options.limits.connections_max));
        Ok(Self { records, watchers, grpc_connections, router, restores, http, runs, background })
    }

    pub(crate) fn backups(&self) -> BackupsService {
        let HttpState { router, records, pools, store, audit, .. } = self.http.clone();
        BackupsService {
            router,
            records,
            pools: pools.pools.clone(),
            restores: Arc::clone(&self.restores),
            store,
            audit,
            reporting: Semaphore::new(1),
            fenced: Arc::default(),
        }
    }

    pub(crate) fn records_v2(&self) -> RecordsV2 {
        let HttpState { records, pools, colocations, audit, .. } = self.http.clone();
        RecordsV2 { records, pools: pools.pools.clone(), colocations, audit }
    }
}

fn balance_rules(Options { rebalance, .. }: &Options) -> BalanceRules {
    BalanceRules {
        policy: rebalance.policy,
        load_tolerance_percent: Some(rebalance.load_tolerance_percent),
        lag_bytes_max: rebalance.replication_lag_bytes_max,
    }
}
