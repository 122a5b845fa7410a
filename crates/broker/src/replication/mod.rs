//! What brokers say to each other: entries, heartbeats, votes and snapshots of all partitions, over one
//! [`peer`] for each pair. [`network`] is openraft's view of it and sends; `service` receives.

pub(crate) mod catch_up_pace;
mod exchange;
pub(crate) mod gather;
pub(crate) mod namesakes;
pub(crate) mod network;
pub(crate) mod peer;
pub(crate) mod snapshot_transfer;
mod voter_logs;
pub(crate) mod wire;
