//! The invariant checker, to which everything in a run reports, and its continuous checks. `final_checks.rs`
//! has the checks at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::partitions::Partition;
use evenkeel_broker::{Observed, Observer, ReplicaGauges};
use evenkeel_protocol::{Epoch, ReadVotes};
use evenkeel_raft_storage::{PartitionReader, StateStore, Wal};
use evenkeel_test_support::history::{OperationId, Reply};
use parking_lot::Mutex;

use crate::exported::Exported;
use crate::foreign_disk::ForeignDisk;
use crate::group_safety::GroupSafety;
use crate::ledger::Ledger;
use crate::memberships::{Nodes, Step};
use crate::shape::{Clocks, Disks, LeaseReads, Shape};
use crate::trace::Trace;

/// Shared by the tasks of all hosts and by the loop that drives them.
pub type Shared = Arc<Mutex<Checker>>;

/// A broker whose replica has stopped must exit within this time.
const EXITS_WITHIN: Duration = Duration::from_secs(8);

pub struct Checker {
    pub trace: Trace,
    /// Simulated time.
    pub now: Duration,
    /// The first thing that went wrong.
    pub failure: Option<String>,
    /// Whether clients, operators and watchers are to stop once they have finished what they are doing.
    pub quiet: bool,
    /// Whether linearizable reads are checked. Lease reads are not, if clocks are more wrong than leases allow.
    pub judge_reads: bool,
    /// Whether a response has shown that the gateway knows the cluster's UUID.
    pub gateway_knows_cluster: bool,
    /// Whether brokers may get the disks of another cluster.
    pub has_foreign_disks: bool,
    pub counts: BTreeMap<&'static str, u64>,
    /// By group id.
    pub groups: Vec<Group>,
    /// The steps of moves that the nemesis has not seen yet.
    pub steps: Vec<Step>,
    /// A broker that the nemesis is to kill, so that the operator can replace a dead one.
    pub to_kill: Option<usize>,
    /// Each group's brokers in the map, once no change is running after the last fault; or what is missing.
    pub final_layout: Result<Vec<Nodes>, String>,
    brokers: Vec<BrokerSeen>,
}

/// A partition, or the system group.
pub struct Group {
    pub ledger: Ledger,
    /// A revert lost durable state that no majority held. From then on the group guarantees only that its
    /// replicas end up equal, or that the difference is reported.
    pub is_harmed: bool,
    pub safety: GroupSafety,
    pub exported: Exported,
}

impl Group {
    /// The voters of the newest committed membership.
    pub fn voters(&self) -> Vec<usize> {
        self.safety.memberships.committed.voters().into_iter().collect()
    }
}

/// Why a broker exited on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    AskedTo,
    /// Most brokers belong to another cluster than its disk.
    OtherCluster,
    /// Its replica of this group stopped.
    ReplicaStopped(u32, String),
    Failed(String),
}

/// What is known of a broker from outside.
#[derive(Default)]
struct BrokerSeen {
    observer: Option<Observer>,
    storage: Option<(Wal, StateStore)>,
    incarnation: u64,
    ended: Option<Ended>,
    /// When its replica of each group stopped.
    stopped_at: BTreeMap<u32, Duration>,
    /// For each group, the last index appended in this incarnation.
    appended: BTreeMap<u32, u64>,
    /// A scrape that has yet to be checked: each replica's gauges, and its state at that instant.
    scraped: Vec<(ReplicaGauges, Observed)>,
    /// Present while it has the disk of another cluster.
    foreign_disk: Option<ForeignDisk>,
}

impl Checker {
    pub fn new(shape: &Shape, loud: bool) -> Self {
        let group = |(id, members): (u32, Vec<usize>)| Group {
            ledger: Ledger::new(id),
            is_harmed: false,
            safety: GroupSafety::new(&members, shape.machines()),
            exported: Exported::new(shape.machines(), shape.lease),
        };
        Self {
            trace: Trace::new(loud),
            now: Duration::ZERO,
            failure: None,
            quiet: false,
            judge_reads: shape.lease_reads == LeaseReads::Nowhere || shape.clocks != Clocks::Wild,
            gateway_knows_cluster: false,
            has_foreign_disks: shape.disks == Disks::Foreign,
            counts: BTreeMap::new(),
            groups: (0..).zip(shape.groups()).map(group).collect(),
            steps: Vec::new(),
            to_kill: None,
            final_layout: match shape.changes {
                Some(_) => Err("the operator has not seen the map since".into()),
                None => Ok(shape.groups().into_iter().map(Nodes::from_iter).collect()),
            },
            brokers: (0..shape.machines()).map(|_| BrokerSeen::default()).collect(),
        }
    }

