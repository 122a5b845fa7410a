//! Whole brokers with slow disks, slow links or network partitions, in virtual time.
//!
//! The simulation injects faults at random. Each of these tests injects one fault at a chosen moment.

mod check_quorum;
mod elections;
mod failover;
mod idle;
mod lag;
mod moves;
mod priorities;
mod requests;
mod stopping;
mod transfers;

use std::future::{Ready, ready};
use std::io;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::broker_get_response::Result as Get;
use evenkeel_protocol::internal::v1::write_result;
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{Dialer, Epoch, NodeId};
use evenkeel_raft_storage::testing::SimulatedState;
use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
use evenkeel_raft_storage::wal::CommitterDriver;
use evenkeel_raft_storage::{DataDirectory, DiskSpace, Offload, StateStore, StoreOptions, Wal, WalOptions};
use futures::stream::{once, pending, unfold};
use futures::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use metrics_exporter_prometheus::PrometheusRecorder;
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::broker::{Surroundings, run_on};
use crate::config::Options;
use crate::observer::{Observed, Observer};

const PARTITION: u32 = 1;
const PIPE_BYTES: usize = 64 << 10;
/// In a broker's data directory.
const EXPORTS: &str = "exports";
/// Delays responses, so that a broker's request arrives before a response that it sent at the same moment.
const RESPONSE_DELAY: Duration = Duration::from_millis(1);

/// Accepts the connections to one broker.
type Acceptor = mpsc::UnboundedSender<io::Result<DuplexStream>>;

/// The client, the server, and the task that forwards their bytes.
type Wire = (usize, usize, AbortHandle);

/// Whether the first can no longer reach the second.
type Cut = Box<dyn Fn(usize, usize) -> bool + Send>;

/// Reaches brokers by their names, `b0` and so on.
#[derive(Clone, Default)]
struct Network(Arc<Mutex<Connections>>);

#[derive(Default)]
struct Connections {
    acceptors: Vec<Acceptor>,
    wires: Vec<Wire>,
    cuts: Vec<Cut>,
    /// What a link between brokers carries in a millisecond, if that is bounded.
    bytes_per_ms: Arc<OnceLock<usize>>,
    /// How long such a link takes in each direction, if the brokers are distant.
    latency: Arc<OnceLock<Duration>>,
}

