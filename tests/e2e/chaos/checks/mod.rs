//! Checks of the cluster as a whole. Workloads check their own guarantees.

pub mod balance;
pub mod cuts;
pub mod planned_work;
pub mod replicas;
