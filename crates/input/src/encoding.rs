//! Turns bytes into text. A byte order mark decides the encoding, and text without one is UTF-8.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

use crate::Error;

/// How many bytes [`check_start`] looks at.
pub(crate) const START_BYTES: usize = 10;

/// Refuses decoded text that has a zero among its first bytes, as a workbook, an archive and UTF-16 without a byte
/// order mark do. Zero is valid UTF-8, so a parser would fail later, with a message that hides the cause.
pub(crate) fn check_start(text: &[u8]) -> Result<(), Error> {
    if text.iter().take(START_BYTES).any(|byte| *byte == 0) { Err(Error::NotText) } else { Ok(()) }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Drops the mark, and turns CRLF into LF. Plain UTF-8 is not copied.
///
/// # Errors
/// If the bytes are anything else. Invalid bytes are never replaced.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let bytes = &bytes[mark..];
    let text = if encoding == UTF_8 {
        check_start(bytes)?;
        Cow::Borrowed(utf8(bytes, 1)?)
    } else {
        let text =
            encoding.decode_without_bom_handling_and_without_replacement(bytes).ok_or(Error::NotUtf16)?;
        check_start(text.as_bytes())?;
        text
    };
    Ok(if text.contains("\r\n") { Cow::Owned(text.replace("\r\n", "\n")) } else { text })
}

/// Validates a part of a [`Stream`](crate::Stream) that begins at line `first_line`.
///
/// # Errors
/// [`Error::NotUtf8`], with the position of the first invalid byte.
pub fn utf8(bytes: &[u8], first_line: u64) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(|error| {
        let (valid, rest) = bytes.split_at(error.valid_up_to());
        let last_line = valid.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        Error::NotUtf8 {
            line: first_line + line_breaks(valid),
            column: String::from_utf8_lossy(last_line).chars().count() as u64 + 1,
            byte: rest[0],
        }
    })
}

pub(crate) fn line_breaks(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}
