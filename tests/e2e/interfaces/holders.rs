//! Shell, Python and Rust holders append their tokens to one file, under a lock and a pool, amid faults. An overlap
//! shows as a token that goes back. `SOAK_SEED` and `SOAK_FAULTS` set the schedule and its length:
//!
//! ```sh
//! SOAK_SEED=2 SOAK_FAULTS=100 cargo full --test e2e holders:: -- --include-ignored --nocapture
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::{Client, FencedClient, JoinOptions};
use evenkeel_harness::{Cluster, Process, Spec, wait_until};
use parking_lot::Mutex;
use rand::prelude::*;
use rustix::process::Signal;
use tokio::time::sleep;

use super::python::file;
use super::python_client::{gateways_of, python_with_client};

const PAUSE: Duration = Duration::from_millis(50);
/// The writer is a daemon that ignores SIGTERM.
const JOB: &str = r#"
(setsid sh -c 'trap "" TERM; while echo "$EVENKEEL_POOL/$EVENKEEL_SHARD $EVENKEEL_FENCE_TOKEN shell" >> "$0"; do sleep 0.1; done' "$0" &)
sleep 1"#;

async fn hold_in_rust(client: &Client, journal: &File) {
    let append = |grant: &FencedClient| {
        let line = format!("{}/{} {} rust\n", grant.fence().pool, grant.shard(), grant.token());
        (&*journal).write_all(line.as_bytes()).unwrap();
    };
    let options = |pool, shards| {
        let mut options = JoinOptions::new(pool, shards, "rust");
        (options.timeout, options.unload_time) = (Duration::from_secs(5), Some(Duration::from_secs(2)));
        options
    };
    let loaded = Arc::new(Mutex::new(BTreeMap::new()));
    let (loads, unloads) = (Arc::clone(&loaded), Arc::clone(&loaded));
    let load = move |grant: FencedClient| {
        loads.lock().insert(grant.shard(), grant);
        async {}
    };
    let unload =
        move |grant: FencedClient, _| std::future::ready(unloads.lock().remove(&grant.shard()).is_some());
    let _member = client.join(options("pool", 6), load, unload).await.unwrap();
    let work = async {
        loop {
            loaded.lock().values().for_each(append);
            sleep(PAUSE).await;
        }
    };
    let lock = async {
        loop {
            let Ok(lock) = client.lock_with(options("lock", 1)).await else { continue };
            for _ in (0..5).take_while(|_| lock.lease_left() > Some(Duration::ZERO)) {
                append(&lock);
                sleep(PAUSE).await;
            }
        }
    };
    tokio::select! { () = work => {}, () = lock => {} }
}

fn holders(cluster: &Cluster, journal: &Path, seed: u64) -> Vec<Process> {
    let (log, journal) = (journal.with_extension("log"), journal.to_str().unwrap());
    let rest = ["--timeout=5s", "--grace=200ms", "--", "sh", "-c", JOB, journal];
    let mut all: Vec<_> = ["lock lock", "pools run pool --shards=6"]
        .map(|line| Process::new("shell", line.split(' ').chain(rest), &log))
        .into();
    let mut python =
        Process::new("python", [file("holder.py").to_str().unwrap(), journal, &seed.to_string()], &log);
    python.binary = python_with_client();
    all.push(python);
    for process in &mut all {
        process.environment.push(("EVENKEEL_GATEWAY".into(), gateways_of(cluster).into()));
    }
    all
}

fn revive(holders: &mut [Process]) {
    for holder in holders {
        if !holder.is_running() {
            holder.restart();
            holder.expect_exit();
        }
    }
}

async fn inject(cluster: &mut Cluster, holders: &mut [Process], rng: &mut StdRng) {
    let (holder, length) =
        (holders.choose_mut(rng).unwrap(), Duration::from_millis(rng.random_range(0..7_000)));
    // It may have ended, and has not been reaped.
    let send = |signal| rustix::process::kill_process(holder.pid(), signal).unwrap_or_default();
    match rng.random_range(0..5) {
        // A suspended program cannot stop its own threads.
        0 | 1 if holder.name == "shell" => {
            send(Signal::STOP);
            sleep(length).await;
            send(Signal::CONT);
        }
        2 => {
            cluster.kill(0);
            sleep(length).await;
            cluster.restart(0);
        }
        _ => send(*[Signal::KILL, Signal::TERM, Signal::HUP].choose(rng).unwrap()),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn holders_in_three_languages_never_overlap() {
    let number = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (seed, faults) = (number("SOAK_SEED", 1), number("SOAK_FAULTS", 6));
    println!("SOAK_SEED={seed}");
    python_with_client();
    let (mut cluster, folder) = (Cluster::start(Spec::new(1, 2)).await, tempfile::tempdir().unwrap());
    cluster.wait_for_version("0.5").await;
    let (path, client) = (folder.path().join("journal"), cluster.client());
    let journal = File::options().create(true).append(true).open(&path).unwrap();
    let (mut holders, mut rng) = (holders(&cluster, &path, seed), StdRng::seed_from_u64(seed));
    let nemesis = async {
        for fault in 0..=faults {
            let before = journal.metadata().unwrap().len() as usize;
            wait_until("every language to hold the lock, and at last a shard", async || {
                sleep(4 * PAUSE).await;
                revive(&mut holders);
                let text = std::fs::read_to_string(&path).unwrap();
                let writers = |text: &str, of| {
                    text.lines()
                        .filter(|line| line.starts_with(of))
                        .map(|line| line.rsplit(' ').next())
                        .collect::<BTreeSet<_>>()
                        .len()
                };
                let seen = (writers(&text[before..], "lock"), writers(&text, "pool"));
                if seen.0 == 3 && (fault < faults || seen.1 == 3) {
                    Ok(())
                } else {
                    Err(format!("{seen:?} {}", holders[0].log_tail()))
                }
            })
            .await;
            if fault < faults {
                inject(&mut cluster, &mut holders, &mut rng).await;
            }
        }
    };
    tokio::select! { () = Box::pin(nemesis) => {}, () = Box::pin(hold_in_rust(&client, &journal)) => {} }
    let (text, mut last, mut grants) = (std::fs::read_to_string(&path).unwrap(), BTreeMap::new(), 0);
    for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let words: Vec<_> = line.split(' ').collect();
        let now = (words[1].parse::<u64>().unwrap(), words[2]);
        let before = last.insert(words[0], now).unwrap_or_default();
        assert!(before == now || before.0 < now.0, "{line} follows {before:?}");
        grants += u32::from(before != now);
    }
    println!("{faults} faults, {grants} grants, {} lines in order", text.lines().count());
}
