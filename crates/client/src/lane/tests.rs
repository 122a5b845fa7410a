//! A lane of three gateways, with a clock that only its ticks advance.

use std::sync::Arc;

use evenkeel_protocol::v1::{Consistency, GetRequest};
use evenkeel_protocol::v3::StreamedResponse;
use tokio::sync::oneshot::Receiver;
use tonic::{Code, Status};

use super::*;
use crate::error::status_with;
use crate::request_stream::Outcome;

const MINUTE: Duration = Duration::from_secs(60);
const NOTHING: [u64; 0] = [];

/// Streams are numbered from 1.
#[derive(Default)]
struct Record {
    home: usize,
    identity: Identity,
    /// The gateway of each stream that the lane has begun.
    opened: Vec<usize>,
    on_new_connection: Vec<bool>,
    silent: Vec<StreamId>,
}

impl Effects for Record {
    fn gateways_count(&self) -> usize {
        3
    }

    fn home(&self) -> usize {
        self.home
    }

    fn after(&self, gateway: usize) -> usize {
        (gateway + 1) % 3
    }

    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn open(&mut self, stream: &RequestStream, needs_new_connection: bool) {
        self.opened.push(stream.gateway);
        self.on_new_connection.push(needs_new_connection);
    }

    fn wake(&self, _: StreamId) {}

    fn adopt(&mut self, stream: &RequestStream) {
        self.home = stream.gateway;
    }

    fn declare_silent(&mut self, stream: &RequestStream) {
        self.silent.push(stream.id);
    }

    fn close(&mut self, _: StreamId) {}
}

struct Scene {
    lane: Lane<Record>,
    now: Instant,
    /// Of each request, in the order of their tags.
    outcomes: Vec<Receiver<Outcome>>,
}

impl Scene {
    fn new() -> Self {
        let lane = Lane::new(Record::default(), Duration::from_secs(2));
        Self { lane, now: Instant::now(), outcomes: Vec::new() }
    }

    /// The stream 1 is open, and has served the request 1.
    fn opened() -> Self {
        let mut scene = Self::new();
        scene.put();
        scene.accept(1);
        assert_eq!(scene.tags(1), [1]);
        scene.answer(1, &[1]);
        scene
    }

    fn put(&mut self) -> u64 {
        self.begin(MINUTE, None)
    }

    fn get(&mut self, consistency: Consistency) -> u64 {
        self.begin(MINUTE, Some(GetRequest { consistency: consistency.into(), ..Default::default() }))
    }

    fn begin(&mut self, timeout: Duration, get: Option<GetRequest>) -> u64 {
        let message = Arc::new(StreamedRequest { get, ..Default::default() });
        let (request, outcome) = Request::new(message, 10, self.now, self.now + timeout);
        self.outcomes.push(outcome);
        self.lane.enqueue(request, self.now)
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            self.now += TICK;
            self.lane.tick(self.now);
        }
    }

    /// Answers a stream's first check.
    fn accept(&mut self, stream: StreamId) {
        assert_eq!(self.tags(stream), [CHECK_TAG]);
        self.answer(stream, &[CHECK_TAG]);
    }

    fn answer(&mut self, stream: StreamId, tags: &[u64]) {
        self.answer_with_window(stream, tags, 0);
    }

    fn answer_with_window(&mut self, stream: StreamId, tags: &[u64], window: u32) {
        let responses = tags.iter().map(|tag| StreamedResponse { tag: *tag, result: None }).collect();
        self.lane.received(stream, StreamedResponses { responses, window }, self.now);
    }

    fn end(&mut self, stream: StreamId, status: Status) {
        let gateway = self.lane.effects.opened[stream as usize - 1];
        self.lane.ended(stream, &StreamFailure { gateway, status, tls_problem: None }, self.now);
    }

    /// Those of a stream's next message.
    fn tags(&mut self, stream: StreamId) -> Vec<u64> {
        self.lane.take(stream, self.now).unwrap().iter().map(|request| request.tag).collect()
    }

    fn outcome(&mut self, tag: u64) -> Option<Outcome> {
        self.outcomes[tag as usize - 1].try_recv().ok()
    }

    /// How often a request was sent, and whether it is in doubt, if its caller gives up now.
    fn give_up(&mut self, tag: u64) -> (u32, bool) {
        self.lane.abandon(tag, self.now);
        self.outcome(tag).map(|outcome| (outcome.sends, outcome.was_lost)).unwrap()
    }
}

