//! Names and help texts of this crate's metrics.

use metrics::{counter, gauge};

evenkeel_protocol::metric_table! {
    histogram LOG_FSYNC_SECONDS = "evenkeel_log_fsync_seconds", "Duration of one sync of the WAL";
    histogram LOG_BATCH_BYTES = "evenkeel_log_batch_bytes", "Bytes made durable by one sync of the WAL", BATCH_BYTES;
    histogram LOG_BATCH_FRAMES = "evenkeel_log_batch_frames",
        "Frames made durable by one sync of the WAL", BATCH_FRAMES;
    histogram APPLY_SECONDS = "evenkeel_apply_seconds",
        "Duration of one commit of applied entries to the state store";
    histogram APPLY_BATCH_PARTITIONS = "evenkeel_apply_batch_partitions",
        "Partitions whose applied entries went into one commit", BATCH_FRAMES;
    histogram STATE_FLUSH_SECONDS = "evenkeel_state_flush_seconds",
        "Duration of one flush of applied rows from memory into the state database";
    gauge STATE_UNSAVED_BYTES = "evenkeel_state_unsaved_bytes",
        "Applied rows that are in memory and in the WAL, but not yet in the state database";
    gauge STATE_UNCHECKED_BYTES = "evenkeel_state_unchecked_bytes",
        "What the state database held at the start and is still to be checked for damage";
    gauge STATE_DAMAGED = "evenkeel_state_damaged",
        "1 once the disk has damaged something in the state database, else 0";
    gauge LOG_SEGMENTS = "evenkeel_log_segments", "Segment files of the WAL";
    counter LOG_APPENDED_BYTES = "evenkeel_log_appended_bytes_total", "Bytes written to the WAL";
    counter LOG_REWRITTEN_BYTES = "evenkeel_log_rewritten_bytes_total",
        "Bytes of slow groups written again to the WAL so that old segments could be deleted";
    counter FLUSHED_BYTES = "evenkeel_flushed_bytes_total",
        "Bytes written to turn memtables into L0 tables";
    counter COMPACTED_BYTES = "evenkeel_compacted_bytes_total",
        "Bytes written by compactions of the state database";
}

const BATCH_BYTES: &[f64] = &[256.0, 1e3, 4e3, 16e3, 64e3, 256e3, 1e6, 4e6, 16e6];
const BATCH_FRAMES: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// Registers the help texts with the installed recorder.
pub fn describe_metrics() {
    describe_all();
    // Set at startup, so that a rate over the counter begins at 0 and an alert sees that nothing is wrong.
    for name in [LOG_REWRITTEN_BYTES, FLUSHED_BYTES, COMPACTED_BYTES] {
        counter!(name).increment(0);
    }
    gauge!(STATE_DAMAGED).set(0.0);
}
