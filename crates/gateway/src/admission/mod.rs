//! Admission control: what clients may use of the gateway at once.
//!
//! Arriving requests, commands in flight, unsent responses, watches and streams each have a
//! [`Budget`](budget::Budget), sized by [`crate::memory`]. A request that does not fit is refused, and a
//! stream is not read further. Only long messages of streams, large changes and pages of lists queue, on
//! semaphores. [`usage`] shows the budgets that refuse.

pub(crate) mod arrivals;
pub(crate) mod budget;
pub(crate) mod calls;
pub(crate) mod deadlines;
pub(crate) mod gzip;
pub(crate) mod ingress;
pub(crate) mod large_changes;
pub(crate) mod limits;
mod message_parts;
pub(crate) mod pages;
pub(crate) mod request_bodies;
pub(crate) mod responses;
pub(crate) mod stream_shares;
pub(crate) mod unread_streams;
pub(crate) mod usage;
pub(crate) mod watch_allowance;
pub(crate) mod watchers;
