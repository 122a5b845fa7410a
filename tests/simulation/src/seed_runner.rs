//! Runs many seeds, each in its own process, a few at a time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use evenkeel_protocol::known_bugs::{COMPILED_IN, KnownBug};
use parking_lot::Mutex;

use crate::run::{Plan, Report};
use crate::shape::{Focus, Shape};
use crate::{known_bugs, process};

/// A known bug must be found within this many seeds.
const FISH_SEEDS_MAX: u64 = 200;
/// A run that only moves replicas has done so many times after this long.
const FISH_MOVES_SECONDS: u64 = 20;
/// Faults that may end without an effect, each with the counter that shows an effect.
const EFFECT_COUNTERS: [(&str, &str); 10] = [
    ("full disks", "logs that waited for room"),
    ("flipped bits", "damaged logs refused"),
    ("emptied disks", "disks rebuilt"),
    ("foreign disks", "strangers that ended"),
    ("harmful reverts", "partitions that lost writes"),
    ("members paused", "writes fenced"),
    ("changes", "moves"),
    ("changes refused", "changes"),
    // Seeds with backups double too, but without cancels and without these faults.
    ("doublings cancelled", "entries redelivered"),
    ("doublings cancelled", "stale owners refused"),
];
/// Out of this many faults, at least one must have had an effect.
const EFFECT_WITHIN: u64 = 20;

/// The outcome of one seed.
struct SeedResult {
    is_ok: bool,
    output: String,
}

impl SeedResult {
    /// What was counted, and how often.
    fn counts(&self) -> impl Iterator<Item = (&str, u64)> {
        let listed = self.output.split_once(" events; ").and_then(|(_, rest)| rest.lines().next());
        listed.into_iter().flat_map(|listed| listed.split(", ")).filter_map(|counted| {
            let (what, count) = counted.rsplit_once(' ')?;
            Some((what, count.parse().ok()?))
        })
    }
}

pub struct SeedRunner {
    pub seconds: u64,
    pub focus: Option<Focus>,
    pub jobs: usize,
    pub bug: Option<KnownBug>,
}

impl Default for SeedRunner {
    fn default() -> Self {
        let jobs = std::thread::available_parallelism().map_or(1, usize::from);
        Self { seconds: 60, focus: None, jobs, bug: None }
    }
}

fn listed(counts: &BTreeMap<&str, u64>) -> String {
    counts.iter().map(|(what, count)| format!("{what} {count}")).collect::<Vec<_>>().join(", ")
}

/// Prints the outcome of one seed and the CPU time that it took. Returns whether it passed.
pub fn tell(plan: Plan, report: &Report, took: Duration, bug: Option<KnownBug>) -> bool {
    let Plan { seed, focus, simulated, .. } = plan;
    let verdict = if report.failure.is_some() { "FAILED" } else { "ok" };
    let Shape { brokers, replication_factor, partitions, .. } = Shape::of(seed, focus);
    println!(
        "seed {seed}: {verdict}, {brokers} brokers, {partitions} partitions of {replication_factor} replicas, {} s in {:.1} s, \
         led again after {} ms, trace {:016x} of {} events; {}",
        simulated.as_secs(),
        took.as_secs_f64(),
        report.led_after.as_millis(),
        report.hash,
        report.events,
        listed(&report.counts)
    );
    let Some(failure) = &report.failure else { return true };
    println!("seed {seed} failed: {failure}");
    for line in &report.tail {
        println!("    {line}");
    }
    let bug = bug.map_or(String::new(), |bug| format!(" --bug {}", known_bugs::name(bug)));
    let focus = focus.map_or(String::new(), |focus| format!(" --focus {}", focus.name()));
    let features = if COMPILED_IN { " --features known-bugs" } else { "" };
    println!(
        "replay: cargo run -p evenkeel-simulation{features} -- seed {seed} --seconds {}{focus}{bug} --trace",
        simulated.as_secs()
    );
    false
}

