//! The stream of all writes to one broker.

use std::time::Duration;

use evenkeel_protocol::internal::v1::{Write, WriteFrame, WriteResultFrame, write_result};

use super::tagged_stream::{self, Rpc, TaggedStream};

/// Commands for partitions.
pub(crate) enum Writes {}

pub(crate) type WriteStream = TaggedStream<Writes>;
pub(crate) type Completion = tagged_stream::Completion<write_result::Result>;
pub(crate) type Reply = tagged_stream::Reply<write_result::Result>;
pub(crate) type Outstanding = tagged_stream::Outstanding<write_result::Result>;

impl Rpc for Writes {
    /// A write, whose tag is set when it is sent, and its cost.
    type Request = (Write, usize);
    type Frame = WriteFrame;
    type Response = write_result::Result;
    type ResponseFrame = WriteResultFrame;

    fn bytes((write, _): &Self::Request) -> usize {
        write.command.len()
    }

    fn cost((_, cost): &Self::Request) -> usize {
        *cost
    }

    fn frame(requests: impl ExactSizeIterator<Item = (u64, Self::Request, Duration)>) -> WriteFrame {
        WriteFrame { writes: requests.map(|(tag, (write, _), _)| Write { tag, ..write }).collect() }
    }

    fn responses(frame: WriteResultFrame) -> impl Iterator<Item = (u64, Option<Self::Response>)> {
        frame.results.into_iter().map(|result| (result.tag, result.result))
    }
}
