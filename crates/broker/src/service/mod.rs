pub(crate) mod append_budget;
pub(crate) mod appends;
pub(crate) mod raft;
mod snapshots;
