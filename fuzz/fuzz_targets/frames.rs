//! Decodes the input as WAL frames.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| evenkeel_raft_storage::testing::fuzz::frames(bytes));
