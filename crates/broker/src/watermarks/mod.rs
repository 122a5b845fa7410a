//! Notices a broker whose data directory is an old or incomplete copy.
//!
//! Node heartbeats carry each broker's [`Watermark`], and its peers store the newest. Every Raft call then names the
//! caller's [`History`] and what it remembers of the callee. So two brokers compare them before either votes for
//! or follows the other. [`file`](mod@file) keeps both across restarts.
//!
//! Only a broker that is *called* learns that it has returned with less, and recovers. Peers call the address of the
//! member, so a second process with its id stays refused.

pub mod file;
pub mod history;

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::Wal;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use self::history::{BOOTS_MAX, Boot, History, Watermark};

const CALLER_KEY: &str = "evenkeel-caller-bin";

/// This broker's history, and its peers' watermarks. Cheap handle. The default has no WAL, and says nothing in calls.
#[derive(Clone, Default)]
pub struct Watermarks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    node: u64,
    directory: u64,
    process: u32,
    wal: Option<Wal>,
    /// As it is on disk, apart from the last batch.
    history: Mutex<History>,
    peers: Mutex<BTreeMap<NodeId, Watermark>>,
    peer_booted: Notify,
    /// What a peer has seen and this directory lacks, until its replicas are marked as recovering.
    lost: watch::Sender<Option<Watermark>>,
}

/// What a Raft call says about the broker that makes it.
pub struct Caller {
    pub node: NodeId,
    pub process: u32,
    history: History,
    callee: Option<Watermark>,
}

impl Caller {
    /// `None` for a release before 0.5.0.
    pub fn of(request: &Request<()>) -> Result<Option<Self>, Status> {
        let Some(value) = request.metadata().get_bin(CALLER_KEY) else { return Ok(None) };
        let wire = value.to_bytes().ok().and_then(|bytes| pb::Caller::decode(bytes).ok());
        let wire = wire.filter(|wire| wire.boots.len() <= BOOTS_MAX);
        let wire = wire.ok_or_else(|| Status::invalid_argument(format!("{CALLER_KEY} is malformed")))?;
        let history = History { floor: wire.floor, boots: wire.boots.into_iter().map(Boot::from).collect() };
        let callee = wire.callee.and_then(watermark_from_wire);
        Ok(Some(Self { node: NodeId(wire.node_id), process: wire.process, history, callee }))
    }
}

impl Watermarks {
    fn new(node: NodeId, directory: u64, wal: Wal, peers: BTreeMap<NodeId, Watermark>) -> Self {
        let (process, peers) = (rand::random(), Mutex::new(peers));
        Self(Arc::new(Inner { node: node.0, directory, process, wal: Some(wal), peers, ..Inner::default() }))
    }

    /// Tells this process from another with the same node id.
    pub fn process(&self) -> u32 {
        self.0.process
    }

    /// For node heartbeats. A directory without votes reports none: it has promised nothing, and the disk that it
    /// stands in for may still return.
    pub fn own(&self) -> Option<pb::Watermark> {
        let wal = self.0.wal.as_ref().filter(|wal| wal.has_votes())?;
        let id = self.0.history.lock().boots.last()?.id;
        Some(Watermark { directory: self.0.directory, boot: Boot { id, batch: wal.durable_batch() } }.into())
    }

    /// Records the watermark in a peer's node heartbeat, unless a later one is known.
    pub fn record(&self, node: NodeId, reported: Option<pb::Watermark>) {
        let Some(reported) = reported.and_then(watermark_from_wire) else { return };
        let mut peers = self.0.peers.lock();
        let known = peers.get(&node).map(|known| known.boot);
        if known.is_none_or(|known| known.id < reported.boot.id) {
            self.0.peer_booted.notify_one();
        }
        if known < Some(reported.boot) {
            peers.insert(node, reported);
        }
    }

    /// Whether this directory has all that the caller has seen of it. If not, [`Self::lost`] says so.
    pub fn check_own(&self, caller: &Caller) -> bool {
        let Some(lost) = caller.callee.filter(|seen| !self.history().covers(seen.boot)) else { return true };
        self.0.lost.send_if_modified(|known| {
            known.is_none_or(|known| known.boot < lost.boot) && known.replace(lost) != Some(lost)
        });
        false
    }

    /// Whether the caller's directory has all that this broker has seen of it.
    pub fn is_complete(&self, caller: &Caller) -> bool {
        self.0.peers.lock().get(&caller.node).is_none_or(|seen| caller.history.covers(seen.boot))
    }

    /// Holds a watermark while a peer has seen more than this directory has.
    pub fn lost(&self) -> watch::Receiver<Option<Watermark>> {
        self.0.lost.subscribe()
    }

    /// Whether the watermark is of this directory, and not of one that has stood in for it.
    pub fn is_own(&self, watermark: Watermark) -> bool {
        watermark.directory == self.0.directory
    }

    /// Adds the [`Caller`] to calls to this peer.
    pub fn calling(&self, callee: NodeId) -> Calling {
        Calling { watermarks: self.clone(), callee }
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

/// See [`Watermarks::calling`].
#[derive(Clone)]
pub struct Calling {
    watermarks: Watermarks,
    callee: NodeId,
}

impl Interceptor for Calling {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let inner = &self.watermarks.0;
        if inner.wal.is_some() {
            let History { floor, boots } = self.watermarks.history();
            let caller = pb::Caller {
                node_id: inner.node,
                process: inner.process,
                floor,
                boots: boots.into_iter().map(Into::into).collect(),
                callee: inner.peers.lock().get(&self.callee).copied().map(Into::into),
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
    fn from(Watermark { directory, boot }: Watermark) -> Self {
        Self { directory, boot: Some(boot.into()) }
    }
}

fn watermark_from_wire(wire: pb::Watermark) -> Option<Watermark> {
    Some(Watermark { directory: wire.directory, boot: wire.boot?.into() })
}
