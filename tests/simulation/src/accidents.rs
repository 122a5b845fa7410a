//! Accidents that replace a broker's whole disk: it is emptied, reverted to an earlier copy, or swapped for the
//! disk of another cluster.
//!
//! An accident is planned together with an outage of its broker. It happens just before the broker starts
//! again, and only if the cluster must survive it then. The one exception is a harmful revert that the peers
//! cannot notice.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::DataDirectory;

use crate::checker::{Checker, Group};
use crate::disk_image::DiskImage;
use crate::machine::{CLUSTER, Machine};
use crate::rng::SeededRng;
use crate::shape::{Disks, Shape};
use crate::watermarks::{self, Progress};

/// How often recoveries are polled. Polling reads real files.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without other faults, a broker on a foreign disk must exit within this time.
const FOREIGN_EXITS_WITHIN: Duration = Duration::from_secs(15);

/// A period for which a broker must be down.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub node: usize,
    from: Duration,
    pub until: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Accident {
    Empty,
    Revert,
    HarmfulRevert,
    Foreign,
    /// No accident: the operator accepts the old copies of groups that have no other replica.
    KeepCopy,
}

enum Disk {
    Intact,
    /// Emptied, and not yet rebuilt.
    Rebuilding,
    /// Reverted after this boot. It has not yet caught up, or a peer may still make it recover.
    CatchingUp {
        lost_boot: u64,
    },
    /// Another cluster's. The operator notices at `noticed_at`, unless the broker ends before.
    Foreign {
        own: DiskImage,
        noticed_at: Duration,
    },
}

struct Broker {
    machine: Arc<Machine>,
    disk: Disk,
    planned: Option<Accident>,
    /// What a revert goes back to.
    copy: Option<DiskImage>,
    /// The [memberships](Checker::memberships_id) when it was taken.
    copied_under: Option<u64>,
    /// The copy holds no more than this.
    copied_at: Progress,
}

pub struct Accidents {
    rng: SeededRng,
    shape: Shape,
    brokers: Vec<Broker>,
    /// The other cluster's disks, by node.
    foreign: Vec<DiskImage>,
    outages: Vec<Outage>,
    poll_at: Duration,
    next_at: Duration,
    healed_at: Option<Duration>,
}

impl Accidents {
    pub fn new(seed: u64, shape: Shape, machines: &[Arc<Machine>], foreign: Vec<DiskImage>) -> Self {
        let broker = |machine: &Arc<Machine>| Broker {
            machine: machine.clone(),
            disk: Disk::Intact,
            planned: None,
            copy: None,
            copied_under: None,
            copied_at: (0, 0),
        };
        Self {
            rng: SeededRng::new(seed, "accidents"),
            shape,
            brokers: machines.iter().map(broker).collect(),
            foreign,
            outages: Vec::new(),
            poll_at: Duration::ZERO,
            next_at: Duration::from_secs(3),
            healed_at: None,
        }
    }

    /// Does what is due, and returns the outages that begin now. `damaged` has a flipped bit in its WAL.
    pub fn act(&mut self, checker: &mut Checker, damaged: Option<usize>) -> io::Result<Vec<Outage>> {
        let now = checker.now;
        if self.shape.disks != Disks::Kept && now >= self.poll_at {
            self.poll_at = now + POLL_INTERVAL;
            for node in 0..self.brokers.len() {
                self.follow_up(node, checker);
            }
            self.take_copies(checker, damaged)?;
            if now >= self.next_at && self.has_formed() && !checker.is_any_harmed() {
                self.next_at = now + self.rng.millis(3_000, 12_000);
                self.plan(checker);
            }
        }
        Ok(self.outages.extract_if(.., |outage| outage.from <= now).collect())
    }

    /// Empties the disk of a broker that is down before it starts again, if the cluster must survive that then.
    pub fn plan_emptying(&mut self, node: usize) {
        if self.shape.disks != Disks::Kept && self.has_formed() {
            self.brokers[node].planned = Some(Accident::Empty);
        }
    }

