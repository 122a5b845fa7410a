//! A closed loop of writers, each with one write in flight (or many, if they are streamed). Half-way through,
//! the leaders are moved.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use evenkeel_server::process_metrics::MachineTimes;
use evenkeel_transport::ClientTls;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::keys::{ClientKeys, Keys};
use crate::processes::Usage;
use crate::{etcd, evenkeel, nats};

const WARM_UP: Duration = Duration::from_secs(2);
/// How long moving the leaders may take before it is given up.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(60);
/// Longest latency that the histogram distinguishes, in microseconds.
const LATENCY_US_MAX: u64 = 120_000_000;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Peer {
    Evenkeel,
    EvenkeelStreamed,
    /// With a gateway inside each broker.
    EvenkeelEmbedded,
    /// The same with TLS.
    EvenkeelTls,
    Etcd,
    EtcdTls,
    Nats,
    /// With `sync_interval: always`.
    NatsSynced,
    /// Answers at once, as etcd would.
    Nothing,
}

/// How clients are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Connections {
    /// Each by itself, as many programs are.
    Own,
    /// All over one to each server, as the callers of one program are; not for NATS.
    Shared,
}

#[derive(Args, Debug)]
pub struct LoadArgs {
    #[arg(long, value_enum)]
    pub peer: Peer,
    /// host:port of each server
    #[arg(long, value_delimiter = ',', required = true)]
    pub endpoints: Vec<String>,
    /// Use TLS, and trust this CA
    #[arg(long)]
    pub ca: Option<PathBuf>,
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Writes of each client in flight at once, where they are streamed
    #[arg(long, default_value_t = 256)]
    pub in_flight: usize,
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    #[arg(long, value_enum, default_value_t = Keys::Hot)]
    pub keys: Keys,
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Streams of NATS, each with three replicas
    #[arg(long, default_value_t = 12)]
    pub streams: usize,
    #[arg(long, value_enum, default_value_t = Connections::Own)]
    pub connections: Connections,
    /// Process ids of the servers
    #[arg(long, value_delimiter = ',')]
    pub pids: Vec<u32>,
    /// Shell command that moves leaders, run after the steady half
    #[arg(long)]
    pub move_leaders: Option<String>,
}

/// The results of one run. Throughput, latencies and costs are measured while no leader moves.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measured {
    pub peer: Peer,
    pub clients: usize,
    pub connections: Connections,
    pub keys: Keys,
    pub value_bytes: usize,
    pub writes_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub failed: u64,
    /// For all servers together.
    pub cpu_us_per_write: f64,
    /// For the clients, which run on the same machine.
    pub loader_cpu_us_per_write: f64,
    /// How many CPUs servers and clients together kept busy.
    pub processors_busy: f64,
    /// Of all CPU time, what the host of a virtual machine gave to others.
    pub stolen_percent: Option<f64>,
    pub bytes_written_per_byte: f64,
    pub moved: Option<Moved>,
}

/// What clients saw while the leaders moved.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Moved {
    /// Whether all leaders moved that should have.
    pub complete: bool,
    pub failed: u64,
    pub longest_gap_ms: f64,
}

const WARMING: u8 = 0;
const STEADY: u8 = 1;
const MOVING: u8 = 2;

/// State shared by all writers of a run.
#[derive(Debug)]
pub struct Shared {
    epoch: Instant,
    stop: AtomicBool,
    phase: AtomicU8,
    acknowledged: AtomicU64,
    failed: AtomicU64,
    last_acknowledged_us: AtomicU64,
    longest_gap_us: AtomicU64,
}

impl Shared {
    pub fn stopped(&self) -> bool {
        self.stop.load(Relaxed)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn acknowledged(&self) {
        let now = self.now_us();
        let last = self.last_acknowledged_us.swap(now, Relaxed);
        self.longest_gap_us.fetch_max(now.saturating_sub(last), Relaxed);
        self.acknowledged.fetch_add(1, Relaxed);
    }

    /// The longest gap since the last call, including the one still in progress.
    fn take_longest_gap_us(&self) -> u64 {
        let now = self.now_us();
        let going_on = now.saturating_sub(self.last_acknowledged_us.swap(now, Relaxed));
        self.longest_gap_us.swap(0, Relaxed).max(going_on)
    }
}

/// The latencies of one writer.
#[derive(Debug)]
pub struct Recorder {
    shared: Arc<Shared>,
    steady: Histogram<u64>,
    value_bytes: usize,
}

impl Recorder {
    /// The value of the next write. It does not compress.
    pub fn value(&self) -> Bytes {
        let mut value = vec![0u8; self.value_bytes];
        rand::fill(&mut value[..]);
        value.into()
    }

    pub fn is_stopped(&self) -> bool {
        self.shared.stopped()
    }

