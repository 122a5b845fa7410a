//! How a broker and its replicas come to take part in the cluster.
//!
//! [`handshake`] agrees on the cluster's UUID and version. A new broker can [`join`] through a [`sponsor`], and
//! [`gossip`] spreads the cluster map. [`peering`] and [`reconcile`] say which peers and replicas follow from it.
//! A broker without a map first runs the [`bootstrap_listener`], where the [`claims`] of members reach it.
//! A [`duplicate`] of a member exits.
//!
//! [`hosted`] starts replicas. [`bootstrap`] asks for the [`origin`] of an empty one, which is new or has lost its
//! data, and [`recovery`] makes the latter a voter again.
//! [`rebuild`] is the offline command that empties damaged replicas, after a [`peer_survey`]. [`keep_copy`] accepts
//! an old copy instead.
//!
//! A move changes a group's members by [`steps`], and [`joint`] finishes it. [`removal`] says when the replica that
//! left may be deleted. Recovery, steps and removal all ask other replicas for their [`hard_state`].

pub mod bootstrap;
pub mod bootstrap_listener;
pub mod claims;
pub mod duplicate;
pub mod gossip;
pub mod handshake;
pub mod hard_state;
pub mod hosted;
pub mod join;
pub mod joint;
pub mod keep_copy;
pub mod origin;
pub mod peer_survey;
pub mod peering;
pub mod rebuild;
pub mod reconcile;
pub mod recovery;
pub mod removal;
pub mod sponsor;
pub mod steps;
