//! Connects a broker's parts, supervises them, and stops them.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::Dialer;
use evenkeel_raft_storage::{Affected, Damage};
use evenkeel_server::supervision::Progress;
use tokio::sync::{mpsc, watch};

use super::drivers::Drivers;
use super::parts::{Foundation, Parts, Storage};
use super::reconciler::Reconciler;
use super::tasks::Tasks;
use crate::disk::free_space::Headroom;
use crate::disk::inventory::Inventory;
use crate::disk::layout::LayoutFingerprint;
use crate::disk::pin_file;
use crate::disk::{open, revoked_tokens, vanished};
use crate::election::elector::Impediment;
use crate::election::ticker::Ticker;
use crate::error::BrokerError;
use crate::integrity::checker::Checker;
use crate::membership::sponsor::Sponsor;
use crate::membership::{claims, duplicate};
use crate::observer::Observer;
use crate::replica::rounds::Rounds;
use crate::retention::Retention;
use crate::service::admission::InFlightLimits;
use crate::service::broker::BrokerService;
use crate::service::credentials::CredentialsService;
use crate::service::grpc::Services;
use crate::service::integrity::IntegrityService;
use crate::service::membership::MembershipService;
use crate::service::monitoring::{self, MonitoringPort};
use crate::service::raft_service::RaftService;
use crate::service::relay::Relay;
use crate::service::running::Running;
use crate::service::writes::Writer;
use crate::split::SplitHook;
use crate::stop::Stop;
use crate::storage_monitor::StorageMonitor;
use crate::transfer::{evacuate, shutdown};
use crate::{log_trimming, restart_risk};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A broker whose replicas run.
pub struct Broker {
    parts: Arc<Parts>,
    tasks: Tasks,
    reconciler: Reconciler,
    request_stop: watch::Sender<bool>,
    /// Replicas that have stopped by themselves, and tasks that have panicked.
    failures: mpsc::Receiver<BrokerError>,
}

impl Broker {
    /// Starts the replicas. Nothing drives them yet, and no peer is connected.
    pub async fn start(
        foundation: Foundation,
        storage: Storage,
        dialer: Dialer,
        started: impl FnOnce(Observer),
    ) -> Result<Self, BrokerError> {
        let inventory = Inventory::read(&storage.data, &foundation.map)?;
        let parts = Arc::new(Parts::start(foundation, storage, &inventory, dialer).await?);
        let process = parts.watermark_file.watermarks.process();
        let votes = parts.registry.votes_for_gateway(parts.identity.get().node, process);
        started(Observer::new(parts.status.clone(), votes));
        let ((request_stop, stop), (failed, failures)) = (Stop::new(), mpsc::channel(1));
        let tasks = Tasks::new(stop, failed);
        let reconciler =
            Reconciler::new(parts.clone(), Drivers::new(parts.clone(), tasks.sibling()), inventory);
        Ok(Self { parts, tasks, reconciler, request_stop, failures })
    }

