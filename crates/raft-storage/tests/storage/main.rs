//! The WAL and the state database together, under openraft and in killed processes.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod killed_process;
mod openraft_storage_suite;
mod raft_nodes;
