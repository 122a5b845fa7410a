//! One changed byte in any file of a data directory: the broker repairs it, refuses it or serves the right records.

use std::path::{Path, PathBuf};

use evenkeel_harness::{Cluster, Spec, evenkeel, http, wait_until};
use http::Method;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::identity::copy_over;
use super::shapes::{keys, restart_gateway, until_recovered, write};

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

/// Returns where, unless the file has no content.
fn change_byte(file: &Path, rng: &mut StdRng) -> Option<usize> {
    let mut bytes = std::fs::read(file).unwrap();
    let at = match file.extension().and_then(|extension| extension.to_str()) {
        // Most other changes would be malformed JSON.
        Some("json") => std::iter::repeat_with(|| rng.random_range(0..bytes.len()))
            .find(|at| bytes[*at].is_ascii_digit())?,
        // Damage in the last write looks like a torn one.
        Some("log") => rng.random_range(0..evenkeel_raft_storage::last_write(&bytes)?),
        _ if bytes.is_empty() => return None,
        _ => rng.random_range(0..bytes.len()),
    };
    bytes[at] ^= 1;
    std::fs::write(file, bytes).unwrap();
    Some(at)
}

/// Returns `false` if the broker reports damage instead. Panics at a wrong read.
async fn serves(cluster: &mut Cluster, node: usize, logged: usize) -> bool {
    wait_until("all records, or a refusal", async || {
        if !cluster.brokers[node].is_running() {
            let log = cluster.brokers[node].log().split_off(logged);
            assert!(log.lines().last().unwrap().starts_with("error: "), "{log}");
            return Ok(false);
        }
        if cluster.status_of(node).await?.state_damaged {
            return Ok(false);
        }
        for key in keys() {
            let response = http(Method::GET, &cluster.api(&format!("/v2/records/{key}"))).await?;
            if response.status.is_server_error() {
                return Err(response.text());
            }
            assert_eq!((response.status.as_u16(), response.text()), (200, key));
        }
        Ok(true)
    })
    .await
}

/// Damages each file of the last broker in turn. It has the only replica of some records.
async fn damage_each_file(joiners: usize) {
    let seed = std::env::var("DAMAGE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    // Short logs, so that there are tables.
    let spec = Spec::new(1, 2).broker("raft.snapshot_after_entries", 10).broker("raft.log_entries_kept", 5);
    let mut cluster =
        Cluster::start(spec.broker("data.free_bytes_min", 0).gateway("routing.park_timeout", "1s")).await;
    let all = Vec::from_iter(0..=joiners);
    cluster.join(joiners).await;
    if joiners > 0 {
        cluster.changes_api(0).apply(&json!({"add": all[1..]})).await;
    }
    write(&cluster).await;
    write(&cluster).await;
    until_recovered(&cluster, &all).await;
    all.iter().for_each(|node| cluster.kill(*node));
    let intact: Vec<_> = all.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    all.iter().for_each(|node| copy_over(&cluster.data_directory(*node), intact[*node].path()));
    let files = files(&cluster.data_directory(joiners));
    assert!(files.len() >= 6, "{files:?}");
    let mut damaged = Vec::new();
    for file in files {
        all.iter().for_each(|node| copy_over(intact[*node].path(), &cluster.data_directory(*node)));
        let Some(at) = change_byte(&file, &mut rng) else { continue };
        println!("DAMAGE_SEED={seed}: byte {at} of {}", file.display());
        let logged = cluster.brokers[joiners].log().len();
        all.iter().for_each(|node| cluster.restart(*node));
        cluster.brokers[joiners].expect_exit();
        restart_gateway(&mut cluster);
        let is_repairable = ["map.json", "map-copy.json", "replicas.json", "layout.json"]
            .iter()
            .any(|name| file.ends_with(name));
        assert!(serves(&mut cluster, joiners, logged).await || !is_repairable);
        all.iter().for_each(|node| cluster.kill(*node));
        damaged.push(file);
    }
    assert!(damaged.len() >= 4 && damaged.iter().any(|file| file.ends_with("map.json")), "only {damaged:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_changed_byte_makes_a_single_broker_serve_wrong_records() {
    damage_each_file(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_changed_byte_makes_a_broker_that_joined_serve_wrong_records() {
    damage_each_file(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_map_that_was_damaged_before_it_had_a_checksum_deletes_nothing() {
    let mut cluster = Cluster::start(Spec::new(1, 2)).await;
    write(&cluster).await;
    until_recovered(&cluster, &[0]).await;
    cluster.stop(0).await;
    let file = cluster.data_directory(0).join("map.json");
    let json = std::fs::read_to_string(&file).unwrap().replace("\"since\": 0", "\"since\": 9");
    std::fs::write(&file, format!("{}}}", json.rsplit_once(',').unwrap().0)).unwrap();
    cluster.restart(0);
    until_recovered(&cluster, &[0]).await;
    let migrated = std::fs::read_to_string(&file).unwrap();
    assert!(migrated.contains("\"since\": 9") && migrated.contains("checksum"), "{migrated}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_list_of_recovering_replicas_is_repaired_as_the_error_says() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    write(&cluster).await;
    until_recovered(&cluster, &[0, 1, 2]).await;
    cluster.kill(2);
    std::fs::write(cluster.data_directory(2).join("rebuilding.json"), "{").unwrap();
    cluster.restart(2);
    assert_eq!(cluster.brokers[2].ended().await.code(), Some(2));
    assert!(cluster.brokers[2].log().contains("rebuild every partition with --all"));
    let output =
        evenkeel(["broker", "rebuild", "--all", "--config", cluster.config_file(2).to_str().unwrap()]).await;
    assert!(output.status.success(), "{output:?}");
    cluster.restart(2);
    until_recovered(&cluster, &[0, 1, 2]).await;
}
