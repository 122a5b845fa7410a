//! The status that this broker reports to gateways.
//!
//! Each gateway holds a stream open. A change of leader is pushed at once, other changes of role a moment
//! later, and lag once a second. So a gateway knows a new leader as soon as the leader does.
//!
//! A change refreshes and sends only the affected replicas. The others are shared with the previous status,
//! in chunks of [`CHUNK_REPLICAS`]. Once a second all replicas are refreshed, and those that differ are sent.

mod gateways;
mod gauges;
mod joiners;
mod published;
mod replicas;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::{DataDirectory, DiskSpace};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::gateways::Gateways;
pub use self::joiners::{Joiners, is_listed};
use self::published::Chunk;
pub use self::published::Published;
use crate::config::{self, Options, Validated};
use crate::disk::free_space::Headroom;
use crate::identity::LocalIdentity;
use crate::registry::Registry;
use crate::replica::{CUT_OFF_LEASES, Replica};
use crate::replication::peers::Peers;
use crate::stop::Stop;
use crate::{clock, metric_definitions as metric};

/// Lag changes with every write; it is pushed this often.
const LAG_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time are pushed together.
const DEBOUNCE: Duration = Duration::from_millis(1);
/// The same for followers. Their changes can wait, because only leaders affect routing.
const FOLLOWER_DEBOUNCE: Duration = Duration::from_millis(20);
/// How long the probe for a plan waits behind what is in flight to a peer. An operator is waiting for the plan.
const PROBE_BACKLOG_MAX: Duration = Duration::from_secs(1);

/// Replicas per chunk. Consecutive statuses share unchanged chunks.
const CHUNK_REPLICAS: usize = 32;
/// Chunks refreshed before the task yields. A thousand replicas take milliseconds, which would delay
/// requests.
const CHUNKS_PER_YIELD: usize = 8;

/// The identity that this broker reports.
pub struct Identity {
    /// The parts of the status that never change.
    base: pb::BrokerStatus,
    /// Shared settings that count only until there is a map.
    seed_settings: Vec<pb::SharedSetting>,
    security: Security,
    cluster: LocalIdentity,
}

impl Identity {
    pub fn new(
        options: &Options,
        validated: &Validated,
        data: &DataDirectory,
        security: Security,
        cluster: LocalIdentity,
    ) -> Self {
        let address = &validated.address;
        let base = pb::BrokerStatus {
            settings: config::shared::of(options),
            broker_uuid: data.broker_uuid().to_string(),
            node_id: options.cluster.node_id,
            host: address.host.clone(),
            port: u32::from(address.port),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            zone: options.cluster.zone.clone(),
            replace_after_ms: u64::try_from(options.cluster.replace_after.as_millis()).unwrap_or(u64::MAX),
            priority_election: options.raft.priority_election,
            ..Default::default()
        };
        Self { base, seed_settings: config::shared::of_seed(options, validated), security, cluster }
    }
}

/// What has to be refreshed.
#[derive(Debug, Default)]
struct Stale {
    all: bool,
    partitions: BTreeSet<u32>,
}

/// Cheap handle.
#[derive(Clone)]
pub struct StatusHub(Arc<Inner>);

struct Inner {
    registry: Registry,
    peers: Peers,
    identity: Identity,
    /// The map that the replicas and peers follow.
    map: Mutex<Arc<ClusterMap>>,
    joiners: Joiners,
    gateways: Gateways,
    changed: Notify,
    /// For changes that can wait for others.
    follower_changed: Notify,
    stale: Mutex<Stale>,
    stopping: AtomicBool,
    drained: AtomicBool,
    is_drain_confirmed: AtomicBool,
    disk: Mutex<(Option<DiskSpace>, Headroom)>,
    state_damaged: AtomicBool,
    vitals: Mutex<pb::Vitals>,
    exports: Mutex<pb::ExportVitals>,
    published: watch::Sender<Arc<Published>>,
}

impl StatusHub {
    pub fn new(identity: Identity, map: Arc<ClusterMap>, registry: Registry, peers: Peers) -> Self {
        let hub = Self(Arc::new(Inner {
            registry,
            peers,
            identity,
            map: Mutex::new(map),
            joiners: Joiners::default(),
            gateways: Gateways::default(),
            vitals: Mutex::default(),
            exports: Mutex::default(),
            changed: Default::default(),
            follower_changed: Default::default(),
            stale: Default::default(),
            stopping: Default::default(),
            drained: Default::default(),
            is_drain_confirmed: Default::default(),
            disk: Default::default(),
            state_damaged: Default::default(),
            published: watch::Sender::default(),
        }));
        hub.0.published.send_replace(Arc::new(Published { head: hub.head(), ..Published::default() }));
        hub
    }

