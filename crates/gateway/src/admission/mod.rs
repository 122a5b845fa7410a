//! What clients may take of the gateway at once: requests that are still arriving, commands under way,
//! answers not taken yet, watches and streams. Each has a room of its own, whose size `memory` decides.
//! Nobody waits for room: a request that finds none is refused, and a stream is held back.

pub(crate) mod byte_budget;
pub(crate) mod intake;
pub(crate) mod large_changes;
pub(crate) mod limits;
mod message_parts;
pub(crate) mod stream_shares;
pub(crate) mod untaken;
pub(crate) mod watch_allowance;
pub(crate) mod watchers;
pub(crate) mod while_read;
