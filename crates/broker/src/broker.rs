//! Starts a broker, runs it, and stops it without leaving its partitions leaderless.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::{Dialer, NodeId};
use evenkeel_raft_storage::data_directory::Presence;
use evenkeel_raft_storage::{DataDirectory, DataDirectoryError, Offload, SharedLog, StateStore};
use evenkeel_server::http::{Connections, bind, listen};
use evenkeel_server::process_metrics::ThreadTimes;
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::broker_error::BrokerError;
use crate::exporting::exporter::Exporting;
use crate::grpc_port::{self, Services};
use crate::handshake::{Handshake, HandshakeState};
use crate::identity::LocalIdentity;
use crate::integrity::checker::Checker;
use crate::integrity::{IntegrityService, Quarantine};
use crate::leadership::drained::Drained;
use crate::leadership::election::{ElectionTimes, Order};
use crate::leadership::elector::Elector;
use crate::leadership::handover::Handover;
use crate::leadership::leaving;
use crate::leadership::pulse::{self, PulseTimes};
use crate::leadership::step_down::Policy;
use crate::leadership::tenure;
use crate::leadership::transfer::{FREEZE_MS_MAX, Limits};
use crate::metric_definitions;
use crate::monitoring::{self, MonitoringPort, Running};
use crate::observer::Observer;
use crate::options::{Options, RaftOptions};
use crate::replica::Replica;
use crate::replicas::Replicas;
use crate::replication::catch_up_pace::CatchUpPace;
use crate::replication::peer::Peer;
use crate::requests::broker_service::{BrokerService, Room};
use crate::requests::proposal_turns::ProposalTurns;
use crate::requests::watches::Watches;
use crate::service::append_budget::AppendRoom;
use crate::service::appends::NewestExchanges;
use crate::service::raft::RaftService;
use crate::shared_settings;
use crate::starting::{connect_peers, start_replicas, voters};
use crate::status::{Identity, StatusHub};
use crate::stop::Stop;
use crate::storage::disk_room::DiskRoom;
use crate::storage::founding::{self, Pasts};
use crate::storage::layout::{ConfiguredLayout, LayoutSeal};
use crate::storage::log_trimming;
use crate::storage::opening::{open_storage, state_damaged};
use crate::storage::rebuilding::{Admission, Marks};
use crate::storage::vanished;

/// The lease must have run out at every voter by the time a replica stands, and voters hear the same
/// heartbeat some milliseconds apart.
const LEASE_MARGIN_MS: u64 = 15;
const SHUTDOWN_MS_MAX: u64 = 5_000;
/// Connections of other brokers, gateways and operators: a few each.
const CONNECTIONS_MAX: usize = 4_096;

/// What a broker runs on: a disk and a network, either this machine's or simulated ones.
pub struct Surroundings<I> {
    pub log: SharedLog,
    pub store: StateStore,
    pub data: Arc<DataDirectory>,
    pub offload: Offload,
    pub dialer: Dialer,
    /// Connections of peers and gateways.
    pub incoming: I,
}

