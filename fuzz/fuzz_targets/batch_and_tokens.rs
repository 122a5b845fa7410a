//! The body of a batch, and a tokens file with prefixes.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    evenkeel_gateway::fuzz::batch_and_tokens(bytes);
});