    /// A broker is first copied once it has joined, so all founders have joined if all have a copy.
    fn has_formed(&self) -> bool {
        self.brokers[..self.shape.brokers].iter().all(|broker| broker.copy.is_some())
    }

    /// No more accidents happen. Those that did are still remedied.
    pub fn heal(&mut self, now: Duration) {
        self.next_at = Duration::MAX;
        self.healed_at = Some(now);
        self.outages.clear();
        self.brokers.iter_mut().for_each(|broker| broker.planned = None);
    }

    /// Whether a broker still waits for the operator to replace its disk.
    pub fn awaits_operator(&self) -> bool {
        self.has_foreign_disk() || self.brokers.iter().any(|broker| broker.planned.is_some())
    }

    /// A broker that has yet to recover from an accident, unless a harmful revert excuses that.
    pub fn unrecovered(&self, checker: &Checker) -> Option<usize> {
        let is_excused = |node| {
            checker.replicas().any(|(_, seen)| {
                seen.disputed && checker.groups[seen.partition.0 as usize].voters().contains(&node)
            })
        };
        (0..self.brokers.len())
            .find(|node| !matches!(self.brokers[*node].disk, Disk::Intact) && !is_excused(*node))
    }

    /// Whether [`Self::before_start`] may replace the broker's disk.
    pub fn concerns(&self, node: usize) -> bool {
        let broker = &self.brokers[node];
        broker.planned.is_some() || matches!(broker.disk, Disk::Foreign { .. })
    }

    /// Carries out the accident or the remedy that waited for the broker to be down.
    pub fn before_start(&mut self, node: usize, checker: &mut Checker) -> io::Result<()> {
        let planned = self.brokers[node].planned.take();
        if let Disk::Foreign { noticed_at, .. } = self.brokers[node].disk {
            let is_noticed = checker.now >= noticed_at || self.healed_at.is_some() || self.rng.percent(50);
            return if is_noticed { self.remove_foreign(node, checker) } else { Ok(()) };
        }
        match planned {
            Some(Accident::Empty) if self.may_empty(node, checker) => self.empty(node, checker),
            Some(Accident::Revert) if self.may_revert(node, checker) => self.revert(node, checker),
            Some(Accident::HarmfulRevert) if self.are_all_intact() => self.revert(node, checker),
            Some(Accident::KeepCopy) => self.keep_copy(node, checker),
            Some(Accident::Foreign) if self.may_swap(checker) => self.swap_for_foreign(node, checker),
            _ => Ok(()),
        }
    }

    fn plan(&mut self, checker: &Checker) {
        let accident = match (self.shape.disks, self.rng.between(0, 4)) {
            (Disks::Foreign, 0..2) => Accident::Foreign,
            (Disks::HarmfullyReverted, 0..2) if self.are_all_intact() => return self.plan_harm(checker),
            (_, 0 | 2) => Accident::Revert,
            _ => Accident::Empty,
        };
        let is_possible = |node: &usize| match accident {
            Accident::Foreign => self.may_swap(checker),
            _ => self.may_lose(*node, checker),
        };
        let intact = (0..self.brokers.len()).filter(|node| matches!(self.brokers[*node].disk, Disk::Intact));
        let candidates: Vec<usize> = intact.filter(is_possible).collect();
        if let Some(&node) = candidates.get(self.rng.index(candidates.len())) {
            self.brokers[node].planned = Some(accident);
            let until = checker.now + self.rng.millis(30, 2_000);
            self.outages.push(Outage { node, from: checker.now, until });
        }
    }

