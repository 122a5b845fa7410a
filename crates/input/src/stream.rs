//! Reads data of any size in one pass.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use flate2::bufread::MultiGzDecoder;

use crate::Error;
use crate::decoding_reader::DecodingReader;
use crate::encoding::{START_BYTES, check_start};

const BUFFER_BYTES: usize = 64 << 10;

type Source = Box<dyn Read + Send>;

/// Text that may be compressed with gzip or zstd, and is UTF-8 unless a byte order mark says otherwise. Reading yields
/// UTF-8 without the mark. The content decides, not the file's name, and nothing is read twice, so pipes work.
///
/// Line ends are kept. UTF-8 is not validated here, so that a caller can skip one bad record: pass each record
/// to [`utf8`](crate::utf8), or use [`Lines`](crate::Lines).
pub struct Stream(BufReader<Source>);

impl Stream {
    /// Reads the first bytes of `input` to learn its compression and encoding.
    ///
    /// # Errors
    /// If the input cannot be read, or does not begin as text.
    pub fn new(input: impl Read + Send + 'static) -> Result<Self, Error> {
        Self::with_encoding(input, None)
    }

    /// Like [`Self::new`], for text in this encoding. A byte order mark overrides it.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_encoding(
        input: impl Read + Send + 'static,
        named: Option<&'static Encoding>,
    ) -> Result<Self, Error> {
        let mut input: Source = Box::new(input);
        let mut start = read_start(&mut input)?;
        let is_gzip = start.starts_with(&[0x1F, 0x8B]);
        // The second is a skippable frame, with which pzstd begins.
        let is_zstd = matches!(start[..], [0x28, 0xB5, 0x2F, 0xFD, ..] | [0x50..=0x5F, 0x2A, 0x4D, 0x18, ..]);
        if is_gzip || is_zstd {
            let compressed = buffered(Marked(Cursor::new(start).chain(input)));
            input = Box::new(if is_gzip {
                Decompressor { name: "gzip", decoder: Box::new(MultiGzDecoder::new(compressed)) }
            } else {
                // The decoder refuses a window above 128 MiB, which bounds its memory.
                Decompressor { name: "zstd", decoder: Box::new(zstd::Decoder::with_buffer(compressed)?) }
            });
            start = read_start(&mut input)?;
        }
        let (encoding, mark) = Encoding::for_bom(&start).unwrap_or((named.unwrap_or(UTF_8), 0));
        let text = Cursor::new(start.split_off(mark)).chain(input);
        let mut text: Source = if encoding == UTF_8 {
            Box::new(text)
        } else {
            Box::new(DecodingReader::new(encoding, buffered(text)))
        };
        let start = read_start(&mut text)?;
        check_start(&start)?;
        Ok(Self(buffered(Box::new(Cursor::new(start).chain(text)))))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl BufRead for Stream {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.0.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.0.consume(amount);
    }
}

fn buffered<R: Read>(input: R) -> BufReader<R> {
    BufReader::with_capacity(BUFFER_BYTES, input)
}

/// A pipe may deliver the first bytes one at a time, so one `read` is not enough.
fn read_start(input: &mut Source) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(START_BYTES as u64).read_to_end(&mut start)?;
    Ok(start)
}

/// Names the compression in errors: "incomplete frame" alone tells a user nothing.
struct Decompressor {
    name: &'static str,
    decoder: Source,
}

impl Read for Decompressor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| {
            // The input's own errors pass through unchanged.
            if error.get_ref().is_some_and(|inner| inner.is::<InputError>()) {
                return error;
            }
            let message = format!("its {} data is damaged or incomplete ({error})", self.name);
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }
}

/// An error of the compressed input itself, which is no sign of damage.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct InputError(io::Error);

struct Marked<R>(R);

impl<R: Read> Read for Marked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| io::Error::new(error.kind(), InputError(error)))
    }
}