    /// Connects to the peers, and starts everything that drives the replicas.
    pub fn spawn_drivers(&mut self, progress: Progress, split_hook: Option<Arc<dyn SplitHook>>) {
        let (parts, tasks, drivers) = (&*self.parts, &mut self.tasks, &mut self.reconciler.drivers);
        let Parts { options, registry, peers, elector, status, .. } = parts;
        registry.iter().for_each(|replica| drivers.drive(&replica));
        peers.iter().for_each(|peer| drivers.connect(peer));
        let ticker = Ticker::new(
            registry.clone(),
            elector.clone(),
            peers.clone(),
            parts.validated.node,
            parts.watermark_file.watermarks.clone(),
            options.raft.clone(),
        );
        tasks.spawn(ticker.run());
        tasks.spawn(elector.clone().run(registry.clone()));
        tasks.spawn_to_end(status.clone().run(progress, tasks.stop.clone()));
        let checker = Checker { status: status.clone(), quarantine: parts.quarantine.clone() };
        tasks.spawn(checker.run());
        tasks.spawn(parts.peers.move_pace().run());
        tasks.spawn(parts.gossip.clone().run());
        tasks.spawn(claims::run(parts.handshake.clone(), parts.peering.clone()));
        tasks.spawn_to_end(parts.security.clone().watch_files());
        let history = parts.security.token_history().clone();
        tasks.spawn(revoked_tokens::persist(parts.storage.data.clone(), parts.storage.offload, history));
        tasks.spawn(pin_file::record(options.cluster.clone(), parts.gossip.maps.clone()));
        tasks.spawn(parts.manage_free_space());
        tasks.spawn(parts.watermark_file.clone().save_periodically());
        tasks.spawn(parts.drained.clone().persist());
        let (free_space, store) = (parts.free_space.clone(), parts.storage.store.clone());
        let exporting = parts.exporting.clone();
        tasks.spawn(exporting.clone().restrict_files());
        tasks.spawn(exporting.clone().bound_files(free_space.clone()));
        tasks.spawn(
            Retention::new(options, exporting, status.clone(), store.clone(), free_space.clone()).run(),
        );
        tasks.spawn(crate::expiry::run(registry.clone(), peers.clone(), free_space.clone()));
        tasks.spawn(crate::split::run(crate::split::Context {
            hook: split_hook,
            maps: parts.maps.clone(),
            status: status.clone(),
            free_space: free_space.clone(),
            flow: parts.flow.clone(),
        }));
        tasks.spawn(log_trimming::run(
            free_space,
            options.raft.log_entries_kept,
            store.clone(),
            registry.clone(),
            peers.clone(),
        ));
        let monitor = StorageMonitor {
            scheme: parts.options.partitioning.scheme,
            free_bytes_min: options.data.free_bytes_min,
            store,
            wal: parts.storage.log.clone(),
            flow: parts.flow.clone(),
            elector: elector.clone(),
            status: status.clone(),
        };
        tasks.spawn(monitor.run());
        tasks.spawn(evacuate::while_storage_lags(elector.clone(), registry.clone(), parts.transfers.clone()));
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
        let writer = Writer {
            registry: parts.registry.clone(),
            limits: InFlightLimits::new(parts.options.limits.in_flight_writes_max),
            rounds: Rounds::start(threads),
            free_space: parts.free_space.clone(),
            flow: parts.flow.clone(),
        };
        let broker = BrokerService {
            registry: parts.registry.clone(),
            transfers: parts.transfers.clone(),
            status: parts.status.clone(),
            drained: parts.drained.clone(),
            exporting: parts.exporting.clone(),
            limits: writer.limits.clone(),
            feeds: parts.feeds.clone(),
            writer,
            identity: parts.identity.clone(),
            cuts: Default::default(),
            traffic: Default::default(),
        };
        let raft = RaftService {
            stopwatch: crate::clock::Stopwatch::start(),
            registry: parts.registry.clone(),
            elector: parts.elector.clone(),
            peers: parts.peers.clone(),
            status: parts.status.clone(),
            store: parts.storage.store.clone(),
            free_space: parts.free_space.clone(),
            flow: parts.flow.clone(),
            newest: Default::default(),
            append_budget: Default::default(),
            bootstrap: parts.bootstrap.clone(),
            watermarks: parts.watermark_file.watermarks.clone(),
            skips: self.reconciler.skips.clone(),
        };
        Services {
            guard: parts.security.peer_guard(),
            layout: LayoutFingerprint::of(&parts.maps.current()),
            raft,
            broker,
            credentials: CredentialsService {
                history: parts.security.token_history().clone(),
                status: parts.status.clone(),
            },
            handshake: parts.handshake.clone(),
            integrity: IntegrityService::new(parts.quarantine.clone()),
            membership: MembershipService {
                gossip: parts.gossip.clone(),
                status: parts.status.clone(),
                transfers: parts.transfers.clone(),
            },
            relay: Relay::new(parts.peers.clone(), parts.peering.dialer.clone()),
            sponsor: Sponsor { handshake: parts.handshake.clone(), peering: parts.peering.clone() },
        }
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
        let parts = &*self.parts;
        let Parts { options, validated, storage, registry, transfers, elector, status, .. } = parts;
        tracing::info!(
            node = %validated.node, partitions = registry.list().len(), advertised = %validated.address,
            host = %options.network.host, port = options.network.port,
            monitoring_port = options.network.monitoring_port, data = %options.data.directory, "broker started"
        );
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
            Some(failure) = self.failures.recv() => Err(failure),
            other_cluster = parts.handshake.run() => Err(other_cluster),
            displaced = duplicate::until_displaced(validated.node, &parts.peers, &parts.watermark_file.watermarks) => Err(displaced),
            failure = self.reconciler.run() => Err(failure),
            refused = parts.bootstrap.run(&parts.peers) => Err(refused),
            refused = parts.seeds.stay_listed(&storage.data, &parts.gossip, status) => Err(refused),
            failure = listener_failed => Err(BrokerError::Serve(failure)),
        }
    }

    /// Stops the replicas, the WAL and all tasks.
    pub async fn stop(&mut self) {
        let Parts { status, storage, registry, marks, watermark_file, .. } = &*self.parts;
        // Connections are served until the process ends, and peers must not rely on this broker meanwhile.
        status.set_stopping();
        self.request_stop.send_replace(true);
        storage.store.stop_waiting();
        let stopping = async {
            registry.stop_all().await;
            if let Err(error) = storage.log.close().await {
                tracing::warn!(%error, "the WAL did not close cleanly");
            }
            watermark_file.save(marks.recovering().await != Default::default()).await;
        };
        if tokio::time::timeout(STOP_TIMEOUT, stopping).await.is_err() {
            tracing::warn!("replicas still run after {STOP_TIMEOUT:?}; stopping anyway");
        }
        self.reconciler.shutdown().await;
        self.tasks.shutdown().await;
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
            Damage::Found(what) => {
                open::damaged(&what, &Affected::All, &open::hosted(&self.maps.current(), self.validated.node))
            }
            Damage::ReadFailed(what) => BrokerError::StoreReadFailed(what),
        }
    }
}
