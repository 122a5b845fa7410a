//! How a broker and its replicas come to take part in the cluster.
//!
//! [`handshake`] agrees on the cluster's UUID and version. [`hosted`] starts the broker's replicas. [`bootstrap`]
//! decides whether an empty one is new or has lost its data, and [`recovery`] makes the latter a voter again.
//! [`rebuild`] is the offline command that empties damaged replicas.

pub mod bootstrap;
pub mod handshake;
pub mod hosted;
pub mod rebuild;
pub mod recovery;
