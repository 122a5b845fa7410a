//! The stream of all gets from one broker. Under load, a call for each get would cost both sides more than
//! the read itself.

use std::time::Duration;

use evenkeel_protocol::ReadVotes;
use evenkeel_protocol::internal::v1::{GetFrame, GetResponseFrame, TaggedGet, broker_get_response};

use super::tagged_stream::{Rpc, TaggedStream};

/// Gets of single keys.
pub(crate) enum Gets {}

pub(crate) type GetStream = TaggedStream<Gets>;

impl Rpc for Gets {
    /// Its tag and its wait are set when it is sent.
    type Request = TaggedGet;
    type Frame = GetFrame;
    type Response = broker_get_response::Result;
    type ResponseFrame = GetResponseFrame;

    fn bytes(tagged: &TaggedGet) -> usize {
        tagged.get.as_ref().map_or(0, |get| get.key.len()) + tagged.traceparent.len()
    }

    fn frame(requests: impl ExactSizeIterator<Item = (u64, Self::Request, Duration)>) -> GetFrame {
        let tagged = |(tag, get, wait): (u64, Self::Request, Duration)| {
            // 0 would mean that no time is given.
            let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).max(1);
            TaggedGet { tag, wait_ms, ..get }
        };
        GetFrame { gets: requests.map(tagged).collect(), piggybacked: None }
    }

    fn piggyback_votes(frame: &mut GetFrame, votes: &ReadVotes) {
        let gets = frame.gets.iter().filter_map(|tagged| tagged.get.as_ref());
        frame.piggybacked = votes(&gets.filter(|get| !get.stale).map(|get| get.partition_id).collect());
    }

    fn responses(frame: GetResponseFrame) -> impl Iterator<Item = (u64, Option<Self::Response>)> {
        frame.responses.into_iter().map(|tagged| (tagged.tag, tagged.response.and_then(|r| r.result)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gets_carry_their_remaining_time() {
        let waits = [Duration::ZERO, Duration::from_millis(1_500), Duration::MAX];
        let frame = Gets::frame(waits.into_iter().map(|wait| (1, TaggedGet::default(), wait)));
        assert_eq!(frame.gets.iter().map(|get| get.wait_ms).collect::<Vec<_>>(), [1, 1_500, u32::MAX]);
    }
}
