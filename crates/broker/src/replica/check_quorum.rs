//! Check-quorum: when a leader must stop acting as one.
//!
//! Followers never replace a leader that they hear. So the leader itself has to notice that it has lost its
//! majority, that disks accept nothing, or that another replica could commit where it cannot. It steps down by
//! sending nothing until its lease has expired.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use evenkeel_protocol::NodeId;
use openraft::async_runtime::WatchReceiver;

use super::Replica;
use super::reads::quorum_ack_age;
use crate::clock;
use crate::replication::peer::Peer;

/// Others may lead after one lease. Waiting for several tells an unreachable majority from a busy machine.
pub const CUT_OFF_LEASES: u32 = 4;
/// Writes are abandoned once their leader has committed nothing for this long, a gateway's default timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

fn is_connected(peer: &Peer) -> bool {
    peer.is_connected()
}

fn is_eligible(peer: &Peer) -> bool {
    is_connected(peer) && !peer.is_ineligible()
}

impl Replica {
    /// Whether the peers for which `agrees` holds are a quorum, together with this replica if `with_self`.
    fn has_quorum(&self, with_self: bool, agrees: impl Fn(&Peer) -> bool) -> bool {
        let members = self.members();
        members.set.quorum().is_met(|node| {
            if node == self.node {
                with_self
            } else {
                members.voters.iter().any(|peer| peer.node == node && agrees(peer))
            }
        })
    }

    /// Whether this replica is no quorum by itself.
    pub(super) fn needs_others(&self) -> bool {
        !self.has_quorum(true, |_| false)
    }

    /// How long a majority, or a leader, must be silent to count as down.
    pub fn cut_off_after(&self) -> Duration {
        self.lease * CUT_OFF_LEASES
    }

    /// Whether one disk operation has taken so long that others should lead. The limit is several leases:
    /// clients hardly notice a stall of a second, while moving all leaders costs half a second.
    pub fn disk_hangs(&self) -> bool {
        self.log.disk_busy_since().is_some_and(|since| since.elapsed() > self.cut_off_after())
    }

    /// Whether hung disks leave no quorum that could store an entry. The leader then refuses writes to keep
    /// serving reads: openraft neither sends nor acknowledges heartbeats while its WAL's queue is full.
    pub(super) fn waits_for_disks(&self) -> bool {
        let hangs = self.disk_hangs();
        (hangs || self.members().voters.iter().any(|peer| peer.disk_hangs()))
            && !self.has_quorum(!hangs, Peer::is_writable)
    }

    /// The lowest storage pressure that the followers of some quorum stay within. One that is behind does not count.
    pub fn pressure_of_majority(&self) -> f32 {
        let members = self.members();
        let pressure_of = |peer: &Peer| peer.storage().map_or(0.0, |storage| storage.pressure);
        let pressures = std::iter::once(0.0).chain(members.voters.iter().map(|peer| pressure_of(peer)));
        let is_enough =
            |limit: &f32| self.has_quorum(true, |peer| peer.is_connected() && pressure_of(peer) <= *limit);
        pressures.filter(is_enough).reduce(f32::min).unwrap_or(0.0)
    }

    /// Whether hung or full disks prevent any commit.
    pub fn lacks_disks(&self) -> bool {
        self.waits_for_disks() || self.full_follower().is_some()
    }

    /// Records whether this broker can serve as leader.
    pub fn set_ineligible(&self, is_ineligible: bool) {
        self.is_ineligible.store(is_ineligible, Ordering::Relaxed);
    }

    /// Whether another replica should lead: this broker is ineligible and the others can elect one of themselves,
    /// or a follower could commit what this leader cannot.
    pub fn must_step_down(&self) -> bool {
        // Ineligible brokers do not count, because a vote has to reach the disk.
        self.is_ineligible.load(Ordering::Relaxed) && self.has_quorum(false, is_eligible)
            || self.follower_could_commit_instead()
    }

    /// Whether the replicas that accept this leader's entries are no quorum, while those that would accept a
    /// follower's are. If the others are down, the leader stays: it still serves reads, and nobody could do more.
    fn follower_could_commit_instead(&self) -> bool {
        let could_commit = |peer: &Peer| {
            self.replica_set().quorum().is_met(|node| node == peer.node || peer.can_write_to(node))
        };
        !self.has_quorum(true, Peer::is_writable)
            && self.members().voters.iter().any(|peer| peer.is_writable() && could_commit(peer))
            && (self.is_stalled() || self.has_lost_quorum())
    }

