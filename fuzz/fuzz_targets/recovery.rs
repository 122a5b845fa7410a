//! Runs WAL recovery on the input: as a segment, and as the fields of frames with correct checksums.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    evenkeel_raft_storage::testing::fuzz::segment(bytes);
    evenkeel_raft_storage::testing::fuzz::well_formed_frames(bytes);
});
