//! The stream of all lists from one broker. It is apart from that of gets, so that no get waits for a large page.

use std::time::Duration;

use evenkeel_protocol::ReadVotes;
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

    /// Each list is a call of its own. Those in one frame share the broker's confirmation, thread and view.
    const BUSY_AT: Option<usize> = Some(4);

    fn bytes(list: &MergedList) -> usize {
        list.encoded_len()
    }

    fn frame(requests: impl ExactSizeIterator<Item = (u64, Self::Request, Duration)>) -> ListFrame {
        ListFrame {
            lists: requests.map(|(tag, list, _)| MergedList { tag, ..list }).collect(),
            piggybacked: None,
        }
    }

    fn piggyback_votes(frame: &mut ListFrame, votes: &ReadVotes) {
        let lists = frame.lists.iter().filter(|list| list.range.as_ref().is_some_and(|range| !range.stale));
        frame.piggybacked =
            votes(&lists.flat_map(|list| &list.partitions).map(|listed| listed.partition_id).collect());
    }

    fn responses(page: MergedPage) -> impl Iterator<Item = (u64, Option<Self::Response>)> {
        std::iter::once((page.tag, Some(page)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_protocol::internal::v1::{BrokerListRequest, GroupVote, ListedPartition, PiggybackedVotes};
    use futures::{FutureExt, StreamExt};
    use tokio::time::Instant;

    use super::*;
    use crate::links::limiter::Origin;
    use crate::links::tagged_stream::{Outstanding, open};

    fn send(stream: &ListStream, partition_id: u32, stale: bool) -> Outstanding<MergedPage> {
        let range = Some(BrokerListRequest { stale, ..Default::default() });
        let partitions = vec![ListedPartition { partition_id, doublings: 0 }];
        let list = MergedList { range, partitions, ..Default::default() };
        stream.send(list, Origin::Exempt, Instant::now() + Duration::from_secs(9)).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn lists_for_a_busy_broker_share_a_frame_and_wait_only_briefly() {
        let (stream, mut frames) = open::<Lists>();
        let mut in_flight = Vec::new();
        for _ in 0..4 {
            in_flight.push(send(&stream, 1, false));
            assert_eq!(frames.next().now_or_never().unwrap().unwrap().lists.len(), 1);
        }
        for _ in 0..3 {
            in_flight.push(send(&stream, 1, false));
            assert!(frames.next().now_or_never().is_none());
        }
        let began = Instant::now();
        assert_eq!(frames.next().await.unwrap().lists.len(), 3);
        assert!(began.elapsed() <= Duration::from_millis(3));
    }

    #[tokio::test]
    async fn a_frame_has_the_votes_for_its_linearizable_lists() {
        let (stream, mut frames) = open::<Lists>();
        frames.votes = Some(Arc::new(|groups| {
            let votes = groups.iter().map(|&group| GroupVote { group, ..Default::default() }).collect();
            Some(PiggybackedVotes { votes, ..Default::default() })
        }));
        let _in_flight =
            [(7, false), (5, true), (3, false), (7, false)].map(|(id, stale)| send(&stream, id, stale));
        let votes = frames.next().await.unwrap().piggybacked.unwrap().votes;
        assert_eq!(votes.iter().map(|vote| vote.group).collect::<Vec<_>>(), [3, 7]);
    }
}
