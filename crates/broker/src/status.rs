//! What this broker tells gateways about itself, and the watch that keeps it current.
//!
//! Gateways hold a stream open. It tells them at once when a replica begins or ceases to lead, a moment later
//! about other changes of roles, and once a second about lag. So a gateway knows a new leader as soon as the
//! leader does.
//!
//! Cost of a change: only the replicas that changed are looked at and sent; the others are shared with the
//! previous status, [`PORTION`] at a time. Once a second all replicas are looked at, and whatever differs is
//! sent.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::{DataDirectory, DiskSpace};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::clock;
use crate::config::{self, Options, Validated};
use crate::disk::free_space::Headroom;
use crate::identity::LocalIdentity;
use crate::metric_definitions::{self as metric, ReplicaGauges};
use crate::registry::{Registry, ReplicaList};
use crate::replica::penalties::{PENALTY_DURATION, TRIES_WHILE_IDLE};
use crate::replica::{RaftMetrics, Replica, role_of};
use crate::replication::peer::Peers;
use crate::stop::Stop;

/// Lag changes with every write; it is pushed this often.
const LAG_INTERVAL_MS: u64 = 1_000;
/// Changes that come together are pushed together.
const SETTLE_MS: u64 = 1;
/// News about followers waits this long for more: only news about leaders changes where requests go.
const FOLLOWERS_GATHER_MS: u64 = 20;

/// How many replicas two statuses share as one portion if none of them has changed.
const PORTION: usize = 32;
/// How many portions are looked at before other tasks get a turn: a thousand replicas take milliseconds, and
/// requests must not wait for that.
const PORTIONS_AT_ONCE: usize = 8;

/// How gateways and operators know this broker.
pub struct Identity {
    /// The parts of the status that never change.
    base: pb::BrokerStatus,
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
        let address = &validated.brokers[&validated.node];
        let base = pb::BrokerStatus {
            settings: config::shared::of(options, validated),
            broker_uuid: data.broker_uuid().to_string(),
            node_id: options.cluster.node_id,
            cluster_id: options.cluster.id.clone(),
            host: address.host.clone(),
            port: u32::from(address.port),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            partitions_count: options.cluster.partitions,
            replication_factor: options.cluster.replication_factor,
            cluster_size: u32::try_from(validated.brokers.len()).unwrap_or(u32::MAX),
            priority_election: options.raft.priority_election,
            ..Default::default()
        };
        Self { base, security, cluster }
    }
}

/// A status as it was published.
#[derive(Default)]
pub struct Published {
    /// Everything but the replicas.
    pub head: pb::BrokerStatus,
    /// By partition, in portions; unchanged ones are shared with the previous status.
    portions: Vec<Portion>,
    /// The replicas that the portions describe.
    described: ReplicaList,
}

type Portion = Arc<Vec<Arc<pb::ReplicaStatus>>>;

impl Published {
    /// In order of partition.
    pub fn replicas(&self) -> impl Iterator<Item = &pb::ReplicaStatus> {
        self.portions.iter().flat_map(|portion| portion.iter()).map(|replica| &**replica)
    }

    /// All of it.
    pub fn whole(&self) -> pb::BrokerStatus {
        let replicas = self.replicas().cloned().collect();
        pb::BrokerStatus { replicas, ..self.head.clone() }
    }

    /// What differs from `before`.
    pub fn since(&self, before: &Self) -> pb::BrokerStatus {
        let mut replicas = Vec::new();
        for (at, now) in self.portions.iter().enumerate() {
            let then = before.portions.get(at);
            if then.is_some_and(|then| Arc::ptr_eq(then, now)) {
                continue;
            }
            let known = |at| then.and_then(|then| then.get(at));
            let news = now.iter().enumerate();
            let news = news.filter(|(at, now)| !known(*at).is_some_and(|then| Arc::ptr_eq(then, now)));
            replicas.extend(news.map(|(_, replica)| (**replica).clone()));
        }
        pb::BrokerStatus { replicas, partial: true, ..self.head.clone() }
    }
}

