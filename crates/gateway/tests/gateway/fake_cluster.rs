//! Brokers in this process that keep real records and request ids in memory, and misbehave on demand.

#[path = "fake_map.rs"]
mod fake_map;
#[path = "fake_routing.rs"]
mod fake_routing;
#[path = "fake_services.rs"]
mod fake_services;
#[path = "fake_split.rs"]
mod fake_split;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::broker_server::BrokerServer;
use evenkeel_protocol::internal::v1::integrity_server::IntegrityServer;
use evenkeel_protocol::internal::v1::membership_server::MembershipServer;
use evenkeel_protocol::internal::v1::{self as pb, outcome, refused, step_down_response, write_result};
use evenkeel_protocol::v1::{self, precondition, watch_event};
use evenkeel_protocol::v2;
use evenkeel_protocol::v3::{self, batch_operation};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::fake_map::{NOT_READY, Stage};
pub use self::fake_routing::Mishap;
use crate::network::Network;

pub const BROKERS: u64 = 3;

/// What a broker does with the next writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    Proper,
    /// Takes requests and does not answer them, but its status is still known.
    Silent,
    /// Applies writes, then breaks its streams without a response.
    ApplyAndBreak,
    /// Applies writes, but says that it does not know whether it did.
    ApplyAndDoubt,
    /// Names another broker as leader.
    PointAt(u64),
    Overloaded,
    /// Accepts connections and fails every call.
    Dead,
}

#[derive(Default)]
struct Partition {
    leader: Option<u64>,
    term: u64,
    priorities: Vec<(u64, u32)>,
    records: BTreeMap<Bytes, v2::Record>,
    events: Vec<v2::WatchEvent>,
    first_available: u64,
    position: u64,
    sessions: HashMap<u64, (u64, outcome::Outcome)>,
    /// Reported instead of the real count.
    records_told: Option<u64>,
    catching_up: bool,
    refuses_step_down: Option<step_down_response::Result>,
    /// The position of each marker.
    markers: HashMap<u64, u64>,
    routing: Option<pb::Routing>,
    mishap: Option<Mishap>,
    split: pb::SplitState,
}

struct Node {
    manner: Manner,
    drained: bool,
    stopping: bool,
    exporting_paused: bool,
    /// How many bytes each of its replicas lags by.
    lag_bytes: u64,
    has_slow_disk: bool,
    status: watch::Sender<pb::BrokerStatus>,
    /// Cancelled to break every stream that is open now.
    streams: CancellationToken,
}

struct State {
    /// By id. The first is the system group.
    partitions: Vec<Partition>,
    nodes: Vec<Node>,
    priority_election: bool,
    cluster_size: u32,
    stage: Stage,
    /// Every write received: broker, request id.
    received: Vec<(u64, v1::RequestId)>,
    /// How many gets each broker has answered.
    gets: [u64; BROKERS as usize],
    /// How often each key of the system group was looked up, and each prefix listed.
    looked_up: HashMap<Bytes, usize>,
    /// Lists of the system group with this prefix wait for the token.
    list_hold: Option<(Bytes, CancellationToken)>,
    /// How many records all pages of lists have contained.
    listed: u64,
    /// Every watch of a partition that was opened.
    watched: Vec<pb::BrokerWatchRequest>,
    accepts_list_streams: bool,
    write_time: Duration,
    merged_lists: crate::fake_lists::Asked,
    hears_of_drains: bool,
    /// Each request, with the broker that received it.
    step_downs: Vec<(u64, pb::StepDownRequest)>,
    step_down_hold: Option<CancellationToken>,
    rival: Option<Rival>,
    /// How long followers take to answer their leader's probes.
    probes_take: Duration,
    /// Once a write has named this key, nobody leads the system group.
    last_written: Option<Bytes>,
    /// What each broker reports as the hash of its records. `None` if it cannot hash.
    hashes: [Option<u64>; BROKERS as usize],
    /// Broker, partition and position.
    quarantined: Vec<(u64, u32, u64)>,
    cuts: Cuts,
    are_statuses_frozen: bool,
}