#[test]
fn a_request_is_sent_once_while_its_stream_shows_progress() {
    let mut scene = Scene::opened();
    scene.put();
    assert_eq!(scene.tags(1), [2]);
    for _ in 0..50 {
        scene.pass(2 * TICK);
        scene.answer(1, &[]);
        assert_eq!(scene.tags(1), NOTHING);
    }
    assert_eq!(scene.lane.effects.opened, [0]);
}

#[test]
fn a_silent_stream_keeps_its_requests_until_another_has_opened() {
    let mut scene = Scene::opened();
    let sent = scene.put();
    assert_eq!(scene.tags(1), [sent]);
    scene.pass(SILENCE_MIN);
    let unsent = scene.put();
    assert_eq!(scene.tags(1), NOTHING);
    scene.pass(SILENCE_MIN);
    assert_eq!(scene.lane.effects.opened, [0, 1, 2, 0]);
    assert_eq!(scene.lane.effects.on_new_connection, [false, false, true, false]);

    scene.accept(3);
    assert_eq!(scene.tags(3), [unsent]);
    scene.answer(3, &[unsent]);
    scene.pass(OVERTAKEN_MAX);
    assert_eq!(scene.tags(3), [sent]);
    scene.answer(3, &[sent]);
    assert_eq!([sent, unsent].map(|tag| scene.give_up(tag)), [(2, true), (1, false)]);
    assert_eq!((scene.lane.effects.home, scene.lane.effects.silent[0]), (2, 1));
}

#[test]
fn nothing_is_sent_again_if_both_streams_respond_after_a_stall() {
    let mut scene = Scene::opened();
    let tag = scene.put();
    assert_eq!(scene.tags(1), [tag]);
    scene.pass(Duration::from_secs(4));
    scene.accept(2);
    scene.pass(OVERTAKEN_MAX - TICK);
    scene.answer(1, &[tag]);
    scene.pass(Duration::from_secs(1));
    assert_eq!(scene.tags(2), NOTHING);
    assert_eq!((scene.give_up(tag), scene.lane.streams.len()), ((1, false), 1));
}

#[test]
fn impatient_callers_do_not_hide_silence() {
    let mut scene = Scene::opened();
    for _ in 0..SILENCE_MIN.as_millis() / TICK.as_millis() {
        let tag = scene.put();
        scene.tags(1);
        scene.pass(TICK);
        scene.give_up(tag);
    }
    assert_eq!(scene.lane.effects.opened, [0, 1]);
}

#[test]
fn a_withdrawal_precedes_later_requests() {
    let mut scene = Scene::opened();
    let sent = scene.put();
    assert_eq!(scene.tags(1), [sent]);
    let (unsent, later) = (scene.put(), scene.put());
    assert_eq!([sent, unsent].map(|tag| scene.give_up(tag)), [(1, true), (0, false)]);
    assert_eq!(scene.tags(1), [sent, later]);
    assert!(scene.lane.streams[0].in_flight() == 1 && scene.lane.queue.is_empty());
}

