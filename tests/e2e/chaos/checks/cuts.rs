//! A continuous backup runs through the whole round. Restored to any cut, it is a state that the cluster had then.

use std::collections::BTreeMap;

use evenkeel_api::health::FindingKind;
use evenkeel_client::{Client, ListQuery, Options};
use evenkeel_harness::{Process, wait_until};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;

use crate::chaos::site::{CLUSTER, Site, list_all, run_in};
use crate::chaos::steps::{self, Step};
use crate::chaos::workloads::ledger;

const DIRECTORY: &str = "chain";
/// Besides the last one.
const RANDOM_CUTS: usize = 3;
/// In the clients' own network.
const SCRATCH_GATEWAY: &str = "127.0.0.1:26500";

pub fn start_continuous_backup(site: &Site) -> Process {
    let directory = site.folder.join(DIRECTORY);
    std::fs::create_dir(&directory).unwrap();
    let token = site.folder.join(CLUSTER).join("backup.token");
    let (directory, token) = (directory.to_str().unwrap(), token.to_str().unwrap());
    let args = [
        "backup",
        "--follow",
        "--every=10s",
        "--directory",
        directory,
        "--context",
        CLUSTER,
        "--token-file",
        token,
    ];
    let mut backup = Process::new("backup", args, &site.folder.join("backup.log"));
    backup.environment.push(("XDG_CONFIG_HOME".into(), site.folder.clone().into()));
    backup.restart();
    backup
}

/// For a healthy cluster whose workloads have ended at this time.
pub async fn check(site: &Site, programs: &[Vec<Step>], ended_unix_ms: u64, seed: u64) {
    // Outages and new rules of co-location can delay it beyond the round, and `verify` refuses an empty directory.
    wait_until("the first full backup", async || {
        let mut files = std::fs::read_dir(site.folder.join(DIRECTORY)).unwrap().flatten();
        let is_there = files.any(|file| file.file_name().to_string_lossy().ends_with(".jsonl.zst"));
        if is_there { Ok(()) } else { Err("there is none".to_owned()) }
    })
    .await;
    let mut cuts = wait_until("a cut after the last write", async || {
        let report: Value =
            site.cli(&format!("backup verify {DIRECTORY} --output json")).await.output()?.parse().unwrap();
        let chains = report["chains"].as_array().unwrap().iter();
        let mut cuts: Vec<Value> =
            chains.flat_map(|chain| chain["cuts"].as_array().unwrap().clone()).collect();
        // A fault may outlast the patience of a full backup, which then says so.
        cuts.retain(|cut| cut["consistent"] == true);
        cuts.sort_by_key(|cut| cut["atUnixMs"].as_u64());
        let is_recent = cuts.last().is_some_and(|cut| cut["askedAtUnixMs"].as_u64() > Some(ended_unix_ms));
        if is_recent { Ok(cuts) } else { Err(format!("the last is {:?}", cuts.last())) }
    })
    .await;
    let last = cuts.pop().unwrap();
    for cut in cuts.sample(&mut StdRng::seed_from_u64(seed), RANDOM_CUTS).chain([&last]) {
        let records = restore(site, cut["at"].as_str().unwrap()).await;
        let [asked, answered] = ["askedAtUnixMs", "atUnixMs"].map(|field| cut[field].as_u64().unwrap());
        for (number, program) in programs.iter().enumerate() {
            let prefix = format!("{}{number}/", steps::PREFIX);
            let keys = records.keys().filter(|key| key.starts_with(&prefix)).cloned().collect();
            steps::check(program, &keys, asked, answered).unwrap_or_else(|wrong| panic!("{cut}: {wrong}"));
        }
        let balances = records.iter().filter(|(key, _)| key.starts_with(ledger::PREFIX));
        assert_eq!(
            balances.map(|(_, value)| value.parse::<i64>().unwrap()).sum::<i64>(),
            0,
            "{cut} splits a batch"
        );
    }
    println!("          restored {} of {} cuts", cuts.len().min(RANDOM_CUTS) + 1, cuts.len() + 1);
    wait_until("the verdict to know that the backup keeps up", async || {
        let warnings = site.healthy_at(0).await?.warnings;
        warnings
            .iter()
            .find(|found| found.kind == FindingKind::BackupBehind)
            .map_or(Ok(()), |found| Err(found.what.clone()))
    })
    .await;
}

/// Restores into a new cluster of one process, and returns its records.
async fn restore(site: &Site, until: &str) -> BTreeMap<String, String> {
    let folder = tempfile::tempdir().unwrap();
    let mut broker = Process::new("scratch", ["broker", "--stop-with-stdin"], &folder.path().join("log"));
    for (key, value) in [
        ("cluster.brokers", "0=127.0.0.1:26501"),
        ("cluster.partitions", "2"),
        ("cluster.replication_factor", "1"),
        ("cluster.bootstrap_delay", "0s"),
        ("gateway.enable", "true"),
        ("data.directory", folder.path().join("data").to_str().unwrap()),
    ] {
        broker.set(key, value);
    }
    broker.restart();
    let client = Client::new(Options::new([SCRATCH_GATEWAY.to_owned()])).unwrap();
    wait_until("a cluster to restore into", async || {
        client.unfinished_restore().await.map_err(|error| error.to_string())
    })
    .await;
    let chain = site.folder.join(DIRECTORY);
    let line = format!("restore {} --until {until} --gateway {SCRATCH_GATEWAY}", chain.display());
    run_in(folder.path(), &line).await.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let records = list_all(&client, ListQuery::default()).await.unwrap();
    records.iter().map(|record| (text(&record.key), text(&record.value))).collect()
}
