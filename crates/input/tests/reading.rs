//! Text is the same however it was saved, and anything else is refused with its cause.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::io::{self, Write};
use std::os::fd::AsRawFd;

use evenkeel_input::{Encoding, Error, Lines, Stream, decode, filled_lines, read_bytes, read_text};

const TEXT: &str = "name = \"Zoë 😀\"\n\n  second\nlast";

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

/// The text with each line end: in UTF-8, and with a byte order mark in each encoding.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let saved = |text: String| {
        let marked = format!("\u{feff}{text}");
        [utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into(), text.into()]
    };
    [text.to_owned(), text.replace('\n', "\r\n")].into_iter().flat_map(saved).collect()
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
fn invalid_bytes_are_an_error() {
    for (bytes, whole, in_stream) in [
        (
            &b"a\r\n\xc3\xa4 caf\xe9"[..],
            "line 2 is not UTF-8: it has the byte 0xE9 in column 6",
            "line 2 is not UTF-8",
        ),
        (b"\xff\xfea\0\n\0\x00\xd8b\0", "it is not valid UTF-16", "line 2 is not valid UTF-16LE"),
        (b"\xfe\xff\0a\0", "it is not valid UTF-16", "line 1 is not valid UTF-16BE"),
    ] {
        for (error, expected) in
            [(decode(bytes).unwrap_err(), whole), (streamed(bytes).unwrap_err(), in_stream)]
        {
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}

#[test]
fn what_is_not_text_is_refused() {
    for (case, bytes) in [
        ("UTF-16LE without a mark", &utf16(TEXT, u16::to_le_bytes)[..]),
        ("UTF-16BE without a mark", &utf16(TEXT, u16::to_be_bytes)),
        ("UTF-32LE", b"\xff\xfe\0\0a\0\0\0"),
        ("UTF-32BE", b"\0\0\xfe\xff\0\0\0a"),
        ("xlsx", b"PK\x03\x04\x14\0\x06\0\x08\0"),
        ("xls", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1\0\0"),
        ("xz", b"\xfd7zXZ\0"),
    ] {
        assert!(matches!(decode(bytes), Err(Error::NotText)), "{case}");
        assert!(matches!(streamed(bytes), Err(Error::NotText)), "{case}");
    }
    assert!(matches!(decode(&gzip(b"a")), Err(Error::NotText)));
}

#[test]
fn a_named_encoding_applies_unless_there_is_a_mark() {
    let read = |bytes: &[u8], label: &str| {
        let named = Encoding::for_label(label.as_bytes());
        io::read_to_string(Stream::with_encoding(io::Cursor::new(bytes.to_vec()), named)?)
    };
    let row = "Zoë;5 €\r\n";
    for (bytes, label) in [
        (&b"Zo\xeb;5 \x80\r\n"[..], "windows-1252"),
        (format!("\u{feff}{row}").as_bytes(), "windows-1252"),
        (&utf16(&format!("\u{feff}{row}"), u16::to_le_bytes), "windows-1252"),
        (&utf16(row, u16::to_le_bytes), "utf-16le"),
    ] {
        assert_eq!(read(bytes, label).unwrap(), row, "{bytes:?}");
    }
    let error = read(b"id,name\r\na1,Ada\r\na2,\x81\r\n", "shift_jis").unwrap_err();
    assert!(error.to_string().starts_with("line 3 is not valid Shift_JIS"), "{error}");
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
