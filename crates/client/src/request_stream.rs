//! The state of one request stream: what to send next, and when to give the stream up. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, StreamedResponse};
use prost::Message;
use tokio::time::Instant;

use crate::attempts::too_late;

/// Most bytes of requests in one message; the last request may exceed this.
const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// No request has this tag, so an empty request with it withdraws nothing.
const CHECK_TAG: u64 = 0;
/// A full stream would leave a request without a timeout unread.
const EMPTY_TIMEOUT_MS: u32 = 1_000;

/// A stream counts time in ticks, so a stall of this process does not pass for silence of the gateway.
pub(crate) const TICK: Duration = Duration::from_millis(50);
const TICKS_BEFORE_SILENT: u32 = 10;
const TICKS_TO_OPEN_MAX: u32 = 20;
const IDLE_TICKS_MAX: u32 = 20;

/// Why the client ends a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Idle,
    NeverOpened,
}

/// `C` stands for the caller of a request.
#[derive(Debug)]
pub(crate) struct RequestStream<C> {
    /// Whether it has had a response, so requests and responses both get through.
    is_open: bool,
    /// Whether it has owed a [result](is_result) for too long. It still finishes the requests that it has.
    is_silent: bool,
    is_over: bool,
    last_tag: u64,
    /// By tag, and only those that somebody is waiting for.
    unsent: BTreeMap<u64, Unsent<C>>,
    sent: BTreeMap<u64, C>,
    /// The tags of the empty requests that the next message begins with.
    empties: VecDeque<u64>,
    /// Whether a request has been sent since the last result. A stream that is not open owes any response.
    owes_result: bool,
    silent_ticks: u32,
    idle_ticks: u32,
}

#[derive(Debug)]
struct Unsent<C> {
    request: StreamedRequest,
    began: Instant,
    deadline: Instant,
    caller: C,
}

/// The callers that a stream leaves without a response.
pub(crate) struct Unanswered<C> {
    pub(crate) sent: Vec<C>,
    pub(crate) unsent: Vec<C>,
}

/// Whether a response shows that its gateway gets work done. One that is cut off from the cluster still sends errors.
pub(crate) fn is_result(response: &StreamedResponse) -> bool {
    !matches!(&response.result, Some(Streamed::Error(error)) if error.retry_after_ms.is_some())
}

impl<C> RequestStream<C> {
    pub(crate) fn new() -> Self {
        Self {
            is_open: false,
            is_silent: false,
            is_over: false,
            last_tag: CHECK_TAG,
            unsent: BTreeMap::new(),
            sent: BTreeMap::new(),
            empties: VecDeque::from([CHECK_TAG]),
            owes_result: true,
            silent_ticks: 0,
            idle_ticks: 0,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }

    pub(crate) fn takes_requests(&self) -> bool {
        !self.is_silent && !self.is_over
    }

    /// Queues a request, and returns its tag. `None` if the stream has ended.
    pub(crate) fn add(
        &mut self,
        request: StreamedRequest,
        caller: C,
        now: Instant,
        timeout: Duration,
    ) -> Option<u64> {
        if self.is_over {
            return None;
        }
        self.last_tag += 1;
        self.idle_ticks = 0;
        self.unsent.insert(self.last_tag, Unsent { request, began: now, deadline: now + timeout, caller });
        Some(self.last_tag)
    }

    /// Forgets a request, and withdraws it if the gateway still has it.
    pub(crate) fn abandon(&mut self, tag: u64) {
        self.unsent.remove(&tag);
        if self.sent.remove(&tag).is_some() {
            self.empties.push_back(tag);
        }
    }

    /// `None` if nothing is waiting to be sent. Withdrawals come first, so that none is overtaken by its caller's next
    /// write. A request that is [`too_late`] goes to `refuse` instead.
    pub(crate) fn next_message(&mut self, now: Instant, refuse: impl Fn(C)) -> Option<StreamedRequests> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES_MAX
            && let Some(request) = self.next_request(now, &refuse)
        {
            bytes += request.encoded_len();
            requests.push(request);
        }
        (!requests.is_empty()).then_some(StreamedRequests { requests })
    }

    fn next_request(&mut self, now: Instant, refuse: impl Fn(C)) -> Option<StreamedRequest> {
        if let Some(tag) = self.empties.pop_front() {
            return Some(StreamedRequest { tag, timeout_ms: EMPTY_TIMEOUT_MS, ..Default::default() });
        }
        while self.is_open
            && let Some((tag, Unsent { request, began, deadline, caller })) = self.unsent.pop_first()
        {
            if now > too_late(began, deadline) {
                refuse(caller);
                continue;
            }
            // The gateway should give up first, since only it can tell that nothing was written.
            let timeout = (deadline - now) / 10 * 9;
            let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
            self.sent.insert(tag, caller);
            self.owes_result = true;
            return Some(StreamedRequest { tag, timeout_ms, ..request });
        }
        None
    }

    /// Takes a message's responses, and returns those that somebody is waiting for.
    pub(crate) fn receive(&mut self, responses: Vec<StreamedResponse>) -> Vec<(C, StreamedResponse)> {
        if !self.is_open {
            self.is_open = true;
            self.end_silence();
        }
        responses
            .into_iter()
            .filter_map(|response| Some((self.sent.remove(&response.tag)?, response)))
            .collect()
    }

    /// To be called when any stream of its connection has had a result.
    pub(crate) fn end_silence(&mut self) {
        if self.is_open {
            self.owes_result = false;
            self.silent_ticks = 0;
        }
    }

