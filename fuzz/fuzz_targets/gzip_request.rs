//! Decompresses the input as the body of a gRPC request with gzip.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| evenkeel_gateway::fuzz::gzip_request(bytes));