    /// A revert at a random moment is rarely harmful. So a minority of one group first misses some writes. Then
    /// the others go down, and the minority returns together with the reverted replica.
    fn plan_harm(&mut self, checker: &Checker) {
        let mut members = checker.groups[1 + self.rng.index(checker.groups.len() - 1)].voters();
        let first = self.rng.index(members.len());
        members.rotate_left(first);
        let (lagging, rest) = members[1..].split_at((members.len() - 1) / 2);
        let switch_at = checker.now + self.rng.millis(1_500, 4_000);
        let back_at = switch_at + self.rng.millis(30, 300);
        self.brokers[members[0]].planned = Some(Accident::HarmfulRevert);
        self.outages.push(Outage { node: members[0], from: switch_at, until: back_at });
        self.outages.extend(lagging.iter().map(|&node| Outage { node, from: checker.now, until: back_at }));
        for &node in rest {
            let until = back_at + self.rng.millis(500, 8_000);
            self.outages.push(Outage { node, from: switch_at, until });
        }
        self.next_at = self.next_at.max(back_at + POLL_INTERVAL);
    }

    /// Notices recoveries, and does what an operator would about foreign disks and quarantined replicas.
    fn follow_up(&mut self, node: usize, checker: &mut Checker) {
        let now = checker.now;
        let restart = Outage { node, from: now, until: now + POLL_INTERVAL };
        if !checker.runs(node) {
            return;
        }
        match self.brokers[node].disk {
            Disk::Rebuilding if self.brokers[node].machine.counts() && votes_again(node, checker) => {
                checker.event("disks rebuilt", &format!("broker {node} is rebuilt"));
                self.brokers[node].disk = Disk::Intact;
            }
            Disk::CatchingUp { .. } if has_only_old_copy(node, checker) => {
                self.brokers[node].planned = Some(Accident::KeepCopy);
                self.outages.push(restart);
            }
            Disk::CatchingUp { lost_boot } if self.has_recovered(node, lost_boot, checker) => {
                checker.note(&format!("broker {node} has caught up"));
                self.brokers[node].disk = Disk::Intact;
            }
            Disk::Foreign { noticed_at, .. } => match self.healed_at {
                Some(healed_at) if self.is_outnumbered() => {
                    if now > healed_at + FOREIGN_EXITS_WITHIN {
                        checker
                            .fail(format!("broker {node} runs on a foreign disk, though it is outnumbered"));
                    }
                }
                None if now < noticed_at => {}
                _ => self.outages.push(restart),
            },
            Disk::Intact if self.needs_rebuild(node, checker) => {
                checker.event("quarantines remedied", &format!("broker {node} has a quarantined replica"));
                self.brokers[node].planned = Some(Accident::Empty);
                self.outages.push(restart);
            }
            _ => {}
        }
    }

    fn has_recovered(&self, node: usize, lost_boot: u64, checker: &Checker) -> bool {
        let is_voter = |peer: &usize| checker.groups.iter().any(|group| group.voters().contains(peer));
        let has_accepted = |peer: usize| {
            watermarks::remembered(&self.brokers[peer].machine, node).is_none_or(|(boot, _)| boot > lost_boot)
        };
        checker.has_caught_up(node)
            && checker.replicas().all(|(of, seen)| of != node || !seen.old_copy)
            && !self.has_foreign_disk()
            && (!is_voter(&node) || (0..self.brokers.len()).filter(is_voter).all(has_accepted))
    }

    /// Whether the group has other voters, and each remembers more of the broker than its copy holds.
    fn must_notice(&self, node: usize, group: &Group) -> bool {
        let remembers = |peer: &usize| {
            watermarks::remembered(&self.brokers[*peer].machine, node) > Some(self.brokers[node].copied_at)
        };
        let voters = group.voters();
        voters.len() > 1 && voters.iter().filter(|voter| **voter != node).all(remembers)
    }

    /// After the last fault, brokers with a quarantined replica are emptied one by one, where that is safe.
    fn needs_rebuild(&self, node: usize, checker: &Checker) -> bool {
        let is_calm = self.healed_at.is_some() && !self.awaits_operator() && checker.all_run();
        is_calm && is_quarantined(node, checker) && self.may_empty(node, checker)
    }