    /// Whether another replica's broker reports that it could lead, drained or not.
    pub fn is_another_eligible(&self) -> bool {
        self.members().voters.iter().any(|peer| is_eligible(peer))
    }

    /// Whether this replica is connected to enough others to be elected.
    pub fn reaches_quorum(&self) -> bool {
        self.has_quorum(true, is_connected)
    }

    /// Whether the others to which it is connected can elect nobody without its vote.
    pub fn is_needed_for_quorum(&self) -> bool {
        !self.has_quorum(false, is_connected)
    }

    /// Whether those to which it is connected have the disk space to commit writes. A stopping broker counts: it may be
    /// the one that is transferring its leadership.
    pub fn reaches_quorum_with_space(&self) -> bool {
        self.has_quorum(true, |peer| is_connected(peer) && !peer.is_full())
    }

    /// Whether this replica no longer acts as leader, whatever openraft says.
    pub fn is_cut_off(&self) -> bool {
        self.must_step_down() || self.has_lost_quorum()
    }

    /// Whether no majority has acknowledged this leader for several leases.
    fn has_lost_quorum(&self) -> bool {
        let age = |since: Instant| clock::now().saturating_duration_since(since);
        // A quiesced leader asks nobody. It unquiesces when the brokers that respond are no majority.
        let asking_for = self.leadership.since().map(age).min(self.quiescence.active_since().map(age));
        let ack_age = quorum_ack_age(&self.raft.metrics().borrow_watched());
        is_quorum_overdue(asking_for, ack_age, self.cut_off_after()) && self.needs_others()
    }

    /// Returns once this leader's proposals may never be decided here: it is cut off, or followers respond but
    /// accept no entries.
    pub(super) async fn until_stalled(&self) {
        // The first check comes late: most writes complete long before.
        let (mut committed, mut since) = (u64::MAX, clock::now());
        loop {
            tokio::time::sleep(self.cut_off_after()).await;
            if self.is_cut_off() {
                return;
            }
            let commit_index = self.commit_index();
            if commit_index != committed {
                (committed, since) = (commit_index, clock::now());
            } else if clock::now() - since >= STALL_TIMEOUT {
                // Entries that only wait to be applied say nothing about followers.
                if self.raft.metrics().borrow_watched().last_log_index > Some(commit_index) {
                    self.stalled_at.store(commit_index, Ordering::Relaxed);
                }
                return;
            }
        }
    }

    /// Whether followers respond but nothing commits: their disks are full, or they are still catching up. The
    /// next commit ends the stall.
    pub(super) fn is_stalled(&self) -> bool {
        let at = self.stalled_at.load(Ordering::Relaxed);
        at != u64::MAX && at == self.commit_index() && self.leads().is_some()
    }

    /// A follower whose disk is full, if there is no quorum without it.
    pub(super) fn full_follower(&self) -> Option<NodeId> {
        let members = self.members();
        let full = members.voters.iter().find(|peer| is_connected(peer) && peer.is_full())?;
        (!self.reaches_quorum_with_space()).then_some(full.node)
    }

    pub fn commit_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().local_committed.as_ref().map_or(0, |id| id.index())
    }
}

/// Whether a leader has been asking for longer than `timeout`, with no majority's acknowledgement in that time.
fn is_quorum_overdue(asking_for: Option<Duration>, ack_age: Option<Duration>, timeout: Duration) -> bool {
    asking_for.is_some_and(|asking_for| asking_for > timeout) && ack_age.is_none_or(|age| age > timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_overdue_after_a_timeout_of_asking_without_an_ack() {
        let [short, timeout, long] = [1, 2, 3].map(Duration::from_secs);
        let table = [
            (None, None, false, "follower, or quiesced"),
            (Some(short), None, false, "new leader"),
            (Some(long), None, true, "never acknowledged"),
            (Some(long), Some(short), false, "recent acknowledgement"),
            (Some(short), Some(long), false, "just unquiesced"),
            (Some(long), Some(long), true, "old acknowledgement"),
        ];
        for (asking_for, ack_age, expected, case) in table {
            assert_eq!(is_quorum_overdue(asking_for, ack_age, timeout), expected, "{case}");
        }
    }
}