impl Network {
    fn connect(&self, from: usize, uri: &Uri) -> io::Result<DuplexStream> {
        let mut all = self.0.lock();
        let to: usize = uri.host().unwrap()[1..].parse().unwrap();
        if all.cuts.iter().any(|is_cut| is_cut(from, to)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (near, this_end) = duplex(PIPE_BYTES);
        let (other_end, far) = duplex(PIPE_BYTES);
        let bounded = if from == usize::MAX { Arc::default() } else { all.bytes_per_ms.clone() };
        let latency = if from == usize::MAX { Arc::default() } else { all.latency.clone() };
        let carried = tokio::spawn(async move {
            let ((asked, responses), (replies, asks)) = (split(this_end), split(other_end));
            tokio::join!(
                carry(asked, asks, Duration::ZERO, &bounded, &latency),
                carry(replies, responses, RESPONSE_DELAY, &bounded, &latency)
            )
        });
        all.wires.push((from, to, carried.abort_handle()));
        all.acceptors[to].send(Ok(far)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(near)
    }

    fn dialer(&self, from: usize) -> Dialer {
        let network = self.clone();
        Dialer::new(move |endpoint| {
            endpoint.connect_with_connector_lazy(Connector { from, network: network.clone() })
        })
    }
}

async fn carry(
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
    takes: Duration,
    bytes_per_ms: &OnceLock<usize>,
    latency: &OnceLock<Duration>,
) -> io::Result<()> {
    let mut bytes = vec![0; PIPE_BYTES];
    loop {
        let read = from.read(&mut bytes).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        if bytes_per_ms.get() == Some(&0) {
            std::future::pending::<()>().await;
        }
        let carried_in = bytes_per_ms.get().map_or(0, |bytes| read.div_ceil(*bytes));
        sleep(takes + Duration::from_millis(carried_in as u64)).await;
        to.write_all(&bytes[..read]).await?;
        if let Some(latency) = latency.get() {
            return carry_delayed(from, to, *latency).await;
        }
    }
}

/// Goes on reading while earlier bytes are in flight.
async fn carry_delayed(
    from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
    latency: Duration,
) -> io::Result<()> {
    let reads = unfold(from, move |mut from| async move {
        let mut bytes = Vec::with_capacity(PIPE_BYTES);
        from.read_buf(&mut bytes).await.ok().filter(|read| *read > 0)?;
        Some((sleep(latency).map(move |()| bytes), from))
    });
    let mut arrivals = reads.buffered(usize::MAX).boxed();
    while let Some(bytes) = arrivals.next().await {
        to.write_all(&bytes).await?;
    }
    to.shutdown().await
}

#[derive(Clone)]
struct Connector {
    from: usize,
    network: Network,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<DuplexStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        ready(self.network.connect(self.from, &uri).map(TokioIo::new))
    }
}

struct Broker {
    folder: tempfile::TempDir,
    disk: FaultyDisk,
    space: watch::Sender<DiskSpace>,
    log: Wal,
    observer: Arc<Mutex<Option<Observer>>>,
    stop: Arc<Notify>,
}

/// Partitions with a replica on each broker. In the first one, priorities fall as the brokers' ids rise.
struct Cluster {
    network: Network,
    brokers: Vec<Broker>,
}

impl Cluster {
    async fn start(size: usize) -> Self {
        Self::with_partitions(size, 1).await
    }

    async fn with_partitions(size: usize, partitions: u32) -> Self {
        Self::with(size, |options| options.cluster.partitions = partitions).await
    }

    async fn with(size: usize, set: impl Fn(&mut Options)) -> Self {
        let network = Network::default();
        let brokers = (0..size).map(|node| start(node, size, &set, &network)).collect();
        let cluster = Self { network, brokers };
        cluster.leader_of(|epoch| epoch.node == NodeId(0)).await;
        // A broker that was just started votes for nobody for a lease.
        sleep(Duration::from_secs(2)).await;
        cluster
    }

    fn slow_disks(&self, nodes: impl IntoIterator<Item = usize>, sync: Duration) {
        for node in nodes {
            self.brokers[node].disk.slow_syncs(sync, sync, 0);
        }
    }

    /// From now on the disks are never idle, as if other partitions were written to.
    fn busy_disks(&self, nodes: impl IntoIterator<Item = usize>) {
        for node in nodes {
            let log = self.brokers[node].log.group(PARTITION);
            tokio::spawn(async move { while log.flush().await.is_ok() {} });
        }
    }

    /// Returns the leader's response to a write.
    async fn write(&self, leader: usize) -> write_result::Result {
        self.write_command(leader, &put()).await
    }

    async fn write_command(&self, leader: usize, command: &pb::Command) -> write_result::Result {
        let writes = vec![pb::Write {
            bulk: false,
            tag: 1,
            partition_id: PARTITION,
            command: command.encode_to_vec().into(),
        }];
        let asked = once(ready(pb::WriteFrame { writes })).chain(pending());
        let responses = BrokerClient::new(self.channel(leader)).write(asked).await;
        let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
        response.results.into_iter().next().unwrap().result.unwrap()
    }

    async fn read(&self, leader: usize) -> Option<Get> {
        let get = pb::BrokerGetRequest {
            partition_id: PARTITION,
            key: "k".into(),
            stale: false,
            value_bytes_max: 0,
        };
        BrokerClient::new(self.channel(leader)).get(get).await.unwrap().into_inner().result
    }