    /// Copies each disk once its broker has joined, and again now and then.
    fn take_copies(&mut self, checker: &Checker, damaged: Option<usize>) -> io::Result<()> {
        let memberships = checker.memberships_id();
        for (node, broker) in self.brokers.iter_mut().enumerate() {
            let is_outdated = memberships.is_some() && memberships != broker.copied_under;
            let is_due =
                broker.copy.is_none() || (broker.planned.is_none() && (is_outdated || self.rng.percent(1)));
            let has_entries =
                |seen: &evenkeel_broker::Observed| seen.flushed.is_some_and(|(_, index)| index > 0);
            if is_due
                && matches!(broker.disk, Disk::Intact)
                && damaged != Some(node)
                && checker.runs(node)
                && checker.gateway_knows_cluster
                && checker.replicas().all(|(of, seen)| of != node || has_entries(&seen))
                && broker.machine.counts()
            {
                broker.copy = Some(DiskImage::of(&broker.machine)?);
                broker.copied_under = memberships;
                // The copy also has the batch that awaits its sync, and the one before may not count as durable yet.
                broker.copied_at = (watermarks::last_boot(&broker.machine), checker.durable_batch(node) + 2);
            }
        }
        Ok(())
    }

    fn are_all_intact(&self) -> bool {
        self.brokers.iter().all(|broker| matches!(broker.disk, Disk::Intact))
    }

    fn has_foreign_disk(&self) -> bool {
        self.brokers.iter().any(|broker| matches!(broker.disk, Disk::Foreign { .. }))
    }

    /// Whether most brokers are sure to know that they belong to this cluster.
    fn is_outnumbered(&self) -> bool {
        let own = self
            .brokers
            .iter()
            .filter(|broker| matches!(broker.disk, Disk::Intact | Disk::CatchingUp { .. }));
        2 * own.count() > self.brokers.len()
    }

    /// Whether each of the broker's groups survives the loss of its replica, on top of those already lost.
    fn may_lose(&self, node: usize, checker: &Checker) -> bool {
        if self.shape.changes.is_some() {
            return self.may_lose_during_changes(node, checker);
        }
        let is_lost = |member: usize| {
            member == node
                || matches!(self.brokers[member].disk, Disk::Rebuilding | Disk::CatchingUp { .. })
                || is_quarantined(member, checker)
        };
        checker
            .groups
            .iter()
            .map(Group::voters)
            .filter(|voters| voters.contains(&node))
            .all(|voters| survives(voters.len(), voters.iter().filter(|voter| is_lost(**voter)).count()))
    }

    /// A leader may still count a lost replica when it takes the next step of a move. So only one disk is lost at
    /// a time.
    fn may_lose_during_changes(&self, node: usize, checker: &Checker) -> bool {
        let is_intact = |other: usize| other == node || matches!(self.brokers[other].disk, Disk::Intact);
        // The only founder has nobody to ask, and rightly founds a new cluster.
        (node, self.shape.brokers) != (0, 1)
            && (0..self.brokers.len()).all(is_intact)
            && !checker.groups.iter().any(|group| group.safety.is_indispensable(node))
    }

    /// A copy from before a move would bring back a membership that has lost its other replicas.
    fn may_revert(&self, node: usize, checker: &Checker) -> bool {
        let copied_under = self.brokers[node].copied_under;
        (copied_under.is_some() && copied_under == checker.memberships_id())
            && self.may_lose(node, checker)
            && checker.harmed_by_revert(node).is_empty()
    }

    /// Of two brokers, an empty one would rightly join a foreign one.
    fn may_empty(&self, node: usize, checker: &Checker) -> bool {
        self.may_lose(node, checker) && (self.brokers.len() > 2 || !self.has_foreign_disk())
    }

    fn may_swap(&self, checker: &Checker) -> bool {
        let are_others_safe = self.brokers.len() > 2 || self.are_all_intact();
        checker.gateway_knows_cluster && !self.has_foreign_disk() && are_others_safe
    }

