//! Simulates a cluster. `evenkeel-simulation seeds 0..100` runs whole brokers and a gateway on simulated
//! disks, network and time, once per seed. `evenkeel-simulation seed 17 --trace` replays one seed. See
//! README.md.

mod accidents;
mod backups;
mod change_operator;
mod change_requests;
mod checker;
mod clients;
mod direct_calls;
mod disk_image;
mod doublings;
mod expiry;
mod exported;
mod final_checks;
mod flipped_bit;
mod foreign_disk;
mod group_safety;
mod half_failures;
mod http_call;
mod known_bugs;
mod ledger;
mod log_history;
mod losses;
mod machine;
mod memberships;
mod monitoring;
mod nemesis;
mod network;
mod operator;
mod pools;
mod process;
mod records;
mod rng;
mod run;
mod scripted;
mod seed_runner;
mod shape;
mod split_tap;
mod streamed;
mod trace;
mod watermarks;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};

use crate::run::Plan;
use crate::seed_runner::SeedRunner;
use crate::shape::Focus;

const USAGE: &str = "\
usage: evenkeel-simulation seed N [--seconds S] [--focus F] [--bug NAME] [--trace]
       evenkeel-simulation seeds FROM..TO [--seconds S] [--focus F] [--bug NAME] [--jobs J]
       evenkeel-simulation fish [--seconds S] [--jobs J]      each known bug, until it is found; needs --features known-bugs
F is fixed, changes, moves, sole-moves, pools, losses, half-failures, expiry, backups or doublings";

fn main() -> ExitCode {
    match command() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether it passed.
fn command() -> anyhow::Result<bool> {
    let mut words = std::env::args().skip(1);
    let verb = words.next().context("what is to be simulated?")?;
    let mut operand = None;
    let mut seed_runner = SeedRunner::default();
    let mut loud = false;
    while let Some(word) = words.next() {
        let mut value = || words.next().with_context(|| format!("{word} needs a value"));
        match word.as_str() {
            "--seconds" => seed_runner.seconds = value()?.parse().context("--seconds")?,
            "--jobs" => seed_runner.jobs = value()?.parse().context("--jobs")?,
            "--bug" => seed_runner.bug = Some(known_bugs::named(&value()?)?),
            "--focus" => {
                let name = value()?;
                let known = Focus::ALL.iter().find(|(_, known)| *known == name);
                seed_runner.focus = Some(known.with_context(|| format!("no focus is called {name}"))?.0);
            }
            "--trace" => loud = true,
            _ if operand.is_none() && !word.starts_with('-') => operand = Some(word),
            _ => bail!("{word} is not understood"),
        }
    }
    let operand = || operand.as_deref().context("which seeds?");
    match verb.as_str() {
        "seed" => {
            let seed = operand()?.parse().context("the seed is a number")?;
            if let Some(bug) = seed_runner.bug {
                bug.enable();
            }
            if let Ok(filter) = std::env::var("EVENKEEL_LOG") {
                tracing_subscriber::fmt().with_env_filter(filter).without_time().init();
            }
            let plan = Plan {
                seed,
                focus: seed_runner.focus,
                simulated: Duration::from_secs(seed_runner.seconds),
                loud,
            };
            // On a new thread, whose hash maps are seeded by the simulation: the log's filter has already
            // seeded those of this thread at random.
            let simulated = std::thread::spawn(move || run::run(plan));
            let report = simulated.join().map_err(|_| anyhow::anyhow!("the simulation panicked"))??;
            Ok(seed_runner::tell(plan, &report, process::processor_time(), seed_runner.bug))
        }
        "seeds" => {
            let (from, to) = operand()?.split_once("..").context("seeds are FROM..TO")?;
            seed_runner.run(from.parse().context("FROM")?..to.parse().context("TO")?)
        }
        "fish" => seed_runner.fish(),
        _ => bail!("{verb} is not understood"),
    }
}