/// How brokers take part in cuts.
#[derive(Clone, Default)]
pub struct Cuts {
    /// Partitions change before every read, unless their broker holds them.
    pub are_busy: bool,
    /// What broker 0 reports.
    pub cooldown_ms: u32,
    /// Of each broker; 0 for none.
    pub holds: [u64; BROKERS as usize],
    /// How many holds were asked for.
    pub asked: usize,
}

/// Takes effect right before the next write to the system group that names the last of its keys.
struct Rival {
    operations: Vec<v3::BatchOperation>,
    /// The records keep their versions, see [`FakeCluster::write_anew`].
    anew: bool,
}

#[derive(Clone)]
pub struct FakeCluster {
    state: Arc<Mutex<State>>,
    applied: watch::Sender<u64>,
    pub contacts: Vec<String>,
}

impl FakeCluster {
    /// Three brokers with replicas of every partition. Broker (p − 1) mod 3 is p's preferred leader and leads
    /// it. The system group is led by the first broker that is alive, while most are.
    pub async fn start(partitions: u32) -> Self {
        Self::on(Network::Memory, partitions).await
    }

    pub async fn on(network: Network, partitions: u32) -> Self {
        let new_partition = |p: u32| Partition {
            leader: Some(u64::from(p.saturating_sub(1)) % BROKERS),
            term: 1,
            priorities: (0..BROKERS)
                .map(|j| ((u64::from(p.saturating_sub(1)) + j) % BROKERS, (BROKERS - j) as u32))
                .collect(),
            first_available: 1,
            ..Partition::default()
        };
        let nodes = (0..BROKERS).map(|_| Node {
            manner: Manner::Proper,
            drained: false,
            stopping: false,
            exporting_paused: false,
            lag_bytes: 0,
            has_slow_disk: false,
            status: watch::Sender::new(pb::BrokerStatus::default()),
            streams: CancellationToken::new(),
        });
        let state = State {
            partitions: (0..=partitions).map(new_partition).collect(),
            nodes: nodes.collect(),
            priority_election: true,
            cluster_size: BROKERS as u32,
            stage: Stage::default(),
            received: Vec::new(),
            gets: [0; BROKERS as usize],
            looked_up: HashMap::new(),
            list_hold: None,
            listed: 0,
            watched: Vec::new(),
            accepts_list_streams: true,
            write_time: Duration::ZERO,
            merged_lists: Arc::default(),
            hears_of_drains: true,
            step_downs: Vec::new(),
            step_down_hold: None,
            rival: None,
            probes_take: Duration::ZERO,
            last_written: None,
            hashes: Default::default(),
            quarantined: Vec::new(),
            cuts: Cuts::default(),
            are_statuses_frozen: false,
        };
        let mut cluster =
            Self { state: Arc::new(Mutex::new(state)), applied: watch::Sender::new(0), contacts: Vec::new() };
        cluster.publish();
        let mut listeners = Vec::new();
        for node in 0..BROKERS {
            let (address, listener) = network.listen().await;
            cluster.contacts.push(format!("{node}={address}"));
            listeners.push(listener);
        }
        for (node, listener) in (0..).zip(listeners) {
            let broker = BrokerServer::new(FakeBroker { node, cluster: cluster.clone() })
                .max_decoding_message_size(64 << 20)
                .max_encoding_message_size(64 << 20);
            tokio::spawn(
                tonic::transport::Server::builder()
                    .add_service(broker)
                    .add_service(IntegrityServer::new(FakeBroker { node, cluster: cluster.clone() }))
                    .add_service(MembershipServer::new(FakeBroker { node, cluster: cluster.clone() }))
                    .serve_with_incoming(listener),
            );
        }
        cluster
    }

    pub fn set_manner(&self, node: u64, manner: Manner) {
        self.state.lock().nodes[node as usize].manner = manner;
    }

    /// Makes each broker take this long for a write, one after the other.
    pub fn set_write_time(&self, time: Duration) {
        self.state.lock().write_time = time;
    }

    pub fn with_cuts<T>(&self, access: impl FnOnce(&mut Cuts) -> T) -> T {
        access(&mut self.state.lock().cuts)
    }

