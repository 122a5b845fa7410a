//! Connects a broker's parts, supervises them, and stops them.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::{Dialer, NodeId};
use evenkeel_raft_storage::data_dir::Presence;
use evenkeel_raft_storage::{Affected, Damage, DataDirectory, DataDirectoryError, Offload, StateStore, Wal};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};

use crate::change_feed::ChangeFeeds;
use crate::config::{self, Options, Validated};
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::disk::layout::{ConfiguredLayout, LayoutFingerprint};
use crate::disk::marks::Marks;
use crate::disk::{open, vanished};
use crate::election::drained::Drained;
use crate::election::elector::{Elector, Impediment};
use crate::election::roles;
use crate::election::ticker::{self, Ticker};
use crate::error::BrokerError;
use crate::export::exporter::Exporting;
use crate::identity::LocalIdentity;
use crate::integrity::checker::Checker;
use crate::integrity::quarantine::Quarantine;
use crate::membership::bootstrap::Bootstrap;
use crate::membership::handshake::{Handshake, HandshakeState};
use crate::membership::hosted::{connect_peers, start_replicas};
use crate::membership::recovery::Promoter;
use crate::observer::Observer;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replica::proposal_permits::ProposalPermits;
use crate::replica::start::Host;
use crate::replication::peer::{Peer, Peers};
use crate::service::admission::InFlightLimits;
use crate::service::broker::BrokerService;
use crate::service::grpc::Services;
use crate::service::integrity::IntegrityService;
use crate::service::monitoring::{self, MonitoringPort, Running};
use crate::service::raft::RaftService;
use crate::status::{Identity, StatusHub};
use crate::stop::Stop;
use crate::transfer::step_down::Transfers;
use crate::transfer::{evacuate, shutdown};
use crate::{log_trimming, restart_risk};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// What a broker stores, already open.
pub struct Storage {
    pub log: Wal,
    pub store: StateStore,
    pub data: Arc<DataDirectory>,
    pub offload: Offload,
}

/// A broker whose replicas run.
pub struct Broker {
    parts: Parts,
    tasks: Tasks,
    /// Replicas that have stopped by themselves. The first one ends the broker.
    failed: (mpsc::Sender<Arc<Replica>>, mpsc::Receiver<Arc<Replica>>),
}

/// What drivers and services share. Most are cheap handles.
struct Parts {
    options: Options,
    validated: Validated,
    storage: Storage,
    /// `None` on a simulated disk.
    presence: Option<Presence>,
    security: Security,
    identity: LocalIdentity,
    marks: Arc<Marks>,
    peers: Peers,
    registry: Registry,
    status: StatusHub,
    elector: Elector,
    transfers: Transfers,
    drained: Drained,
    free_space: FreeSpace,
    feeds: Arc<ChangeFeeds>,
    exporting: Exporting,
    bootstrap: Bootstrap,
    handshake: Arc<Handshake>,
    quarantine: Quarantine,
}

/// Background tasks, and the signal that ends them.
struct Tasks {
    running: JoinSet<()>,
    request_stop: watch::Sender<bool>,
    stop: Stop,
}

