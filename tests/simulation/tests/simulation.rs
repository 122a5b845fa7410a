//! Runs a few short seeds with every test run, and proves that a run is a function of its seed.

#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_evenkeel-simulation"));
    command.args(arguments);
    command
}

fn simulate(arguments: &[&str]) -> Output {
    command(arguments).output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// `EVENKEEL_SIMULATION_SEEDS=FROM..TO` and `EVENKEEL_SIMULATION_SECONDS` ask for more seeds and longer runs.
#[test]
fn invariants_hold_for_every_seed() {
    let seeds = std::env::var("EVENKEEL_SIMULATION_SEEDS").unwrap_or_else(|_| "0..8".into());
    let seconds = std::env::var("EVENKEEL_SIMULATION_SECONDS").unwrap_or_else(|_| "20".into());
    let ran = simulate(&["seeds", &seeds, "--seconds", &seconds]);
    assert!(ran.status.success(), "{}", text(&ran));
    println!("{}", text(&ran));
}

/// The search for known bugs runs seed 0.
#[test]
fn partitions_double_under_faults() {
    let ran = simulate(&["seed", "1", "--seconds", "30", "--focus", "doublings"]);
    assert!(ran.status.success() && text(&ran).contains("doublings 2"), "{}", text(&ran));
}

#[test]
fn a_seed_replays_identically() {
    let run = |mut command: Command| {
        let ran = command.output().unwrap();
        let reported = text(&ran);
        assert!(ran.status.success(), "{reported}");
        // Everything except how long it took in real time.
        let (trace, verdict) =
            reported.split_once("seed 7: ok").map(|(t, v)| (t.to_owned(), v.to_owned())).unwrap();
        let verdict = verdict.split_once("led again").unwrap().1.to_owned();
        assert!(trace.lines().count() > 100, "{reported}");
        (trace, verdict)
    };
    let traced = || command(&["seed", "7", "--seconds", "15", "--trace"]);
    let (first, again) = (run(traced()), run(traced()));
    for (one, other) in first.0.lines().zip(again.0.lines()) {
        assert_eq!(one, other, "the first line that differs");
    }
    assert_eq!(first, again);
    let mut logged = traced();
    logged.env("EVENKEEL_LOG", "evenkeel_broker=info");
    let (trace_and_log, verdict) = run(logged);
    assert!(trace_and_log.contains("INFO"), "{trace_and_log}");
    assert_eq!(verdict, first.1);
}

/// The other tests share this program's libraries, so they run the code that ships.
#[cfg(not(feature = "known-bugs"))]
#[test]
fn an_ordinary_build_has_no_planted_bugs() {
    let ran = simulate(&["seed", "1", "--bug", "forget-vote"]);
    assert_eq!(ran.status.code(), Some(2), "{}", text(&ran));
    assert!(text(&ran).contains("known bugs are not compiled in"), "{}", text(&ran));
}

#[test]
fn bad_arguments_print_the_usage() {
    for arguments in [&["seeds", "7"][..], &["seed", "x"], &["seed", "1", "--bug", "none"], &[]] {
        let ran = simulate(arguments);
        assert_eq!(ran.status.code(), Some(2), "{arguments:?}: {}", text(&ran));
        assert!(text(&ran).contains("usage: evenkeel-simulation"), "{arguments:?}");
    }
}
