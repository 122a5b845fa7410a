//! The stream of all lists from one broker. It is apart from that of gets, so that no get waits for a large page.

use std::time::Duration;

use evenkeel_protocol::internal::v1::{ListFrame, MergedList, MergedPage};
use prost::Message;

use super::tagged_stream::{Rpc, TaggedStream};

/// Pages over several partitions of one broker.
pub(crate) enum Lists {}

pub(crate) type ListStream = TaggedStream<Lists>;

impl Rpc for Lists {
    /// Its tag is set when it is sent.
    type Request = MergedList;
    type Frame = ListFrame;
    type Response = MergedPage;
    type ResponseFrame = MergedPage;

    fn bytes(list: &MergedList) -> usize {
        list.encoded_len()
    }

    fn frame(requests: impl ExactSizeIterator<Item = (u64, Self::Request, Duration)>) -> ListFrame {
        ListFrame { lists: requests.map(|(tag, list, _)| MergedList { tag, ..list }).collect() }
    }

    fn responses(page: MergedPage) -> impl Iterator<Item = (u64, Option<Self::Response>)> {
        std::iter::once((page.tag, Some(page)))
    }
}
