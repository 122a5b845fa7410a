//! The last position that a leader knows of each follower's log. Pure.
//!
//! openraft knows only what a follower has acknowledged to the present leader. That leaves out the followers whose lag
//! matters most: one that was down before the election, and one that waits for a snapshot. Positions are only
//! reported. No commit, promotion or TimeoutNow depends on them.
//!
//! A new leader inherits positions only from the leadership that wrote the entry before its own first one. Anything
//! older may be out of date by the whole log.

use std::collections::BTreeMap;

use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, LogId};

/// How far a follower's log matches the leader's, as an index, and how the leader has learned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The follower has acknowledged this entry to this leader.
    Acknowledged(u64),
    /// The follower has rejected a request of this leader, and reported that its log ends here.
    Reported(u64),
    /// The follower has not responded to this leader, and had this entry under the previous one.
    Inherited(u64),
}

impl Position {
    pub fn index(self) -> u64 {
        let (Self::Acknowledged(index) | Self::Reported(index) | Self::Inherited(index)) = self;
        index
    }
}

/// The positions of one partition's followers.
#[derive(Debug, Default)]
pub struct Positions {
    /// The leadership of this replica that `known` belongs to.
    leader: Option<CommittedLeaderId>,
    known: BTreeMap<NodeId, Position>,
    /// What came with the last TimeoutNow, and the last entry of its sender. If the log has grown beyond that entry, the
    /// transfer was abandoned.
    transferred: Option<(LogId, BTreeMap<NodeId, u64>)>,
}

impl Positions {
    /// Begins the leadership `leader`, unless it has begun. `previous` is the last entry of an earlier leadership.
    pub fn begin(&mut self, leader: CommittedLeaderId, previous: Option<LogId>) {
        if self.leader == Some(leader) {
            return;
        }
        let (own_leadership, own) = (self.leader.replace(leader), std::mem::take(&mut self.known));
        let transferred = self.transferred.take();
        let Some(previous) = previous else { return };
        let mut inherited = match transferred {
            _ if own_leadership == Some(previous.leader_id) => {
                own.into_iter().map(|(node, position)| (node, position.index())).collect()
            }
            Some((last, positions)) if last == previous => positions,
            _ => BTreeMap::new(),
        };
        // The bootstrap entry was not written by a leader, so its node id says nothing about that broker's log.
        if !previous.index.is_multiple_of(Refounding::INDEX_STEP) {
            inherited.insert(NodeId(previous.leader_id.node_id), previous.index);
        }
        self.known = inherited.into_iter().map(|(node, index)| (node, Position::Inherited(index))).collect();
    }

    /// Keeps what a leader whose log ends with `last` has sent along with TimeoutNow.
    pub fn receive(&mut self, last: LogId, positions: BTreeMap<NodeId, u64>) {
        self.transferred = Some((last, positions));
    }

    /// The follower has acknowledged this entry.
    ///
    /// While openraft searches for the end of a follower's log, it bisects its own. Those acknowledgements may be half
    /// a log short, so they do not count. The search ends with a rejection, or at an entry of this leader.
    pub fn acknowledge(&mut self, follower: NodeId, entry: LogId) {
        let index = match self.known.get(&follower) {
            // Responses to heartbeats and to entries overtake each other.
            Some(Position::Acknowledged(before)) => entry.index.max(*before),
            Some(Position::Reported(end)) if entry.index >= *end => entry.index,
            _ if self.leader == Some(entry.leader_id) => entry.index,
            _ => return,
        };
        self.known.insert(follower, Position::Acknowledged(index));
    }

    /// The follower has installed a snapshot that ends at `index`.
    pub fn install(&mut self, follower: NodeId, index: u64) {
        self.known.insert(follower, Position::Acknowledged(index));
    }

    /// The follower does not have the entry at `conflict`. Its log ends at `end`, if it has said so.
    /// Returns what it had acknowledged, if it has lost some of that.
    pub fn reject(&mut self, follower: NodeId, conflict: u64, end: Option<u64>) -> Option<u64> {
        let before = match end {
            Some(end) => self.known.insert(follower, Position::Reported(end.min(conflict.saturating_sub(1)))),
            None => self.known.remove(&follower),
        };
        match before {
            Some(Position::Acknowledged(index)) if conflict <= index => Some(index),
            _ => None,
        }
    }