impl Broker {
    /// Starts the replicas. Nothing drives them yet, and no peer is connected.
    pub async fn start(
        options: Options,
        storage: Storage,
        dialer: &Dialer,
        security: Security,
        started: impl FnOnce(Observer),
    ) -> Result<Self, BrokerError> {
        let validated = options.validate()?;
        let (data, offload) = (&storage.data, storage.offload);
        let marks = Arc::new(Marks::read(data.clone(), offload)?);
        let fingerprint = LayoutFingerprint::new(&options, &validated);
        let identity = LocalIdentity::new(data.clone(), offload, validated.version_max);
        let presence = (offload == Offload::Threads).then(|| Presence::of(data)).transpose();
        let presence =
            presence.map_err(|source| DataDirectoryError::Io { path: data.path().into(), source })?;
        let peers = connect_peers(&validated, &fingerprint, identity.prefix(), dialer)?.with_catch_up_limit(
            options.raft.catch_up_bytes_per_s_max,
            options.raft.catch_up_bytes_per_s_min,
        );
        let registry = start_checked(&options, &validated, &storage, &peers, &marks).await?;
        started(Observer::new(registry.clone()));

        let described = Identity::new(&options, &validated, data, security.clone(), identity.clone());
        let status = StatusHub::new(described, registry.clone(), peers.clone());
        let quarantine =
            Quarantine { registry: registry.clone(), marks: marks.clone(), status: status.clone() };
        quarantine.resume().await;
        let handshake = Arc::new(Handshake {
            identity: identity.clone(),
            layout: fingerprint.to_string(),
            settings: config::shared::of(&options, &validated),
            relies_on: marks.recovering().await.relies_on.iter().map(|(_, node)| NodeId(*node)).collect(),
            registry: registry.clone(),
            peers: peers.clone(),
            store: storage.store.clone(),
            status: status.clone(),
            state: HandshakeState::default(),
        });
        let (node, directory) = (validated.node, || options.data.directory.clone());
        let elector = Elector::configured(&options);
        let drained = Drained::load(data.clone(), offload, elector.clone(), status.clone())
            .map_err(|source| BrokerError::ReadDrained { directory: directory(), source })?;
        let feeds = Arc::new(ChangeFeeds::new(registry.list().len()));
        let exporting =
            Exporting::load(options.exporters.clone(), node, data.clone(), offload, feeds.clone())
                .map_err(|source| BrokerError::ReadExporting { directory: directory(), source })?;
        let parts = Parts {
            transfers: Transfers::new(&options, peers.clone()),
            free_space: FreeSpace::new(
                data.clone(),
                storage.store.clone(),
                offload,
                options.data.free_bytes_min,
                node.0,
            ),
            bootstrap: Bootstrap::new(node, registry.clone(), peers.iter().map(|peer| peer.node)),
            options,
            validated,
            storage,
            presence,
            security,
            identity,
            marks,
            peers,
            registry,
            status,
            elector,
            drained,
            feeds,
            exporting,
            handshake,
            quarantine,
        };
        let (request_stop, stop) = Stop::new();
        Ok(Self {
            parts,
            tasks: Tasks { running: JoinSet::new(), request_stop, stop },
            failed: mpsc::channel(1),
        })
    }

    /// Connects to the peers, and starts everything that drives the replicas.
    pub fn spawn_drivers(&mut self, progress: Progress) {
        for replica in self.parts.registry.iter() {
            self.drive(replica);
        }
        let (parts, tasks) = (&self.parts, &mut self.tasks);
        let Parts { options, registry, peers, elector, status, .. } = parts;
        for peer in peers.iter() {
            let (replicas, node) = (registry.clone(), peer.node);
            let on_response = move |response: &_| ticker::on_response(&replicas, node, response);
            tasks.running.spawn(peer.clone().run(options.raft.lease, on_response, tasks.stop.clone()));
            tasks.spawn(reset_backoff_on_reconnect(peer.clone(), registry.clone()));
        }
        let ticker = Ticker::new(
            registry.clone(),
            elector.clone(),
            peers.clone(),
            parts.validated.node,
            options.raft.clone(),
        );
        tasks.spawn(ticker.run());
        tasks.spawn(elector.clone().run(registry.clone()));
        tasks.running.spawn(status.clone().run(progress, tasks.stop.clone()));
        let checker = Checker {
            registry: registry.clone(),
            peers: peers.clone(),
            identity: parts.identity.clone(),
            status: status.clone(),
            quarantine: parts.quarantine.clone(),
        };
        tasks.spawn(checker.run());
        tasks.running.spawn(parts.security.clone().watch_files());
        tasks.spawn(parts.manage_free_space());
        tasks.spawn(parts.drained.clone().persist());
        let (free_space, store) = (parts.free_space.clone(), parts.storage.store.clone());
        tasks.spawn(log_trimming::run(free_space, options.raft.log_entries_kept, store, registry.clone()));
    }

    /// Starts the drivers of one replica. They end when it stops.
    fn drive(&mut self, replica: Arc<Replica>) {
        let Parts { elector, status, peers, exporting, .. } = &self.parts;
        if replica.is_voter() {
            elector.add(replica.partition(), replica.rank(), replica.is_new());
        }
        if exporting.is_configured() {
            self.tasks.running.spawn(exporting.clone().follow(replica.clone()));
        }
        let follow = roles::follow(replica.clone(), elector.clone(), status.clone(), peers.clone());
        let failed = self.failed.0.clone();
        self.tasks.running.spawn(async move {
            follow.await;
            if !replica.is_quarantined() {
                let _ = failed.try_send(replica);
            }
        });
    }

    /// Makes the monitoring port report on the running replicas.
    pub fn report_to(&mut self, port: &MonitoringPort) {
        self.tasks.spawn(monitoring::run_upkeep(port.prometheus.clone()));
        port.show(Running {
            status: self.parts.status.clone(),
            exporting: self.parts.exporting.clone(),
            bootstrap: self.parts.bootstrap.clone(),
            handshake_settled: self.parts.handshake.state.settled.clone(),
        });
    }