/// Runs a broker until `shutdown` resolves, then hands over its leaderships and stops. Meanwhile `progress`
/// shows its state.
pub async fn run(
    options: Options,
    progress: Progress,
    shutdown: impl Future<Output = ()>,
) -> Result<(), BrokerError> {
    let validated = options.validate()?;
    let security = options.read_files(&validated)?;
    let dialled = &validated.brokers[&validated.node];
    if dialled.port != options.network.port {
        tracing::warn!(
            "others dial {dialled} (cluster.brokers), and network.port is {}: right only if ports are mapped",
            options.network.port
        );
    }
    let prometheus = metric_definitions::install()?;
    let host = options.network.host.trim_matches(['[', ']']);
    let (port, monitoring_port) = (options.network.port, options.network.monitoring_port);
    let refused = |key, port| {
        let address = format!("{}:{port}", options.network.host);
        move |source| BrokerError::Listen { key, address, source }
    };
    let grpc = bind(host, port).await.map_err(refused("network.port", port))?;
    let listener =
        listen(host, monitoring_port).await.map_err(refused("network.monitoring_port", monitoring_port))?;
    let data = Arc::new(DataDirectory::open(
        &options.data.directory,
        &options.cluster.id,
        options.cluster.node_id,
        options.cluster.partitions,
    )?);
    // Before anything is opened, so that a data folder that does not fit is left as it is.
    ConfiguredLayout::new(&options, &validated).check(&data)?;
    // Brokers that are founding a cluster wait for any broker that accepts connections. So this one does not
    // listen until it is clear that it can start.
    let grpc = grpc.listen().map_err(refused("network.port", port))?;
    // Probes are answered while the log is replayed.
    let monitoring = MonitoringPort::serve(
        listener,
        validated.names.clone(),
        security.clone(),
        data.clone(),
        prometheus,
        progress.clone(),
        options.transfer.lag_bytes_max,
    );
    let service = evenkeel_server::traces::Service {
        name: "evenkeel-broker",
        version: env!("CARGO_PKG_VERSION"),
        instance: options.cluster.node_id.to_string(),
    };
    // A broker contributes to the traces that gateways begin, and begins none itself.
    evenkeel_server::traces::start(&options.traces, 0.0, service)?;
    let (log, store) = open_storage(&options, &validated, &data).await?;
    let incoming = Connections::new(grpc, CONNECTIONS_MAX).http2(security.peers());
    let secured = security.dialer();
    let (offload, dialer) = (Offload::Threads, Dialer::new(move |endpoint| secured.channel(&endpoint)));
    let surroundings = Surroundings { log, store, data, offload, dialer, incoming };
    let served = serve(options, surroundings, Some(monitoring), security, progress, |_| {}, shutdown).await;
    // This waits for another thread of this process, and fails only if that one panics.
    let _ = tokio::task::spawn_blocking(evenkeel_server::traces::finish).await;
    served
}

/// Runs a broker without a monitoring port in the given surroundings, and gives `started` a way to look
/// inside.
pub async fn run_on<I, C, E>(
    options: Options,
    surroundings: Surroundings<I>,
    started: impl FnOnce(Observer),
    shutdown: impl Future<Output = ()>,
) -> Result<(), BrokerError>
where
    I: Stream<Item = Result<C, E>> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    serve(options, surroundings, None, Security::off(), Progress::new(), started, shutdown).await
}

