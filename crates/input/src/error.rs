//! Why an input cannot be read.

use std::io;

/// Why an input cannot be read. The message names the cause but not the input, so that it can follow
/// "cannot read FILE: ".
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system or a decompressor failed.
    #[error(transparent)]
    Io(io::Error),
    /// The input exceeds the caller's limit. The rest of it was not read.
    #[error("it is larger than the limit of {}", size(*.bytes_max))]
    TooLarge {
        /// The limit.
        bytes_max: u64,
    },
    /// A line exceeds the caller's limit. The rest of it was not read.
    #[error("line {line} is longer than the limit of {}", size(*.bytes_max))]
    LineTooLong {
        /// The line, counted from 1.
        line: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The text is in another encoding, such as Windows-1252.
    #[error(
        "line {line} is not UTF-8: it has the byte {byte:#04X} in column {column}; save the text as UTF-8"
    )]
    NotUtf8 {
        /// The line, counted from 1.
        line: u64,
        /// The character in that line, counted from 1.
        column: u64,
        /// The first invalid byte.
        byte: u8,
    },
    /// The text has the byte order mark of UTF-16, but half a character in it.
    #[error("it is not valid UTF-16, although it begins as UTF-16; save it as UTF-8")]
    NotUtf16,
    /// A [`Stream`](crate::Stream) is not in the encoding that its byte order mark or the caller names.
    #[error("line {line} is not valid {encoding}; save the text as UTF-8")]
    Malformed {
        /// The line, counted from 1.
        line: u64,
        /// The name of the encoding.
        encoding: &'static str,
    },
    /// There is a zero among the first bytes.
    #[error(
        "it is binary, UTF-32, or UTF-16 without a byte order mark; save text as UTF-8, save a workbook as CSV, \
         and unpack an archive"
    )]
    NotText,
}

/// Recovers an `Error` that travelled through [`io::Read`].
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            other => Self::new(io::ErrorKind::InvalidData, other),
        }
    }
}

/// Formats a limit in the largest unit that divides it.
fn size(bytes: u64) -> String {
    [(1 << 20, "MiB"), (1 << 10, "KiB")]
        .into_iter()
        .find(|(unit, _)| bytes.is_multiple_of(*unit))
        .map_or_else(|| format!("{bytes} bytes"), |(unit, name)| format!("{} {name}", bytes / unit))
}
