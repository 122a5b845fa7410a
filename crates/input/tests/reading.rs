//! Text is the same however it was saved, and anything else is refused with its cause.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::io::{self, Write};
use std::os::fd::AsRawFd;

use evenkeel_input::{Error, Lines, Stream, decode, filled_lines, read_bytes, read_text};

const TEXT: &str = "name = \"Zoë 😀\"\n\n  second\nlast";

/// The text with each line end, with and without a mark, in each encoding.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let texts = [text.to_owned(), text.replace('\n', "\r\n")];
    let texts = texts.into_iter().flat_map(|text| [format!("\u{feff}{text}"), text]);
    let utf16 = |text: &str, order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
    texts
        .flat_map(|text| [utf16(&text, u16::to_le_bytes), utf16(&text, u16::to_be_bytes), text.into()])
        .collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

fn streamed(bytes: &[u8]) -> Result<Vec<(usize, String)>, Error> {
    let mut lines = Lines::new(Stream::new(io::Cursor::new(bytes.to_vec()))?, 64);
    let mut all = Vec::new();
    while let Some(line) = lines.next_line()? {
        all.push((line.number as usize, line.text.to_owned()));
    }
    Ok(all)
}

#[test]
fn every_variant_gives_the_clean_text() {
    // The long one crosses the borders of buffers.
    for text in [TEXT.to_owned(), TEXT.repeat(3000)] {
        let lines: Vec<_> = filled_lines(&text).map(|(number, line)| (number, line.to_owned())).collect();
        assert_eq!(lines[1], (3, "second".to_owned()));
        for bytes in encodings(&text) {
            assert!(decode(&bytes).unwrap() == text);
            let (first, second) = bytes.split_at(5);
            let in_parts = [gzip, zstd].map(|compress| [compress(first), compress(second)].concat());
            for saved in [gzip(&bytes), zstd(&bytes), bytes].iter().chain(&in_parts) {
                assert!(streamed(saved).unwrap() == lines);
            }
        }
    }
}

#[test]
fn other_content_is_named() {
    for (bytes, expected) in [
        (&b"a\r\n\xc3\xa4 caf\xe9"[..], "line 2 is not UTF-8: it has the byte 0xE9 in column 6"),
        (b"\xff\xfea\0\n\0\x00\xd8b\0", "line 2 is not valid UTF-16"),
        (b"\xff\xfea\0b", "line 1 is not valid UTF-16"),
        (b"\xff\xfe\0\0a\0\0\0", "it is UTF-32"),
        (b"PK\x03\x04", "it is a ZIP archive or a workbook"),
        (b"\xfd7zXZ\0", "it is compressed with xz"),
    ] {
        for error in [decode(bytes).unwrap_err(), streamed(bytes).unwrap_err()] {
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
    assert!(decode(&gzip(b"a")).unwrap_err().to_string().starts_with("it is compressed with gzip"));
}

#[test]
fn truncated_compressed_data_is_an_error() {
    for whole in [gzip(TEXT.as_bytes()), zstd(TEXT.as_bytes())] {
        for length in 4..whole.len() {
            let error = streamed(&whole[..length]).unwrap_err().to_string();
            assert!(error.contains("data is damaged or incomplete"), "{length} bytes: {error}");
        }
    }
}

#[test]
fn endless_input_is_refused_at_its_limit() {
    assert_eq!(
        read_text("/dev/zero", 1 << 20).unwrap_err().to_string(),
        "it is larger than the limit of 1 MiB"
    );
    assert_eq!(read_bytes(&b"\xff\r\n"[..], 3).unwrap(), b"\xff\r\n");
    let mut lines = Lines::new(io::BufReader::new(io::repeat(b'x')), 100);
    assert_eq!(lines.next_line().unwrap_err().to_string(), "line 1 is longer than the limit of 100 bytes");
}

#[test]
fn a_pipe_gives_its_text_every_time() {
    let (reader, mut writer) = io::pipe().unwrap();
    writer.write_all(b"secret\r\n").unwrap();
    drop(writer);
    let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
    for _ in 0..2 {
        assert_eq!(read_text(&path, 100).unwrap(), "secret\n");
    }
}