    pub fn set_priority_election(&self, on: bool) {
        self.state.lock().priority_election = on;
        self.publish();
    }

    /// Gives all replicas the same priority, so that no partition has a preferred leader.
    pub fn share_priority(&self) {
        for partition in &mut self.state.lock().partitions {
            partition.priorities.iter_mut().for_each(|(_, priority)| *priority = 1);
        }
        self.publish();
    }

    pub fn set_leader(&self, partition: u32, leader: Option<u64>) {
        {
            let mut state = self.state.lock();
            let partition = &mut state.partitions[partition as usize];
            partition.leader = leader;
            partition.term += u64::from(leader.is_some());
        }
        self.publish();
        // Wakes watches, so that they notice.
        self.applied.send_modify(|_| ());
    }

    pub fn leader(&self, partition: u32) -> Option<u64> {
        self.state.lock().partitions[partition as usize].leader
    }

    pub fn is_drained(&self, node: usize) -> bool {
        self.state.lock().nodes[node].drained
    }

    pub fn is_exporting_paused(&self, node: usize) -> bool {
        self.state.lock().nodes[node].exporting_paused
    }

    /// As if the broker had a new data directory.
    pub fn forget_drained(&self, node: usize) {
        self.state.lock().nodes[node].drained = false;
        self.publish();
    }

    /// Has the brokers stay drained or not, as they are, and not respond when they are told otherwise.
    pub fn hear_of_no_drains(&self) {
        self.state.lock().hears_of_drains = false;
    }

    /// Has the broker say that it is stopping, while it goes on leading.
    pub fn begin_to_stop(&self, node: usize) {
        self.state.lock().nodes[node].stopping = true;
        self.publish();
    }

    /// Has the broker report that its disk is much slower than the others'. It keeps its leaders.
    pub fn set_slow_disk(&self, node: u64, is_slow: bool) {
        self.state.lock().nodes[node as usize].has_slow_disk = is_slow;
        self.publish();
    }

    /// Has each replica of the broker lag by this much.
    pub fn set_lag(&self, node: usize, bytes: u64) {
        self.state.lock().nodes[node].lag_bytes = bytes;
        self.publish();
    }

    /// Fails every call to `node` from now on. Whatever it led has no leader.
    pub fn kill(&self, node: u64) {
        self.set_manner(node, Manner::Dead);
        {
            let mut state = self.state.lock();
            for partition in &mut state.partitions {
                partition.leader = partition.leader.filter(|leader| *leader != node);
            }
            let mut alive = (0..BROKERS).filter(|node| state.nodes[*node as usize].manner != Manner::Dead);
            let (first, second) = (alive.next(), alive.next());
            if state.partitions[0].leader.is_none() {
                state.partitions[0].leader = second.and(first);
                state.partitions[0].term += 1;
            }
        }
        self.publish();
        self.break_streams(node);
    }

    /// Reports this many records for a partition, whatever was written.
    pub fn tell_records(&self, partition: u32, records: u64) {
        self.state.lock().partitions[partition as usize].records_told = Some(records);
        self.publish();
    }

    /// Whether the partition's leader has yet to apply what earlier ones acknowledged.
    pub fn set_catching_up(&self, partition: u32, catching_up: bool) {
        self.state.lock().partitions[partition as usize].catching_up = catching_up;
        self.publish();
    }

    /// Writes a record, as another gateway would. Partition 0 is the system group.
    pub fn put(&self, partition: u32, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        apply(&mut self.state.lock().partitions[partition as usize], partition, &[put(key, value)]);
    }

    /// Writes a record of the system group as another gateway would that is faster by a moment: right before
    /// the next write that names it.
    pub fn overtake(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.state.lock().rival = Some(Rival { operations: vec![put(key, value)], anew: false });
    }

    /// The same with everything that [`write_anew`](Self::write_anew) writes, right before the next write
    /// that names the last of these records.
    pub fn overtake_anew(&self, records: &[(&'static str, &'static str)]) {
        let operations = records.iter().map(|(key, value)| put(*key, *value)).collect();
        self.state.lock().rival = Some(Rival { operations, anew: true });
    }

