//! Detects a broker whose data directory is a stale or incomplete copy. Raft is safe only if a voter never loses a
//! vote or an entry that it has acknowledged, and such a broker may have lost both.
//!
//! Node heartbeats carry each broker's [`Watermark`], and its peers store the newest. Every Raft RPC carries the
//! caller's [`History`] and the watermarks that it knows of the callee. So two brokers compare them before either
//! votes for or follows the other. [`file`](mod@file) persists both.
//!
//! A broker learns that its data directory is stale only from an incoming Raft RPC, and then recovers. Peers
//! connect to the member's address, so a second process with the same node id at another address stays refused.
//!
//! Different peers may reach different processes at one address. Peers therefore forward the watermarks that they
//! have [`seen`], and each process learns of a boot id that is not in its history. One recovers and names the other
//! in its watermark, which makes the other exit.

pub mod file;
pub mod history;
pub mod seen;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::Wal;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use self::history::{BOOTS_MAX, Boot, Entropy, History, Watermark};
use self::seen::Seen;

const CALLER_KEY: &str = "evenkeel-caller-bin";
/// Unless a boot is new, only one of this many node heartbeats carries the watermarks of all brokers.
const HEARTBEATS_PER_REPORT: u32 = 16;

/// This broker's history, and its peers' watermarks. Cheap to clone. The default has no WAL, and adds no metadata
/// to RPCs.
#[derive(Clone, Default)]
pub struct Watermarks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    node: u64,
    /// See [`Watermark::directory`].
    directory: u64,
    /// A random id of this process.
    process: u32,
    /// See [`Watermark::started`].
    started: u64,
    /// See [`Watermark::displaces`].
    displaces: AtomicU64,
    /// Notified when another process's watermark tells this one to exit.
    displaced: Notify,
    wal: Option<Wal>,
    /// Changes only after the file is durable. The batch of the last boot is out of date here: read it from the
    /// WAL.
    history: Mutex<History>,
    peers: Mutex<Seen>,
    /// Notified when a peer reports a new boot id, so that it is saved at once.
    peer_booted: Notify,
    /// The highest watermark that a peer has seen and `history` does not cover. It only rises, until a history that
    /// covers it is durable and clears it.
    lost: watch::Sender<Option<Watermark>>,
}

/// When one peer stream last carried a report.
#[derive(Default)]
pub struct LastReport {
    /// The value of [`Seen::generation`] at that report.
    generation: u64,
    /// Node heartbeats until the next periodic report.
    heartbeats_left: u32,
}

/// The metadata of a Raft RPC, which describes the calling broker.
pub struct Caller {
    pub node: NodeId,
    pub process: u32,
    history: History,
    /// The watermarks that the caller knows of the receiving broker.
    callee: Vec<Watermark>,
}

impl Caller {
    /// Decodes a request's metadata. Returns `None` if there is none, as from a rebuild or a tool.
    pub fn of<T>(request: &Request<T>) -> Result<Option<Self>, Status> {
        let Some(value) = request.metadata().get_bin(CALLER_KEY) else { return Ok(None) };
        let wire = value.to_bytes().ok().and_then(|bytes| pb::Caller::decode(bytes).ok());
        let wire = wire.filter(|wire| wire.boots.len() <= BOOTS_MAX);
        let wire = wire.ok_or_else(|| Status::invalid_argument(format!("{CALLER_KEY} is malformed")))?;
        let history = History { floor: wire.floor, boots: wire.boots.into_iter().map(Boot::from).collect() };
        let callee = wire.callee.into_iter().filter_map(watermark_from_wire).collect();
        Ok(Some(Self { node: NodeId(wire.node_id), process: wire.process, history, callee }))
    }
}

impl Watermarks {
    fn new(node: NodeId, directory: u64, wal: Wal, peers: BTreeMap<NodeId, Watermark>, unix_ms: u64) -> Self {
        let process: u32 = rand::random();
        let started = Entropy { unix_ms, random: process as u16 }.id();
        let peers = Mutex::new(Seen::new(peers));
        Self(Arc::new(Inner {
            node: node.0,
            directory,
            process,
            started,
            wal: Some(wal),
            peers,
            ..Inner::default()
        }))
    }

    /// Tells this process from another with the same node id.
    pub fn process(&self) -> u32 {
        self.0.process
    }

    /// The watermark to send in node heartbeats. A directory that has never voted reports none: it has promised
    /// nothing, and it may be a temporary replacement for a disk that will return.
    pub fn own(&self) -> Option<pb::Watermark> {
        let wal = self.0.wal.as_ref().filter(|wal| wal.has_votes())?;
        let id = self.0.history.lock().boots.last()?.id;
        let Inner { directory, started, .. } = *self.0;
        let boot = Boot { id, batch: wal.durable_batch() };
        Some(Watermark { directory, boot, started, displaces: self.0.displaces.load(Relaxed) }.into())
    }

    /// Records the watermark in a peer's node heartbeat, unless a later one is known.
    pub fn record(&self, node: NodeId, reported: Option<pb::Watermark>) {
        let Some(reported) = reported.and_then(watermark_from_wire) else { return };
        if self.0.peers.lock().record(node, reported) {
            self.0.peer_booted.notify_one();
        }
    }

    /// The watermarks to forward in the next node heartbeat to `receiver`. Empty unless a boot id is new or the
    /// periodic report is due.
    pub fn report(&self, receiver: NodeId, last: &mut LastReport) -> Vec<pb::PeerWatermark> {
        let peers = self.0.peers.lock();
        last.heartbeats_left = last.heartbeats_left.saturating_sub(1);
        if last.heartbeats_left > 0 && last.generation == peers.generation {
            return Vec::new();
        }
        *last = LastReport { generation: peers.generation, heartbeats_left: HEARTBEATS_PER_REPORT };
        let of_others =
            peers.direct.iter().map(|(node, seen)| (*node, *seen)).filter(|(node, _)| *node != receiver);
        let all = of_others.chain(peers.all_of(receiver).into_iter().map(|seen| (receiver, seen)));
        all.map(|(node, seen)| pb::PeerWatermark { node_id: node.0, watermark: Some(seen.into()) }).collect()
    }

