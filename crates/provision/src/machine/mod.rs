//! Brings the machine on which this runs up to a bundle. An `update` compares the bundle with the machine's `state`
//! and changes nothing; `apply` carries it out.

pub mod apply;
pub mod backups;
mod directories;
mod ports;
mod program;
pub mod report;
pub mod state;
pub mod systemd;
mod unit_edits;
pub mod update;
mod user;
