//! Recognises an input by its first bytes, and turns text into UTF-8.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use crate::Error;

/// How many bytes [`detect`] needs, unless the input is shorter.
pub(crate) const SIGNATURE_BYTES: usize = 10;

/// The encoding of the text that begins with `start`, and the length of its byte order mark.
pub(crate) fn detect(start: &[u8]) -> Result<(&'static Encoding, usize), Error> {
    const DECOMPRESS: &str = "decompress it first";
    let (format, remedy) = match start {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => ("UTF-32", "save it as UTF-8"),
        [0x1F, 0x8B, ..] => ("compressed with gzip", DECOMPRESS),
        [0x28, 0xB5, 0x2F, 0xFD, ..] => ("compressed with zstd", DECOMPRESS),
        [0xFD, b'7', b'z', b'X', b'Z', 0, ..] => ("compressed with xz", DECOMPRESS),
        [0x04, 0x22, 0x4D, 0x18, ..] => ("compressed with LZ4", DECOMPRESS),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y', ..] => {
            ("compressed with bzip2", DECOMPRESS)
        }
        [b'P', b'K', 3, 4, ..] => ("a ZIP archive or a workbook", "unpack it, or save the sheet as CSV"),
        [0xD0, 0xCF, 0x11, 0xE0, ..] => ("an Office document", "save it as text or CSV"),
        // Without a mark, UTF-16 shows in the zero byte of its first character, which is ASCII in practice.
        [1..=0x7F, 0, ..] => return Ok((UTF_16LE, 0)),
        [0, 1..=0x7F, ..] => return Ok((UTF_16BE, 0)),
        _ => return Ok(Encoding::for_bom(start).unwrap_or((UTF_8, 0))),
    };
    Err(Error::Unsupported { format, remedy })
}

/// Decodes UTF-8 or UTF-16, drops a byte order mark, and turns CRLF into LF. Plain UTF-8 is not copied.
///
/// # Errors
/// If the bytes are anything else. The error names the format, or the first line that is invalid.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    let (encoding, mark) = detect(bytes)?;
    let bytes = &bytes[mark..];
    let text = if encoding == UTF_8 {
        Cow::Borrowed(utf8(bytes, 1)?)
    } else {
        Cow::Owned(io::read_to_string(DecodingReader::new(encoding, bytes))?)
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

fn line_breaks(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// Reads another encoding as UTF-8. Invalid input is an error, because a replacement character would change the data.
pub(crate) struct DecodingReader<R> {
    input: R,
    decoder: Decoder,
    /// Decoded bytes that the caller has not read yet.
    decoded: io::Cursor<Vec<u8>>,
    /// The line in which the decoded text ends.
    line: u64,
    state: State,
}

enum State {
    Decoding,
    Ended,
    Malformed,
}

impl<R: BufRead> DecodingReader<R> {
    pub(crate) fn new(encoding: &'static Encoding, input: R) -> Self {
        let decoder = encoding.new_decoder_without_bom_handling();
        Self { input, decoder, decoded: io::Cursor::default(), line: 1, state: State::Decoding }
    }

    fn decode_more(&mut self) -> io::Result<()> {
        let input = self.input.fill_buf()?;
        let last = input.is_empty();
        let output = self.decoded.get_mut();
        output.resize(8 << 10, 0);
        let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(input, output, last);
        output.truncate(written);
        self.line += line_breaks(output);
        self.decoded.set_position(0);
        self.input.consume(read);
        self.state = match result {
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::InputEmpty if last => State::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Decoding,
        };
        Ok(())
    }
}

impl<R: BufRead> Read for DecodingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            match self.state {
                State::Decoding => self.decode_more()?,
                State::Ended => break,
                State::Malformed if ![UTF_16LE, UTF_16BE].contains(&self.decoder.encoding()) => {
                    let (line, name) = (self.line, self.decoder.encoding().name());
                    return Err(io::Error::other(format!(
                        "line {line} is not {name}; name another encoding"
                    )));
                }
                State::Malformed => return Err(Error::NotUtf16 { line: self.line }.into()),
            }
        }
        self.decoded.read(buffer)
    }
}