    /// Writes records of the system group, all at once, as a gateway that slept may find them after others
    /// were at work: deleted and written again until they have the versions that it knows. Returns the
    /// position of that.
    pub fn write_anew(&self, records: &[(&'static str, &'static str)]) -> u64 {
        let mut state = self.state.lock();
        let puts: Vec<_> = records.iter().map(|(key, value)| put(*key, *value)).collect();
        apply_anew(&mut state.partitions[0], &puts);
        state.partitions[0].position
    }

    /// Has the system group lose its leader right after the next write that names this key.
    pub fn take_no_write_after(&self, key: impl Into<Bytes>) {
        self.state.lock().last_written = Some(key.into());
    }

    /// What has been written since to a record of the system group, or to all records whose keys begin with
    /// this.
    pub fn written_since(&self, position: u64, key: &str) -> Vec<Bytes> {
        let state = self.state.lock();
        let records = state.partitions[0].events.iter().filter_map(|event| event.record.as_ref());
        let written =
            records.filter(|record| record.position > position && record.key.starts_with(key.as_bytes()));
        written.map(|record| record.value.clone()).collect()
    }

    /// Sets why the partition's leader refuses to hand over, if it does.
    pub fn refuse_step_downs(&self, partition: u32, why: Option<step_down_response::Result>) {
        self.state.lock().partitions[partition as usize].refuses_step_down = why;
    }

    /// Has followers take this long to answer their leader's probes.
    pub fn slow_probes(&self, take: Duration) {
        self.state.lock().probes_take = take;
    }

    /// Sets the cluster size that the brokers report.
    pub fn tell_cluster_size(&self, size: u32) {
        self.state.lock().cluster_size = size;
        self.publish();
    }

    pub fn set_hashes(&self, hashes: [Option<u64>; BROKERS as usize]) {
        self.state.lock().hashes = hashes;
    }

    /// Broker, partition and position of each quarantine.
    pub fn quarantined(&self) -> Vec<(u64, u32, u64)> {
        self.state.lock().quarantined.clone()
    }

    fn write_marker(&self, partition_id: u32, marker: u64) -> write_result::Result {
        let outcome = {
            let partition = &mut self.state.lock().partitions[partition_id as usize];
            let outcome = apply(partition, partition_id, &[]);
            partition.markers.insert(marker, partition.position);
            outcome
        };
        self.applied.send_modify(|count| *count += 1);
        write_result::Result::Outcome(pb::Outcome { outcome: Some(outcome) })
    }

    fn check_alive(&self, node: u64) -> Result<(), Status> {
        if self.state.lock().nodes[node as usize].manner == Manner::Dead {
            return Err(Status::unavailable("broker is dead"));
        }
        Ok(())
    }

    /// Breaks every open stream of `node`, as a crash of its connection would.
    pub fn break_streams(&self, node: u64) {
        let broken = std::mem::take(&mut self.state.lock().nodes[node as usize].streams);
        broken.cancel();
    }

    pub fn received(&self) -> Vec<(u64, v1::RequestId)> {
        self.state.lock().received.clone()
    }

    /// How many gets each broker has answered.
    pub fn gets(&self) -> [u64; BROKERS as usize] {
        self.state.lock().gets
    }

    /// How often a record of the system group was requested, or a list of all records with this prefix.
    pub fn looked_up(&self, key: &str) -> usize {
        self.state.lock().looked_up.get(key.as_bytes()).copied().unwrap_or_default()
    }

    /// Lists of the system group with this prefix are not answered until the returned token is cancelled.
    pub fn hold_lists(&self, prefix: &'static str) -> CancellationToken {
        let hold = CancellationToken::new();
        self.state.lock().list_hold = Some((prefix.into(), hold.clone()));
        hold
    }

    pub fn listed(&self) -> u64 {
        self.state.lock().listed
    }

    /// The partitions of each list that came on a stream since the last call.
    pub fn take_merged_lists(&self) -> Vec<Vec<u32>> {
        std::mem::take(&mut self.state.lock().merged_lists.lock())
    }

