//! The sending side of Raft: entries, heartbeats, votes and snapshots of all partitions, over one connection
//! to each [`peer`]. It knows nothing of replicas; `service` is the receiving side.
//!
//! [`network`] implements openraft's network traits. [`progress`] is the flow control of one follower's
//! stream, [`peer_stream`] multiplexes all streams to one broker, and [`catch_up`] limits the rate for
//! followers that lag, which [`move_pace`] lowers for moves. [`positions`] remembers how far each follower has come.
//! [`vote_checks`] batches the confirmations of reads, and [`presence`] says when a peer's process is gone.
//! See `docs/internals/replication.md`.

pub(crate) mod catch_up;
pub(crate) mod coalesce;
pub(crate) mod in_flight;
pub(crate) mod move_pace;
pub(crate) mod network;
pub(crate) mod peer;
mod peer_stream;
pub(crate) mod peers;
pub(crate) mod positions;
pub(crate) mod presence;
mod progress;
pub(crate) mod read_lease;
mod round_trips;
pub(crate) mod snapshot_sender;
pub(crate) mod state;
pub(crate) mod vote_checks;
pub(crate) mod wire;