async fn serve<I, C, E>(
    options: Options,
    surroundings: Surroundings<I>,
    monitoring: Option<MonitoringPort>,
    security: Security,
    progress: Progress,
    started: impl FnOnce(Observer),
    shutdown: impl Future<Output = ()>,
) -> Result<(), BrokerError>
where
    I: Stream<Item = Result<C, E>> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let validated = options.validate()?;
    let Surroundings { log, store, data, offload, dialer, incoming } = surroundings;
    let layout = ConfiguredLayout::new(&options, &validated);
    let layout_is_known = layout.check(&data)?;
    let marks = Arc::new(Marks::read(data.clone(), offload)?);
    let (stop_tx, stop) = Stop::new();
    let seal = LayoutSeal::new(&options, &validated);
    let cluster = LocalIdentity::new(data.clone(), offload, validated.version_max);
    let settings = shared_settings::of(&options, &validated);
    // A simulated disk has no files to look for.
    let presence = (offload == Offload::Threads).then(|| Presence::of(&data)).transpose();
    let presence = presence.map_err(|source| DataDirectoryError::Io { path: data.path().into(), source })?;
    let mut peers = connect_peers(&validated, &seal, cluster.prefix(), &dialer)?;
    if offload == Offload::Threads {
        peers.catch_up_pace =
            CatchUpPace::new(options.raft.catch_up_bytes_per_s_min, || ThreadTimes::now().ok());
    }
    let elector = new_elector(&options);
    let hosted = start_replicas(&options, &validated, &log, &store, &peers, &marks).await?;
    if let Err(refused) = check_voters(&layout, &data, &hosted).await {
        stop_replicas(&hosted).await;
        return Err(refused);
    }
    if !layout_is_known {
        layout.remember(&data)?;
    }
    let replicas = Replicas::new(hosted, elector.clone());
    started(Observer::new(replicas.clone()));
    for replica in replicas.iter().filter(|replica| !replica.rebuilding.is_under_way()) {
        elector.add(replica.partition, replica.rank(), replica.is_new());
    }
    let handover = Handover {
        peers: peers.clone(),
        limits: limits(&options),
        policy: policy(&options),
        leaving: CancellationToken::new(),
    };
    let address = &validated.brokers[&validated.node];
    let cluster_size = u32::try_from(validated.brokers.len()).unwrap_or(u32::MAX);
    let identity = Identity {
        host: address.host.clone(),
        port: u32::from(address.port),
        broker_uuid: data.broker_uuid().to_string(),
        security: security.clone(),
        cluster: cluster.clone(),
        settings: settings.clone(),
    };
    let status = StatusHub::new(&options, identity, cluster_size, replicas.clone(), peers.clone());
    let quarantine = Quarantine { replicas: replicas.clone(), marks: marks.clone(), status: status.clone() };
    quarantine.resume().await;
    let handshake = Arc::new(Handshake {
        identity: cluster.clone(),
        layout: seal.to_string(),
        settings,
        relies_on: marks.uncounted().await.relies_on.iter().map(|(_, node)| NodeId(*node)).collect(),
        replicas: replicas.clone(),
        peers: peers.clone(),
        store: store.clone(),
        status: status.clone(),
        state: HandshakeState::default(),
    });
    let integrity = IntegrityService::new(quarantine.clone());
    let drained = Drained::remembered(data.clone(), offload, elector.clone(), status.clone());
    let drained = drained
        .map_err(|source| BrokerError::ReadDrained { directory: options.data.directory.clone(), source })?;
    let watches = Arc::new(Watches::new(replicas.len()));
    let (exporters, node) = (options.exporters.clone(), validated.node);
    let exporting = Exporting::remembered(exporters, node, data.clone(), offload, watches.clone());
    let exporting = exporting
        .map_err(|source| BrokerError::ReadExporting { directory: options.data.directory.clone(), source })?;

    let pasts = Pasts::new(validated.node, replicas.clone(), peers.iter().map(|peer| peer.node));
    let mut background = JoinSet::new();
    for peer in peers.iter() {
        let (all, node) = (replicas.clone(), peer.node);
        let on_response = move |response: &_| pulse::answered(&all, node, response);
        background.spawn(peer.clone().run(options.raft.lease, on_response, stop.clone()));
        background.spawn(revive_replication(peer.clone(), replicas.clone(), stop.clone()));
    }
    background.spawn(pulse::run(
        replicas.clone(),
        peers.clone(),
        validated.node,
        pulse_times(&options),
        stop.clone(),
    ));
    background.spawn(elector.clone().run(replicas.clone(), stop.clone()));
    background.spawn(status.clone().run(progress.clone(), stop.clone()));
    let checker = Checker {
        replicas: replicas.clone(),
        peers: peers.clone(),
        identity: cluster.clone(),
        status: status.clone(),
        quarantine,
    };
    background.spawn(checker.run(stop.clone()));
    if let Some(monitoring) = &monitoring {
        background.spawn(monitoring::keep_up(monitoring.prometheus.clone(), stop.clone()));
        monitoring.show(Running {
            status: status.clone(),
            exporting: exporting.clone(),
            pasts: pasts.clone(),
            handshake_settled: handshake.state.settled.clone(),
        });
    }
    background.spawn(security.clone().keep_fresh());
    let (stopped, mut first_stopped) = mpsc::channel(1);
    for replica in replicas.iter().cloned() {
        if exporting.is_configured() {
            background.spawn(exporting.clone().follow(replica.clone()));
        }
        let (elector, status, stopped) = (elector.clone(), status.clone(), stopped.clone());
        let peers = peers.clone();
        background.spawn(async move {
            tenure::follow(replica.clone(), elector, status, peers).await;
            if !replica.rebuilding.is_quarantined() {
                // The first one is enough.
                let _ = stopped.try_send(replica);
            }
        });
    }
    let room = Room::new(options.limits.in_flight_writes_max);
    let disk_room = DiskRoom::new(
        data.clone(),
        store.clone(),
        offload,
        options.data.free_bytes_min,
        options.cluster.node_id,
    );
    background.spawn(disk_room.clone().run(
        log.full(),
        status.clone(),
        replicas.clone(),
        handover.clone(),
        elector.clone(),
        stop.clone(),
    ));
    background.spawn(drained.clone().keep_remembering(stop.clone()));
    background.spawn(log_trimming::run(
        disk_room.clone(),
        options.raft.log_entries_kept,
        store.clone(),
        replicas.clone(),
        stop.clone(),
    ));
    let broker_service = BrokerService {
        replicas: replicas.clone(),
        handover: handover.clone(),
        status: status.clone(),
        drained,
        exporting: exporting.clone(),
        room,
        watches,
        turns: Arc::new(ProposalTurns::new(tokio::runtime::Handle::current().metrics().num_workers())),
        disk_room: disk_room.clone(),
        identity: cluster,
    };
    let raft_service = RaftService {
        replicas: replicas.clone(),
        peers: peers.clone(),
        store: store.clone(),
        disk_room,
        newest: NewestExchanges::default(),
        append_room: AppendRoom::default(),
        pasts: pasts.clone(),
    };
    let services =
        Services { raft: raft_service, broker: broker_service, handshake: handshake.clone(), integrity };
    let mut grpc_server =
        tokio::spawn(grpc_port::serve(incoming, security.peer_guard(), seal, services, stop.clone()));
    let mut http_server = tokio::spawn(serve_monitoring(monitoring, stop.clone()));
    let admission =
        Admission { peers: peers.clone(), marks, elector: elector.clone(), status: status.clone() };
    let mut admitted = std::pin::pin!(founding::run(pasts, admission, stop));
    progress.start();
    tracing::info!(
        node = %validated.node, partitions = replicas.len(), dialled_at = %address,
        host = %options.network.host, port = options.network.port,
        monitoring_port = options.network.monitoring_port, data = %options.data.directory, "broker started"
    );

    let ended = tokio::select! {
        // In this order, so that a replica that stops is not reported in place of the reason why it did.
        biased;
        () = shutdown => {
            tracing::info!("stopping: handing leaderships over");
            leaving::hand_over_all(&replicas, &handover, &elector, &status).await;
            Ok(())
        }
        vanished = vanished::watch(presence, &options.data.directory) => Err(vanished),
        failure = log.failure() => Err(BrokerError::LogFailed(failure.to_string())),
        failure = store.failure() => Err(BrokerError::StoreFailed(failure)),
        damaged = state_damaged(&store, &status, &replicas, &handover, &validated) => {
            leaving::hand_over_all(&replicas, &handover, &elector, &status).await;
            Err(damaged)
        }
        // Without it the broker would only look alive; a restart may help.
        Some(replica) = first_stopped.recv() => {
            let reason = replica.raft_metrics().running_state.err().map_or_else(String::new, |fatal| fatal.to_string());
            Err(BrokerError::ReplicaStopped { partition: replica.partition.0, reason })
        }
        stranger = Box::pin(handshake.run()) => Err(stranger),
        Err(refused) = &mut admitted => Err(refused),
        ended = &mut grpc_server => Err(BrokerError::Serve(format!("{ended:?}"))),
        ended = &mut http_server => Err(BrokerError::Serve(format!("{ended:?}"))),
        panic = first_panic(&mut background) => Err(BrokerError::Panicked(panic)),
    };
    // Whatever the reason: connections are served until the process has ended, and nobody may rely on it.
    status.set_draining();
    stop_tx.send_replace(true);
    store.stop_waiting();
    let stopping = async {
        stop_replicas(replicas.iter()).await;
        if let Err(error) = log.close().await {
            tracing::warn!(%error, "the log did not close cleanly");
        }
    };
    if tokio::time::timeout(Duration::from_millis(SHUTDOWN_MS_MAX), stopping).await.is_err() {
        tracing::warn!("replicas still run after {SHUTDOWN_MS_MAX} ms; leaving all the same");
    }
    background.shutdown().await;
    ended
}