    fn empty(&mut self, node: usize, checker: &mut Checker) -> io::Result<()> {
        checker.event("emptied disks", &format!("broker {node}'s disk is emptied"));
        checker.lose_disk(node);
        self.brokers[node].disk = Disk::Rebuilding;
        DiskImage::default().install(&self.brokers[node].machine)
    }

    fn revert(&mut self, node: usize, checker: &mut Checker) -> io::Result<()> {
        let (noticed, harmed): (Vec<u32>, Vec<u32>) = (checker.harmed_by_revert(node).into_iter())
            .partition(|group| self.must_notice(node, &checker.groups[*group as usize]));
        let broker = &mut self.brokers[node];
        let Some(copy) = &broker.copy else { return Ok(()) };
        let kind = match (&harmed[..], &noticed[..]) {
            ([], []) => "harmless reverts",
            ([], _) => "reverts that peers must notice",
            _ => "harmful reverts",
        };
        checker.event(kind, &format!("broker {node}'s disk is reverted, which harms groups {harmed:?}"));
        harmed.into_iter().for_each(|group| checker.harm(group));
        checker.lose_disk(node);
        broker.disk = Disk::CatchingUp { lost_boot: watermarks::last_boot(&broker.machine) };
        copy.install(&broker.machine)
    }

    fn keep_copy(&self, node: usize, checker: &mut Checker) -> io::Result<()> {
        checker.event("old copies kept", &format!("the operator keeps broker {node}'s old copy"));
        let folder = self.brokers[node].machine.folder();
        let data = DataDirectory::open(folder, CLUSTER, node as u64, self.shape.partitions)
            .map_err(io::Error::other)?;
        let mut marks = data.rebuilding()?;
        marks.kept.extend(
            marks.old_copies.iter().filter(|group| checker.groups[**group as usize].voters() == [node]),
        );
        data.set_rebuilding(&marks)
    }

    fn swap_for_foreign(&mut self, node: usize, checker: &mut Checker) -> io::Result<()> {
        checker.event("foreign disks", &format!("broker {node} gets the disk of another cluster"));
        checker.set_foreign_disk(node, true);
        let broker = &mut self.brokers[node];
        let noticed_at = checker.now + self.rng.millis(2_000, 10_000);
        broker.disk = Disk::Foreign { own: DiskImage::of(&broker.machine)?, noticed_at };
        self.foreign[node].install(&broker.machine)
    }

    /// The operator empties the foreign disk, or puts the broker's own disk back.
    fn remove_foreign(&mut self, node: usize, checker: &mut Checker) -> io::Result<()> {
        let Disk::Foreign { own, .. } = std::mem::replace(&mut self.brokers[node].disk, Disk::Intact) else {
            return Ok(());
        };
        checker.set_foreign_disk(node, false);
        if self.may_empty(node, checker) && self.rng.percent(50) {
            return self.empty(node, checker);
        }
        checker.note(&format!("broker {node} gets its own disk back"));
        own.install(&self.brokers[node].machine)
    }
}

/// Whether the broker has a voting replica of each group that counts it.
fn votes_again(node: usize, checker: &Checker) -> bool {
    (0..).zip(&checker.groups).filter(|(_, group)| group.safety.memberships.is_voter(node)).all(
        |(id, group)| {
            group.is_harmed
                || checker.replicas_of(id).iter().any(|(of, seen)| *of == node && !seen.recovering)
        },
    )
}

fn has_only_old_copy(node: usize, checker: &Checker) -> bool {
    let is_alone = |group: u32| checker.groups[group as usize].voters() == [node];
    checker.replicas().any(|(of, seen)| of == node && seen.old_copy && is_alone(seen.partition.0))
}

fn is_quarantined(node: usize, checker: &Checker) -> bool {
    checker.is_any_harmed() && checker.replicas().any(|(of, seen)| of == node && seen.quarantined)
}

/// Whether a group survives the loss of this many replicas. Each of two replicas holds all that is committed.
fn survives(replicas: usize, lost: usize) -> bool {
    2 * lost < replicas || (replicas, lost) == (2, 1)
}
