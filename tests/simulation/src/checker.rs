//! The invariant checker, to which everything in a run reports, and its continuous checks. `final_checks.rs`
//! has the checks at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_broker::{Observed, Observer};
use evenkeel_protocol::Epoch;
use evenkeel_test_support::history::{OperationId, Reply};
use parking_lot::Mutex;

use crate::foreign_disk::ForeignDisk;
use crate::group_safety::GroupSafety;
use crate::ledger::Ledger;
use crate::shape::{Clocks, Disks, Shape};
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
    /// Whether clocks stay within what leases allow. Linearizable reads are checked only then.
    pub judge_reads: bool,
    /// Whether a response has shown that the gateway knows the cluster's UUID.
    pub gateway_knows_cluster: bool,
    /// Whether brokers may get the disks of another cluster.
    pub has_foreign_disks: bool,
    pub counts: BTreeMap<&'static str, u64>,
    /// By group id.
    pub groups: Vec<Group>,
    brokers: Vec<BrokerSeen>,
}

/// A partition, or the system group.
pub struct Group {
    pub members: Vec<usize>,
    pub ledger: Ledger,
    /// A revert lost durable state that no majority held. From then on the group guarantees only that its
    /// replicas end up equal, or that the difference is reported.
    pub is_harmed: bool,
    safety: GroupSafety,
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
    incarnation: u64,
    ended: Option<Ended>,
    /// When the first of its replicas stopped.
    stopped_at: Option<Duration>,
    /// For each group, the last index appended in this incarnation.
    appended: BTreeMap<u32, u64>,
    /// Present while it has the disk of another cluster.
    foreign_disk: Option<ForeignDisk>,
}

impl Checker {
    pub fn new(shape: &Shape, loud: bool) -> Self {
        let group = |(id, members): (u32, Vec<usize>)| Group {
            ledger: Ledger::new(id),
            is_harmed: false,
            safety: GroupSafety::new(&members),
            members,
        };
        Self {
            trace: Trace::new(loud),
            now: Duration::ZERO,
            failure: None,
            quiet: false,
            judge_reads: shape.clocks != Clocks::Wild,
            gateway_knows_cluster: false,
            has_foreign_disks: shape.disks == Disks::Foreign,
            counts: BTreeMap::new(),
            groups: (0..).zip(shape.groups()).map(group).collect(),
            brokers: (0..shape.brokers).map(|_| BrokerSeen::default()).collect(),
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

    // Brokers.

    pub fn broker_started(&mut self, node: usize, observer: Observer) {
        self.note(&format!("broker {node} runs"));
        self.brokers[node].observer = Some(observer);
    }

    pub fn broker_ended(&mut self, node: usize, why: Ended) {
        self.note(&format!("broker {node} ended: {why:?}"));
        let broker = &mut self.brokers[node];
        broker.ended = Some(why);
        // The broker may have made something durable, and acknowledged it, since it was last observed.
        if let Some(observer) = broker.observer.take().filter(|_| broker.foreign_disk.is_none()) {
            for seen in observer.replicas() {
                self.groups[seen.partition.0 as usize].safety.record_durable(node, &seen);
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
        self.groups.iter_mut().for_each(|group| group.safety.reset(node));
    }

    /// Why the broker exited on its own. This is reported only once.
    pub fn take_ended(&mut self, node: usize) -> Option<Ended> {
        self.brokers[node].ended.take()
    }

    pub fn runs(&self, node: usize) -> bool {
        self.brokers[node].observer.is_some()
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
            for seen in observer.replicas() {
                if let Err(what) = self.check_replica(node, &seen) {
                    self.fail(format!("broker {node}, partition {}: {what}", seen.partition));
                }
            }
        }
        for group in 0..self.groups.len() {
            if let Err(what) = self.groups[group].safety.check_commit_is_durable() {
                self.fail_unless_harmed(group as u32, &what);
            }
        }
    }

    fn check_replica(&mut self, node: usize, seen: &Observed) -> Result<(), String> {
        let partition = seen.partition.0;
        let (broker, group) = (&mut self.brokers[node], &mut self.groups[partition as usize]);
        // The disk may have failed, or the broker may have been asked to stop. But then the broker must exit.
        if let Some(reason) = &seen.stopped
            && self.now > *broker.stopped_at.get_or_insert(self.now) + EXITS_WITHIN
        {
            return Err(format!("the replica stopped, but the broker runs on: {reason}"));
        }
        if let Some(foreign_disk) = &mut broker.foreign_disk {
            return foreign_disk.observe(seen, group.members.len() == 1);
        }
        if group.is_harmed {
            return Ok(());
        }
        if seen.quarantined || seen.disputed {
            return Err("the replica is reported to differ, though no revert can have harmed it".into());
        }
        group.safety.observe(node, seen)?;
        let has_skipped =
            broker.appended.insert(partition, seen.appended).is_some_and(|end| seen.purged > end);
        if let Some(epoch) = seen.leads
            && group.safety.leads(epoch, broker.incarnation)?
        {
            self.event(
                "leaderships",
                &format!("partition {partition}: broker {node} leads in term {}", epoch.term),
            );
        }
        if has_skipped {
            self.count("snapshots received");
        }
        Ok(())
    }
}