    pub fn watched(&self) -> Vec<pb::BrokerWatchRequest> {
        self.state.lock().watched.clone()
    }

    /// Has the brokers accept no streams of lists, so that each partition is read by itself.
    pub fn refuse_list_streams(&self) {
        self.state.lock().accepts_list_streams = false;
    }

    pub fn step_downs(&self) -> Vec<(u64, u32)> {
        self.state.lock().step_downs.iter().map(|(node, request)| (*node, request.partition_id)).collect()
    }

    pub fn last_step_down(&self) -> Option<pb::StepDownRequest> {
        self.state.lock().step_downs.last().map(|(_, request)| request.clone())
    }

    /// Step-downs wait until the returned token is cancelled.
    pub fn hold_step_downs(&self) -> CancellationToken {
        let hold = CancellationToken::new();
        self.state.lock().step_down_hold = Some(hold.clone());
        hold
    }

    /// Forgets changes up to and including `position`.
    pub fn compact(&self, partition: u32, position: u64) {
        self.state.lock().partitions[partition as usize].first_available = position + 1;
    }

    pub fn position(&self, partition: u32) -> u64 {
        self.state.lock().partitions[partition as usize].position
    }

    /// How many versions `key` has had.
    pub fn version(&self, partition: u32, key: &[u8]) -> Option<u64> {
        self.state.lock().partitions[partition as usize].records.get(key).map(|record| record.version)
    }

    fn publish(&self) {
        let state = self.state.lock();
        if state.are_statuses_frozen {
            return;
        }
        for (node, entry) in (0..BROKERS).zip(&state.nodes) {
            let replicas = (0..).zip(&state.partitions).map(|(partition_id, partition)| pb::ReplicaStatus {
                partition_id,
                role: if partition.leader == Some(node) { v1::Role::Leader } else { v1::Role::Follower }
                    .into(),
                health: v1::Health::Healthy.into(),
                priority: partition.priorities.iter().find(|(id, _)| *id == node).map_or(0, |(_, p)| *p),
                term: partition.term,
                leader: partition.leader,
                replicas: partition
                    .priorities
                    .iter()
                    .map(|&(node_id, priority)| pb::ReplicaPriority { node_id, priority })
                    .collect(),
                followers: match partition.leader == Some(node) {
                    true => followers(node, &state.nodes),
                    false => Vec::new(),
                },
                records: partition.records_told.unwrap_or(partition.records.len() as u64),
                catching_up: partition.catching_up && partition.leader == Some(node),
                ..pb::ReplicaStatus::default()
            });
            entry.status.send_replace(state.with_splits(state.with_map(pb::BrokerStatus {
                node_id: node,
                cluster_id: "fake".into(),
                host: "127.0.0.1".into(),
                port: 26501,
                version: "0.0.0".into(),
                partitions_count: state.partitions.len() as u32 - 1,
                replication_factor: BROKERS as u32,
                cluster_size: state.cluster_size,
                broker_uuid: format!("uuid-{node}"),
                priority_election: state.priority_election,
                replicas: replicas.collect(),
                drained: entry.drained,
                draining: entry.stopping,
                vitals:
                    entry.has_slow_disk.then(|| pb::Vitals { storage_lags: true, ..pb::Vitals::default() }),
                ..pb::BrokerStatus::default()
            })));
        }
    }

    fn streams(&self, node: u64) -> CancellationToken {
        self.state.lock().nodes[node as usize].streams.clone()
    }

    fn not_leader(&self, node: u64, partition: u32) -> Option<pb::NotLeader> {
        let state = self.state.lock();
        let partition = &state.partitions[partition as usize];
        (partition.leader != Some(node))
            .then_some(pb::NotLeader { leader: partition.leader, term: partition.term })
    }