    /// The gRPC services.
    pub fn services(&self) -> Services {
        let parts = &self.parts;
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let broker = BrokerService {
            registry: parts.registry.clone(),
            transfers: parts.transfers.clone(),
            status: parts.status.clone(),
            drained: parts.drained.clone(),
            exporting: parts.exporting.clone(),
            limits: InFlightLimits::new(parts.options.limits.in_flight_writes_max),
            feeds: parts.feeds.clone(),
            proposal_permits: Arc::new(ProposalPermits::new(threads)),
            free_space: parts.free_space.clone(),
            identity: parts.identity.clone(),
        };
        let raft = RaftService {
            registry: parts.registry.clone(),
            elector: parts.elector.clone(),
            peers: parts.peers.clone(),
            store: parts.storage.store.clone(),
            free_space: parts.free_space.clone(),
            inbound: Default::default(),
            bootstrap: parts.bootstrap.clone(),
        };
        Services {
            raft,
            broker,
            handshake: parts.handshake.clone(),
            integrity: IntegrityService::new(parts.quarantine.clone()),
        }
    }

    pub fn fingerprint(&self) -> LayoutFingerprint {
        LayoutFingerprint::new(&self.parts.options, &self.parts.validated)
    }

    pub fn stop_signal(&self) -> Stop {
        self.tasks.stop.clone()
    }

    /// Runs until `shutdown` or the first failure. Transfers all leaderships first where that is still possible.
    pub async fn supervise(
        &mut self,
        shutdown: impl Future<Output = ()>,
        listener_failed: impl Future<Output = String>,
    ) -> Result<(), BrokerError> {
        let parts = &self.parts;
        let Parts { options, validated, storage, registry, transfers, elector, status, .. } = parts;
        tracing::info!(
            node = %validated.node, partitions = registry.list().len(), advertised = %validated.brokers[&validated.node],
            host = %options.network.host, port = options.network.port,
            monitoring_port = options.network.monitoring_port, data = %options.data.directory, "broker started"
        );
        let promoter = Promoter {
            peers: parts.peers.clone(),
            marks: parts.marks.clone(),
            elector: elector.clone(),
            status: status.clone(),
        };
        // Declared out here, so that replicas keep recovering while leaderships are transferred.
        let mut bootstrap = std::pin::pin!(parts.bootstrap.run(promoter));
        tokio::select! {
            // In this order, so that a failed replica is not reported in place of the cause.
            biased;
            () = shutdown => {
                tracing::info!("stopping: transferring leaderships");
                shutdown::transfer_all(registry, transfers, elector, status).await;
                Ok(())
            }
            vanished = vanished::watch(parts.presence.clone(), &options.data.directory) => Err(vanished),
            failure = storage.log.failure() => Err(BrokerError::LogFailed(failure.to_string())),
            failure = storage.store.failure() => Err(BrokerError::StoreFailed(failure)),
            damaged = parts.outlive_damage() => {
                shutdown::transfer_all(registry, transfers, elector, status).await;
                Err(damaged)
            }
            // Without it the broker would only look alive; a restart may help.
            Some(replica) = self.failed.1.recv() => {
                let reason = replica.raft_metrics().running_state.err().map_or_else(String::new, |fatal| fatal.to_string());
                Err(BrokerError::ReplicaStopped { partition: replica.partition().0, reason })
            }
            other_cluster = parts.handshake.run() => Err(other_cluster),
            Err(refused) = &mut bootstrap => Err(refused),
            failure = listener_failed => Err(BrokerError::Serve(failure)),
            panic = first_panic(&mut self.tasks.running) => Err(BrokerError::Panicked(panic)),
        }
    }

    /// Stops the replicas, the WAL and all tasks.
    pub async fn stop(&mut self) {
        let Parts { status, storage, registry, .. } = &self.parts;
        // Connections are served until the process ends, and peers must not rely on this broker meanwhile.
        status.set_stopping();
        self.tasks.request_stop.send_replace(true);
        storage.store.stop_waiting();
        let stopping = async {
            registry.stop_all().await;
            if let Err(error) = storage.log.close().await {
                tracing::warn!(%error, "the WAL did not close cleanly");
            }
        };
        if tokio::time::timeout(STOP_TIMEOUT, stopping).await.is_err() {
            tracing::warn!("replicas still run after {STOP_TIMEOUT:?}; stopping anyway");
        }
        self.tasks.running.shutdown().await;
    }
}

