//! All records are backed up to a file, and restored from there into another cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_client::{Client, ListQuery};
use evenkeel_harness::{Cluster, Load, Process, Spec, WAIT_TIMEOUT, evenkeel, wait_until};
use rustix::process::{Signal, kill_process};

/// Together these are more than the backup writes at once, so that it can be stopped half-way.
const RECORDS: usize = 3000;
const VALUE_BYTES: usize = 4000;

pub async fn records(client: &Client) -> BTreeMap<Bytes, Bytes> {
    // Tests also look at a cluster that refuses applications.
    client.identify_as_restore();
    let mut query = ListQuery { page_size: 1000, ..Default::default() };
    let mut records = BTreeMap::new();
    loop {
        let page = client.list(query.clone()).await.unwrap();
        records.extend(page.records.into_iter().map(|record| (record.key, record.value)));
        query.page_token = page.next_page_token;
        if query.page_token.is_empty() {
            return records;
        }
    }
}

/// Writes keys and values of arbitrary bytes.
pub async fn fill(client: &Client, count: usize) {
    let pipeline = client.pipeline(64);
    let writes = (0..count).map(|number| {
        let key = [&number.to_be_bytes()[..], b"-record"].concat();
        let value: Vec<u8> = (0..VALUE_BYTES).map(|at| (at * number) as u8).collect();
        pipeline.put(key, value, None)
    });
    for written in futures::future::join_all(writes).await {
        written.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_during_failover_has_every_acknowledged_write() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup.jsonl");
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    let client = cluster.client();
    fill(&client, RECORDS).await;
    let load = Load::with_retries(&client, 4);
    load.progress(100).await;

    let gateway = format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let args = ["backup", file.to_str().unwrap(), &gateway];
    // Repeats the set-up until the signal arrives before the backup ends.
    let mut backup = wait_until("a backup to be stopped half-way", async || {
        // Left by a backup that finished too soon.
        let _ = std::fs::remove_file(&file);
        let backup = Process::start("backup", args, &folder.path().join("backup.log"));
        wait_until("the backup to be under way, or over", async || {
            let files = std::fs::read_dir(folder.path()).unwrap().map(Result::unwrap);
            let mut written =
                files.filter(|file| file.file_name().to_string_lossy().starts_with("backup.jsonl"));
            let bytes = written.next().and_then(|file| file.metadata().ok()).map_or(0, |file| file.len());
            if bytes > 0 { Ok(()) } else { Err("nothing is written yet".to_owned()) }
        })
        .await;
        kill_process(backup.pid(), Signal::STOP).unwrap();
        backup.wait_until_stopped();
        if file.exists() { Err("it was over before".to_owned()) } else { Ok(backup) }
    })
    .await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    load.progress(400).await;
    let ledger = load.stop().await;
    backup.signal(Signal::CONT);
    let status = backup.ended().await;
    assert!(status.success(), "{}", backup.log());
    ledger.assert_no_failures();
    ledger.check(&client).await;
    let expected = records(&client).await;
    // Tests that each hold one cluster and wait for a second could wait for each other.
    drop(cluster);

    let cluster = Cluster::start(Spec::new(1, 5)).await;
    let gateway = format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let restore = async |more: &[&str]| {
        let args = [&["restore", file.to_str().unwrap(), "--output", "json", &gateway], more].concat();
        evenkeel(args).await
    };
    let counts = async |more: &[&str]| {
        let output = restore(more).await;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let reported: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        ["written", "alreadyThere", "updated"].map(|field| reported[field].as_u64().unwrap() as usize)
    };
    assert_eq!(counts(&[]).await, [expected.len(), 0, 0]);
    assert!(records(&cluster.client()).await == expected, "the restored records are others");

    let refused = restore(&[]).await;
    let reported = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(1) && reported.contains("--overwrite"), "{reported}");
    assert_eq!(counts(&["--overwrite"]).await, [0, expected.len(), 0]);

    // A key that has become a lock since the backup stays held.
    let (client, key) = (cluster.client(), expected.keys().next().unwrap());
    client.delete(key.clone(), None).await.unwrap();
    let lock = client.lock_key(key.clone(), WAIT_TIMEOUT, WAIT_TIMEOUT).await.unwrap().unwrap();
    assert_eq!(counts(&["--overwrite"]).await, [0, expected.len(), 0]);
    lock.proclaim("still held").await.unwrap();
}
