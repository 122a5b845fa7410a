//! Properties of every transfer, for any behaviour of the targets and any order of events.

use proptest::prelude::*;

use super::*;

const ME: NodeId = NodeId(0);
const TERM: u64 = 5;
/// The minimum time that a target has left to win when it is sent TimeoutNow.
const ELECTION_MS_MIN: u64 = 15;

fn limits() -> Limits {
    Limits {
        probe: Duration::from_millis(200),
        backlog: Duration::ZERO,
        catch_up: Duration::from_secs(10),
        freeze: Duration::from_millis(FREEZE_MS_MAX),
        freeze_scale: 1,
        leader_wait: Duration::from_secs(3),
        lag_bytes_max: 1 << 20,
    }
}

fn views() -> impl Strategy<Value = View> {
    let mine = (Just(TERM), Just(Some(ME)));
    let newer = (Just(TERM + 1), proptest::option::of((0u64..4).prop_map(NodeId)));
    // Mostly targets that come close: others end before anything is at stake.
    let lag = prop_oneof![4 => Just(Some(0u64)), 2 => (0..=80u64).prop_map(Some), 1 => Just(None), 1 => Just(Some(2_000))];
    (prop_oneof![6 => mine, 1 => newer], lag, 5_000..=5_080u64).prop_map(
        |((term, leader), lag, last_index)| View {
            term,
            leader,
            last_index,
            applied: last_index,
            target_matched: lag.map(|lag| last_index - lag),
            lag_bytes: Some(lag.unwrap_or(0) * 1_024),
        },
    )
}

fn events() -> impl Strategy<Value = Vec<(u64, Event)>> {
    let event = prop_oneof![
        6 => views().prop_map(Event::Observed),
        3 => Just(Event::ProbeReady),
        3 => Just(Event::Frozen),
        2 => Just(Event::TimeoutNowAccepted),
        1 => Just(Event::TimeoutNowRejected("its log is not flushed".to_owned())),
        1 => Just(Event::ProbeFailed("connection refused".to_owned())),
        1 => Just(Event::BrokerStopping),
        1 => Just(Event::ReplicaStopped),
    ];
    let pause = prop_oneof![4 => 0..5u64, 2 => 0..60u64, 1 => 0..5_000u64];
    proptest::collection::vec((pause, event), 0..40)
}

/// A correct driver: it applies effects at once and polls at every deadline.
struct Driver {
    now: Instant,
    closed_at: Option<Instant>,
    closed: Duration,
    budget: Duration,
    has_scope: bool,
    sent_timeout_now: bool,
}

impl Driver {
    fn new(freeze_scale: u32) -> Self {
        let (now, closed, budget) = (Instant::now(), Duration::ZERO, limits().freeze * freeze_scale);
        Self { now, closed_at: None, closed, budget, has_scope: true, sent_timeout_now: false }
    }

    fn carry_out(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Probe | Effect::VoidLease => {}
                Effect::CloseGate => assert_eq!(self.closed_at.replace(self.now), None, "closed twice"),
                Effect::OpenGate => self.closed += self.now - self.closed_at.take().expect("it was closed"),
                Effect::SuspendScope => {
                    assert!(std::mem::replace(&mut self.has_scope, false), "unloaded twice")
                }
                Effect::ResumeScope => assert!(!std::mem::replace(&mut self.has_scope, true), "loaded twice"),
                Effect::SendTimeoutNow => {
                    let closed = self.now - self.closed_at.expect("writes wait while the target campaigns");
                    assert!(!self.has_scope, "the leader scope is suspended first");
                    let spent = self.closed + closed + Duration::from_millis(ELECTION_MS_MIN);
                    assert!(spent <= self.budget, "too late to ask: {spent:?}");
                    self.sent_timeout_now = true;
                }
            }
        }
    }

    /// Runs one attempt from its beginning to its outcome.
    fn attempt(&mut self, target: NodeId, limits: Limits, script: Vec<(u64, Event)>) -> Transfer {
        let (mut transfer, effects) = Transfer::new(ME, target, TERM, limits, self.now);
        let started = self.now;
        self.sent_timeout_now = false;
        self.carry_out(&effects);
        let nothing_new = View {
            term: TERM,
            leader: Some(ME),
            last_index: 5_000,
            applied: 5_000,
            target_matched: Some(4_900),
            lag_bytes: Some(0),
        };
        let rest = std::iter::repeat((60_000, Event::Observed(nothing_new)));
        for (pause, event) in script.into_iter().chain(rest) {
            let due = self.now + Duration::from_millis(pause);
            while transfer.outcome().is_none() && transfer.deadline() <= due {
                self.now = self.now.max(transfer.deadline());
                let effects = transfer.on(Event::Observed(nothing_new), self.now);
                self.carry_out(&effects);
            }
            if transfer.outcome().is_some() {
                break;
            }
            self.now = due;
            let effects = transfer.on(event, self.now);
            self.carry_out(&effects);
        }
        let phases = transfer.spent().phases;
        let total = phases.probe + phases.catch_up + phases.freeze + phases.election;
        assert_eq!(total, self.now - started, "every moment belongs to a phase");
        transfer
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn a_step_down_keeps_to_its_pause_budget(
        scripts in proptest::collection::vec(events(), 1..5),
        write_ms in prop_oneof![Just(0u64), 0..300u64],
    ) {
        let mut attempts = Attempts::new(limits());
        attempts.scale_for(Duration::from_millis(write_ms));
        let mut driver = Driver::new(attempts.freeze_scale());
        for (target, script) in (1..).map(NodeId).zip(scripts) {
            let Some(limits) = attempts.next_limits() else { break };
            let transfer = driver.attempt(target, limits, script);
            attempts.add(transfer.spent());
            prop_assert_eq!(driver.closed_at, None, "the gate is open at the end");
            let paused = attempts.spent().paused;
            prop_assert!(driver.closed <= paused, "the reported pause includes the wait for the winner");
            prop_assert!(driver.closed <= driver.budget);
            let over = matches!(transfer.outcome(), Some(Outcome::Transferred | Outcome::LeaderChanged(_)));
            prop_assert!(driver.has_scope || (over && driver.sent_timeout_now), "a leader that continues has its scope");
            if transfer.outcome() == Some(&Outcome::Transferred) {
                prop_assert!(driver.sent_timeout_now);
            }
            if over {
                break;
            }
        }
    }
}

