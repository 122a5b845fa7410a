//! Entry points for untrusted bytes, used by property tests and by the fuzz targets in `fuzz/`.
//!
//! None may panic, or use more memory than a small multiple of its input, whatever lengths the bytes claim.

use std::io;
use std::path::Path;

use bytes::Bytes;

use crate::faulty_disk::FaultyDisk;
use crate::log::bad_input as log;
use crate::state::state_store::StateStore;
use crate::types::GroupId;

const DIRECTORY: &str = "/log";

/// Decodes the bytes as frames of a log.
pub fn frames(bytes: &[u8]) {
    log::frames(bytes);
}

/// Recovers a log whose only segment consists of these bytes.
pub fn segment(bytes: &[u8]) {
    recover(&[bytes.to_vec()]);
}

/// Recovers a log of two segments whose frames have valid checksums and take their fields from these bytes:
/// something only a buggy program would write.
pub fn well_formed_frames(bytes: &[u8]) {
    recover(&log::segments_of_fields(bytes));
}

fn recover(segments: &[Vec<u8>]) {
    let disk = FaultyDisk::new();
    for (sequence, bytes) in (1..).zip(segments) {
        disk.set_content(&Path::new(DIRECTORY).join(format!("{sequence:020}.log")), bytes.clone());
    }
    log::recover(&disk, Path::new(DIRECTORY));
}

/// Receives the bytes as a snapshot of either format from a peer, cut into chunks.
///
/// # Errors
/// If they are not a valid snapshot.
pub async fn snapshot(store: &StateStore, partition: GroupId, bytes: &[u8]) -> io::Result<()> {
    let mut receiver = store.snapshot_receiver(partition).await?;
    let (first, rest) = bytes.split_at(bytes.len() / 3);
    for chunk in [first, rest] {
        receiver.push(Bytes::copy_from_slice(chunk)).await?;
    }
    receiver.finish().await.map(drop)
}