    fn get(&self, node: u64, request: &pb::BrokerGetRequest) -> pb::BrokerGetResponse {
        let elsewhere = self.not_leader(node, request.partition_id).filter(|_| !request.stale);
        let result = match elsewhere {
            Some(not_leader) => pb::broker_get_response::Result::NotLeader(not_leader),
            None => {
                let mut state = self.state.lock();
                match request.partition_id {
                    // The gateway itself reads the system group.
                    0 => *state.looked_up.entry(request.key.clone()).or_default() += 1,
                    _ => state.gets[node as usize] += 1,
                }
                let partition = &state.partitions[request.partition_id as usize];
                let mut record = partition.records.get(&request.key).cloned();
                let limit = request.value_bytes_max as usize;
                let is_too_large = record.take_if(|record| limit > 0 && record.value.len() > limit).is_some();
                let found = pb::Found { record, lock_token: 0, is_too_large };
                match partition.refuses_key(request.partition_id, &request.key) {
                    Some(refused) => pb::broker_get_response::Result::Refused(refused),
                    None => pb::broker_get_response::Result::Found(found),
                }
            }
        };
        pb::BrokerGetResponse { result: Some(result) }
    }

    /// `None` for no response.
    fn write(&self, node: u64, write: &pb::Write) -> Option<write_result::Result> {
        let command = pb::Command::decode(write.command.clone()).unwrap();
        if command.verify_marker != 0 {
            let is_silent = self.state.lock().nodes[node as usize].manner == Manner::Silent;
            return (!is_silent).then(|| self.write_marker(write.partition_id, command.verify_marker));
        }
        // Rules and raises are safe to repeat.
        let once = || v1::RequestId { client_id: rand::random(), sequence: 1 };
        let id = command
            .request_id
            .or_else(|| (command.routing.is_some() || command.operations.is_empty()).then(once))
            .unwrap();
        let manner = {
            let mut state = self.state.lock();
            state.received.push((node, id));
            state.nodes[node as usize].manner
        };
        let refused = |reason: refused::Reason| {
            Some(write_result::Result::Refused(pb::Refused {
                reason: reason.into(),
                detail: String::new(),
                misrouted: None,
            }))
        };
        match manner {
            Manner::Silent | Manner::Dead => return None,
            Manner::Overloaded => return refused(refused::Reason::Overloaded),
            Manner::PointAt(leader) => {
                let hint = pb::NotLeader { leader: Some(leader), term: 99 };
                return Some(write_result::Result::NotLeader(hint));
            }
            Manner::Proper | Manner::ApplyAndBreak | Manner::ApplyAndDoubt => {}
        }
        if let Some(not_leader) = self.not_leader(node, write.partition_id) {
            return Some(write_result::Result::NotLeader(not_leader));
        }
        let outcome = {
            let mut state = self.state.lock();
            let named = |key: &Bytes| command.operations.iter().any(|operation| target(operation).0 == key);
            if write.partition_id == 0
                && let Some(rival) = state
                    .rival
                    .take_if(|rival| rival.operations.last().is_some_and(|last| named(target(last).0)))
            {
                let system = &mut state.partitions[0];
                match rival.anew {
                    true => apply_anew(system, &rival.operations),
                    false => drop(apply(system, 0, &rival.operations)),
                }
            }
            let is_last = write.partition_id == 0 && state.last_written.take_if(|key| named(key)).is_some();
            let partition = &mut state.partitions[write.partition_id as usize];
            partition.leader = partition.leader.filter(|_| !is_last);
            match partition.sessions.get(&id.client_id) {
                Some((sequence, outcome)) if *sequence == id.sequence => outcome.clone(),
                Some((sequence, _)) if *sequence > id.sequence => {
                    outcome::Outcome::Superseded(outcome::Superseded { last_sequence: *sequence })
                }
                _ => partition.route(write.partition_id, &command).unwrap_or_else(|| {
                    let outcome = apply(partition, write.partition_id, &command.operations);
                    partition.sessions.insert(id.client_id, (id.sequence, outcome.clone()));
                    outcome
                }),
            }
        };
        self.applied.send_modify(|count| *count += 1);
        match manner {
            Manner::ApplyAndBreak => {
                self.break_streams(node);
                None
            }
            Manner::ApplyAndDoubt => refused(refused::Reason::UnknownOutcome),
            _ => Some(write_result::Result::Outcome(pb::Outcome { outcome: Some(outcome) })),
        }
    }
}

