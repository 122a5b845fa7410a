//! Requests that time out although their partition has a leader. They show the faults that no other check knows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::{Epoch, NodeId, PartitionId};

use crate::topology::Topology;
use crate::words::{self, listed};

/// A request with less time than this says more about its deadline than about the cluster.
const WAITED_MIN: Duration = Duration::from_secs(1);
/// How long requests must have been failing for a finding.
const LASTING: Duration = Duration::from_secs(5);
/// Longer than the default timeout, so that one caller that keeps trying keeps the finding.
const REMEMBERED_FOR: Duration = Duration::from_secs(12);

/// A request that has ended.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Where it went.
    pub partition: PartitionId,
    /// The size of a write; 0 for a read.
    pub bytes: usize,
    /// When the gateway began to route it.
    pub began: Instant,
}

/// A run of timeouts of one partition, under one leader.
#[derive(Debug)]
struct Streak {
    epoch: Epoch,
    /// When the earliest of the requests began.
    since: Instant,
    /// When the latest of them timed out.
    last_at: Instant,
    /// The size of the smallest of them.
    bytes_min: usize,
}

/// At most one streak of timeouts for each partition. It ends with the leadership.
#[derive(Debug, Default)]
pub struct Timeouts(BTreeMap<PartitionId, Streak>);

impl Streak {
    fn is_current(&self, epoch: Option<Epoch>, now: Instant) -> bool {
        Some(self.epoch) == epoch && now - self.last_at < REMEMBERED_FOR
    }
}

impl Timeouts {
    /// Records that a request has run out of time.
    pub fn timed_out(
        &mut self,
        Request { partition, bytes, began }: Request,
        topology: &Topology,
        now: Instant,
    ) {
        let Some(epoch) = topology.leader_epoch(partition).filter(|_| now - began >= WAITED_MIN) else {
            return;
        };
        let before = self.0.get(&partition).filter(|streak| streak.is_current(Some(epoch), now));
        let (since, bytes_min) =
            before.map_or((began, bytes), |streak| (streak.since.min(began), streak.bytes_min.min(bytes)));
        self.0.insert(partition, Streak { epoch, since, last_at: now, bytes_min });
    }

    /// Ends a streak, unless this request is much smaller than all that failed: a path may lose only large packets.
    pub fn answered(&mut self, request: Request) {
        if self.0.get(&request.partition).is_some_and(|streak| request.bytes >= streak.bytes_min / 2) {
            self.0.remove(&request.partition);
        }
    }

    /// Forgets the streaks that are over.
    pub fn expire(&mut self, topology: &Topology, now: Instant) {
        self.0
            .retain(|id, streak| streak.is_current(topology.partition(*id).and_then(|view| view.epoch), now));
    }

    /// Whether there is no streak.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether requests to this leader time out.
    pub fn concern(&self, leader: NodeId) -> bool {
        self.0.values().any(|streak| streak.epoch.node == leader)
    }

    /// The partitions whose requests have been failing for long, and their leaders.
    pub fn lasting(&self) -> BTreeMap<PartitionId, NodeId> {
        let lasting = self.0.iter().filter(|(_, streak)| streak.last_at - streak.since >= LASTING);
        lasting.map(|(id, streak)| (*id, streak.epoch.node)).collect()
    }
}

pub(super) fn finding(failing: &BTreeMap<PartitionId, NodeId>) -> Option<Finding> {
    let partitions: Vec<PartitionId> = failing.keys().copied().collect();
    let leaders: BTreeSet<u64> = failing.values().map(|node| node.0).collect();
    (!failing.is_empty()).then(|| {
        Finding::new(
            FindingKind::RequestsFailing,
            State::Unhealthy,
            format!("requests for {} time out at this gateway", words::groups(&partitions)),
            format!(
                "check the network, disk and CPU of broker {}; see docs/runbooks/EvenkeelRequestsFailing.md",
                listed(&leaders)
            ),
        )
    })
}
