//! Starts clusters of real processes, observes them and injects faults.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod changes_api;
mod cluster;
mod commands;
mod config;
mod exits;
mod exports;
pub mod faulty_syncs;
mod held_run;
mod http;
mod joining;
mod load;
mod manual;
mod metrics;
mod ports;
mod prerequisites;
mod process;
pub mod raw_http2;
mod rebalance_api;
mod secured;
mod slots;
mod small_disk;
mod waiting;

pub use changes_api::{ChangesApi, holders, replicas_per_broker, settled, state_of};
pub use cluster::{Cluster, all_led, leaders, leads_per_broker, terms, unpack};
pub use commands::{cli, command, until_printed};
pub use config::{
    ClusterPorts, ENDLESS_LEASE, LONG_STAGGER, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, RELAXED_PROBE_TIMEOUT,
    RELAXED_STAGGER, Spec, fixed_partitions, relaxed, set,
};
pub use exports::{exported_lines, file_exporter};
pub use held_run::{HELD, HeldRun, pending, transferring};
pub use http::{HttpResponse, http, send};
pub use load::Load;
pub use manual::{manual_paths, page_paths, page_text, parts, repository, shell_commands};
pub use metrics::{PARTITIONS, Scrape};
pub use ports::reserve_ports;
pub use prerequisites::require;
pub use process::{Process, announcement, evenkeel, evenkeel_unread, evenkeel_with, preloaded, shell};
pub use rebalance_api::{Overruns, RebalanceApi, partition_of, partitions_where, run_of};
pub use secured::{ADMIN, READER, Secured, WRITER};
pub use slots::{Slot, slot, whole_machine};
pub use waiting::{WAIT_TIMEOUT, until_gone, wait_until};