    /// Records the end of a write that began at `began`.
    pub async fn record<T>(&mut self, began: Instant, result: anyhow::Result<T>) {
        match result {
            Ok(_) => {
                self.shared.acknowledged();
                if self.shared.phase.load(Relaxed) == STEADY {
                    let took = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
                    self.steady.saturating_record(took);
                }
            }
            Err(_) => {
                self.shared.failed.fetch_add(1, Relaxed);
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }
}

fn new_histogram() -> anyhow::Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?)
}

pub async fn run(args: LoadArgs) -> anyhow::Result<Measured> {
    let shared = Arc::new(Shared {
        epoch: Instant::now(),
        stop: AtomicBool::new(false),
        phase: AtomicU8::new(WARMING),
        acknowledged: AtomicU64::new(0),
        failed: AtomicU64::new(0),
        last_acknowledged_us: AtomicU64::new(0),
        longest_gap_us: AtomicU64::new(0),
    });
    let tls = args.ca.as_deref().map(|ca| ClientTls::load(ca, None)).transpose()?;
    let mut writers: JoinSet<anyhow::Result<Recorder>> = JoinSet::new();
    if matches!(args.peer, Peer::Nats | Peer::NatsSynced) && args.connections == Connections::Shared {
        bail!("NATS's clients have connections of their own here: leave --connections out");
    }
    let connected = match args.connections {
        Connections::Own => args.clients,
        Connections::Shared => args.endpoints.len(),
    };
    let endpoints = args.endpoints.iter().cycle().take(connected.min(args.clients));
    let (mut clusters, mut channels) = (Vec::new(), Vec::new());
    for endpoint in endpoints {
        match args.peer {
            Peer::Evenkeel | Peer::EvenkeelEmbedded | Peer::EvenkeelTls | Peer::EvenkeelStreamed => {
                clusters.push(evenkeel::connect(std::slice::from_ref(endpoint), tls.clone()).await?)
            }
            Peer::Etcd | Peer::EtcdTls | Peer::Nothing => {
                channels.push(etcd::connect(endpoint, tls.as_ref())?)
            }
            Peer::Nats | Peer::NatsSynced => {}
        }
    }
    for client in 0..args.clients {
        let recorder =
            Recorder { shared: Arc::clone(&shared), steady: new_histogram()?, value_bytes: args.value_bytes };
        let keys = ClientKeys::new(args.keys, client);
        let turn = client % connected;
        match args.peer {
            Peer::Evenkeel | Peer::EvenkeelEmbedded | Peer::EvenkeelTls => {
                writers.spawn(evenkeel::write(clusters[turn].clone(), keys, recorder))
            }
            Peer::EvenkeelStreamed => {
                let pipeline = clusters[turn].pipeline(args.in_flight);
                writers.spawn(evenkeel::stream(pipeline, keys, args.in_flight, recorder))
            }
            Peer::Etcd | Peer::EtcdTls | Peer::Nothing => {
                writers.spawn(etcd::write(channels[turn].clone(), keys, recorder))
            }
            Peer::Nats | Peer::NatsSynced => {
                let endpoints = args.endpoints.clone();
                writers.spawn(nats::write(endpoints, client, keys, args.streams, recorder))
            }
        };
    }
    tokio::time::sleep(WARM_UP).await;
    if shared.acknowledged.load(Relaxed) == 0 {
        bail!("nothing was acknowledged within {WARM_UP:?}: look at the servers' logs");
    }
    let loader = [std::process::id()];
    let (usage, loader_usage) = (Usage::of(&args.pids)?, Usage::of(&loader)?);
    let (began, acknowledged) = (Instant::now(), shared.acknowledged.load(Relaxed));
    let failed = shared.failed.load(Relaxed);
    let machine = MachineTimes::now();
    shared.phase.store(STEADY, Relaxed);
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    shared.phase.store(MOVING, Relaxed);
    let stolen_percent = machine.and_then(MachineTimes::stolen_percent);
    let (elapsed, writes) = (began.elapsed(), shared.acknowledged.load(Relaxed) - acknowledged);
    let (used, loader_used) =
        (Usage::of(&args.pids)?.since(&usage), Usage::of(&loader)?.since(&loader_usage));
    let failed = shared.failed.load(Relaxed) - failed;
    let moved = match &args.move_leaders {
        Some(command) => Some(move_leaders(command, &shared).await?),
        None => None,
    };
    shared.stop.store(true, Relaxed);
    let mut steady = new_histogram()?;
    while let Some(writer) = writers.join_next().await {
        steady.add(writer??.steady)?;
    }
    let millis = |quantile| steady.value_at_quantile(quantile) as f64 / 1e3;
    let stored = (writes as f64 * args.value_bytes as f64).max(1.0);
    let us_per_write = |cpu: Duration| cpu.as_secs_f64() * 1e6 / (writes as f64).max(1.0);
    Ok(Measured {
        peer: args.peer,
        clients: args.clients,
        connections: args.connections,
        keys: args.keys,
        value_bytes: args.value_bytes,
        writes_per_s: writes as f64 / elapsed.as_secs_f64(),
        p50_ms: millis(0.5),
        p99_ms: millis(0.99),
        failed,
        cpu_us_per_write: us_per_write(used.cpu),
        loader_cpu_us_per_write: us_per_write(loader_used.cpu),
        processors_busy: (used.cpu + loader_used.cpu).as_secs_f64() / elapsed.as_secs_f64(),
        stolen_percent,
        bytes_written_per_byte: used.written_bytes as f64 / stored,
        moved,
    })
}

async fn move_leaders(command: &str, shared: &Shared) -> anyhow::Result<Moved> {
    let failed = shared.failed.load(Relaxed);
    shared.take_longest_gap_us();
    let moving = tokio::process::Command::new("sh").arg("-c").arg(command).kill_on_drop(true).output();
    let output =
        tokio::time::timeout(MOVE_WAIT_MAX, moving).await.context("moving leaders took too long")??;
    if !output.status.success() {
        eprintln!("{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
    // Include the aftermath.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let longest_gap_ms = shared.take_longest_gap_us() as f64 / 1e3;
    let failed = shared.failed.load(Relaxed) - failed;
    Ok(Moved { complete: output.status.success(), failed, longest_gap_ms })
}