fn followers(leader: u64, nodes: &[Node]) -> Vec<pb::FollowerLag> {
    let others = (0..).zip(nodes).filter(|(node, _)| *node != leader);
    others
        .map(|(node_id, node)| pb::FollowerLag {
            node_id,
            entries: Some(node.lag_bytes.min(1)),
            bytes: Some(node.lag_bytes),
            unreachable: false,
            silent: false,
        })
        .collect()
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v3::BatchOperation {
    let put = v2::BatchPut { key: key.into(), value: value.into(), precondition: None, ttl_ms: None };
    v3::BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }
}

/// The key that is written, and the condition for that.
fn target(operation: &v3::BatchOperation) -> (&Bytes, Option<&v1::Precondition>) {
    match operation.operation.as_ref().unwrap() {
        batch_operation::Operation::Put(put) => (&put.key, put.precondition.as_ref()),
        batch_operation::Operation::Delete(delete) => (&delete.key, delete.precondition.as_ref()),
        batch_operation::Operation::Touch(touch) => (&touch.key, touch.precondition.as_ref()),
        other => panic!("{other:?} is not modelled"),
    }
}

/// Puts records of the system group without changing their versions.
fn apply_anew(system: &mut Partition, puts: &[v3::BatchOperation]) {
    let before: Vec<_> =
        puts.iter().map(|put| system.records.get(target(put).0).map(|record| record.version)).collect();
    apply(system, 0, puts);
    for (put, version) in puts.iter().zip(before) {
        let record = system.records.get_mut(target(put).0).unwrap();
        record.version = version.unwrap_or(record.version);
    }
}

fn apply(partition: &mut Partition, id: u32, operations: &[v3::BatchOperation]) -> outcome::Outcome {
    for (operation, index) in operations.iter().zip(0..) {
        let (key, condition) = target(operation);
        let version = partition.records.get(key).map_or(0, |record| record.version);
        let holds = match condition.and_then(|given| given.condition.as_ref()) {
            None => true,
            Some(precondition::Condition::MustNotExist(_)) => version == 0,
            Some(precondition::Condition::VersionEquals(wanted)) => version == *wanted,
            Some(precondition::Condition::MustExist(_)) => version > 0,
            Some(precondition::Condition::RevisionEquals(_)) => false,
        };
        if !holds {
            return outcome::Outcome::PreconditionFailed(outcome::PreconditionFailed {
                operation: index,
                current_version: version,
                ..Default::default()
            });
        }
    }
    partition.position += 1;
    let position = partition.position;
    let mut results = Vec::new();
    for operation in operations {
        match operation.operation.clone().unwrap() {
            batch_operation::Operation::Put(put) => {
                let existing = partition.records.get(&put.key).map_or(0, |record| record.version);
                let record = v2::Record {
                    key: put.key.clone(),
                    value: put.value,
                    version: existing + 1,
                    position,
                    partition_id: id,
                    ttl_ms: put.ttl_ms.unwrap_or_default(),
                    ..Default::default()
                };
                results.push(v1::BatchResult { version: existing + 1, existed: existing > 0 });
                let kind = watch_event::Kind::Put.into();
                partition.events.push(v2::WatchEvent { kind, record: Some(record.clone()), expired: false });
                partition.records.insert(put.key, record);
            }
            batch_operation::Operation::Touch(touch) => {
                let version = partition.records.get(&touch.key).map_or(0, |record| record.version);
                results.push(v1::BatchResult { version, existed: version > 0 });
            }
            batch_operation::Operation::Delete(delete) => {
                let removed = partition.records.remove(&delete.key);
                results.push(v1::BatchResult { version: 0, existed: removed.is_some() });
                if let Some(removed) = removed {
                    let record = v2::Record { value: Bytes::new(), position, ..removed };
                    let kind = watch_event::Kind::Delete.into();
                    partition.events.push(v2::WatchEvent { kind, record: Some(record), expired: false });
                }
            }
            other => panic!("{other:?} is not modelled"),
        }
    }
    outcome::Outcome::Applied(outcome::Applied { position, results, ..Default::default() })
}

struct FakeBroker {
    node: u64,
    cluster: FakeCluster,
}
