//! The steps of one transfer: the scripts of `testdata/transfer`.
//!
//! Broker 0 leads in term 5 and transfers to broker 1.
//!
//! ```text
//! 0ms begin                              or: begin writes=60ms, if writes take that long
//!                                        or: begin backlog=4s, if what is in flight may take that long
//! 1ms probe ready                        or: probe failed REASON
//! 2ms see leader=0 term=5 last=110 matched=90 bytes=0          also: applied=100; by default all are
//! 3ms frozen
//! 4ms timeout-now accepted               or: timeout-now rejected REASON
//! 5ms stopping
//! 6ms replica stopped
//! ```

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use evenkeel_broker::transfer::machine::{Attempts, Effect, Event, FREEZE_MS_MAX, Limits, Transfer, View};
use evenkeel_protocol::NodeId;

const LIMITS: Limits = Limits {
    probe: Duration::from_millis(200),
    backlog: Duration::ZERO,
    catch_up: Duration::from_secs(10),
    freeze: Duration::from_millis(FREEZE_MS_MAX),
    freeze_scale: 1,
    leader_wait: Duration::from_secs(3),
    lag_bytes_max: 1 << 20,
};

#[test]
fn transfers_follow_their_scripts() {
    evenkeel_test_support::golden::run("transfer", || {
        let start = Instant::now();
        let mut transfer: Option<Transfer> = None;
        move |line| {
            let (at, command) = line.split_once(' ').unwrap();
            let now = start + humantime::parse_duration(at).unwrap();
            let effects = match command {
                begin if begin.starts_with("begin") => {
                    let mut attempts = Attempts::new(LIMITS);
                    if let Some((_, latency)) = begin.split_once("writes=") {
                        attempts.scale_for(humantime::parse_duration(latency).unwrap());
                    }
                    let mut limits = attempts.next_limits().unwrap();
                    if let Some((_, backlog)) = begin.split_once("backlog=") {
                        limits.backlog = humantime::parse_duration(backlog).unwrap();
                    }
                    let (begun, effects) = Transfer::new(NodeId(0), NodeId(1), 5, limits, now);
                    transfer = Some(begun);
                    effects
                }
                command => transfer.as_mut().unwrap().on(event(command), now),
            };
            print(at, &effects, transfer.as_ref().unwrap())
        }
    });
}

fn event(command: &str) -> Event {
    match command.split_once(' ') {
        Some(("probe", "ready")) => Event::ProbeReady,
        Some(("probe", failed)) => Event::ProbeFailed(failed.trim_start_matches("failed ").to_owned()),
        Some(("timeout-now", "accepted")) => Event::TimeoutNowAccepted,
        Some(("timeout-now", rejected)) => {
            Event::TimeoutNowRejected(rejected.trim_start_matches("rejected ").to_owned())
        }
        Some(("see", facts)) => Event::Observed(view(facts)),
        Some(("replica", "stopped")) => Event::ReplicaStopped,
        None if command == "frozen" => Event::Frozen,
        None if command == "stopping" => Event::BrokerStopping,
        _ => panic!("unknown command {command}"),
    }
}

fn view(facts: &str) -> View {
    let facts: HashMap<&str, &str> = facts.split_whitespace().map(|f| f.split_once('=').unwrap()).collect();
    let number = |key: &str| facts.get(key).map(|v| v.parse::<u64>().unwrap());
    View {
        term: number("term").unwrap(),
        leader: facts.get("leader").and_then(|l| l.parse().ok()).map(NodeId),
        last_index: number("last").unwrap_or(0),
        applied: number("applied").or_else(|| number("last")).unwrap_or(0),
        target_matched: number("matched"),
        lag_bytes: match facts.get("bytes") {
            Some(&"unknown") => None,
            _ => Some(number("bytes").unwrap_or(0)),
        },
    }
}

fn print(at: &str, effects: &[Effect], transfer: &Transfer) -> String {
    let mut printed = String::new();
    for effect in effects {
        let text = match effect {
            Effect::Probe => "probe broker 1",
            Effect::CloseGate => "close the gate",
            Effect::SendTimeoutNow => "send TimeoutNow to broker 1",
            Effect::OpenGate => "open the gate",
            Effect::VoidLease => "void the lease",
            Effect::SuspendScope => "suspend the leader scope",
            Effect::ResumeScope => "resume the leader scope",
        };
        let _ = writeln!(printed, "{at} {text}");
    }
    if let Some(outcome) = transfer.outcome() {
        let _ = writeln!(printed, "{at} ended: {outcome:?}");
        let spent = transfer.spent();
        let phases = spent.phases;
        let ms = |duration: Duration| duration.as_millis();
        let _ = writeln!(
            printed,
            "{at} took: probe {}ms, catch-up {}ms, freeze {}ms, election {}ms; paused {}ms",
            ms(phases.probe),
            ms(phases.catch_up),
            ms(phases.freeze),
            ms(phases.election),
            ms(spent.paused)
        );
    }
    printed
}
