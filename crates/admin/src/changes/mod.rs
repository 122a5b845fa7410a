//! Changes of the cluster map: [`follow`] starts one and waits for it, [`progress`] shows how far it is, and
//! [`report`] describes it.

pub mod follow;
pub mod progress;
pub mod report;

use evenkeel_api::changes::{Change, ChangeStatus, Map};

/// Whether the change has begun and not ended.
pub fn is_running(change: &Change) -> bool {
    match change.status.known() {
        Some(status) => matches!(status, ChangeStatus::Running | ChangeStatus::Cancelling),
        None => change.ended_at.is_none(),
    }
}

/// The number of partitions. The map lists the system group among them, which does not count.
pub fn partition_count(map: &Map) -> u32 {
    map.partitions.len().saturating_sub(1) as u32
}
