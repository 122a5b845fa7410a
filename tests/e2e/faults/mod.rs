//! How a cluster of real processes serves under strain: brokers, gateways and clients that die or hang, slow
//! and broken networks, settings that differ, and heavy load, also during rebalances and changes of membership.
//!
//! The campaign runs this suite. A test belongs here if something goes wrong while the disks keep their data.

mod bad_targets;
mod config_mismatch;
mod connections;
pub mod connectivity;
mod credentials;
mod dry_runs;
mod half_failures;
pub mod high_latency;
mod lag;
mod leadership;
mod leases;
mod load_balancing;
mod membership;
mod membership_faults;
mod membership_steps;
mod overload;
mod pool_commands;
mod pools;
mod quiescence;
pub mod rare_outcomes;
mod request_ids;
mod restart_risk;
mod run_outcomes;
mod run_takeover;
mod sessions;
mod sites;
mod watching;