impl SeedRunner {
    /// Runs all seeds and prints the failed ones. Returns whether there were none, and the faults had an
    /// effect.
    pub fn run(&self, seeds: Range<u64>) -> anyhow::Result<bool> {
        let began = Instant::now();
        let total = seeds.end.saturating_sub(seeds.start);
        let ran = self.each(seeds, false)?;
        let failed: Vec<u64> = ran.iter().filter(|(_, ran)| !ran.is_ok).map(|(seed, _)| *seed).collect();
        let took = began.elapsed().as_secs_f64();
        let used = process::processor_time_of_children().as_secs_f64();
        let per_minute = |seconds: f64| total as f64 * 60.0 / seconds.max(0.001);
        println!(
            "{total} seeds of {} s, {} failed; {took:.0} s with {} at a time: {:.1} seeds a minute, \
             {:.1} in a minute of one core",
            self.seconds,
            failed.len(),
            self.jobs,
            per_minute(took),
            per_minute(used)
        );
        let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
        for (what, count) in ran.values().flat_map(SeedResult::counts) {
            *totals.entry(what).or_default() += count;
        }
        println!("in all: {}", listed(&totals));
        for seed in &failed {
            println!("failed: seed {seed}");
        }
        let counted = |what: &str| totals.get(what).copied().unwrap_or(0);
        let is_ineffective =
            |(fault, effects): &(&str, &str)| counted(fault) >= EFFECT_WITHIN && counted(effects) == 0;
        let ineffective = EFFECT_COUNTERS.into_iter().find(is_ineffective);
        if let Some((fault, effects)) = ineffective {
            println!("failed: {} {fault}, and no {effects}: they test nothing", counted(fault));
        }
        Ok(failed.is_empty() && ineffective.is_none())
    }

    /// Looks for each known bug, seed after seed, until it is found. The seed that finds it must succeed
    /// without the bug: otherwise whatever ends that run would pass for the bug.
    pub fn fish(&self) -> anyhow::Result<bool> {
        known_bugs::require_compiled_in()?;
        let mut finders = Vec::new();
        let mut all_found = true;
        for &bug in KnownBug::ALL {
            let (name, focus) = (known_bugs::name(bug), known_bugs::focus(bug));
            let began = Instant::now();
            let seconds =
                if focus == Focus::Fixed { self.seconds } else { self.seconds.min(FISH_MOVES_SECONDS) };
            // The first seed's script is aimed at all bugs of splits, so a second one would run in vain.
            let jobs = if focus == Focus::Doublings { 1 } else { self.jobs };
            let hunt = Self { bug: Some(bug), focus: Some(focus), seconds, jobs };
            let ran = hunt.each(0..FISH_SEEDS_MAX, true)?;
            match ran.iter().find(|(_, ran)| !ran.is_ok) {
                Some((seed, SeedResult { output, .. })) => {
                    let marker = format!("seed {seed} failed: ");
                    let why = output.split(&marker).nth(1).and_then(|rest| rest.lines().next()).unwrap_or("");
                    println!("{name}: found by seed {seed}, {:.0} s: {why}", began.elapsed().as_secs_f64());
                    if !finders.contains(&(*seed, focus, seconds)) {
                        finders.push((*seed, focus, seconds));
                    }
                }
                None => {
                    println!("{name}: NOT found within {FISH_SEEDS_MAX} seeds");
                    all_found = false;
                }
            }
        }
        for (seed, focus, seconds) in finders {
            let without =
                Self { bug: None, focus: Some(focus), seconds, ..*self }.each(seed..seed + 1, true)?;
            if let Some(failed) = without.values().find(|ran| !ran.is_ok) {
                println!("a run fails though it has no known bug:\n{}", failed.output);
                return Ok(false);
            }
        }
        Ok(all_found)
    }

    /// With `first_only`, no more seeds are started after one has failed.
    fn each(&self, seeds: Range<u64>, first_only: bool) -> anyhow::Result<BTreeMap<u64, SeedResult>> {
        let program = std::env::current_exe().context("this program's own path")?;
        let next = AtomicU64::new(seeds.start);
        let found = AtomicBool::new(false);
        let ran = Mutex::new(BTreeMap::new());
        let work = || -> anyhow::Result<()> {
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= seeds.end || (first_only && found.load(Ordering::Relaxed)) {
                    return Ok(());
                }
                let mut command = Command::new(&program);
                command.args(["seed", &seed.to_string(), "--seconds", &self.seconds.to_string()]);
                if let Some(focus) = self.focus {
                    command.args(["--focus", focus.name()]);
                }
                if let Some(bug) = self.bug {
                    command.args(["--bug", &known_bugs::name(bug)]);
                }
                let output = command.stdin(Stdio::null()).output().context("start a run")?;
                let (is_ok, ended) = (output.status.success(), output.status);
                let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
                if !is_ok {
                    text += &format!("{}seed {seed}: {ended}\n\n", String::from_utf8_lossy(&output.stderr));
                    found.store(true, Ordering::Relaxed);
                }
                if !first_only {
                    print!("{text}");
                }
                ran.lock().insert(seed, SeedResult { is_ok, output: text });
            }
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| match worker.join() {
                Ok(worked) => worked,
                Err(_) => anyhow::bail!("a worker panicked"),
            })
        })?;
        Ok(ran.into_inner())
    }
}
