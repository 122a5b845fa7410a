//! A follower's lag: the entries and bytes of its leader's log after the last position that is known of it.
//!
//! Gauges, statuses and the choice of a transfer's target all take it from [`Replica::lag_of`]. What relies on a
//! follower having an entry uses [`matched_index`] instead. See `docs/internals/replication.md`.

use std::collections::BTreeMap;

use evenkeel_protocol::{NodeId, has_bug};
use evenkeel_raft_storage::type_config::raft::LogId;

use super::{RaftMetrics, Replica, lost_positions};
use crate::replication::positions::Position;

/// What a follower has yet to receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub entries: u64,
    /// The payload of those entries. `None` if some are purged, so that the follower needs a snapshot.
    pub bytes: Option<u64>,
}

/// The last entry that the follower has acknowledged to this leader. Its log may be much longer, while openraft searches
/// for the end.
pub fn matched_index(metrics: &RaftMetrics, follower: NodeId) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&follower.0)?.as_ref()?.index)
}

impl Replica {
    /// The lag of a follower or learner of this leader; `None` if it is unknown.
    ///
    /// An inherited position counts only while the follower's broker is disconnected. A broker that is connected may
    /// have restarted with another log, and must not pass for a replica that can lead before it has responded.
    pub fn lag_of(&self, metrics: &RaftMetrics, follower: NodeId, is_connected: bool) -> Option<Lag> {
        let index = match self.position_of(metrics, follower) {
            Some(Position::Acknowledged(index) | Position::Reported(index)) => index,
            Some(Position::Inherited(_)) | None if has_bug!(LagByWholeLog) => 0,
            Some(Position::Inherited(index)) if !is_connected => index,
            Some(Position::Inherited(_)) | None => return None,
        };
        Some(self.lag_after(metrics, index))
    }

    /// The lag after [`matched_index`].
    pub fn matched_lag_of(&self, metrics: &RaftMetrics, follower: NodeId) -> Option<Lag> {
        matched_index(metrics, follower).map(|index| self.lag_after(metrics, index))
    }

    /// The positions that this leader sends along with TimeoutNow.
    pub fn known_positions(&self, metrics: &RaftMetrics) -> BTreeMap<NodeId, u64> {
        let known = |node| Some((node, self.position_of(metrics, node)?.index()));
        self.replica_set().with_learners().filter_map(known).collect()
    }

    /// Keeps the positions that came with TimeoutNow, from a leader whose log ends with `last`.
    pub fn receive_positions(&self, last: LogId, positions: BTreeMap<NodeId, u64>) {
        self.replication.positions.lock().receive(last, positions);
    }

    fn position_of(&self, metrics: &RaftMetrics, follower: NodeId) -> Option<Position> {
        self.replication.positions.lock().get(metrics.vote.leader_id, follower)
    }

    fn lag_after(&self, metrics: &RaftMetrics, index: u64) -> Lag {
        let is_held = metrics.purged.is_none_or(|purged| purged.index() <= index);
        Lag {
            entries: lost_positions::entries_between(
                index,
                metrics.last_log_index.unwrap_or(0),
                self.reader.last_recovery(),
            ),
            bytes: is_held.then(|| self.log.bytes_after(Some(index))),
        }
    }
}
