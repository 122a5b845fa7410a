//! Fuzz entry points, used by property tests and by the targets in `fuzz/`.
//!
//! None may panic, or use more memory than a small multiple of its input, whatever lengths the bytes claim.

use std::io;
use std::path::Path;

use bytes::Bytes;

use super::faulty_disk::FaultyDisk;
use crate::disk::Disk;
use crate::state::StateStore;
use crate::type_config::GroupId;
use crate::wal::frame::{self, FrameHeader, Kind, Salt};
use crate::wal::{Affected, affected_groups, batches, recovery, segment};

const DIRECTORY: &str = "/log";
const SALT: Salt = Salt(0);
const FLAGS: [u16; 5] = [0, 0, frame::MOVED, frame::GRANTED, frame::NO_LOG_ID];
/// Numbers worth trying besides small ones.
const NUMBERS: [u64; 6] = [u64::MAX, u64::MAX - 1, 1 << 63, u32::MAX as u64, 1 << 32, 1 << 40];

/// Decodes the bytes as WAL frames.
pub fn frames(bytes: &[u8]) {
    let _ = frame::decode(bytes, SALT);
    let from = frame::find_valid(bytes, 0, SALT);
    assert!(from.is_none_or(|from| frame::decode(&bytes[from..], SALT).is_ok()));
}

/// Recovers a WAL whose only segment consists of these bytes.
pub fn segment(bytes: &[u8]) {
    recover_segments(&[bytes.to_vec()]);
}

/// Recovers a WAL of two segments whose frames have valid checksums and take their fields from these bytes:
/// something only a buggy program would write.
pub fn well_formed_frames(bytes: &[u8]) {
    recover_segments(&segments_of_fields(bytes));
}

fn recover_segments(segments: &[Vec<u8>]) {
    let disk = FaultyDisk::new();
    for (sequence, bytes) in (1..).zip(segments) {
        disk.set_content(&segment::path(Path::new(DIRECTORY), sequence), bytes.clone());
    }
    recover(&disk, Path::new(DIRECTORY));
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

/// Segments with valid checksums whose frames, including the checkpoint, are made of these bytes.
fn segments_of_fields(bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut fields = bytes.iter().copied();
    let mut segments = Vec::new();
    let mut next_batch = 1;
    for sequence in 1..=2 {
        let mut segment = segment::encode_start(sequence, SALT, next_batch, std::iter::empty());
        let mut checkpoint_is_open = fields.next().is_some_and(|byte| byte % 2 == 0);
        if checkpoint_is_open {
            // The checkpoint is made of these bytes, too.
            segment.truncate(segment::HEADER_BYTES);
        }
        let frames = if sequence == 1 { bytes.len() / 24 } else { usize::MAX };
        let mut batch = vec![0; frame::HEADER_BYTES];
        for _ in 0..frames {
            let Some(kind) = fields.next() else { break };
            let mut number = || match fields.next().unwrap_or(0) {
                byte if byte >= 250 => NUMBERS[usize::from(byte - 250)],
                byte => u64::from(byte % 8),
            };
            let flags = FLAGS[number() as usize % FLAGS.len()];
            let group = number() as u32;
            let (term, node, index) = (number(), number(), number());
            let kind = Kind::ALL[usize::from(kind) % Kind::ALL.len()];
            let payload: Vec<u8> = match kind {
                Kind::GroupState => (0..12).flat_map(|_| number().to_le_bytes()).collect(),
                Kind::Command | Kind::Membership => (0..number() % 16).map(|byte| byte as u8).collect(),
                _ => Vec::new(),
            };
            let header = FrameHeader { kind, flags, group, term, node, index };
            if checkpoint_is_open && matches!(kind, Kind::GroupState | Kind::CheckpointEnd) {
                header.encode_to(&mut segment, SALT, &payload);
                checkpoint_is_open = kind != Kind::CheckpointEnd;
                continue;
            }
            checkpoint_is_open = false;
            header.encode_to(&mut batch, SALT, &payload);
            if index % 3 == 0 {
                batches::seal(&mut batch, next_batch, SALT);
                next_batch += 1;
                segment.append(&mut batch);
                batch.resize(frame::HEADER_BYTES, 0);
            }
        }
        if batch.len() > frame::HEADER_BYTES {
            batches::seal(&mut batch, next_batch, SALT);
            next_batch += 1;
            segment.append(&mut batch);
        }
        segments.push(segment);
    }
    segments
}

pub(crate) fn recover(disk: &dyn Disk, directory: &Path) {
    let affected = affected_groups(disk, directory);
    let Ok(recovered) = recovery::recover(disk, directory, SALT) else { return };
    // A WAL that opens has no affected groups.
    assert_eq!(affected.ok(), Some(Affected::none()));
    // Whatever was recovered can be encoded again.
    for (group, index) in &recovered.groups {
        let start = segment::encode_start(9, SALT, 1, std::iter::once((*group, index)));
        assert!(segment::decode_header(&start).is_ok());
    }
}