#[test]
fn a_backlog_waits_for_the_window_and_skips_what_is_too_late() {
    let mut scene = Scene::opened();
    scene.answer_with_window(1, &[], 2);
    for seconds in [60, 60, 1, 60, 1] {
        scene.begin(Duration::from_secs(seconds), None);
    }
    assert_eq!(scene.tags(1), [2, 3]);
    assert_eq!(scene.tags(1), NOTHING);
    scene.now += Duration::from_millis(600);
    scene.answer_with_window(1, &[2, 3], 2);
    // The last one is as late as the third, but keeps no other waiting.
    assert_eq!(scene.tags(1), [5, 6]);
    assert!(scene.outcome(4).is_none(), "it ends at its deadline");
    assert_eq!(scene.give_up(4), (0, false));
}

#[test]
fn an_outage_does_not_make_the_backlog_too_late() {
    let mut scene = Scene::opened();
    scene.answer_with_window(1, &[], 1);
    for _ in 0..3 {
        scene.begin(Duration::from_secs(15), None);
    }
    assert_eq!(scene.tags(1), [2]);
    scene.now += Duration::from_secs(10);
    scene.answer_with_window(1, &[2], 1);
    assert_eq!(scene.tags(1), [3]);
}

#[test]
fn a_queue_outlasts_streams_that_fail_and_keeps_its_order() {
    let mut scene = Scene::opened();
    let sent = [scene.put(), scene.put()];
    assert_eq!(scene.tags(1), sent);
    scene.put();
    for stream in 1..=4 {
        scene.end(stream, Status::unavailable("connection refused"));
    }
    assert_eq!(scene.lane.effects.opened, [0, 1, 2, 0]);
    scene.pass(FAILURE_PAUSE_MAX + TICK);
    scene.accept(5);
    assert_eq!(scene.tags(5), [2, 3, 4]);
}

#[test]
fn only_a_gateways_own_end_rules_out_its_unanswered_requests() {
    for (status, is_in_doubt) in [
        (status_with(Code::Unavailable, "STOPPING"), false),
        (status_with(Code::ResourceExhausted, "ANSWERS_UNTAKEN"), true),
        (Status::unavailable("a proxy"), true),
    ] {
        let mut scene = Scene::opened();
        let tag = scene.put();
        scene.tags(1);
        scene.end(1, status);
        assert_eq!(scene.give_up(tag), (1, is_in_doubt));
    }
}

#[test]
fn an_idle_stream_needs_no_ticks_and_takes_the_next_request_while_its_successor_opens() {
    let mut scene = Scene::opened();
    assert!(!scene.lane.tick(scene.now));
    scene.now += Duration::from_hours(1);
    let tag = scene.put();
    assert_eq!(scene.lane.effects.opened, [0, 0]);
    assert_eq!(scene.tags(1), [tag]);
    scene.accept(2);
    scene.answer(1, &[tag]);
    assert!(!scene.lane.tick(scene.now));
    assert_eq!((scene.lane.streams.len(), scene.lane.current), (1, Some(2)));
}

#[test]
fn the_end_of_an_idle_stream_is_no_reason_to_leave_its_gateway() {
    let mut scene = Scene::opened();
    scene.end(1, Status::unavailable("reset"));
    scene.put();
    assert_eq!(scene.lane.effects.opened, [0, 0]);
}

#[test]
fn the_stream_checks_the_gateway_for_single_calls() {
    let mut scene = Scene::opened();
    scene.lane.begin_single();
    scene.pass(CHECK_AFTER);
    assert_eq!(scene.tags(1), [CHECK_TAG]);
    scene.pass(SILENCE_MIN);
    scene.accept(2);
    scene.pass(OVERTAKEN_MAX);
    assert_eq!(scene.lane.effects.silent, [1]);
}

#[test]
fn only_stale_gets_become_calls_at_an_isolated_gateway() {
    let mut scene = Scene::new();
    let (other, earlier) = (scene.put(), scene.get(Consistency::Stale));
    scene.end(1, status_with(Code::Unavailable, "NO_LEADER"));
    let later = scene.get(Consistency::Stale);
    for tag in [earlier, later] {
        assert!(matches!(scene.outcome(tag).unwrap().exit, Exit::NeedsCall));
    }
    assert!(scene.outcome(other).is_none());
}

