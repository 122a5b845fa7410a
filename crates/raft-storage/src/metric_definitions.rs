//! Names and help texts of this crate's metrics.

use metrics::{Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge};

/// Duration of one sync of the WAL, seconds.
pub const LOG_FSYNC_SECONDS: &str = "evenkeel_log_fsync_seconds";
/// Bytes that one sync made durable.
pub const LOG_BATCH_BYTES: &str = "evenkeel_log_batch_bytes";
/// Frames that one sync made durable.
pub const LOG_BATCH_FRAMES: &str = "evenkeel_log_batch_frames";
/// Segment files of the WAL.
pub const LOG_SEGMENTS: &str = "evenkeel_log_segments";
/// Bytes written to the WAL, including rewritten ones.
pub const LOG_APPENDED_BYTES: &str = "evenkeel_log_appended_bytes_total";
/// Bytes written again so that old segments could be deleted.
pub const LOG_REWRITTEN_BYTES: &str = "evenkeel_log_rewritten_bytes_total";
/// Duration of one commit of applied entries, seconds.
pub const APPLY_SECONDS: &str = "evenkeel_apply_seconds";
/// Partitions whose applied entries went into one commit.
pub const APPLY_BATCH_PARTITIONS: &str = "evenkeel_apply_batch_partitions";
/// Duration of one flush of committed rows from memory into the state database, seconds.
pub const STATE_FLUSH_SECONDS: &str = "evenkeel_state_flush_seconds";
/// Bytes of committed rows that exist only in memory and in the WAL: after a crash they are applied again.
pub const STATE_UNSAVED_BYTES: &str = "evenkeel_state_unsaved_bytes";
/// Bytes of the state database, as found at startup, that are still to be checked for damage.
pub const STATE_UNCHECKED_BYTES: &str = "evenkeel_state_unchecked_bytes";
/// 1 once damage has been found in the state database.
pub const STATE_DAMAGED: &str = "evenkeel_state_damaged";

/// Registers the help texts with the installed recorder.
pub fn describe_metrics() {
    describe_histogram!(LOG_FSYNC_SECONDS, Unit::Seconds, "Duration of one sync of the WAL");
    describe_histogram!(LOG_BATCH_BYTES, Unit::Bytes, "Bytes made durable by one sync of the WAL");
    describe_histogram!(LOG_BATCH_FRAMES, Unit::Count, "Frames made durable by one sync of the WAL");
    describe_histogram!(
        APPLY_SECONDS,
        Unit::Seconds,
        "Duration of one commit of applied entries to the state store"
    );
    describe_histogram!(
        APPLY_BATCH_PARTITIONS,
        Unit::Count,
        "Partitions whose applied entries went into one commit"
    );
    describe_histogram!(
        STATE_FLUSH_SECONDS,
        Unit::Seconds,
        "Duration of one flush of applied rows from memory into the state database"
    );
    describe_gauge!(
        STATE_UNSAVED_BYTES,
        Unit::Bytes,
        "Applied rows that are in memory and in the WAL, but not yet in the state database"
    );
    describe_gauge!(
        STATE_UNCHECKED_BYTES,
        Unit::Bytes,
        "What the state database held at the start and is still to be checked for damage"
    );
    describe_gauge!(STATE_DAMAGED, "1 once the disk has damaged something in the state database, else 0");
    describe_gauge!(LOG_SEGMENTS, Unit::Count, "Segment files of the WAL");
    describe_counter!(LOG_APPENDED_BYTES, Unit::Bytes, "Bytes written to the WAL");
    describe_counter!(
        LOG_REWRITTEN_BYTES,
        Unit::Bytes,
        "Bytes of slow groups written again to the WAL so that old segments could be deleted"
    );
    // Set at startup, so that a rate over the counter begins at 0 and an alert sees that nothing is wrong.
    counter!(LOG_REWRITTEN_BYTES).increment(0);
    gauge!(STATE_DAMAGED).set(0.0);
}
