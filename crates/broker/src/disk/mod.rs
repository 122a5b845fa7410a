//! The broker's data directory: [`open`] opens its WAL and state database, [`layout`] checks it against the
//! configuration, [`marks`] remembers which replicas are not voters, [`free_space`] keeps the disk from filling,
//! and [`vanished`] notices when the directory disappears.

pub mod free_space;
pub mod layout;
pub mod marks;
pub mod open;
pub mod vanished;
