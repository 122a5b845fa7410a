//! Decodes the input as the body of a rebalance request.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = evenkeel_gateway::fuzz::rebalance_body(bytes);
});