#[test]
fn a_refusal_by_an_isolated_gateway_spares_the_next_stream_a_new_connection() {
    let mut scene = Scene::opened();
    scene.put();
    scene.tags(1);
    scene.pass(SILENCE_MIN);
    scene.end(2, status_with(Code::Unavailable, "NO_LEADER"));
    scene.pass(SILENCE_MIN - TICK);
    assert_eq!(scene.lane.effects.on_new_connection, [false, false, false]);
    // Behind a proxy, the usual connection may lead to another machine, which is really silent.
    scene.pass(TICK);
    assert_eq!(scene.lane.effects.on_new_connection, [false, false, false, true]);
}

#[test]
fn a_final_refusal_ends_the_queue_unless_the_credentials_have_changed() {
    let mut scene = Scene::new();
    let tag = scene.put();
    scene.lane.effects.identity.token = Some("Bearer new".parse().unwrap());
    scene.end(1, status_with(Code::Unauthenticated, "UNKNOWN_TOKEN"));
    assert!(scene.outcome(tag).is_none());
    scene.end(2, status_with(Code::Unauthenticated, "UNKNOWN_TOKEN"));
    assert!(matches!(scene.outcome(tag).unwrap().exit, Exit::NoStream(_)));
}

#[test]
fn each_call_learns_of_a_final_refusal_at_once() {
    let mut scene = Scene::new();
    for stream in 1..=10 {
        let tag = scene.put();
        scene.end(stream, status_with(Code::Unauthenticated, "UNKNOWN_TOKEN"));
        assert!(matches!(scene.outcome(tag).unwrap().exit, Exit::NoStream(_)));
    }
}

#[test]
fn only_a_lone_get_that_was_not_lost_may_have_any_size() {
    let mut scene = Scene::opened();
    let any_sizes = |scene: &mut Scene, stream| -> Vec<bool> {
        scene.lane.take(stream, scene.now).unwrap().iter().map(|request| request.any_size).collect()
    };
    scene.get(Consistency::Linearizable);
    assert_eq!(any_sizes(&mut scene, 1), [true]);
    scene.end(1, Status::unavailable("a proxy"));
    assert_eq!(any_sizes(&mut scene, 2), [false, false], "the check and the get");
    scene.answer(2, &[CHECK_TAG]);
    scene.get(Consistency::Linearizable);
    assert_eq!(any_sizes(&mut scene, 2), [false]);
}

#[test]
fn gets_leave_with_the_check_and_writes_wait_for_its_response() {
    let mut scene = Scene::new();
    let [abandoned, early] = [(); 2].map(|()| scene.get(Consistency::Linearizable));
    let later = [scene.put(), scene.get(Consistency::Linearizable)];
    assert_eq!(scene.tags(1), [CHECK_TAG, abandoned, early]);
    assert_eq!(scene.tags(1), NOTHING);
    scene.lane.abandon(abandoned, scene.now);
    scene.answer(1, &[CHECK_TAG, abandoned, early]);
    assert!(matches!(scene.outcome(abandoned).unwrap().exit, Exit::Silence));
    assert!(matches!(scene.outcome(early).unwrap(), Outcome { exit: Exit::Response { .. }, sends: 1, .. }));
    assert_eq!(scene.tags(1), later);
}

#[test]
fn an_early_get_takes_the_stream_that_opens_first() {
    let mut scene = Scene::new();
    let get = scene.get(Consistency::Linearizable);
    assert_eq!(scene.tags(1), [CHECK_TAG, get]);
    scene.pass(SILENCE_MIN);
    scene.accept(2);
    assert_eq!(scene.tags(2), [get]);
    scene.answer(1, &[CHECK_TAG, get]);
    assert!(scene.outcome(get).is_none());
    scene.answer(2, &[get]);
    assert!(!scene.outcome(get).unwrap().was_lost);
}