    /// Keeps sending this command to each partition that the broker leads, before the previous one completes.
    fn keep_busy(&self, leader: usize, partitions: u32, command: &pb::Command) {
        let command: Bytes = command.encode_to_vec().into();
        let write =
            move |partition_id| pb::Write { bulk: false, tag: 1, partition_id, command: command.clone() };
        let frame = pb::WriteFrame { writes: (1..=partitions).map(write).collect() };
        let asked = unfold(frame, |frame| async move {
            sleep(Duration::from_millis(40)).await;
            Some((frame.clone(), frame))
        });
        let mut broker = BrokerClient::new(self.channel(leader));
        tokio::spawn(async move {
            let mut responses = broker.write(asked).await.unwrap().into_inner();
            while let Ok(Some(_)) = responses.message().await {}
        });
    }

    /// From now on `count` such commands are in flight to the partition, until another broker leads it.
    fn keep_full(&self, leader: usize, count: usize, command: &pb::Command) {
        let write = pb::Write {
            bulk: false,
            tag: 1,
            partition_id: PARTITION,
            command: command.encode_to_vec().into(),
        };
        let frame = pb::WriteFrame { writes: vec![write] };
        let (ask, asked) = mpsc::unbounded_channel();
        let ask_for = move |count| (0..count).for_each(|_| drop(ask.send(frame.clone())));
        let mut broker = BrokerClient::new(self.channel(leader));
        tokio::spawn(async move {
            let mut responses = broker.write(UnboundedReceiverStream::new(asked)).await.unwrap().into_inner();
            // One after another, so that none waits for a batch.
            for _ in 0..count {
                ask_for(1);
                sleep(Duration::from_millis(1)).await;
            }
            while let Ok(Some(response)) = responses.message().await {
                let is_written =
                    |one: &&pb::WriteResult| matches!(one.result, Some(write_result::Result::Outcome(_)));
                ask_for(response.results.iter().filter(is_written).count());
            }
        });
    }

    /// Transfers leadership to the first of these that can take over.
    async fn step_down(&self, leader: usize, to: &[u64]) -> pb::StepDownResponse {
        let request =
            pb::StepDownRequest { partition_id: PARTITION, candidates: to.to_vec(), ..Default::default() };
        BrokerClient::new(self.channel(leader)).step_down(request).await.unwrap().into_inner()
    }

    /// Changes that the broker's exporter has written, including repetitions.
    fn exported_by(&self, node: usize) -> usize {
        let folder = self.brokers[node].folder.path();
        let folder = folder.join(format!("{EXPORTS}/broker-{node}/partition-{PARTITION}"));
        let files = std::fs::read_dir(folder).into_iter().flatten();
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap().lines().count()).sum()
    }

    fn channel(&self, node: usize) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://b{node}:1")).unwrap();
        self.network.dialer(usize::MAX).channel(endpoint)
    }

    /// From now on nothing arrives between brokers, and their connections stay open.
    fn stall_links(&self) {
        self.network.0.lock().bytes_per_ms.set(0).unwrap();
    }

    /// Isolates the broker in both directions.
    fn cut_off(&self, node: usize) {
        self.cut(move |from, to| [from, to].contains(&node));
    }

    fn cut(&self, is_cut: impl Fn(usize, usize) -> bool + Send + 'static) {
        let mut all = self.network.0.lock();
        let cut = all.wires.iter().filter(|(from, to, _)| is_cut(*from, *to));
        cut.for_each(|(.., wire)| wire.abort());
        all.cuts.push(Box::new(is_cut));
    }

    /// Lifts all cuts.
    fn heal(&self) {
        self.network.0.lock().cuts.clear();
    }

    fn seen_by(&self, node: usize) -> Option<Observed> {
        let observer = self.brokers[node].observer.lock();
        observer.as_ref()?.replicas().find(|replica| replica.partition.0 == PARTITION)
    }

    /// Stops these brokers as SIGTERM does, and returns how long that took.
    async fn stop(&self, nodes: std::ops::Range<usize>) -> Duration {
        let began = Instant::now();
        self.brokers[nodes.clone()].iter().for_each(|broker| broker.stop.notify_one());
        while nodes.clone().any(|node| self.seen_by(node).is_some()) {
            sleep(Duration::from_millis(10)).await;
        }
        began.elapsed()
    }

    /// Waits until a matching leader has committed an entry of its own term.
    async fn leader_of(&self, is_wanted: impl Fn(Epoch) -> bool) -> Epoch {
        let leads = |node| {
            let seen = self.seen_by(node)?;
            seen.leads.filter(|epoch| seen.committed_of == Some(*epoch) && is_wanted(*epoch))
        };
        let led = async {
            loop {
                if let Some(epoch) = (0..self.brokers.len()).find_map(leads) {
                    return epoch;
                }
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(60), led).await.expect("somebody leads")
    }
}