    /// The map that the replicas and peers follow.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.0.map.lock().clone()
    }

    /// Publishes that the replicas and peers follow this map.
    pub fn set_map(&self, map: Arc<ClusterMap>) {
        *self.0.map.lock() = map;
        self.0.changed.notify_one();
    }

    pub fn joiners(&self) -> &Joiners {
        &self.0.joiners
    }

    pub fn gateways(&self) -> &Gateways {
        &self.0.gateways
    }

    /// Reports a broker to the gateways until the map shows it.
    pub fn note_joiner(&self, request: pb::JoinRequest) {
        if !is_listed(&self.map(), &request) && self.0.joiners.record(request) {
            self.0.changed.notify_one();
        }
    }

    /// The settings that must be the same on all brokers.
    pub fn settings(&self) -> Vec<pb::SharedSetting> {
        let Identity { base, seed_settings, .. } = &self.0.identity;
        let is_seed = self.map().head.version == 0;
        seed_settings.iter().filter(|_| is_seed).chain(&base.settings).cloned().collect()
    }

    /// Yields the last published status and, right after it, a fresh one with the current lag.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Published>> {
        self.0.stale.lock().all = true;
        self.0.changed.notify_one();
        self.0.published.subscribe()
    }

    /// The replicas that it reports on.
    pub fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Publishes that the cluster's UUID or version has changed.
    pub fn head_changed(&self) {
        self.0.changed.notify_one();
    }

    pub fn set_stopping(&self) {
        self.0.stopping.store(true, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    pub fn set_drained(&self, drained: bool) {
        self.0.drained.store(drained, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    pub fn confirm_drain(&self) {
        self.0.is_drain_confirmed.store(true, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    pub fn set_state_damaged(&self) {
        self.0.state_damaged.store(true, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    /// Sent with the next status, because it is never urgent.
    pub fn set_disk(&self, space: Option<DiskSpace>, headroom: Headroom) {
        *self.0.disk.lock() = (space, headroom);
    }

    /// Sent with the next status, too.
    pub fn set_vitals(&self, vitals: pb::Vitals) {
        *self.0.vitals.lock() = vitals;
    }

    /// Sent with the next status, too.
    pub fn set_exports(&self, exports: pb::ExportVitals) {
        *self.0.exports.lock() = exports;
    }

    /// Publishes until `stop`. Each round counts as progress for the liveness probe: it visits every replica,
    /// and waits for no disk and no other process.
    pub async fn run(self, progress: Progress, mut stop: Stop) {
        self.0.stale.lock().all = true;
        let mut next_full_refresh = tokio::time::Instant::now();
        loop {
            let (before, head) = (self.0.published.borrow().clone(), self.head());
            let mut stale = std::mem::take(&mut *self.0.stale.lock());
            // No replica may be described as it was before the map that the status names.
            stale.all |= head.map_version != before.head.map_version;
            if stale.all {
                next_full_refresh = tokio::time::Instant::now() + LAG_INTERVAL;
            }
            // Publish even without changes: gateways use the status as a heartbeat.
            let now = self.refresh(&before, head, &stale).await;
            self.0.published.send_replace(Arc::new(now));
            progress.beat();
            tokio::select! {
                // Until the process exits, subscribers must be able to learn that it is stopping.
                biased;
                () = self.0.changed.notified() => tokio::time::sleep(DEBOUNCE).await,
                () = self.0.follower_changed.notified() => {
                    let _ = tokio::time::timeout(FOLLOWER_DEBOUNCE, self.0.changed.notified()).await;
                }
                () = tokio::time::sleep_until(next_full_refresh) => self.0.stale.lock().all = true,
                () = stop.requested() => return,
            }
        }
    }

    /// The current status, after probing which of this broker's leaderships each peer could take over.
    pub async fn probed(&self, timeout: Duration) -> pb::BrokerStatus {
        let led = self.0.peers.iter().map(|peer| (peer.clone(), self.led_with(peer.node)));
        let probes = led.map(|(peer, groups)| async move {
            let Some(&group) = groups.first() else { return Vec::new() };
            let mut client = peer.client();
            let request = pb::ProbeRequest { group, groups: groups.clone() };
            let backlog = peer.backlog();
            let timeout = timeout + 2 * peer.distance() + backlog.min(PROBE_BACKLOG_MAX);
            let unready = match tokio::time::timeout(timeout, client.probe(request)).await {
                Ok(Ok(response)) => response.into_inner().unready,
                // The probe may still be queued. A transfer would wait for it.
                Err(_) if backlog > PROBE_BACKLOG_MAX => Vec::new(),
                // A peer that hangs could lead none of them.
                Ok(Err(_)) | Err(_) => groups,
            };
            unready.into_iter().map(|group| (peer.node.0, group)).collect()
        });
        let silent: HashSet<(u64, u32)> =
            futures::future::join_all(probes).await.into_iter().flatten().collect();
        let mut status = self.now();
        for replica in &mut status.replicas {
            for follower in &mut replica.followers {
                follower.silent = silent.contains(&(follower.node_id, replica.partition_id));
            }
        }
        status
    }

    /// The current status, which is not published.
    pub fn now(&self) -> pb::BrokerStatus {
        let head = self.head();
        pb::BrokerStatus {
            replicas: self.0.registry.iter().map(|r| self.replica_status(&r)).collect(),
            ..head
        }
    }

    /// The other brokers.
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// The groups that this broker leads and of which `node` holds a replica.
    fn led_with(&self, node: NodeId) -> Vec<u32> {
        let shared = self.0.registry.iter().filter(|r| r.replica_set().contains(node));
        shared.filter(|replica| replica.leads().is_some()).map(|replica| replica.partition().0).collect()
    }

    /// The previous status with its stale parts refreshed.
    async fn refresh(&self, before: &Published, head: pb::BrokerStatus, stale: &Stale) -> Published {
        let described = self.0.registry.list();
        // Portions are matched by position, which holds only for the same replicas.
        let before = if Arc::ptr_eq(&described, &before.described) { &before.chunks[..] } else { &[] };
        let mut chunks = Vec::with_capacity(before.len());
        for (at, replicas) in described.chunks(CHUNK_REPLICAS).enumerate() {
            if stale.all && at % CHUNKS_PER_YIELD == CHUNKS_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }
            chunks.push(self.refresh_chunk(replicas, before.get(at), stale));
        }
        Published { head, chunks, described }
    }

    fn refresh_chunk(&self, replicas: &[Arc<Replica>], before: Option<&Chunk>, stale: &Stale) -> Chunk {
        let is_stale =
            |replica: &Arc<Replica>| stale.all || stale.partitions.contains(&replica.partition().0);
        if let (Some(before), [first, .., last]) = (before, replicas)
            && !stale.all
            && stale.partitions.range(first.partition().0..=last.partition().0).next().is_none()
        {
            return before.clone();
        }
        let refresh = |(at, replica): (usize, &Arc<Replica>)| {
            let then = before.and_then(|before| before.get(at));
            if let Some(then) = then.filter(|_| !is_stale(replica)) {
                return then.clone();
            }
            let now = self.replica_status(replica);
            then.filter(|then| ***then == now).cloned().unwrap_or_else(|| Arc::new(now))
        };
        Arc::new(replicas.iter().enumerate().map(refresh).collect())
    }

    fn head(&self) -> pb::BrokerStatus {
        let (disk, headroom) = *self.0.disk.lock();
        let (Identity { base, security, cluster, .. }, map) = (&self.0.identity, self.map());
        let expires = security.certificate_expires_at();
        let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs());
        let lease = self.0.registry.lease();
        let peers =
            self.0.peers.iter().filter(|peer| peer.responded_within(clock::now(), lease * CUT_OFF_LEASES));
        let credentials = security.summary();
        let vitals = pb::Vitals {
            differing_gateways: self.0.gateways.differing_from(&credentials, clock::now()),
            credentials: Some(credentials),
            peers: peers
                .map(|peer| pb::PeerLink {
                    node_id: peer.node.0,
                    round_trip_ms: peer.round_trip().as_millis() as u32,
                    round_trip_floor_ms: Some(peer.round_trip_floor().as_millis() as u32),
                })
                .collect(),
            lease_ms: lease.as_millis() as u32,
            unusable_file: security.unusable_file().unwrap_or_default(),
            certificates_expire_at: security.certificates_expire_at().and_then(seconds),
            drain_unconfirmed: !self.0.is_drain_confirmed.load(Ordering::Relaxed),
            exports: Some(self.0.exports.lock().clone()),
            ..self.0.vitals.lock().clone()
        };
        let mut base = base.clone();
        cluster.describe(&mut base);
        pb::BrokerStatus {
            vitals: Some(vitals),
            settings: self.settings(),
            cluster_id: map.head.cluster_id.clone(),
            partitions_count: map.partitions_count(),
            first_partitions_count: map.head.growth.as_ref().map_or(0, |growth| growth.first_count),
            replication_factor: map.head.replication_factor,
            cluster_size: u32::try_from(map.members().count()).unwrap_or(u32::MAX),
            map_version: map.head.version,
            roster: Some(evenkeel_cluster::roster::of(&map)),
            joiners: self.0.joiners.pending(&map),
            disk_free_bytes: disk.map(|space| space.free_bytes),
            disk_size_bytes: disk.map(|space| space.size_bytes),
            disk_full: headroom != Headroom::Enough,
            disk_takes_nothing: headroom == Headroom::Exhausted,
            disk_hangs: self.0.registry.disk_hangs(),
            state_damaged: self.0.state_damaged.load(Ordering::Relaxed),
            certificate_expires_at: expires.and_then(seconds),
            draining: self.0.stopping.load(Ordering::Relaxed),
            drained: self.0.drained.load(Ordering::Relaxed),
            replicated_bytes_total: metric::replicated_bytes(),
            ..base
        }
    }

    /// Publishes that something about this partition's replica has changed.
    pub fn changed(&self, partition: PartitionId) {
        self.0.stale.lock().partitions.insert(partition.0);
        self.0.changed.notify_one();
    }

    /// The same for a follower, which is published a little later.
    pub fn follower_changed(&self, partition: PartitionId) {
        self.0.stale.lock().partitions.insert(partition.0);
        self.0.follower_changed.notify_one();
    }
}
