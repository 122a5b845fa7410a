//! Runs the scripts in `testdata/progress`. Each line is a time and a command.
//!
//! ```text
//! 0ms open                         a new stream, which inherits the back-off of the previous one
//! 0ms leader last=5 committed=3    changes the view; also purge=INDEX and others=BYTES in flight to the peer
//! 1ms request 1..3 bytes=100       entries 1 to 3; `request 3` is an empty request after entry 3
//! 2ms matched 3                    with `+`, another match has already arrived
//! 3ms throttle 50ms                or: throttle off
//! 4ms timer                        also: end, blocked, unblocked, rejected, refused, disconnected
//! ```
//!
//! Each event prints its effect, then the state, the intake, the pending requests and the next deadline.

use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;

use super::*;

fn log_id(index: u64) -> Option<LogId> {
    Some(LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index))
}

struct Script {
    start: Instant,
    progress: Progress,
    last: u64,
    committed: u64,
    purge: u64,
    others: u64,
}

impl Script {
    fn new() -> Self {
        let start = Instant::now();
        Self {
            start,
            progress: Progress::new(None, start, start),
            last: 0,
            committed: 0,
            purge: 0,
            others: 0,
        }
    }

    fn time(&self, text: &str) -> Instant {
        self.start + humantime::parse_duration(text).unwrap()
    }

    fn event(&self, words: &[&str]) -> Event {
        let number = |text: &str| text.trim_start_matches("bytes=").parse::<u64>().unwrap();
        match *words {
            ["request", range, ref bytes @ ..] => {
                let (entries, last) = match range.split_once("..") {
                    Some((first, last)) => (number(last) - number(first) + 1, number(last)),
                    None => (0, number(range)),
                };
                let bytes = bytes.first().map_or(0, |bytes| number(bytes));
                Event::Request { last: log_id(last), entries: entries as usize, bytes: bytes as usize }
            }
            ["matched", index, ref next @ ..] => {
                Event::Matched { matched: log_id(number(index)), next_matches: next == ["+"] }
            }
            ["throttle", "off"] => Event::Throttle(None),
            ["throttle", until] => Event::Throttle(Some(self.time(until))),
            ["end"] => Event::RequestsEnded,
            ["blocked"] => Event::Blocked,
            ["unblocked"] => Event::Unblocked,
            ["rejected"] => Event::Rejected,
            ["refused"] => Event::Refused,
            ["disconnected"] => Event::Disconnected,
            ["timer"] => Event::Timer,
            _ => panic!("unknown command {words:?}"),
        }
    }

    fn set(&mut self, fact: &str) {
        let (name, value) = fact.split_once('=').unwrap();
        let field = match name {
            "last" => &mut self.last,
            "committed" => &mut self.committed,
            "purge" => &mut self.purge,
            "others" => &mut self.others,
            _ => panic!("unknown fact {fact}"),
        };
        *field = value.parse().unwrap();
    }

    fn run(&mut self, line: &str) -> String {
        let words: Vec<_> = line.split_whitespace().collect();
        let now = self.time(words[0]);
        let event = match words[1..] {
            ["open"] => {
                self.progress = Progress::new(self.progress.backoff(), self.start, now);
                None
            }
            ["leader", ref facts @ ..] => {
                facts.iter().for_each(|fact| self.set(fact));
                None
            }
            ref command => Some(self.event(command)),
        };
        let committed = log_id(self.committed);
        let mut view = View {
            last_index: self.last,
            purge_index: self.purge,
            peer_in_flight_bytes: self.others as usize + self.progress.pending_bytes(),
            committed: &|| committed,
        };
        let effect = event.and_then(|event| self.progress.on(event, &view, now));
        view.peer_in_flight_bytes = self.others as usize + self.progress.pending_bytes();

        let effect = match effect {
            None => "-".to_owned(),
            Some(Effect::Send { catch_up: false }) => "Send".to_owned(),
            Some(Effect::Send { catch_up: true }) => "Send(catch-up)".to_owned(),
            Some(effect) => format!("{effect:?}"),
        };
        let state = format!("{:?}", self.progress.state());
        let state = state.split(' ').next().unwrap();
        let intake = format!("{:?}", self.progress.intake(&view));
        let pending = self.progress.pending_requests();
        let timer = self.progress.deadline().map(|at| format!(" timer={}ms", (at - self.start).as_millis()));
        format!(
            "{line:<34} {effect:<18} {state:<14} {intake:<11} pending={pending}{}\n",
            timer.unwrap_or_default()
        )
    }
}

#[test]
fn streams_follow_their_scripts() {
    evenkeel_test_support::golden::run("progress", || {
        let mut script = Script::new();
        move |line| script.run(line)
    });
}

#[test]
fn intake_pauses_at_the_request_limit() {
    let mut script = Script::new();
    script.run("0ms leader last=100");
    for index in 1..=IN_FLIGHT_REQUESTS_MAX {
        let printed = script.run(&format!("0ms request {index}..{index}"));
        assert_eq!(printed.contains("Paused"), index == IN_FLIGHT_REQUESTS_MAX, "{printed}");
    }
    assert!(script.run("1ms matched 1").contains("Open"));
}

#[test]
fn commit_flushes_are_aligned_across_streams() {
    let epoch = Instant::now();
    let progress = Progress::new(None, epoch, epoch);
    let flush_ms = |ms| (progress.next_flush(epoch + Duration::from_millis(ms)) - epoch).as_millis();
    assert_eq!([0, 1, 19, 20, 103].map(flush_ms), [20, 20, 20, 40, 120]);
}
