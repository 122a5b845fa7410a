//! Backups of one instant, continuous backups, and restores to a time.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use evenkeel_client::{Client, JoinOptions};
use evenkeel_harness::{
    Cluster, Process, WAIT_TIMEOUT, all_led, command, http, relaxed, require, until_printed, wait_until,
};
use futures::future::select_all;
use http::Method;
use rustix::process::Signal;
use serde_json::Value;

use super::backup_pages::{Terminal, blocks};
use super::identity::copy_over;
use crate::cluster::backup::{fill, records};
use crate::faults::connectivity::near_brokers;
use crate::faults::high_latency::{far_brokers, reaches};

const PROGRAMS: usize = 4;
const BACKUPS: usize = 3;
/// Much shorter than the distance, and leaves the backups some CPU.
const STEP_PAUSE: Duration = Duration::from_millis(5);

async fn must(cluster: &Cluster, line: &str) -> String {
    let (code, printed) = command(cluster, line).await;
    assert_eq!(code, 0, "{line}: {printed}");
    printed
}

async fn empty_cluster() -> Cluster {
    let cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    cluster
}

/// Writes each step once the one before it is acknowledged.
async fn write_steps(client: &Client, program: usize) {
    for step in 0..u32::MAX {
        while client.put(format!("{program}/{step}"), "", None).await.is_err() {}
        tokio::time::sleep(STEP_PAUSE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_load_with_a_distant_broker_is_not_torn() {
    let folder = tempfile::tempdir().unwrap();
    let file = |number: usize| folder.path().join(number.to_string()).display().to_string();
    let mut old = Cluster::start_balanced(relaxed(3, 6).gateways(2)).await;
    let (near, far) = (near_brokers(&old), far_brokers(&old, Duration::from_millis(75)));
    old.gateways[0].kill();
    let config = old.config_file(0).with_file_name("gateway-0.toml");
    reaches(&config, &[&near[..2], &far[2..]].concat());
    old.gateways[0].restart();
    old.wait_for("all leaders", all_led).await;
    let client = old.client_of(1);
    let backups = async {
        for number in 0..BACKUPS {
            // The writers' gateway may have stalled.
            client.put(format!("before/{number}"), "", None).await.unwrap();
            // A stalled machine may leave a backup without a cut, which then fails.
            until_printed(&old, &format!("backup {}", file(number)), "consistent: true").await;
        }
    };
    tokio::select! {
        () = backups => {}
        _ = select_all((0..PROGRAMS).map(|program| Box::pin(write_steps(&client, program)))) => unreachable!(),
    }
    let unordered = must(&old, &format!("backup {} --per-partition", file(BACKUPS))).await;
    assert!(unordered.contains("consistent: false"), "{unordered}");
    drop(old);

    let new = empty_cluster().await;
    assert!(
        must(&new, &format!("backup verify {} -o json", file(BACKUPS)))
            .await
            .contains(r#""consistent":false"#)
    );
    let mut counts = Vec::new();
    // No step is ever deleted, so each backup has all that the one before it had.
    for number in 0..BACKUPS {
        must(&new, &format!("restore {} --overwrite", file(number))).await;
        let keys: BTreeSet<String> = records(&new.client())
            .await
            .into_keys()
            .map(|key| String::from_utf8(key.into()).unwrap())
            .collect();
        for program in 0..PROGRAMS {
            let steps = keys.iter().filter(|key| key.starts_with(&format!("{program}/"))).count();
            let missing = (0..steps).find(|step| !keys.contains(&format!("{program}/{step}")));
            assert_eq!(missing, None, "backup {number} has later steps of program {program}");
        }
        counts.push(keys.len());
    }
    assert!(counts[0] < counts[BACKUPS - 1], "there was no load: {counts:?}");
}

/// `evenkeel backup --follow`, which writes to `backup` in the folder.
pub struct ContinuousBackup {
    process: Process,
    directory: PathBuf,
}

impl ContinuousBackup {
    pub fn start(folder: &Path, cluster: &Cluster) -> Self {
        let directory = folder.join("backup");
        std::fs::create_dir_all(&directory).unwrap();
        let gateway = format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]);
        let args = [
            "backup",
            "--follow",
            "--every=10s",
            "-o=json",
            &gateway,
            "--directory",
            directory.to_str().unwrap(),
        ];
        Self { process: Process::start("continuous", args, &folder.join("continuous.log")), directory }
    }

    /// The lines of the files that all continuous backups of the folder have written.
    fn files(&self) -> Vec<Value> {
        self.process.log().lines().filter_map(|line| line.parse::<Value>().ok()).collect()
    }

    /// Waits for a cut that was asked for after this call. Returns its file and time.
    pub async fn next_cut(&self) -> (PathBuf, String) {
        let began = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let line = format!("backup verify {} -o json", self.directory.display());
        let mut seen = 0;
        wait_until("a cut", async || {
            let written = self.files().len();
            if written == std::mem::replace(&mut seen, written) {
                return Err(self.process.log_tail());
            }
            let output = evenkeel_harness::evenkeel(line.split(' ')).await;
            let report: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
            let chains = report["chains"].as_array().unwrap().iter();
            let mut cuts = chains.flat_map(|chain| chain["cuts"].as_array().unwrap());
            let cut =
                cuts.find(|cut| cut["askedAtUnixMs"].as_u64() > Some(began) && cut["consistent"] == true);
            let text = |field: &str| {
                cut.map(|cut| cut[field].as_str().unwrap().to_owned()).ok_or(report.to_string())
            };
            Ok((self.directory.join(text("file")?), text("at")?))
        })
        .await
    }

    async fn stop(&mut self) {
        self.process.signal(Signal::TERM);
        assert!(self.process.ended().await.success(), "{}", self.process.log());
    }
}

async fn put_orders(client: &Client, numbers: std::ops::Range<u32>, value: &'static str) {
    for number in numbers {
        client.put(format!("orders/{number}"), value, None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_outlasts_failures_undoes_a_delete_and_replaces_its_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let mut old = Cluster::start_balanced(relaxed(3, 3)).await;
    old.wait_for_version("0.5").await;
    let client = old.client();
    put_orders(&client, 0..20, "first").await;
    let mut continuous = ContinuousBackup::start(folder.path(), &old);
    let directory = continuous.directory.display().to_string();
    continuous.next_cut().await;
    let (code, refusal) = command(&old, &format!("backup --follow --directory {directory}")).await;
    assert!(code == 1 && refusal.contains("another `evenkeel backup --follow`"), "{refusal}");

    old.kill(0);
    put_orders(&client, 10..30, "second").await;
    continuous.process.kill();
    client.delete("orders/0", None).await.unwrap();
    continuous.process.restart();
    let (before, (_, until)) = (records(&client).await, continuous.next_cut().await);
    let kinds: Vec<Value> = continuous.files().iter().map(|file| file["kind"].clone()).collect();
    assert_eq!(kinds.iter().filter(|kind| *kind == "full").count(), 1, "{}", continuous.process.log());

    must(&old, "delete --prefix orders/ --yes").await;
    client.put("orders/1", "newer", None).await.unwrap();
    continuous.next_cut().await;
    let terminal = Terminal::new(folder.path(), &old, "");
    let undo = &blocks("disaster-recovery.md", "Undo a mistake", "sh")[0];
    let said = terminal.succeeds(&format!("{} 2>&1", undo.replace("'10m ago'", &until))).await;
    assert!(said.contains(r#"warning: 1 records, such as "orders/1", had other values"#), "{said}");
    let mut expected = before.clone();
    expected.insert("orders/1".into(), "newer".into());
    assert_eq!(records(&client).await, expected);
    continuous.process.kill();
    drop(old);

    // As after `evenkeel deploy`, the new cluster is followed into the same directory at once.
    let new = empty_cluster().await;
    let mut continuous = ContinuousBackup::start(folder.path(), &new);
    continuous.next_cut().await;
    for (time, problem) in [("2027-01-05T14:03:00", "zone"), ("2020-01-01T00:00:00Z", "before")] {
        let (code, refusal) = command(&new, &format!("restore {directory} --until {time}")).await;
        assert!(code == 2 && refusal.contains(problem), "{refusal}");
    }
    assert!(records(&new.client()).await.is_empty());
    assert!(must(&new, &format!("restore {directory} --until {until}")).await.contains(&until));
    assert_eq!(records(&new.client()).await, before);
    continuous.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs conda-forge's rclone"]
async fn a_shipped_chain_restores_as_far_as_it_has_arrived() {
    require("rclone", "rclone");
    let folder = tempfile::tempdir().unwrap();
    let old = empty_cluster().await;
    let (client, mut continuous) = (old.client(), ContinuousBackup::start(folder.path(), &old));
    let mut cuts = Vec::new();
    for round in 0..3 {
        put_orders(&client, round * 5..round * 5 + 10, ["a", "b", "c"][round as usize]).await;
        cuts.push((records(&client).await, continuous.next_cut().await));
    }
    continuous.process.kill();
    let [(first, (_, first_at)), (_, (segment, _)), (last, _)] = &cuts[..] else { unreachable!() };
    let ship = &blocks("backup.md", "Ship the files", "sh")[0];
    let ship = format!("HOME=. {}", ship.replace("remote:evenkeel", "copy"));
    drop(old);

    let new = empty_cluster().await;
    let (client, terminal) = (new.client(), Terminal::new(folder.path(), &new, ""));
    terminal.succeeds(&ship).await;
    let copy = folder.path().join("copy").join(segment.file_name().unwrap());
    let bytes = std::fs::read(&copy).unwrap();
    // The last cut before that segment, which a stall may have put after the first.
    let files = continuous.files();
    let intact = files.iter().take_while(|file| Path::new(file["file"].as_str().unwrap()) != segment);
    let remedy = format!("--until {}", intact.last().unwrap()["at"].as_str().unwrap());
    std::fs::write(&copy, &bytes[..bytes.len() / 2]).unwrap();
    let cut_short = terminal.fails("evenkeel restore copy").await;
    std::fs::remove_file(&copy).unwrap();
    for refusal in [cut_short, terminal.fails("evenkeel restore copy").await] {
        assert!(refusal.contains(&remedy), "{refusal}");
    }
    terminal.fails("evenkeel backup verify copy").await;
    assert!(records(&client).await.is_empty() && client.unfinished_restore().await.unwrap().is_none());

    terminal.succeeds(&format!("evenkeel restore copy --until {first_at}")).await;
    assert_eq!(records(&client).await, *first);
    terminal
        .succeeds(&format!("{ship} && evenkeel backup verify copy && evenkeel restore copy --overwrite 2>&1"))
        .await;
    assert_eq!(records(&client).await, *last);

    // No backup has arrived for a long time, and pruning still leaves the last ones.
    let prune = blocks("backup.md", "Ship the files", "sh")[1].replace("remote:evenkeel", "copy");
    let age = "export HOME=. && touch copy/expired && touch -d 2020-01-01 copy/*";
    terminal.succeeds(&format!("{age} && {prune} && diff -r backup copy")).await;
}

async fn is_closed(cluster: &Cluster, cause: &str) {
    for (method, path) in [(Method::GET, "/large"), (Method::DELETE, "/large"), (Method::GET, "")] {
        let refused = http(method, &cluster.api(&format!("/v2/records{path}"))).await.unwrap();
        assert!(refused.status == 503 && refused.text().contains(cause), "{path}: {}", refused.text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_was_started_over_serves_nothing_before_its_restore() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let old = empty_cluster().await;
    old.client().put("stock", "1000", None).await.unwrap();
    must(&old, &format!("backup {file}")).await;
    drop(old);

    let mut new = Cluster::start(relaxed(1, 2).gateway("routing.await_restore", "true")).await;
    is_closed(&new, "awaits a restore").await;
    until_printed(&new, "health", "has awaited a restore").await;
    let client = new.client();
    let restore = format!("restore {file}");
    let (sum, _) = tokio::join!(Box::pin(client.increment("stock", 1, None)), Box::pin(must(&new, &restore)));
    assert_eq!(sum.unwrap(), 1001);

    client.delete("stock", None).await.unwrap();
    new.gateways[0].kill();
    new.gateways[0].restart();
    assert!(client.put("stock", "0", None).await.is_ok(), "the setting has closed a cluster that has begun");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_lacks_a_partition_leaves_the_cluster_closed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let old = empty_cluster().await;
    fill(&old.client(), 50).await;
    must(&old, &format!("backup {file} --partition 1")).await;
    drop(old);

    let new = Cluster::start(relaxed(1, 2).gateway("routing.await_restore", "true")).await;
    until_printed(&new, "health", "has awaited a restore").await;
    let (code, printed) = command(&new, &format!("restore {file}")).await;
    assert!(code == 0 && printed.contains("still refuses applications"), "{printed}");
    is_closed(&new, "awaits a restore").await;
    must(&new, "restore --abandon").await;
    assert!(!records(&new.client()).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_grants_nothing_until_it_is_finished() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let old = empty_cluster().await;
    fill(&old.client(), 50).await;
    old.client().put("large", vec![b'x'; 20_000], None).await.unwrap();
    must(&old, &format!("backup {file}")).await;
    let expected = records(&old.client()).await;
    must(&old, &format!("backup {file}-later")).await;
    drop(old);

    // This limit stops the restore at the large record.
    let mut new = Cluster::start(relaxed(1, 2)).await;
    new.wait_for_version("0.5").await;
    let restart = async |cluster: &mut Cluster, limit: u32| {
        cluster.gateways[0].kill();
        cluster.gateways[0].set("limits.value_bytes_max", limit);
        cluster.gateways[0].restart();
        cluster.wait_for("all leaders", all_led).await;
        cluster.wait_for_version("0.5").await;
    };
    let is_refused = async |cluster: &Cluster, line: &str, cause: &str| {
        let (code, printed) = command(cluster, line).await;
        assert!(code != 0 && printed.contains(cause), "{line}: {printed}");
    };
    is_refused(&new, &format!("backup {file}"), "it is of another cluster").await;
    is_refused(&new, "backup -", "has never had a record").await;
    restart(&mut new, 10_000).await;
    let (code, printed) = command(&new, &format!("restore {file}")).await;
    assert_ne!(code, 0, "{printed}");
    restart(&mut new, 100_000).await;
    let (code, verdict) = until_printed(&new, "health -o json", "RESTORING").await;
    assert!(code != 0 && verdict.contains(r#""healthy":false"#), "{verdict}");
    is_closed(&new, "is being restored").await;
    for destination in [&file, "-"] {
        is_refused(&new, &format!("backup {destination}"), "a restore of the cluster is unfinished").await;
    }
    is_refused(&new, &format!("restore {file}-later --overwrite"), "a part of another backup").await;

    let client = new.client();
    let mut options = JoinOptions::new("nightly", 1, "test");
    options.timeout = WAIT_TIMEOUT;
    let member = async {
        let lock = client.lock_with(options).await.unwrap();
        assert!(records(&client).await == expected, "a shard was granted on half a restore");
        lock.release().await.unwrap();
    };
    let operator = async {
        let lock = client.lock_key("lock", WAIT_TIMEOUT, Duration::from_secs(2)).await;
        assert!(!matches!(lock, Ok(Some(_))), "a key lock was granted");
        until_printed(&new, "pools describe nightly", "test").await;
        let continued = verdict.split_once("`evenkeel ").unwrap().1.split('`').next().unwrap();
        must(&new, continued.split(" --gateway").next().unwrap().split(" --api").next().unwrap()).await;
    };
    tokio::join!(Box::pin(member), Box::pin(operator));
    assert!(client.lock_key("lock", WAIT_TIMEOUT, WAIT_TIMEOUT).await.unwrap().is_some());
    must(&new, "health --wait-healthy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_ends_when_its_cluster_is_put_back_to_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let mut old = empty_cluster().await;
    let (data, snapshot) = (old.data_directory(0), folder.path().join("snapshot"));
    for (from, to, numbers) in [(&data, &snapshot, 0..10), (&snapshot, &data, 10..60)] {
        old.gateways[0].kill();
        old.kill(0);
        copy_over(from, to);
        old.restart(0);
        old.gateways[0].restart();
        old.wait_for("all leaders", all_led).await;
        put_orders(&old.client(), numbers, "").await;
        let mut continuous = ContinuousBackup::start(folder.path(), &old);
        continuous.next_cut().await;
        continuous.stop().await;
    }
    let expected = records(&old.client()).await;
    assert_eq!(expected.len(), 50);
    drop(old);
    let new = empty_cluster().await;
    must(&new, &format!("restore {}/backup", folder.path().display())).await;
    assert_eq!(records(&new.client()).await, expected);
}
