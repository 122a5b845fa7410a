//! How a broker and its replicas come to take part in the cluster.
//!
//! [`handshake`] agrees on the cluster's UUID and version. [`hosted`] starts the broker's replicas. [`bootstrap`]
//! decides whether an empty one is new or has lost its data, and [`recovery`] makes the latter a voter again.
//! [`rebuild`] is the offline command that empties damaged replicas.
//!
//! A move changes a group's members by [`steps`], and [`joint`] finishes it. [`removal`] says when the replica that
//! left may be deleted. Recovery, steps and removal all ask other replicas for their [`hard_state`].

pub mod bootstrap;
pub mod handshake;
pub mod hard_state;
pub mod hosted;
pub mod joint;
pub mod rebuild;
pub mod recovery;
pub mod removal;
pub mod steps;
