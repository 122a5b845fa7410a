//! Brings the machine on which this runs up to a bundle. An `update` compares the bundle with the machine's `state`
//! and changes nothing; `apply` carries it out.

pub mod apply;
pub mod backups;
mod program;
pub mod state;
pub mod systemd;
pub mod update;
