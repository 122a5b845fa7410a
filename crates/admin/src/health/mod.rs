//! Assesses and describes a cluster from its topology. Pure.

pub mod assessment;
pub mod findings;
pub mod status_table;
pub mod summary;
