//! Gives `encoding_rs`'s decoder the interface of a reader.
//!
//! `encoding_rs_io` does the same, but it turns invalid bytes into U+FFFD, which would silently change a record.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding};

use crate::Error;
use crate::encoding::line_breaks;

/// Reads another encoding as UTF-8. Invalid input is an error, after the text before it has been read.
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
                State::Malformed => {
                    let encoding = self.decoder.encoding().name();
                    return Err(Error::Malformed { line: self.line, encoding }.into());
                }
            }
        }
        self.decoded.read(buffer)
    }
}