impl Parts {
    /// Monitors the disk's free space, and leads only as a last resort while it is short.
    fn manage_free_space(&self) -> impl Future<Output = ()> + use<> {
        let (free_space, log_is_full) = (self.free_space.clone(), self.storage.log.full());
        let (status, elector) = (self.status.clone(), self.elector.clone());
        let (registry, transfers) = (self.registry.clone(), self.transfers.clone());
        let report = move |space, headroom| {
            status.set_disk(space, headroom);
            elector.set_impediment(Impediment::DiskFull, headroom != Headroom::Enough);
        };
        async move {
            tokio::select! {
                () = free_space.monitor(log_is_full, report) => {}
                () = evacuate::while_disk_is_full(&free_space, &registry, &transfers) => {}
            }
        }
    }

    /// Returns once the state database is found damaged and the other brokers can do without this one. Until
    /// then it may hold entries that they lack, and leads only what they cannot. If they never can, it runs until
    /// it fails to apply an entry.
    async fn outlive_damage(&self) -> BrokerError {
        let damage = self.storage.store.damage().await;
        let (Damage::Found(what) | Damage::ReadFailed(what)) = &damage;
        tracing::error!(
            what,
            "damage was found; do not restart this broker: it ends by itself once the others can do without it. Where a partition has \
             fewer than three replicas, they never can"
        );
        self.elector.set_impediment(Impediment::Damaged, true);
        self.status.set_state_damaged();
        tokio::select! {
            () = restart_risk::until_safe(&self.status, self.options.transfer.lag_bytes_max) => {}
            () = evacuate::after_damage(&self.registry, &self.transfers) => {}
        }
        match damage {
            Damage::Found(what) => open::damaged(&what, &Affected::All, &self.validated.hosted()),
            Damage::ReadFailed(what) => BrokerError::StoreReadFailed(what),
        }
    }
}

impl Tasks {
    /// Runs a task until the broker stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.clone();
        self.running.spawn(async move {
            tokio::select! {
                biased;
                () = stop.requested() => {}
                () = task => {}
            }
        });
    }
}

/// Starts the replicas if the configured layout matches both the data directory and each replica's log.
async fn start_checked(
    options: &Options,
    validated: &Validated,
    storage: &Storage,
    peers: &Peers,
    marks: &Marks,
) -> Result<Registry, BrokerError> {
    let layout = ConfiguredLayout::new(options, validated);
    let is_stored = layout.check(&storage.data)?;
    let host = Host::new(options, storage.log.clone(), storage.store.clone(), peers.clone());
    let registry = start_replicas(&host, &validated.hosted(), marks).await?;
    let check_voters = async {
        // A recovering replica has lost its membership entry.
        for replica in registry.iter().filter(|replica| replica.is_voter()) {
            let stored = replica.stored_voters().await?.into_iter();
            layout.check_voters(&storage.data, replica.partition(), replica.replica_set().nodes(), stored)?;
        }
        Ok(())
    };
    if let Err(refused) = check_voters.await {
        registry.stop_all().await;
        return Err(refused);
    }
    if !is_stored {
        layout.store(&storage.data)?;
    }
    Ok(registry)
}

/// Ends openraft's backoff towards a peer as soon as the peer is connected again.
async fn reset_backoff_on_reconnect(peer: Arc<Peer>, registry: Registry) {
    let mut connected = peer.connected();
    while connected.changed().await.is_ok() {
        if !*connected.borrow_and_update() {
            continue;
        }
        for replica in registry.iter().filter(|replica| replica.leads().is_some()) {
            if let Err(error) = replica.raft().trigger().reset_backoff([peer.node.0]).await {
                tracing::debug!(partition = %replica.partition(), %error, "cannot reset the backoff");
            }
        }
    }
}

/// Returns the message of the first task that panics. Without that task the broker would only look alive;
/// tasks may end for other reasons.
async fn first_panic(tasks: &mut JoinSet<()>) -> String {
    while let Some(ended) = tasks.join_next().await {
        if let Some(panic) = ended.err().filter(JoinError::is_panic) {
            return panic.to_string();
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_task_may_end_but_not_panic() {
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(async { panic!("a bug") });
        assert!(first_panic(&mut tasks).await.contains("a bug"));
        tasks.spawn(async {});
        tokio::task::yield_now().await;
        assert!(first_panic(&mut tasks).now_or_never().is_none());
    }
}