/// The value of a metric for the partition, summed over all kinds.
fn metric_sum(recorder: &PrometheusRecorder, metric: &str) -> f64 {
    let metric_sum = recorder.handle().render();
    let metric_sum = metric_sum.lines().filter(|line| line.starts_with(&format!("{metric}{{")));
    let of_partition = metric_sum.filter(|line| line.contains(&format!("partition=\"{PARTITION}\"")));
    let values = of_partition.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|sum, value| sum + value).unwrap()
}

fn put() -> pb::Command {
    command(Operation::Put(BatchPut { key: "k".into(), value: "v".into(), precondition: None, ttl_ms: None }))
}

fn command(operation: Operation) -> pb::Command {
    pb::Command { operations: vec![BatchOperation { operation: Some(operation) }], ..Default::default() }
}

/// With this lease, only a transfer produces a new leader in time. Lease reads make followers wait for it after a crash.
fn long_lease(options: &mut Options) {
    (options.raft.lease, options.raft.lease_reads) = (Duration::from_secs(60), true);
}

fn start(node: usize, size: usize, set: impl Fn(&mut Options), network: &Network) -> Broker {
    let folder = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    options.cluster.bootstrap_delay = Duration::ZERO;
    options.cluster.node_id = node as u64;
    options.cluster.brokers = (0..size).map(|node| format!("{node}=b{node}:1")).collect();
    (options.cluster.partitions, options.cluster.replication_factor) = (1, size as u32);
    options.network.insecure = true;
    options.data.directory = folder.path().display().to_string();
    options.data.free_bytes_min = 0;
    set(&mut options);

    let (acceptor, incoming) = mpsc::unbounded_channel();
    network.0.lock().acceptors.push(acceptor);
    let data = DataDirectory::open(folder.path(), &options.cluster.id, node as u64, 1).unwrap();
    let (space, metric_sum) = watch::channel(DiskSpace { free_bytes: 1 << 40, size_bytes: 1 << 41 });
    let disk = FaultyDisk::new();
    let mut log = WalOptions::new("/log");
    (log.driver, log.node) = (CommitterDriver::Task, Some(node as u64));
    let log = Wal::open(Arc::new(disk.clone()), log).unwrap();
    let surroundings = Surroundings {
        log: log.clone(),
        store: StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap(),
        data: Arc::new(data.with_space(metric_sum)),
        offload: Offload::InPlace,
        dialer: network.dialer(node),
        incoming: UnboundedReceiverStream::new(incoming),
        split_hook: None,
    };
    let (observer, stop) = (Arc::new(Mutex::new(None)), Arc::new(Notify::new()));
    let (seen, stopped) = (observer.clone(), stop.clone());
    tokio::spawn(async move {
        let started = |observer| *seen.lock() = Some(observer);
        let ended = Box::pin(run_on(options, surroundings, started, stopped.notified())).await;
        *seen.lock() = None;
        ended.unwrap();
    });
    Broker { folder, disk, space, log, observer, stop }
}
