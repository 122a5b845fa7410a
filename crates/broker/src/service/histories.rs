//! What a backup or a restore learns of a partition's past: its timelines, and when it was first written after a cut.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use evenkeel_protocol::Position;
use evenkeel_protocol::internal::v1::Command;
use evenkeel_protocol::v3::{HistoryRequest, PartitionHistory};
use openraft::{EntryPayload, RaftLogReader};
use prost::Message;

use crate::replica::Replica;

/// The histories of those replicas that the request names. Their leadership must be confirmed.
pub async fn read(
    replicas: &[Arc<Replica>],
    request: HistoryRequest,
) -> io::Result<HashMap<u32, PartitionHistory>> {
    let mut histories = HashMap::new();
    for replica in replicas {
        let Some(after) = request.after.get(&replica.partition().0) else { continue };
        let reader = replica.reader();
        let prefix = request.prefix.clone();
        // A child has no change before it has its keys.
        let after = Position(reader.split().activated_at.max(*after));
        let position = *reader.applied().borrow();
        let (timelines, next) =
            reader.off_runtime(move |it| (it.timelines(), it.next_write(after, &prefix))).await?;
        let unchanged_until_unix_ms = match next {
            Ok(Some(next)) => received_at(replica, next).await.unwrap_or(0),
            Ok(None) if after.0 <= position => u64::MAX,
            _ => 0,
        };
        let history = PartitionHistory { position, timelines: timelines?, unchanged_until_unix_ms };
        histories.insert(replica.partition().0, history);
    }
    Ok(histories)
}

/// When a gateway received the write at this position. `None` once the log is purged of it.
async fn received_at(replica: &Replica, position: u64) -> Option<u64> {
    let entry = replica.log().clone().try_get_log_entries(position..=position).await.ok()?.pop()?;
    let EntryPayload::Normal(command) = entry.payload else { return None };
    Some(Command::decode(command.0).ok()?.received_at_unix_ms)
}
