//! Decompresses the messages of a gRPC request before anything counts them.
//!
//! tonic could decompress them itself, but only after admission. A few kilobytes would then pass for a message
//! that takes megabytes, or gigabytes once it is decoded. Here a message comes out in small chunks, exactly as
//! if it had been sent uncompressed, so the same limits and budgets apply. Its length is taken from the gzip
//! trailer and checked as it inflates.

use std::io::{self, Read};

use bytes::buf::Reader;
use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use http::{HeaderMap, HeaderValue};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::budget::{Budget, Permit};
use crate::refusals::Refusal;

/// Each message begins with a byte that says whether it is compressed, and its length.
pub(super) const MESSAGE_HEADER_BYTES: usize = 5;
const COMPRESSED: u8 = 1;
const CHUNK_BYTES: usize = 16 << 10;
/// The window and the tables of a decoder.
const DECODER_BYTES: usize = 48 << 10;

const ENCODING: &str = "grpc-encoding";
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";
const ACCEPTED: &str = "gzip,identity";

/// Removes a request's `grpc-encoding`, and returns whether it was gzip.
///
/// # Errors
/// `UNIMPLEMENTED`, with the accepted encodings, if it names another compression.
pub(super) fn take_encoding(headers: &mut HeaderMap) -> Result<bool, Status> {
    match headers.remove(ENCODING) {
        Some(encoding) if encoding == "gzip" => Ok(true),
        Some(encoding) if encoding != "identity" => {
            let mut status =
                Status::unimplemented(format!("{ENCODING} {encoding:?} is not supported; use gzip or none"));
            status.metadata_mut().insert(ACCEPT_ENCODING, MetadataValue::from_static(ACCEPTED));
            Err(status)
        }
        _ => Ok(false),
    }
}

/// Adds the header that gRPC requires in the response to a compressed request.
pub(super) fn with_accepted_encodings<B>(mut response: http::Response<B>) -> http::Response<B> {
    response.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static(ACCEPTED));
    response
}

/// Turns the bytes of a request whose messages may be compressed into those of an uncompressed request.
pub(crate) struct Decompressor {
    /// Messages that have not begun to come out. The last may be incomplete.
    received: BytesMut,
    current: Option<Inflating>,
    /// Covers `received` and `current`.
    memory: Permit,
    message_bytes_max: usize,
}

impl Decompressor {
    pub(crate) fn new(budget: &Budget, message_bytes_max: usize) -> Self {
        Self { received: BytesMut::new(), current: None, memory: budget.empty_permit(), message_bytes_max }
    }

    /// Whether everything that was pushed has come out.
    pub(super) fn is_empty(&self) -> bool {
        self.received.is_empty() && self.current.is_none()
    }

    /// Adds bytes from the client. Call it only after [`Self::pull`] has returned `None`.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.memory.grow(bytes.len()).map_err(Refusal::Full)?;
        self.received.extend_from_slice(bytes);
        Ok(())
    }

    /// The next uncompressed bytes, or `None` if more must be pushed first. The last chunk of a message comes
    /// only after its checksum has been verified.
    pub(crate) fn pull(&mut self) -> Result<Option<Bytes>, Status> {
        let mut chunk = Vec::new();
        let mut current = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(message) = self.take_message()? else { return Ok(None) };
                if message[0] != COMPRESSED {
                    self.memory.shrink_to(self.received.len());
                    return Ok(Some(message));
                }
                let length = self.inflated_length(&message[MESSAGE_HEADER_BYTES..])?;
                self.memory.grow(DECODER_BYTES).map_err(Refusal::Full)?;
                chunk.push(0);
                chunk.extend(length.to_be_bytes());
                let decoder = GzDecoder::new(message.slice(MESSAGE_HEADER_BYTES..).reader());
                Inflating { decoder, missing: length as usize }
            }
        };
        current.append_to(&mut chunk).map_err(corrupt)?;
        if current.missing > 0 {
            self.current = Some(current);
        } else {
            self.memory.shrink_to(self.received.len());
        }
        Ok(Some(chunk.into()))
    }

    /// The first message with its header, if it is complete.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some([_, length @ ..]) = self.received.first_chunk::<MESSAGE_HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length);
        self.check_length(length)?;
        let end = MESSAGE_HEADER_BYTES + length as usize;
        if self.received.len() < end {
            self.received.reserve(end - self.received.len());
            return Ok(None);
        }
        let message = self.received.split_to(end).freeze();
        if end > self.received.len() {
            // The rest would keep the message's allocation alive.
            self.received = BytesMut::from(&self.received[..]);
        }
        Ok(Some(message))
    }

    fn inflated_length(&self, compressed: &[u8]) -> Result<u32, Status> {
        let trailer = compressed.last_chunk().ok_or_else(|| corrupt(io::ErrorKind::UnexpectedEof.into()))?;
        let length = u32::from_le_bytes(*trailer);
        self.check_length(length).map(|()| length)
    }

    /// tonic refuses an uncompressed message of this length with the same code.
    fn check_length(&self, length: u32) -> Result<(), Status> {
        let bytes_max = self.message_bytes_max;
        if length as usize <= bytes_max {
            return Ok(());
        }
        Err(Status::out_of_range(format!(
            "the message is {length} bytes, and at most {bytes_max} are allowed, before or after compression; send a \
             smaller one"
        )))
    }
}