async fn check_voters(
    layout: &ConfiguredLayout,
    data: &DataDirectory,
    hosted: &[Arc<Replica>],
) -> Result<(), BrokerError> {
    // A replica that is being rebuilt has forgotten its replica set.
    for replica in hosted.iter().filter(|replica| !replica.rebuilding.is_under_way()) {
        let members = replica.members.iter().map(|member| member.node);
        layout.check_voters(data, replica.partition, members, voters(replica).await?.into_iter())?;
    }
    Ok(())
}

/// Replicas that are dropped while they run log errors that mean nothing.
async fn stop_replicas(replicas: impl IntoIterator<Item = &Arc<Replica>>) {
    let stopping =
        replicas.into_iter().filter(|replica| !replica.rebuilding.is_quarantined()).map(async |replica| {
            if let Err(error) = replica.raft.shutdown().await {
                tracing::warn!(partition = %replica.partition, %error, "a replica did not stop cleanly");
            }
        });
    futures::future::join_all(stopping).await;
}

fn new_elector(options: &Options) -> Elector {
    let raft = &options.raft;
    let times = ElectionTimes {
        lease: raft.lease + Duration::from_millis(LEASE_MARGIN_MS),
        stagger: raft.stagger,
        retry: raft.stagger,
    };
    let order =
        if raft.priority_election { Order::ByRank } else { Order::Jitter { seed: options.cluster.node_id } };
    Elector::new(times, order)
}