/// What has to be looked at again.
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
    base: pb::BrokerStatus,
    changed: Notify,
    /// For changes that can wait for others.
    follower_changed: Notify,
    stale: Mutex<Stale>,
    draining: AtomicBool,
    drained: AtomicBool,
    disk: Mutex<(Option<DiskSpace>, Headroom)>,
    state_damaged: AtomicBool,
    security: Security,
    cluster: LocalIdentity,
    published: watch::Sender<Arc<Published>>,
}

impl StatusHub {
    pub fn new(identity: Identity, registry: Registry, peers: Peers) -> Self {
        let Identity { mut base, security, cluster } = identity;
        cluster.describe(&mut base);
        let (published, _) =
            watch::channel(Arc::new(Published { head: base.clone(), ..Published::default() }));
        let (changed, follower_changed) = Default::default();
        let (draining, drained, disk, state_damaged, stale) = Default::default();
        Self(Arc::new(Inner {
            registry,
            peers,
            base,
            changed,
            follower_changed,
            stale,
            draining,
            drained,
            disk,
            state_damaged,
            security,
            cluster,
            published,
        }))
    }

    /// The last published status and, right after it, the current one: a new subscriber wants to know the
    /// lag.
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
        self.0.draining.store(true, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    pub fn set_drained(&self, drained: bool) {
        self.0.drained.store(drained, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    pub fn set_state_damaged(&self) {
        self.0.state_damaged.store(true, Ordering::Relaxed);
        self.0.changed.notify_one();
    }

    /// Sent with the next status; news about a disk is never urgent.
    pub fn set_disk(&self, space: Option<DiskSpace>, room: Headroom) {
        *self.0.disk.lock() = (space, room);
    }

    /// Publishes until `stop`. Each round counts as the broker's progress: it looks at every replica, and
    /// waits for no disk and no other process.
    pub async fn run(self, progress: Progress, mut stop: Stop) {
        self.0.stale.lock().all = true;
        let mut all_again = tokio::time::Instant::now();
        loop {
            let stale = std::mem::take(&mut *self.0.stale.lock());
            if stale.all {
                all_again = tokio::time::Instant::now() + Duration::from_millis(LAG_INTERVAL_MS);
            }
            // Published even if nothing has changed: gateways take it as this broker's sign of life.
            let before = self.0.published.borrow().clone();
            let now = self.look_again(&before, &stale).await;
            self.0.published.send_replace(Arc::new(now));
            progress.beat();
            tokio::select! {
                // Others may ask until the process has ended, and must be told that it is stopping.
                biased;
                () = self.0.changed.notified() => tokio::time::sleep(Duration::from_millis(SETTLE_MS)).await,
                () = self.0.follower_changed.notified() => {
                    let gather = Duration::from_millis(FOLLOWERS_GATHER_MS);
                    let _ = tokio::time::timeout(gather, self.0.changed.notified()).await;
                }
                () = tokio::time::sleep_until(all_again) => self.0.stale.lock().all = true,
                () = stop.requested() => return,
            }
        }
    }

    /// The current status, after every peer was asked which of this broker's leaderships it could take over.
    pub async fn probed(&self, patience: Duration) -> pb::BrokerStatus {
        let asked = self.0.peers.iter().map(|peer| (peer.clone(), self.led_with(peer.node)));
        let answers = asked.map(|(peer, groups)| async move {
            let Some(&group) = groups.first() else { return Vec::new() };
            let mut client = peer.client();
            let request = pb::ProbeRequest { group, groups: groups.clone() };
            let answer = tokio::time::timeout(patience, client.probe(request)).await;
            // A peer that hangs could lead none of them.
            let unready =
                answer.ok().and_then(Result::ok).map_or(groups, |answer| answer.into_inner().unready);
            unready.into_iter().map(|group| (peer.node.0, group)).collect()
        });
        let silent: HashSet<(u64, u32)> =
            futures::future::join_all(answers).await.into_iter().flatten().collect();
        let mut status = self.build();
        for replica in &mut status.replicas {
            for follower in &mut replica.followers {
                follower.silent = silent.contains(&(follower.node_id, replica.partition_id));
            }
        }
        status
    }

    /// The current status, which is not published.
    pub fn now(&self) -> pb::BrokerStatus {
        self.build()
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

    fn build(&self) -> pb::BrokerStatus {
        let replicas = self.0.registry.iter().map(|r| self.replica_status(&r)).collect();
        pb::BrokerStatus { replicas, ..self.head() }
    }

    /// The previous status, with everything stale in it brought up to date.
    async fn look_again(&self, before: &Published, stale: &Stale) -> Published {
        let described = self.0.registry.list();
        // Portions are matched by position, which holds only for the same replicas.
        let before = if Arc::ptr_eq(&described, &before.described) { &before.portions[..] } else { &[] };
        let mut portions = Vec::with_capacity(before.len());
        for (at, replicas) in described.chunks(PORTION).enumerate() {
            if stale.all && at % PORTIONS_AT_ONCE == PORTIONS_AT_ONCE - 1 {
                tokio::task::yield_now().await;
            }
            portions.push(self.look_at(replicas, before.get(at), stale));
        }
        Published { head: self.head(), portions, described }
    }

    fn look_at(&self, replicas: &[Arc<Replica>], before: Option<&Portion>, stale: &Stale) -> Portion {
        let is_stale =
            |replica: &Arc<Replica>| stale.all || stale.partitions.contains(&replica.partition().0);
        if let (Some(before), [first, .., last]) = (before, replicas)
            && !stale.all
            && stale.partitions.range(first.partition().0..=last.partition().0).next().is_none()
        {
            return before.clone();
        }
        let look = |(at, replica): (usize, &Arc<Replica>)| {
            let then = before.and_then(|before| before.get(at));
            if let Some(then) = then.filter(|_| !is_stale(replica)) {
                return then.clone();
            }
            let now = self.replica_status(replica);
            then.filter(|then| ***then == now).cloned().unwrap_or_else(|| Arc::new(now))
        };
        Arc::new(replicas.iter().enumerate().map(look).collect())
    }

    fn head(&self) -> pb::BrokerStatus {
        let (disk, room) = *self.0.disk.lock();
        let expires = self.0.security.certificate_expires_at();
        let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs());
        let mut base = self.0.base.clone();
        self.0.cluster.describe(&mut base);
        pb::BrokerStatus {
            disk_free_bytes: disk.map(|space| space.free_bytes),
            disk_size_bytes: disk.map(|space| space.size_bytes),
            disk_full: room != Headroom::Enough,
            disk_takes_nothing: room == Headroom::Exhausted,
            disk_hangs: self.0.registry.disk_hangs(),
            state_damaged: self.0.state_damaged.load(Ordering::Relaxed),
            certificate_expires_at: expires.and_then(seconds),
            draining: self.0.draining.load(Ordering::Relaxed),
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

    /// The same for a replica that neither leads nor did, which is published a little later.
    pub fn follower_changed(&self, partition: PartitionId) {
        self.0.stale.lock().partitions.insert(partition.0);
        self.0.follower_changed.notify_one();
    }

    /// Brings the gauges up to date; called for each scrape.
    pub fn refresh_gauges(&self) {
        metric::disk_hangs(self.0.registry.disk_hangs());
        for replica in self.0.registry.list().iter() {
            let metrics = replica.raft_metrics();
            let append_index = metrics.last_log_index.unwrap_or(0);
            // A follower that has not answered this leader yet lacks everything, as far as anyone can tell.
            let lag = |node: NodeId| {
                let (entries, bytes) = replica.lag_of(&metrics, node).unwrap_or((append_index, None));
                (node.0, entries, bytes.map_or(f64::INFINITY, |bytes| bytes as f64))
            };
            let leads = replica.leads().is_some();
            let committed = metrics.local_committed.map_or(0, |id| id.index());
            replica.count_commits(committed);
            let (role, health) = self.shown(replica, &metrics);
            let gauges = ReplicaGauges {
                role: match role {
                    Role::Leader => 3.0,
                    Role::Candidate => 2.0,
                    Role::Follower => 1.0,
                    Role::Inactive | Role::Unspecified => 0.0,
                },
                health: match health {
                    Health::Healthy => 1.0,
                    Health::Dead => -1.0,
                    Health::Unhealthy | Health::Unspecified => 0.0,
                },
                commit_index: committed,
                resting: leads && replica.quiescence().is_quiesced(),
                append_index,
                non_committed: if leads { append_index.saturating_sub(committed) } else { 0 },
                records: replica.reader().records_count(),
                priority: replica.priority().0,
                followers: replica.others().filter(|_| leads).map(lag).collect(),
            };
            metric::diverged(replica.partition().0, replica.is_disputed(), replica.is_quarantined());
            metric::set_replica_gauges(replica.partition().0, &gauges, replica.others().map(|node| node.0));
        }
    }
}

fn health_of(metrics: &RaftMetrics) -> Health {
    match (&metrics.running_state, metrics.current_leader) {
        (Err(_), _) => Health::Dead,
        (Ok(()), Some(_)) => Health::Healthy,
        (Ok(()), None) => Health::Unhealthy,
    }
}

impl StatusHub {
    /// Role and health as reported to gateways and operators. A leader that cannot serve is not shown as one:
    /// openraft lets a leader go on even if no majority has answered it for a long time. One that takes no
    /// writes is shown as unhealthy.
    fn shown(&self, replica: &Replica, metrics: &RaftMetrics) -> (Role, Health) {
        let health = health_of(metrics);
        match role_of(metrics) {
            // It takes part in replication only.
            _ if !replica.is_voter() => (Role::Inactive, Health::Unhealthy),
            Role::Leader if metrics.current_leader != Some(replica.node().0) => (Role::Candidate, health),
            Role::Leader if replica.is_cut_off() => (Role::Candidate, Health::Unhealthy),
            Role::Leader if !self.takes_writes(replica) => (Role::Leader, Health::Unhealthy),
            Role::Follower if self.is_leader_silent(replica, metrics) => (Role::Follower, Health::Unhealthy),
            role => (role, health),
        }
    }

    fn takes_writes(&self, leader: &Replica) -> bool {
        let (_, room) = *self.0.disk.lock();
        room.lets_grow(leader.partition()) && !leader.lacks_disks()
    }

    /// openraft names the last leader, dead or alive, until there is another one. The broker of a live one
    /// answers even while the partition rests.
    fn is_leader_silent(&self, replica: &Replica, metrics: &RaftMetrics) -> bool {
        let leader = metrics.current_leader.map(NodeId).filter(|leader| *leader != replica.node());
        let peer = leader.and_then(|leader| self.0.peers.get(leader));
        peer.is_some_and(|peer| !peer.responded_within(clock::now(), replica.cut_off_after()))
    }

    fn replica_status(&self, replica: &Replica) -> pb::ReplicaStatus {
        let metrics = replica.raft_metrics();
        let (role, health) = self.shown(replica, &metrics);
        let leads = role == Role::Leader;
        let others = replica.replica_set().members().iter().filter(|m| m.node != replica.node() && leads);
        let followers = others
            .map(|m| {
                let lag = replica.lag_of(&metrics, m.node);
                pb::FollowerLag {
                    node_id: m.node.0,
                    entries: lag.map(|l| l.0),
                    bytes: lag.and_then(|l| l.1),
                    unreachable: !self.0.peers.is_connected(m.node),
                    silent: false,
                }
            })
            .collect();
        let members = replica.replica_set().members().iter();
        pb::ReplicaStatus {
            partition_id: replica.partition().0,
            role: role as i32,
            health: health as i32,
            priority: replica.priority().0,
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            commit_index: metrics.local_committed.map_or(0, |id| id.index()),
            applied_index: metrics.last_applied.map_or(0, |id| id.index()),
            followers,
            records: replica.reader().records_count(),
            replicas: members
                .map(|m| pb::ReplicaPriority { node_id: m.node.0, priority: m.priority.0 })
                .collect(),
            setbacks: if leads { setbacks(replica) } else { Vec::new() },
            catching_up: leads && !replica.has_applied_entry_of(&metrics, metrics.current_term),
            quarantined: replica.is_quarantined(),
            differs_from: replica.differs_from().iter().map(|node| node.0).collect(),
        }
    }
}

/// The replicas that runs should ask after the others.
fn setbacks(replica: &Replica) -> Vec<pb::Setbacks> {
    let (known, lately, now) = (replica.penalties(), PENALTY_DURATION, clock::now());
    let told = replica.replica_set().members().iter().map(|member| {
        let behind = known.level(member.node, TRIES_WHILE_IDLE, lately, now);
        pb::Setbacks { node_id: member.node.0, count: u32::try_from(behind).unwrap_or(u32::MAX) }
    });
    told.filter(|told| told.count > 0).collect()
}
