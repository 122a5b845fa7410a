//! The writes of a pipeline: their lanes, and which are queued, sent or backing off.

use std::collections::VecDeque;

use evenkeel_protocol::backoff::Backoff;
use evenkeel_protocol::v1::{
    BatchOperation, BatchResponse, RequestId, StreamedWrite, StreamedWrites, WriteError,
};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use crate::error::ClientError;
use crate::lanes::{LANES_MAX, fresh_id};
use crate::rpc::pack;

/// A tag's lower bits are the lane's index, the upper ones its sequence, so a late response matches nothing.
const LANE_BITS: u32 = 16;
const _: () = assert!(LANES_MAX <= 1 << LANE_BITS);

pub(super) type WriteResult = Result<BatchResponse, ClientError>;

#[derive(Debug, Default)]
pub(super) struct State {
    lanes: Vec<Lane>,
    free: Vec<usize>,
    /// Lanes whose writes are to be sent.
    pub(super) queue: VecDeque<usize>,
    /// Lanes whose writes are to be sent again, and when.
    pub(super) delayed: Vec<(Instant, usize)>,
    pub(super) in_flight: usize,
    submitted: u64,
    /// Number of the current stream. Earlier ones send nothing more.
    pub(super) stream: u64,
    /// How many bytes of writes it has sent.
    pub(super) stream_bytes: usize,
    pub(super) closed: bool,
    /// Why a certificate was rejected at a gateway, until another one has answered.
    pub(super) tls_failure: Option<String>,
    /// How the last stream ended, until there is a response on another one.
    pub(super) ended: Option<Status>,
}

#[derive(Debug)]
pub(super) struct Lane {
    client_id: u64,
    sequence: u64,
    write: Option<Write>,
}

#[derive(Debug)]
pub(super) struct Write {
    /// Increases over all lanes, in the order of submission.
    number: u64,
    operations: Vec<BatchOperation>,
    bytes: usize,
    pub(super) reply: oneshot::Sender<WriteResult>,
    pub(super) deadline: Instant,
    /// How many times it was sent.
    pub(super) attempts: u32,
    /// Whether it was sent on the current stream and has no response yet.
    pub(super) is_sent: bool,
    /// Whether an earlier attempt may have applied it.
    pub(super) in_doubt: bool,
    pub(super) backoff: Backoff,
    /// Its last error.
    pub(super) last: Option<WriteError>,
}

impl State {
    /// The lane and write that a result's tag refers to, unless that write has ended.
    pub(super) fn tagged(&mut self, tag: u64) -> Option<(usize, &mut Write)> {
        let (index, sequence) = ((tag & ((1 << LANE_BITS) - 1)) as usize, tag >> LANE_BITS);
        let lane = self.lanes.get_mut(index).filter(|lane| lane.sequence == sequence)?;
        Some((index, lane.write.as_mut()?))
    }

    /// Queues a write on a free lane. Returns whether it is the only one in flight.
    pub(super) fn submit(
        &mut self,
        operations: Vec<BatchOperation>,
        bytes: usize,
        reply: oneshot::Sender<WriteResult>,
        deadline: Instant,
    ) -> bool {
        let index = self.free.pop().unwrap_or_else(|| {
            self.lanes.push(Lane { client_id: fresh_id(), sequence: 0, write: None });
            self.lanes.len() - 1
        });
        let number = self.submitted;
        self.submitted += 1;
        let lane = &mut self.lanes[index];
        lane.sequence += 1;
        lane.write = Some(Write {
            number,
            operations,
            bytes,
            reply,
            deadline,
            attempts: 0,
            is_sent: false,
            in_doubt: false,
            backoff: Backoff::default(),
            last: None,
        });
        self.queue.push_back(index);
        self.in_flight += 1;
        debug_assert_eq!(self.in_flight + self.free.len(), self.lanes.len(), "a lane holds one write");
        self.in_flight == 1
    }

    /// Takes a lane's write out, which frees the lane for another.
    pub(super) fn take(&mut self, index: usize) -> Option<Write> {
        let write = self.lanes.get_mut(index)?.write.take()?;
        self.free.push(index);
        self.in_flight -= 1;
        Some(write)
    }

    /// Dequeues writes that have ended: otherwise the next writes on their lanes would be sent twice.
    pub(super) fn dequeue_ended(&mut self) {
        let Self { lanes, queue, delayed, .. } = self;
        queue.retain(|index| lanes[*index].write.is_some());
        delayed.retain(|(_, index)| lanes[*index].write.is_some());
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = (usize, &Write)> {
        self.lanes.iter().enumerate().filter_map(|(index, lane)| Some((index, lane.write.as_ref()?)))
    }

    /// Whether every write in flight is waiting to be sent again, so that the gateway owes no response.
    pub(super) fn is_backing_off(&self) -> bool {
        self.delayed.len() == self.in_flight
    }

    /// Size of the largest write in flight.
    pub(super) fn largest_bytes(&self) -> usize {
        self.in_flight().map(|(_, write)| write.bytes).max().unwrap_or(0)
    }

    /// The next message; `None` if nothing is waiting to be sent.
    pub(super) fn next_message(&mut self) -> Option<StreamedWrites> {
        pack(std::iter::from_fn(|| self.queue.pop_front()).filter_map(|index| {
            let Some(Lane { client_id, sequence, write: Some(write) }) = self.lanes.get_mut(index) else {
                return None;
            };
            write.attempts += 1;
            write.is_sent = true;
            self.stream_bytes += write.bytes;
            let streamed = StreamedWrite {
                tag: *sequence << LANE_BITS | index as u64,
                operations: write.operations.clone(),
                request_id: Some(RequestId { client_id: *client_id, sequence: *sequence }),
                timeout_ms: 0,
            };
            Some((streamed, write.bytes))
        }))
    }

    /// Begins a new stream, on which every write without a response is to be sent. Returns its number.
    pub(super) fn begin_stream(&mut self) -> u64 {
        self.delayed.clear();
        self.stream_bytes = 0;
        let mut lanes: Vec<(u64, usize)> =
            self.in_flight().map(|(index, write)| (write.number, index)).collect();
        lanes.sort_unstable();
        self.queue = lanes.into_iter().map(|(_, index)| index).collect();
        self.stream
    }

    /// Ends the last stream. Dropping the returned lanes fails their writes.
    pub(super) fn abandon(&mut self) -> Vec<Lane> {
        self.stream += 1;
        std::mem::take(&mut self.lanes)
    }

    /// Ends the current stream, which sends nothing more. Writes that were sent on it and have no response
    /// may have been applied, unless `nothing_done`.
    pub(super) fn end_stream(&mut self, status: &Status, nothing_done: bool) {
        self.stream += 1;
        self.ended = Some(status.clone());
        for write in self.lanes.iter_mut().filter_map(|lane| lane.write.as_mut()) {
            write.in_doubt |= std::mem::take(&mut write.is_sent) && !nothing_done;
        }
    }
}