    /// Forgets a follower whose replica is replaced.
    pub fn forget(&mut self, follower: NodeId) {
        self.known.remove(&follower);
    }

    /// What the leadership `leader` knows of the follower.
    pub fn get(&self, leader: CommittedLeaderId, follower: NodeId) -> Option<Position> {
        self.known.get(&follower).copied().filter(|_| self.leader == Some(leader))
    }
}

#[cfg(test)]
mod tests {
    use super::Position::*;
    use super::*;

    const ME: u64 = 0;

    fn leader(term: u64, node_id: u64) -> CommittedLeaderId {
        CommittedLeaderId { term, node_id }
    }

    fn entry(term: u64, node_id: u64, index: u64) -> LogId {
        LogId::new(leader(term, node_id), index)
    }

    /// What this replica knows of brokers 1 and 2 as the leader of `term`.
    fn known(positions: &Positions, term: u64) -> [Option<Position>; 2] {
        [1, 2].map(|node| positions.get(leader(term, ME), NodeId(node)))
    }

    #[test]
    fn a_new_leader_inherits_only_from_its_predecessor() {
        // This replica led in term 3. Broker 1 led in term 4, and sent TimeoutNow at entry 500.
        let table = [
            ("a transfer", Some(entry(4, 1, 500)), [Some(500), Some(70)]),
            ("a failover after an abandoned transfer", Some(entry(4, 1, 900)), [Some(900), None]),
            ("a failover from a later leader", Some(entry(5, 2, 900)), [None, Some(900)]),
            ("a re-election", Some(entry(3, ME, 60)), [Some(60), Some(50)]),
            ("an earlier leadership of this replica", Some(entry(2, ME, 9)), [None, None]),
            ("the first election", Some(entry(0, 1, 0)), [None, None]),
            ("a purged log", None, [None, None]),
        ];
        for (case, previous, expected) in table {
            let mut positions = Positions::default();
            positions.begin(leader(3, ME), None);
            positions.acknowledge(NodeId(1), entry(3, ME, 60));
            positions.acknowledge(NodeId(2), entry(3, ME, 50));
            positions.receive(entry(4, 1, 500), [(NodeId(2), 70)].into());
            assert_eq!(known(&positions, 6), [None, None], "{case}");
            positions.begin(leader(6, ME), previous);
            assert_eq!(known(&positions, 6), expected.map(|index| index.map(Inherited)), "{case}");
        }
    }

    #[test]
    fn the_search_for_the_end_of_a_log_gives_no_position() {
        let mut positions = Positions::default();
        positions.begin(leader(5, ME), Some(entry(4, 1, 500)));
        let mut acknowledge = |entry| {
            [1, 2].into_iter().for_each(|node| positions.acknowledge(NodeId(node), entry));
            known(&positions, 5)
        };
        assert_eq!(acknowledge(entry(4, 1, 250)), [Some(Inherited(500)), None]);
        assert_eq!(acknowledge(entry(5, ME, 501)), [Some(Acknowledged(501)); 2]);
        positions.reject(NodeId(1), 501, Some(400));
        positions.acknowledge(NodeId(1), entry(4, 1, 200));
        assert_eq!(known(&positions, 5)[0], Some(Reported(400)));
    }

    #[test]
    fn responses_replace_inherited_positions() {
        let (mut positions, follower) = (Positions::default(), NodeId(1));
        positions.begin(leader(5, ME), Some(entry(4, 1, 500)));
        assert_eq!(positions.reject(follower, 500, Some(480)), None);
        assert_eq!(known(&positions, 5)[0], Some(Reported(480)));
        assert_eq!(positions.reject(follower, 470, Some(480)), None);
        assert_eq!(known(&positions, 5)[0], Some(Reported(469)), "its tail is of another leader");
        positions.acknowledge(follower, entry(4, 1, 470));
        positions.acknowledge(follower, entry(4, 1, 450));
        positions.begin(leader(5, ME), Some(entry(4, 1, 500)));
        assert_eq!(known(&positions, 5)[0], Some(Acknowledged(470)));
        assert_eq!(positions.reject(follower, 460, Some(0)), Some(470), "its disk was emptied");
        assert_eq!(known(&positions, 5)[0], Some(Reported(0)));
        assert_eq!(positions.reject(follower, 460, None), None);
        assert_eq!(known(&positions, 5)[0], None);
    }
}