/// A compressed message that is coming out.
struct Inflating {
    decoder: GzDecoder<Reader<Bytes>>,
    missing: usize,
}

impl Inflating {
    fn append_to(&mut self, chunk: &mut Vec<u8>) -> io::Result<()> {
        let (start, bytes) = (chunk.len(), self.missing.min(CHUNK_BYTES));
        chunk.resize(start + bytes, 0);
        self.decoder.read_exact(&mut chunk[start..])?;
        self.missing -= bytes;
        // Reading the end verifies the checksum.
        if self.missing == 0
            && (self.decoder.read(&mut [0])? > 0 || self.decoder.get_ref().get_ref().has_remaining())
        {
            return Err(io::Error::other("it is longer than its trailer says"));
        }
        Ok(())
    }
}

/// gRPC prescribes `INTERNAL` for a message that cannot be decompressed.
fn corrupt(error: io::Error) -> Status {
    Status::internal(format!("the message is not valid gzip ({error}); check the client's compression"))
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;
    use tonic::Code;

    use super::*;
    use crate::limit::REQUEST_BYTES;

    const MESSAGE_BYTES_MAX: usize = 1 << 20;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// A compressed message with its header.
    pub(in crate::admission) fn compressed(message: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(message).unwrap();
        framed(COMPRESSED, &encoder.finish().unwrap())
    }

    /// What comes out when `sent` arrives in frames of this size, and the error that ended it.
    fn decompress(sent: &[u8], frame_bytes: usize, budget: &Budget) -> (Vec<u8>, Option<Code>) {
        let (mut decompressor, mut plain) = (Decompressor::new(budget, MESSAGE_BYTES_MAX), Vec::new());
        let result = sent.chunks(frame_bytes).try_for_each(|frame| {
            decompressor.push(frame)?;
            while let Some(chunk) = decompressor.pull()? {
                plain.extend(chunk);
            }
            Ok::<_, Status>(())
        });
        if decompressor.is_empty() && result.is_ok() {
            assert_eq!(budget.available(), budget.capacity());
        }
        (plain, result.err().map(|status| status.code()))
    }

    proptest! {
        #[test]
        fn messages_come_out_as_if_uncompressed(
            messages in prop::collection::vec((any::<Vec<u8>>(), 0..400_usize, any::<bool>()), 0..4),
            frame_bytes in 1..2_000_usize,
        ) {
            let (mut sent, mut expected) = (Vec::new(), Vec::new());
            for (bytes, times, is_compressed) in messages {
                let message = bytes.repeat(times);
                sent.extend(if is_compressed { compressed(&message) } else { framed(0, &message) });
                expected.extend(framed(0, &message));
            }
            prop_assert_eq!(decompress(&sent, frame_bytes, &Budget::new(REQUEST_BYTES, 1 << 20)), (expected, None));
        }
    }

    #[test]
    fn a_bad_message_never_comes_out_whole() {
        const BYTES: usize = 3 * CHUNK_BYTES;
        let good = compressed(&[7; BYTES]);
        let with_trailer = |from_end: usize, number: usize| {
            let mut sent = good.clone();
            sent[good.len() - from_end..][..4].copy_from_slice(&(number as u32).to_le_bytes());
            sent
        };
        let table = [
            ("too large", compressed(&vec![0; MESSAGE_BYTES_MAX + 1]), Code::OutOfRange),
            ("too large as sent", vec![COMPRESSED, 1, 0, 0, 0], Code::OutOfRange),
            ("understated length", with_trailer(4, BYTES - 1), Code::Internal),
            ("overstated length", with_trailer(4, BYTES + 1), Code::Internal),
            ("wrong checksum", with_trailer(8, 1), Code::Internal),
            ("two members", framed(COMPRESSED, &good[MESSAGE_HEADER_BYTES..].repeat(2)), Code::Internal),
            ("not gzip", framed(COMPRESSED, &[0; 30]), Code::Internal),
            ("empty", framed(COMPRESSED, &[]), Code::Internal),
        ];
        for (what, sent, code) in table {
            let (plain, error) = decompress(&sent, 100, &Budget::new(REQUEST_BYTES, 1 << 20));
            assert_eq!(error, Some(code), "{what}");
            if let Some(([_, length @ ..], begun)) = plain.split_first_chunk::<MESSAGE_HEADER_BYTES>() {
                assert!(begun.len() < u32::from_be_bytes(*length) as usize, "{what}");
            }
        }
    }

    #[test]
    fn compressed_bytes_count_while_they_arrive() {
        let incomplete = &framed(COMPRESSED, &[0; 2_000])[..1_001];
        assert_eq!(
            decompress(incomplete, 100, &Budget::new(REQUEST_BYTES, 1_000)).1,
            Some(Code::ResourceExhausted)
        );
    }
}