    /// To be called after each [`TICK`].
    pub(crate) fn tick(&mut self) -> Option<Ending> {
        if self.owes_result {
            self.silent_ticks = self.silent_ticks.saturating_add(1);
        }
        if !self.is_open {
            return (self.silent_ticks >= TICKS_TO_OPEN_MAX).then_some(Ending::NeverOpened);
        }
        if self.silent_ticks >= TICKS_BEFORE_SILENT {
            self.is_silent = true;
        }
        if self.unsent.is_empty() && self.sent.is_empty() {
            self.idle_ticks += 1;
        }
        self.is_over = self.idle_ticks >= IDLE_TICKS_MAX;
        self.is_over.then_some(Ending::Idle)
    }

    pub(crate) fn end(&mut self) -> Unanswered<C> {
        self.is_over = true;
        self.empties.clear();
        Unanswered {
            sent: std::mem::take(&mut self.sent).into_values().collect(),
            unsent: std::mem::take(&mut self.unsent).into_values().map(|unsent| unsent.caller).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use evenkeel_protocol::v1::WriteError;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    impl RequestStream<()> {
        fn opened() -> Self {
            let mut stream = Self::new();
            assert_eq!(stream.tags(), [CHECK_TAG]);
            stream.answer(CHECK_TAG);
            stream
        }

        fn add_one(&mut self) -> u64 {
            self.add(StreamedRequest::default(), (), Instant::now(), MINUTE).unwrap()
        }

        fn tags(&mut self) -> Vec<u64> {
            let message = self.next_message(Instant::now(), drop).unwrap_or_default();
            message.requests.iter().map(|request| request.tag).collect()
        }

        /// Returns whether a caller gets the response.
        fn answer(&mut self, tag: u64) -> bool {
            !self.receive(vec![StreamedResponse { tag, result: None }]).is_empty()
        }

        fn ticks(&mut self, count: u32) -> Option<Ending> {
            (0..count).find_map(|_| self.tick())
        }
    }

    #[test]
    fn only_the_check_is_sent_until_it_is_answered() {
        let mut stream = RequestStream::new();
        let tag = stream.add_one();
        assert_eq!(stream.tags(), [CHECK_TAG]);
        assert_eq!(stream.ticks(TICKS_TO_OPEN_MAX - 1), None);
        assert_eq!(stream.tags(), [0; 0]);
        stream.answer(CHECK_TAG);
        assert_eq!(stream.tags(), [tag]);
        assert_eq!(RequestStream::new().ticks(TICKS_TO_OPEN_MAX), Some(Ending::NeverOpened));
    }

    #[test]
    fn a_withdrawal_precedes_later_requests() {
        let mut stream = RequestStream::opened();
        let sent = stream.add_one();
        assert_eq!(stream.tags(), [sent]);
        let unsent = stream.add_one();
        let later = stream.add_one();
        stream.abandon(sent);
        stream.abandon(unsent);
        assert_eq!(stream.tags(), [sent, later]);
        assert!(!stream.answer(sent));
    }

    #[test]
    fn a_request_that_has_waited_for_half_of_its_time_is_not_sent() {
        let mut stream = RequestStream::opened();
        let now = Instant::now();
        for seconds in [1, 3] {
            stream.add(StreamedRequest::default(), (), now, Duration::from_secs(seconds));
        }
        let refused = Cell::new(0);
        let message = stream.next_message(now + Duration::from_secs(1), |()| refused.set(refused.get() + 1));
        let timeouts: Vec<_> = message.unwrap().requests.iter().map(|request| request.timeout_ms).collect();
        assert_eq!((timeouts, refused.get()), (vec![1_800], 1));
    }

    #[test]
    fn a_slow_request_costs_no_stream_while_later_ones_have_results() {
        let mut stream = RequestStream::opened();
        stream.add_one();
        stream.tags();
        stream.ticks(TICKS_BEFORE_SILENT - 1);
        stream.end_silence();
        stream.ticks(3 * TICKS_BEFORE_SILENT);
        assert!(stream.takes_requests());
    }

    #[test]
    fn a_stream_without_results_is_silent_although_it_responds_and_its_callers_leave() {
        let mut stream = RequestStream::opened();
        for _ in 0..TICKS_BEFORE_SILENT {
            assert!(stream.takes_requests());
            let tag = stream.add_one();
            stream.tags();
            stream.tick();
            stream.abandon(tag);
            stream.answer(tag);
        }
        assert!(!stream.takes_requests());
    }

    #[test]
    fn only_an_error_that_asks_for_a_retry_is_no_result() {
        let error = |retry_after_ms| Streamed::Error(WriteError { retry_after_ms, ..Default::default() });
        let cases = [(Streamed::TooLarge(true), true), (error(None), true), (error(Some(0)), false)];
        for (result, expected) in cases {
            assert_eq!(is_result(&StreamedResponse { tag: 1, result: Some(result) }), expected);
        }
    }

    #[test]
    fn a_silent_stream_finishes_its_requests() {
        let mut stream = RequestStream::opened();
        let tag = stream.add_one();
        stream.tags();
        assert_eq!(stream.ticks(10 * IDLE_TICKS_MAX), None);
        assert!(!stream.takes_requests());
        assert!(stream.answer(tag));
        assert_eq!(stream.ticks(IDLE_TICKS_MAX), Some(Ending::Idle));
    }
}