#[test]
fn rounding_never_adds_to_a_scaled_budget() {
    for write_ms in 0..300 {
        let mut attempts = Attempts::new(limits());
        attempts.scale_for(Duration::from_millis(write_ms));
        let paused = Duration::from_millis(1);
        attempts.add(Spent { paused, ..Spent::default() });
        let left = attempts.next_limits().expect("most of the budget is left").freeze;
        assert!(paused + left <= limits().freeze * attempts.freeze_scale(), "{left:?} at {write_ms} ms");
    }
}

#[test]
fn a_stalled_attempt_leaves_half_of_the_budget() {
    let mut driver = Driver::new(1);
    let mut attempts = Attempts::new(limits());
    let caught_up = View {
        term: TERM,
        leader: Some(ME),
        last_index: 9,
        applied: 9,
        target_matched: Some(9),
        lag_bytes: Some(0),
    };
    // Writes never complete, so the gate never closes completely.
    let stuck = vec![(1, Event::ProbeReady), (1, Event::Observed(caught_up))];
    let mut stalled = Vec::new();
    while let Some(limits) = attempts.next_limits() {
        let transfer = driver.attempt(NodeId(1), limits, stuck.clone());
        assert_eq!(transfer.outcome(), Some(&Outcome::PauseFailed));
        stalled.push(transfer.spent().paused.as_micros());
        attempts.add(transfer.spent());
    }
    assert_eq!(stalled, [45_000, 22_500]);
}

#[test]
fn a_slow_target_pauses_no_writes_and_is_abandoned() {
    let mut driver = Driver::new(1);
    // It is always one round behind.
    let behind = |written: u64| View {
        term: TERM,
        leader: Some(ME),
        last_index: written + 1,
        applied: written + 1,
        target_matched: Some(written),
        lag_bytes: Some(100),
    };
    let rounds = (0..1_000).map(|written| (60, Event::Observed(behind(written))));
    let script = std::iter::once((1, Event::ProbeReady)).chain(rounds).collect();
    let transfer = driver.attempt(NodeId(1), limits(), script);
    assert_eq!(transfer.outcome(), Some(&Outcome::ReplicationTimedOut));
    let Spent { phases, paused } = transfer.spent();
    assert_eq!(paused, Duration::ZERO);
    assert_eq!(phases.catch_up, Duration::from_millis(60) * (LONG_ROUNDS_MAX + 1));
}

#[test]
fn attempts_without_a_pause_leave_the_whole_budget() {
    let mut driver = Driver::new(1);
    let mut attempts = Attempts::new(limits());
    for target in 1..4 {
        let limits = attempts.next_limits().expect("no writes have waited");
        assert_eq!(limits.freeze, Duration::from_millis(FREEZE_MS_MAX));
        attempts.add(driver.attempt(NodeId(target), limits, vec![]).spent());
    }
    let spent = attempts.spent();
    assert_eq!((spent.paused, spent.phases.probe), (Duration::ZERO, 3 * limits().probe));
}
