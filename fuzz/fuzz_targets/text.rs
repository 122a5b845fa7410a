//! Decodes the input as text, whole and as a stream, and parses that as a value and as Zeebe's settings.
#![no_main]

use std::io::Cursor;

use evenkeel_input::{Stream, decode, read_bytes};
use evenkeel_settings::zeebe::{Server, convert};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let streamed = Stream::new(Cursor::new(bytes.to_vec())).and_then(|stream| read_bytes(stream, 1 << 20));
    let Ok(text) = decode(bytes) else { return };
    // A skippable zstd frame is valid text too, so the stream may differ from text with control characters.
    if !text.contains('\u{18}') {
        let streamed = String::from_utf8(streamed.expect("the same text")).expect("UTF-8");
        assert_eq!(streamed.replace("\r\n", "\n"), text);
    }
    let _ = evenkeel_input::parse_bool(&text);
    let _ = evenkeel_input::parse_integer(&text);
    let _ = evenkeel_input::parse_size(&text);
    let _ = evenkeel_input::parse_duration(&text);
    let _ = evenkeel_input::yaml_properties(&text);
    let _ = evenkeel_input::line_properties(&text);
    for server in [Server::Broker, Server::Gateway] {
        let _ = convert(&text, &[], server);
    }
});
