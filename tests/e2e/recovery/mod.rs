//! What happens to the data, on real processes and disks: disks that fail or fill up, empty, damaged, foreign
//! and old data directories, snapshots, backups, doublings, and the manual's procedures for recovery.
//!
//! The campaign runs this suite. A test belongs here if data is lost, damaged, copied or restored in it.

mod abandoned;
mod advice;
mod backup_chains;
pub mod backup_pages;
mod bootstrap;
mod damaged_files;
mod divergence;
mod doubling;
pub mod fsync_failures;
mod full_disk;
pub mod identity;
mod lost_data;
mod old_copies;
mod rebuilding;
mod recipes;
mod repairing;
mod saved_disks;
pub mod shapes;
mod snapshots;
mod space;
mod survivors;
mod unrepaired;
mod vanished_disk;
mod watch_history;
