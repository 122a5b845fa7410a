//! Decodes the input as messages between brokers and gateways.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| evenkeel_broker::fuzz::messages(bytes));
