//! Programs of release 0.4.0, which knows nothing of doubling.

use std::path::PathBuf;

use evenkeel_harness::{Process, repository, wait_until};
use evenkeel_test_support::history::{Change, Delivery};
use rustix::process::Signal;
use serde::Deserialize;

use super::registers::PREFIX;
use crate::chaos::caller::{Caller, key_in};
use crate::chaos::site::CLUSTER;

/// Names that release's binary.
pub const BINARY: &str = "CHAOS_OLD_BINARY";
/// Names an interpreter that has that release's Python client.
pub const PYTHON: &str = "CHAOS_OLD_PYTHON";
const PAUSE_MS: u64 = 300;

/// A line of `evenkeel watch`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    partition_id: u32,
    position: u64,
    key: String,
    value: Option<String>,
}

/// Runs the program that the variable names until the caller is stopped. Output that begins with `sign` is progress.
async fn supervise(caller: &Caller, variable: &str, arguments: Vec<String>, sign: &str) -> Process {
    let folder = &caller.site.folder;
    let mut process = Process::new(variable, arguments, &folder.join(format!("{variable}.log")));
    process.binary = PathBuf::from(std::env::var_os(variable).unwrap());
    process.set("gateway", caller.site.options("app").gateways.join(","));
    process.set("ca", folder.join(CLUSTER).join("ca.crt").display());
    process.set("token_file", folder.join(CLUSTER).join("app.token").display());
    process.environment.push(("XDG_CONFIG_HOME".into(), folder.join("no-contexts").into()));
    process.restart();
    let mut last = None;
    while caller.goes_on_after(PAUSE_MS).await {
        assert!(process.is_running(), "{variable} has ended:\n{}", process.log_tail());
        let now = process.log().rfind(&format!("\n{sign}"));
        if now > std::mem::replace(&mut last, now) {
            caller.progressed();
        }
    }
    process
}

async fn stop(process: &mut Process) {
    process.signal(Signal::TERM);
    assert!(process.ended().await.success(), "{} has failed:\n{}", process.name, process.log_tail());
}

/// The program makes its own checks.
pub async fn python(caller: Caller) {
    caller.site.colocate("old/locks/").await;
    let program = repository().join("tests/e2e/chaos/workloads/old_client.py").display().to_string();
    stop(&mut supervise(&caller, PYTHON, vec![program, PREFIX.to_owned()], "progress").await).await;
}

/// One `evenkeel watch` lasts the whole round, and its output joins the watch log.
pub async fn watch(caller: Caller) {
    let shape = caller.site.shape;
    let mut arguments = Vec::from(["watch", "--output", "ndjson", "--prefix", PREFIX].map(str::to_owned));
    arguments.extend((1..=shape.first_partitions).map(|partition| format!("--from={partition}=0")));
    let mut process = supervise(&caller, BINARY, arguments, "{").await;
    for partition in 1..=shape.last_partitions() {
        let key = key_in(partition, &format!("{PREFIX}old-last"));
        caller.client.put(key.clone(), "", None).await.unwrap();
        let quoted = format!("\"{key}\"");
        wait_until(
            &key,
            async || if process.log().contains(&quoted) { Ok(()) } else { Err(process.log_tail()) },
        )
        .await;
    }
    stop(&mut process).await;

    let log = process.log();
    let lines = log.lines().filter(|line| line.starts_with('{'));
    let events: Vec<Event> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut recorded = caller.recorded();
    for batch in events.chunk_by(|a, b| (a.partition_id, a.position) == (b.partition_id, b.position)) {
        let (partition, position) = (batch[0].partition_id, batch[0].position);
        let change = |event: &Event| Change {
            position,
            key: event.key.clone().into(),
            value: event.value.clone().map(Into::into),
        };
        recorded.delivered(
            caller.number,
            partition,
            Delivery { position, changes: batch.iter().map(change).collect() },
        );
    }
}