fn pulse_times(options: &Options) -> PulseTimes {
    let RaftOptions { heartbeat_interval, lease, rest_after, .. } = options.raft;
    PulseTimes { heartbeat_interval, lease, rest_after }
}

fn limits(options: &Options) -> Limits {
    Limits {
        probe: options.transfer.probe_timeout,
        catch_up: options.transfer.catch_up_timeout,
        freeze: Duration::from_millis(FREEZE_MS_MAX),
        leader_wait: options.transfer.leader_wait_timeout,
        lag_bytes_max: options.transfer.lag_bytes_max,
    }
}

fn policy(options: &Options) -> Policy {
    Policy {
        priority_election: options.raft.priority_election,
        lag_bytes_max: options.transfer.lag_bytes_max,
    }
}

/// Ends openraft's back-off towards a peer as soon as the peer is back.
async fn revive_replication(peer: Arc<Peer>, replicas: Replicas, mut stop: Stop) {
    let mut connected = peer.connected();
    loop {
        tokio::select! {
            changed = connected.changed() => if changed.is_err() { return },
            () = stop.requested() => return,
        }
        if !*connected.borrow_and_update() {
            continue;
        }
        for replica in replicas.iter().filter(|r| r.leads().is_some()) {
            if let Err(error) = replica.raft.trigger().reset_backoff([peer.node.0]).await {
                tracing::debug!(partition = %replica.partition, %error, "cannot reset the back-off");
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

/// Without a port there is nothing to serve until `stop`.
async fn serve_monitoring(port: Option<MonitoringPort>, mut stop: Stop) {
    match port {
        Some(port) => port.until(stop).await,
        None => stop.requested().await,
    }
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
