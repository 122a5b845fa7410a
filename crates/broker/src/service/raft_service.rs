//! What the handlers of calls from other brokers share.

use super::append_budget::AppendBudget;
use super::newest_streams::NewestStreams;
use crate::disk::flow_control::FlowControl;
use crate::disk::free_space::FreeSpace;
use crate::election::elector::Elector;
use crate::membership::bootstrap::Bootstrap;
use crate::registry::Registry;
use crate::replica::lost_positions::SkipRequest;
use crate::replication::peers::Peers;
use crate::watermarks::Watermarks;

/// Cheap handle.
#[derive(Clone)]
pub struct RaftService {
    pub stopwatch: crate::clock::Stopwatch,
    pub registry: Registry,
    pub elector: Elector,
    pub peers: Peers,
    pub status: crate::status::StatusHub,
    pub store: evenkeel_raft_storage::StateStore,
    pub free_space: FreeSpace,
    pub flow: FlowControl,
    pub newest: NewestStreams,
    pub append_budget: AppendBudget,
    pub bootstrap: Bootstrap,
    pub watermarks: Watermarks,
    pub skips: tokio::sync::mpsc::Sender<SkipRequest>,
}

pub fn not_hosted(group: u32) -> String {
    format!("partition {group} has no replica on this broker")
}
