//! Receives snapshots from leaders ([`crate::replication`] sends them).
//!
//! The receiver may abort at any time: it drops what it has, and the leader starts again later. It aborts when
//! its disk runs short of space, and when a step times out, because the leader pins its old state and takes no
//! other snapshot meanwhile.

use std::io;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::SnapshotMeta;
use evenkeel_raft_storage::{Snapshot, SnapshotReceiver, TypeConfig};
use futures::{Stream, StreamExt};
use openraft::type_config::alias::SnapshotOf;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::raft_service::RaftService;
use crate::replica::promise::Declaration;
use crate::replication::wire;

/// The timeout for receiving a chunk, for storing it, and for installing the snapshot.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Receives a snapshot into a new generation and installs it.
pub async fn receive(
    RaftService { registry, elector, store, free_space, .. }: &RaftService,
    mut chunks: Streaming<pb::SnapshotChunk>,
) -> Result<pb::SnapshotResult, Status> {
    let began = Instant::now();
    let _admitted = free_space.admit_snapshot().map_err(Status::resource_exhausted)?;
    let refusal = || free_space.snapshot_refusal();
    let header = with_timeout("begin to send", chunks.message()).await??.and_then(|c| c.header);
    let header = header.ok_or_else(|| Status::invalid_argument("a snapshot begins with its header"))?;
    let group = header.group;
    let replica = registry
        .get(group)
        .ok_or_else(|| Status::not_found(format!("no replica of partition {group} here")))?;
    replica.metrics().message_received("InstallRequest");
    let vote =
        header.vote.as_ref().ok_or_else(|| Status::invalid_argument("snapshot header without vote"))?;
    let vote = wire::vote_from_wire(vote);
    if let Some(refusal) = replica.participation().refusal(replica.partition(), &vote) {
        return Err(Status::unavailable(refusal));
    }
    let last_membership = serde_json::from_slice(&header.last_membership)
        .map_err(|e| Status::invalid_argument(format!("snapshot membership does not parse: {e}")))?;
    let meta = SnapshotMeta {
        last_log_id: header.last_log_id.as_ref().map(wire::log_id_from_wire),
        last_membership,
    };
    let in_flight = replica.metrics().snapshot_began();
    let receiver = with_timeout("begin", store.snapshot_receiver(group)).await?.map_err(disk)?;
    let heard = || {
        elector.heard(replica.partition());
    };
    let snapshot = tokio::select! {
        stored = store_chunks(chunks, receiver, refusal, heard) => stored?,
        // A move was cancelled, and the replica is about to be deleted.
        () = replica.stopped() => return Err(Status::unavailable(format!("the replica of partition {group} has stopped"))),
    };
    let snapshot = SnapshotOf::<TypeConfig, Snapshot> { meta, snapshot };
    if let Some(refusal) = replica.admit_leader(&vote, Declaration::default()) {
        return Err(Status::unavailable(refusal));
    }
    let response = with_timeout("install", replica.raft().install_full_snapshot(vote, snapshot)).await?;
    let response = response.map_err(|e| Status::unavailable(e.to_string()))?;
    in_flight.installed(began.elapsed());
    tracing::info!(partition = group, took_ms = began.elapsed().as_millis(), "installed a snapshot");
    Ok(pb::SnapshotResult { vote: Some(wire::vote_to_wire(&response.vote)) })
}

/// Stores all chunks. Calls `heard` for each, and aborts when `refusal` returns a reason.
async fn store_chunks(
    mut chunks: impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin,
    mut receiver: SnapshotReceiver,
    refusal: impl Fn() -> Option<String>,
    heard: impl Fn(),
) -> Result<Snapshot, Status> {
    loop {
        let chunk = with_timeout("send a chunk of", chunks.next()).await?;
        let chunk =
            chunk.ok_or_else(|| Status::aborted("the snapshot was cut off before its last chunk"))??;
        if chunk.last {
            return with_timeout("store", receiver.finish()).await?.map_err(disk);
        }
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(Status::data_loss("a chunk of the snapshot arrived damaged"));
        }
        if let Some(full) = refusal() {
            return Err(Status::resource_exhausted(full));
        }
        heard();
        with_timeout("store a chunk of", receiver.push(chunk.data)).await?.map_err(disk)?;
    }
}

async fn with_timeout<T>(what: &str, step: impl Future<Output = T>) -> Result<T, Status> {
    let step = tokio::time::timeout(STEP_TIMEOUT, step).await;
    step.map_err(|_| {
        Status::unavailable(format!(
            "it took more than {} ms to {what} the snapshot",
            STEP_TIMEOUT.as_millis()
        ))
    })
}

fn disk(error: io::Error) -> Status {
    Status::internal(format!("cannot store the snapshot: {error}"))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::{StateStore, StoreOptions};
    use tonic::Code;

    use super::*;

    fn chunk(data: &'static [u8]) -> Result<pb::SnapshotChunk, Status> {
        Ok(pb::SnapshotChunk { data: data.into(), crc: crc32c::crc32c(data), ..Default::default() })
    }

    /// Receives chunks that end inside a frame, or never end, on a disk with space for `capacity` of them.
    async fn received(
        chunks: impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin,
        capacity: usize,
    ) -> Status {
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let receiver = store.snapshot_receiver(1).await.unwrap();
        let taken = Cell::new(0);
        let refusal = || (taken.get() == capacity).then(|| "full".to_owned());
        let outcome = store_chunks(chunks, receiver, refusal, || taken.set(taken.get() + 1)).await;
        assert_eq!(store.unfinished_generations().unwrap(), 0, "nothing is left of it");
        outcome.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_aborted_on_a_full_disk_or_a_timeout() {
        let three = || futures::stream::iter((0..3).map(|_| chunk(&[1, 0])));
        let status = received(three(), 2).await;
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, "full"));
        assert_eq!(received(three(), 3).await.code(), Code::Aborted);
        let status = received(three().chain(futures::stream::pending()), 3).await;
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        assert!(status.message().contains("send a chunk"), "{status}");
    }
}