    /// Records a peer's [report](Self::report). Returns as [`Self::check_own`] does.
    pub fn record_report(
        &self,
        witness: NodeId,
        report: &[pb::PeerWatermark],
        is_peer: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut of_this = Vec::new();
        for pb::PeerWatermark { node_id, watermark } in report {
            let Some(seen) = watermark.and_then(watermark_from_wire) else { continue };
            if *node_id == self.0.node {
                of_this.push(seen);
            } else if is_peer(NodeId(*node_id)) {
                self.0.peers.lock().record_report(witness, NodeId(*node_id), seen);
            }
        }
        self.check(&of_this)
    }

    /// Whether this directory's history covers every watermark that the caller knows of it. If not, this also
    /// signals [`Self::lost`] or [`Self::displaced`].
    pub fn check_own(&self, caller: &Caller) -> bool {
        self.check(&caller.callee)
    }

    fn check(&self, seen: &[Watermark]) -> bool {
        let lacking = || seen.iter().copied().filter(|seen| !self.history().covers(seen.boot));
        let Some(lost) = lacking().max_by_key(|seen| seen.boot) else { return true };
        if lacking().any(|seen| seen.displaces == self.0.started) {
            self.0.displaced.notify_one();
            return false;
        }
        self.0.lost.send_if_modified(|known| {
            known.is_none_or(|known| known.boot < lost.boot) && known.replace(lost) != Some(lost)
        });
        false
    }

    /// Whether the caller's directory has all that this broker has seen of it.
    pub fn is_complete(&self, caller: &Caller) -> bool {
        self.0.peers.lock().direct.get(&caller.node).is_none_or(|seen| caller.history.covers(seen.boot))
    }

    /// Whether the caller's history covers the watermarks that other brokers have forwarded. Batches of its current
    /// boot are not compared, because a report may be newer than the RPC.
    pub fn matches_reports(&self, caller: &Caller) -> bool {
        let present = caller.history.boots.last().map(|boot| boot.id);
        let is_covered = |seen: Watermark| Some(seen.boot.id) == present || caller.history.covers(seen.boot);
        self.0.peers.lock().reported(caller.node).all(is_covered)
    }

    /// Completes once another process with this node id has told this one to exit. Only one task may wait for it.
    pub async fn displaced(&self) {
        self.0.displaced.notified().await;
    }

    /// Whether the watermark's process started no earlier than this one, which means that both ran concurrently.
    pub fn is_concurrent(&self, watermark: Watermark) -> bool {
        watermark.started >= self.0.started
    }

    /// Holds a watermark while a peer has seen more than this directory has.
    pub fn lost(&self) -> watch::Receiver<Option<Watermark>> {
        self.0.lost.subscribe()
    }

    /// Whether the watermark is of this directory, and not of another that ran under the same node id.
    pub fn is_own(&self, watermark: Watermark) -> bool {
        watermark.directory == self.0.directory
    }

    /// Adds the [`Caller`] to calls to this peer.
    pub fn interceptor(&self, callee: NodeId) -> CallerInterceptor {
        CallerInterceptor { watermarks: self.clone(), callee }
    }

    /// Tells the watermark's process to exit, if this one outranks it. Usually that process has already ended.
    fn displace(&self, other: Watermark) {
        if other.is_outranked_by(self.0.directory, self.0.started) {
            self.0.displaces.store(other.started, Relaxed);
        }
    }

    fn history(&self) -> History {
        let batch = self.0.wal.as_ref().map_or(0, Wal::durable_batch);
        self.0.history.lock().clone().at(batch)
    }

    fn set_history(&self, history: History) {
        *self.0.history.lock() = history.clone();
        self.0.lost.send_if_modified(|lost| lost.take_if(|lost| history.covers(lost.boot)).is_some());
    }
}

/// See [`Watermarks::interceptor`].
#[derive(Clone)]
pub struct CallerInterceptor {
    watermarks: Watermarks,
    callee: NodeId,
}

impl Interceptor for CallerInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let inner = &self.watermarks.0;
        if inner.wal.is_some() {
            let History { floor, boots } = self.watermarks.history();
            let caller = pb::Caller {
                node_id: inner.node,
                process: inner.process,
                floor,
                boots: boots.into_iter().map(Into::into).collect(),
                callee: inner.peers.lock().all_of(self.callee).into_iter().map(Into::into).collect(),
            };
            request.metadata_mut().insert_bin(CALLER_KEY, MetadataValue::from_bytes(&caller.encode_to_vec()));
        }
        Ok(request)
    }
}

impl From<pb::Boot> for Boot {
    fn from(pb::Boot { id, batch }: pb::Boot) -> Self {
        Self { id, batch }
    }
}

impl From<Boot> for pb::Boot {
    fn from(Boot { id, batch }: Boot) -> Self {
        Self { id, batch }
    }
}

impl From<Watermark> for pb::Watermark {
    fn from(Watermark { directory, boot, started, displaces }: Watermark) -> Self {
        Self { directory, boot: Some(boot.into()), started, displaces }
    }
}

fn watermark_from_wire(wire: pb::Watermark) -> Option<Watermark> {
    let pb::Watermark { directory, boot, started, displaces } = wire;
    Some(Watermark { directory, boot: boot?.into(), started, displaces })
}