    pub fn note(&mut self, what: &str) {
        self.trace.note(self.now, what);
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Counts an event and adds it to the trace.
    pub fn event(&mut self, counted: &'static str, what: &str) {
        self.count(counted);
        self.note(what);
    }

    pub fn fail(&mut self, what: String) {
        self.note(&format!("FAILED: {what}"));
        self.failure.get_or_insert(what);
    }

    /// Fails the run for a violated invariant of a group, unless a harmful revert excuses it.
    pub fn fail_unless_harmed(&mut self, group: u32, what: &str) {
        if !self.is_harmed(group) {
            self.fail(format!("partition {group}: {what}"));
        }
    }

    pub fn is_harmed(&self, group: u32) -> bool {
        self.groups[group as usize].is_harmed
    }

    pub fn is_any_harmed(&self) -> bool {
        self.groups.iter().any(|group| group.is_harmed)
    }

    // Clients.

    pub fn ledger(&mut self, partition: u32) -> &mut Ledger {
        &mut self.groups[partition as usize].ledger
    }

    pub fn reply(&mut self, partition: u32, id: OperationId, who: &str, reply: Reply) {
        self.event("operations", &format!("{who}: {reply:?}"));
        let reply = match reply {
            Reply::Read(_) if !self.judge_reads => Reply::NotDone,
            reply => reply,
        };
        self.ledger(partition).reply(id, reply);
    }

    /// Checks a transfer that was reported as done: its target must have led since.
    pub fn claimed(&mut self, partition: u32, term: u64, to: u64) {
        self.count("transfers");
        let seen = self.groups[partition as usize].safety.has_led_after(term, to);
        // A broker that stops in the very moment in which it won leaves its first entry behind, or others
        // that had heard of it.
        let has_led = |replica: &Observed| {
            let proposer = replica.flushed.map(|(epoch, _)| epoch);
            let is_it = |epoch: Epoch| epoch.term > term && epoch.node.0 == to;
            proposer.is_some_and(is_it) || replica.follows.is_some_and(is_it)
        };
        if !seen && !self.replicas_of(partition).iter().any(|(_, replica)| has_led(replica)) {
            let what =
                format!("reported as transferred from term {term} to broker {to}, which never led since");
            self.fail_unless_harmed(partition, &what);
        }
    }

    // Monitoring.

    /// Keeps a scrape until the end of the tick, when the logs of all other brokers have been recorded.
    pub fn scraped(&mut self, node: usize, replicas: Vec<(ReplicaGauges, Observed)>) {
        if self.runs(node) && !self.is_on_foreign_disk(node) {
            self.brokers[node].scraped = replicas;
        }
    }

    /// Checks what the gateway shows of a partition.
    pub fn shown(&mut self, shown: &Partition) {
        if let Err(what) = self.groups[shown.partition_id as usize].exported.check_shown(shown, self.now) {
            self.fail_unless_harmed(shown.partition_id, &what);
        }
    }

    // Brokers.

    pub fn broker_started(&mut self, node: usize, observer: Observer, storage: (Wal, StateStore)) {
        self.note(&format!("broker {node} runs"));
        self.brokers[node].observer = Some(observer);
        self.brokers[node].storage = Some(storage);
    }

    pub fn broker_ended(&mut self, node: usize, why: Ended) {
        self.note(&format!("broker {node} ended: {why:?}"));
        let broker = &mut self.brokers[node];
        (broker.ended, broker.storage) = (Some(why), None);
        broker.scraped.clear();
        // The broker may have made something durable, and acknowledged it, since it was last observed.
        if let Some(observer) = broker.observer.take().filter(|_| broker.foreign_disk.is_none()) {
            for seen in observer.replicas() {
                let group = &mut self.groups[seen.partition.0 as usize];
                group.safety.record_durable(node, &seen);
                group.exported.record(node, &seen, self.now);
                group.exported.reset(node);
            }
        }
    }

    /// The broker begins a new incarnation, or is down.
    pub fn broker_reset(&mut self, node: usize) {
        let broker = &mut self.brokers[node];
        *broker = BrokerSeen {
            incarnation: broker.incarnation + 1,
            foreign_disk: broker.foreign_disk.take(),
            ..Default::default()
        };
        for group in &mut self.groups {
            group.safety.reset(node);
            group.exported.reset(node);
        }
    }

    /// Why the broker exited on its own. This is reported only once.
    pub fn take_ended(&mut self, node: usize) -> Option<Ended> {
        self.brokers[node].ended.take()
    }

    pub fn runs(&self, node: usize) -> bool {
        self.brokers[node].observer.is_some()
    }

    /// How a gateway in the broker's process reads its votes.
    pub fn votes_of(&self, node: usize) -> Option<ReadVotes> {
        Some(self.brokers.get(node)?.observer.as_ref()?.votes.clone())
    }

    pub fn all_run(&self) -> bool {
        (0..self.brokers.len()).all(|node| self.runs(node))
    }

    /// The replicas of the brokers that run on a disk of this cluster.
    pub fn replicas(&self) -> impl Iterator<Item = (usize, Observed)> {
        let own = self.brokers.iter().enumerate().filter(|(_, broker)| broker.foreign_disk.is_none());
        let observers = own.filter_map(|(node, broker)| Some((node, broker.observer.as_ref()?)));
        observers.flat_map(|(node, observer)| observer.replicas().map(move |seen| (node, seen)))
    }

    pub fn replicas_of(&self, group: u32) -> Vec<(usize, Observed)> {
        self.replicas().filter(|(_, seen)| seen.partition.0 == group).collect()
    }

    /// Whether a running broker's WAL or state holds anything of a group, whether its replica runs or not.
    pub fn stores(&self, node: usize, group: u32) -> bool {
        self.brokers[node].storage.as_ref().is_some_and(|(log, store)| {
            let is_empty = |(_, reader): (_, PartitionReader)| *reader.applied().borrow() == 0;
            log.groups().contains(&group) || !store.partition(group).is_ok_and(is_empty)
        })
    }

    /// Of a running broker's WAL.
    pub fn durable_batch(&self, node: usize) -> u64 {
        self.brokers[node].storage.as_ref().map_or(0, |(log, _)| log.durable_batch())
    }

    pub fn brokers(&self) -> usize {
        self.brokers.len()
    }

    /// Identifies the memberships of all groups. `None` while one of them is changing.
    pub fn memberships_id(&self) -> Option<u64> {
        let memberships = self.groups.iter().map(|group| &group.safety.memberships);
        memberships.map(|of| (!of.is_moving()).then(|| of.committed.id.map_or(0, |(_, index)| index))).sum()
    }

    // Disks.

    pub fn set_foreign_disk(&mut self, node: usize, is_on_foreign_disk: bool) {
        self.brokers[node].foreign_disk = is_on_foreign_disk.then(ForeignDisk::default);
    }

    pub fn is_on_foreign_disk(&self, node: usize) -> bool {
        self.brokers[node].foreign_disk.is_some()
    }

    /// The groups that could lose acknowledged writes if the broker's disk were reverted now.
    pub fn harmed_by_revert(&self, node: usize) -> Vec<u32> {
        let groups = (0..).zip(&self.groups);
        groups.filter(|(_, group)| !group.safety.is_safe_to_revert(node)).map(|(id, _)| id).collect()
    }

    /// Checks what the group's clients have seen so far, and then suspends its invariants.
    pub fn harm(&mut self, group: u32) {
        if let Err(violation) = self.ledger(group).check() {
            self.fail_unless_harmed(group, &violation);
        }
        self.groups[group as usize].is_harmed = true;
    }

    /// The broker's disk was emptied or reverted.
    pub fn lose_disk(&mut self, node: usize) {
        self.groups.iter_mut().for_each(|group| group.safety.lose_disk(node));
    }

    /// Whether the broker has regained all durable state that it lost with its disk.
    pub fn has_caught_up(&self, node: usize) -> bool {
        self.groups.iter().all(|group| group.is_harmed || group.safety.has_caught_up(node))
    }

    /// Checks what must hold at every moment.
    pub fn check_now(&mut self) {
        for node in 0..self.brokers.len() {
            let Some(observer) = self.brokers[node].observer.clone() else { continue };
            // One bit for each group.
            let mut hosted = 0_u64;
            for seen in observer.replicas() {
                hosted |= 1 << seen.partition.0;
                if let Err(what) = self.check_replica(node, &seen) {
                    self.fail(format!("broker {node}, partition {}: {what}", seen.partition));
                }
            }
            self.check_removed(node, hosted);
        }
        (0..self.brokers.len()).for_each(|node| self.check_scrape(node));
        for group in 0..self.groups.len() {
            if let Err(what) = self.groups[group].safety.check_commit_is_durable() {
                self.fail_unless_harmed(group as u32, &what);
            }
        }
    }

    fn check_scrape(&mut self, node: usize) {
        for (gauges, seen) in std::mem::take(&mut self.brokers[node].scraped) {
            // The replica may have been deleted since.
            if !self.brokers[node].appended.contains_key(&gauges.partition) {
                continue;
            }
            let exported = &mut self.groups[gauges.partition as usize].exported;
            if let Err(what) = exported.check_scrape(node, &gauges, &seen, self.now) {
                self.fail_unless_harmed(gauges.partition, &format!("broker {node}: {what}"));
            }
        }
    }

    /// Checks the replicas that a running broker had, and has no more.
    fn check_removed(&mut self, node: usize, hosted: u64) {
        let had = self.brokers[node].appended.keys().copied();
        for group in had.filter(|group| hosted & (1 << group) == 0).collect::<Vec<_>>() {
            self.brokers[node].appended.remove(&group);
            self.brokers[node].stopped_at.remove(&group);
            self.groups[group as usize].exported.reset(node);
            self.event("replicas deleted", &format!("partition {group}: broker {node} deletes its replica"));
            if let Err(what) = self.groups[group as usize].safety.removed(node) {
                self.fail(format!("broker {node}, partition {group}: {what}"));
            }
        }
    }

    fn check_replica(&mut self, node: usize, seen: &Observed) -> Result<(), String> {
        let partition = seen.partition.0;
        let (broker, group) = (&mut self.brokers[node], &mut self.groups[partition as usize]);
        // The disk may have failed, or the broker may have been asked to stop. But then the broker must exit.
        if let Some(reason) = &seen.stopped
            && self.now > *broker.stopped_at.entry(partition).or_insert(self.now) + EXITS_WITHIN
        {
            return Err(format!("the replica stopped, but the broker runs on: {reason}"));
        }
        if let Some(foreign_disk) = &mut broker.foreign_disk {
            return foreign_disk.observe(seen, group.voters().len() == 1);
        }
        if group.is_harmed {
            return Ok(());
        }
        if seen.quarantined || seen.disputed {
            return Err("the replica is reported to differ, though no revert can have harmed it".into());
        }
        let steps = group.safety.observe_members(node, seen)?;
        group.safety.observe(node, seen)?;
        group.exported.record(node, seen, self.now);
        let has_skipped =
            broker.appended.insert(partition, seen.appended).is_some_and(|end| seen.purged > end);
        if let Some(epoch) = seen.leads
            && group.safety.leads(epoch, broker.incarnation)?
        {
            group.safety.check_elected(node, seen)?;
            self.event(
                "leaderships",
                &format!("partition {partition}: broker {node} leads in term {}", epoch.term),
            );
        }
        if has_skipped {
            self.count("snapshots received");
        }
        for step in steps {
            let counted = if step.before.halves.len() > 1 { "moves" } else { "steps of moves" };
            self.event(counted, &format!("partition {partition}: broker {node} appends {}", step.after));
            self.steps.push(step);
        }
        Ok(())
    }
}
