//! Reads the input as a file to import, in every format.
#![no_main]

use std::io::Cursor;

use evenkeel_admin::import::formats::{Format, Reader, Selection};
use libfuzzer_sys::fuzz_target;

/// A small compressed input can hold any number of records.
const RECORDS_MAX: usize = 1000;

fuzz_target!(|bytes: &[u8]| {
    let nested = Selection { value: Some("a.b".into()), ..Selection::by_key("id") };
    let exports = [None, Some(Format::Map), Some(Format::Etcd), Some(Format::Consul), Some(Format::Evenkeel)];
    let exports = exports.map(|format| Selection { format, ..Selection::default() });
    for selection in [Selection::by_key("id"), nested].iter().chain(&exports) {
        let Ok(reader) = Reader::new(Cursor::new(bytes.to_vec()), selection) else { continue };
        for item in reader.take(RECORDS_MAX) {
            match item {
                Ok(item) => assert!(!item.key.is_empty()),
                Err(error) => assert!(!error.message.contains(char::is_control)),
            }
        }
    }
});
