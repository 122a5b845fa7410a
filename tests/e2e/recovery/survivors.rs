//! After the manual's recoveries, a cluster has every write that a surviving disk or a backup held.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_harness::{Cluster, all_led, evenkeel, http, leaders, relaxed, until_printed, wait_until};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v3::FollowerReport;
use http::Method;

use super::advice::follow_problems;
use super::backup_pages::{Terminal, blocks};
use super::identity::copy_over;
use super::shapes::{give_up_lost_writes, until_succeeds};
use crate::cluster::backup::records;

const PAGE: &str = "special-recoveries.md";
pub const SCHEDULE: &str = "mkdir -p /backup && evenkeel backup --directory /backup --keep 1";

/// What the acknowledged writes add up to.
#[derive(Default)]
pub struct Model(pub BTreeMap<Bytes, Bytes>);

impl Model {
    /// Applies changes such as `a=1 b=` to one of two partitions. An empty value deletes. It also writes before lost writes
    /// are restored, as a gateway of release 0.8.0 would.
    pub async fn write(&mut self, cluster: &Cluster, partition: u32, changes: &str) {
        let client = cluster.client();
        client.identify_as_restore();
        for (name, value) in changes.split(' ').map(|change| change.split_once('=').unwrap()) {
            let mut keys = (0..).map(|number| Bytes::from(format!("{name}-{number}")));
            let key = keys.find(|key| partition_of(key, 2).0 == partition).unwrap();
            if value.is_empty() {
                self.0.remove(&key);
                client.delete(key, None).await.unwrap();
            } else {
                self.0.insert(key.clone(), value.to_owned().into());
                client.put(key, value.to_owned(), None).await.unwrap();
            }
        }
    }
}

/// Leaves only broker 2, and follows the remedies of health.
pub async fn lose_majority(cluster: &mut Cluster) {
    cluster.kill(2);
    (0..2).for_each(|node| cluster.lose_disk(node));
    cluster.restart(2);
    cluster
        .wait_for("only the survivor", |view| view.brokers.iter().all(|of| of.reachable == (of.node_id == 2)))
        .await;
    (0..2).for_each(|node| cluster.restart(node));
    cluster.wait_for("all brokers", |view| view.brokers.iter().all(|of| of.reachable)).await;
    follow_problems(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_gets_exactly_the_writes_that_it_lacks() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2)).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    let restore = blocks(PAGE, "Recover from the loss of a majority", "sh").pop().unwrap();
    model.write(&cluster, 1, "a=1 b=1 c=1 d=1 e=1 same=1").await;
    model.write(&cluster, 2, "x=1 y=1").await;
    terminal.succeeds("evenkeel backup early").await;
    // No record shows that the survivor is ahead of that backup in partition 2, nor that it is behind the next.
    model.write(&cluster, 2, "y=").await;
    until_succeeds(&cluster, "verify").await;
    cluster.kill(2);
    cluster.wait_until_failed_over(2).await;
    model.write(&cluster, 1, "a=2 b= c=2 d=2 e= f=2").await;
    model.write(&cluster, 2, "z=2").await;
    terminal.until_succeeds(SCHEDULE).await;
    let backed_up = model.0.clone();
    lose_majority(&mut cluster).await;
    model.write(&cluster, 1, "c=3 d= e=3 g=3").await;
    terminal.succeeds(&format!("{SCHEDULE} 2>&1")).await;

    let survived = records(&cluster.client()).await;
    let refused = terminal.fails("evenkeel restore early --partition 1-2 --overwrite").await;
    assert!(refused.contains("replaces 2 records") && refused.contains("--lost-writes"), "{refused}");
    assert!(terminal.succeeds("evenkeel restore early --lost-writes 2>&1").await.contains("lacks no write"));
    // The deletes since the recovery stay known across a split, which a closed partition does not allow.
    give_up_lost_writes(&cluster).await;
    until_succeeds(&cluster, "cluster set-partitions 4 --yes").await;
    let planned = terminal.succeeds(&format!("{restore} --dry-run")).await;
    assert!(planned.contains("2 written, 1 updated, 1 deleted, 4 kept"), "{planned}");
    assert_eq!(records(&cluster.client()).await, survived);

    terminal.succeeds(&restore).await;
    assert_eq!(records(&cluster.client()).await, model.0);
    model.write(&cluster, 1, "f= b=4").await;
    terminal.succeeds(&restore).await;
    assert_eq!(records(&cluster.client()).await, model.0);

    let told = terminal.succeeds(&format!("{restore} --overwrite 2>&1")).await;
    assert!(told.contains("undoes the changes of 6 keys"), "{told}");
    assert_eq!(records(&cluster.client()).await, backed_up);
}

/// Waits until health asks for `--lost-writes`, or no longer does.
pub async fn until_lost_writes_are_owed(cluster: &Cluster, expected: bool) {
    wait_until("the warning about lost writes", async || {
        let health = http(Method::GET, &cluster.api("/v1/health")).await?.json().to_string();
        if health.contains("LOST_WRITES") == expected { Ok(()) } else { Err(health) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_recovery_from_one_copy_gets_the_later_backup_and_its_rules() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2)).await;
    cluster.wait_for_version("0.5").await;
    let (terminal, copy) = (Terminal::new(folder.path(), &cluster, ""), folder.path().join("copy"));
    model.write(&cluster, 1, "a=1 b=1 back=1").await;
    until_succeeds(&cluster, "verify").await;
    cluster.kill(2);
    copy_over(&cluster.data_directory(2), &copy);
    cluster.wait_until_failed_over(2).await;
    until_succeeds(&cluster, "colocate add orders/").await;
    for key in (0..8).map(|number| Bytes::from(format!("orders/1/{number}"))) {
        cluster.client().put(key.clone(), "1", None).await.unwrap();
        model.0.insert(key, "1".into());
    }
    for (round, changes) in ["a=2 b= back=2", "a=3 c=3 back=1"].into_iter().enumerate() {
        model.write(&cluster, 1, changes).await;
        terminal.until_succeeds(SCHEDULE).await;
        cluster.kill(2);
        copy_over(&copy, &cluster.data_directory(2));
        lose_majority(&mut cluster).await;
        model.write(&cluster, 1, &format!("since={round}")).await;
        until_lost_writes_are_owed(&cluster, true).await;
        terminal.succeeds(&format!("{SCHEDULE} 2>&1")).await;
        let refused = terminal.fails("evenkeel backup - | evenkeel backup verify - --record").await;
        assert!(refused.contains("--lost-writes"), "{refused}");
        // No partition had the rule, and the gateway routes by it.
        wait_until("the rule", async || {
            let rules = cluster.client().keyspace().await.map_err(|error| error.to_string())?.colocations;
            if rules.len() == 1 { Ok(()) } else { Err(format!("{rules:?}")) }
        })
        .await;
        let told = terminal.fails("evenkeel restore /backup --lost-writes").await;
        assert_eq!(told.contains("partition 1 stays closed"), round == 0, "{told}");
        assert_eq!(told.contains("keys differ from that backup"), round == 1, "{told}");
        assert_eq!(records(&cluster.client()).await, model.0);
        // Only the operator knows who has written since the recovery, and that the first loss was repaired.
        until_lost_writes_are_owed(&cluster, true).await;
        give_up_lost_writes(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_holds_although_the_broker_was_replacing_its_empty_replicas() {
    let (mut cluster, mut model) = (Cluster::start(relaxed(3, 2)).await, Model::default());
    cluster.wait_for_version("0.5").await;
    model.write(&cluster, 1, "a=1").await;
    until_succeeds(&cluster, "verify").await;
    let inventory = cluster.data_directory(0).join("replicas.json");
    (0..2).for_each(|node| cluster.lose_disk(node));
    (0..2).for_each(|node| cluster.restart(node));
    until_printed(&cluster, "health", "--partition 0 --partition 1 --partition 2 --rely-on 2").await;
    cluster.kill(0);
    // It was deleting the replica of partition 1, and had deleted that of partition 2.
    std::fs::write(inventory, r#"{"held":{"0":0},"deleting":[1],"exporting":null}"#).unwrap();
    let rebuild =
        format!("broker rebuild --config {} --partition 0-2 --rely-on 2", cluster.config_file(0).display());
    let output = evenkeel(rebuild.split(' ')).await;
    assert!(output.status.success(), "{output:?}");
    cluster.restart(0);
    until_succeeds(&cluster, "health").await;
    assert_eq!(records(&cluster.client()).await, model.0);

    until_lost_writes_are_owed(&cluster, true).await;
    let list = async || http(Method::GET, &cluster.api("/v2/records")).await.unwrap();
    let refused = list().await;
    assert!(refused.status == 503 && refused.text().contains("--lost-writes"), "{}", refused.text());
    until_succeeds(&cluster, "restore --abandon --partition 1-2").await;
    assert_eq!(list().await.status, 200);
    until_lost_writes_are_owed(&cluster, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_keeps_the_last_backup_before_a_revert() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    let (data, snapshot) = (cluster.data_directory(0), folder.path().join("snapshot"));
    // So many that the positions pass those of the undone writes.
    let many = ["b=later"; 30].join(" ");
    for (from, to, changes) in [(&data, &snapshot, "a=undone"), (&snapshot, &data, &many)] {
        cluster.gateways[0].kill();
        cluster.kill(0);
        copy_over(from, to);
        cluster.restart(0);
        cluster.gateways[0].restart();
        cluster.wait_for("all leaders", all_led).await;
        for partition in [1, 2] {
            model.write(&cluster, partition, changes).await;
        }
        for _ in 0..2 {
            // The cluster knows backups by the second in which they began.
            terminal
                .succeeds(&format!("sleep 1 && {SCHEDULE} --compression none && evenkeel backup file"))
                .await;
        }
    }
    for files in ["/backup/*", "file*"] {
        let counts = terminal.succeeds(&format!("grep -hc undone {files} | sort")).await;
        assert_eq!(Vec::from_iter(counts.lines()), ["0", "2"], "{files}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_an_undone_history_replaces_no_later_write() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2)).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    // The survivor's log is the shorter one, as if it had lagged.
    let undone = ["a=undone"; 30].join(" ");
    for (is_revert, changes) in [(false, &*undone), (true, "a=later b=later")] {
        cluster.gateways[0].kill();
        (0..3).for_each(|node| cluster.kill(node));
        for node in 0..3 {
            let (data, snapshot) = (cluster.data_directory(node), folder.path().join(node.to_string()));
            let (from, to) = if is_revert { (snapshot, data) } else { (data, snapshot) };
            copy_over(&from, &to);
            cluster.restart(node);
        }
        cluster.gateways[0].restart();
        cluster.wait_for("all leaders", all_led).await;
        model.write(&cluster, 1, changes).await;
        until_succeeds(&cluster, "verify").await;
        if !is_revert {
            terminal.until_succeeds(SCHEDULE).await;
        }
    }
    lose_majority(&mut cluster).await;
    let refused = terminal.fails("evenkeel restore /backup --lost-writes").await;
    assert!(refused.contains("revert to snapshots"), "{refused}");
    assert_eq!(records(&cluster.client()).await, model.0);
    give_up_lost_writes(&cluster).await;
    until_lost_writes_are_owed(&cluster, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn surviving_partitions_are_restored_over_an_older_backup() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut spec = relaxed(2, 2);
    spec.replication_factor = 1;
    let mut old = Cluster::start(spec).await;
    old.wait_for_version("0.5").await;
    let (terminal, steps) =
        (Terminal::new(folder.path(), &old, ""), blocks(PAGE, "Save the partitions that serve", "sh"));
    for partition in [1, 2] {
        model.write(&old, partition, "a=1 b=1 c=1").await;
    }
    terminal.succeeds(&format!("{SCHEDULE} && evenkeel colocate add orders/")).await;
    model.write(&old, 2, "a=2 b= d=2").await;
    // It has the system group too.
    old.lose_disk(0);
    old.wait_for("only partition 2 to serve", |view| leaders(view).keys().eq(&[2])).await;
    terminal.succeeds(&steps[0].replace("1,3-12", "2")).await;
    drop(old);

    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    let restore = steps.iter().find(|step| step.contains("--survivors")).unwrap();
    let terminal = Terminal::new(folder.path(), &new, "");
    terminal.succeeds(&format!("{SCHEDULE} && {restore}")).await;
    let refused = terminal.fails("evenkeel restore /backup --lost-writes").await;
    assert!(refused.contains("may be from before a restore"), "{refused}");
    assert_eq!(records(&new.client()).await, model.0);
    assert_eq!(new.client().keyspace().await.unwrap().colocations.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_two_losses_is_repaired_from_the_backup_before_it() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["2=1"]])).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    model.write(&cluster, 2, "b=1").await;
    for partition in [1, 2] {
        model.write(&cluster, partition, "a=1 b=").await;
        terminal.until_succeeds(SCHEDULE).await;
        cluster.lose_disk(partition as usize);
        cluster.restart(partition as usize);
        until_succeeds(&cluster, &format!("cluster accept-loss --partition {partition} --yes")).await;
        until_succeeds(&cluster, "health").await;
    }
    terminal.succeeds(&blocks(PAGE, "Recover a lost partition", "sh")[1]).await;
    assert_eq!(records(&cluster.client()).await, model.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_disk_and_a_backup_each_give_what_is_later() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut old = Cluster::start(relaxed(3, 2)).await;
    old.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &old, "");
    let [first, second, lagging] = [0, 1, 2].map(|node| old.data_directory(node).display().to_string());
    model.write(&old, 1, "a=1 b=1").await;
    until_succeeds(&old, "verify").await;
    let refused = terminal.fails(&format!("evenkeel backup lagged --data-directory {lagging}")).await;
    assert!(refused.contains("its broker runs"), "{refused}");
    old.kill(2);
    old.wait_until_failed_over(2).await;
    model.write(&old, 1, "a=2 b=").await;
    terminal.until_succeeds(SCHEDULE).await;
    let backed_up = model.0.clone();
    // Both remaining disks have the last write, but the follower's does not say that it is committed.
    model.write(&old, 1, "a= c=3").await;
    (0..2).for_each(|node| old.kill(node));

    let checksums = format!("find {first} -type f ! -name reserve | sort | xargs cksum");
    let before = terminal.succeeds(&checksums).await;
    let both = format!("{second} --data-directory {lagging}");
    for (file, disks) in [("one", &first), ("two", &both), ("lagged", &lagging)] {
        terminal.succeeds(&format!("evenkeel backup {file} --data-directory {disks}")).await;
    }
    assert_eq!(terminal.succeeds(&checksums).await, before);
    assert!(
        terminal
            .fails(&format!("evenkeel backup one --data-directory {lagging}"))
            .await
            .contains("name a new file")
    );
    drop(old);

    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    for (files, expected) in
        [("one", &model.0), ("/backup --survivors two", &model.0), ("/backup --survivors lagged", &backed_up)]
    {
        Terminal::new(folder.path(), &new, "").succeeds(&format!("evenkeel restore {files}")).await;
        assert_eq!(records(&new.client()).await, *expected, "{files}");
        for key in expected.keys() {
            new.client().delete(key.clone(), None).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_goes_back_no_further_than_was_asked() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let cluster = Cluster::start(relaxed(1, 2).broker("cluster.id", "prod")).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    model.write(&cluster, 1, "a=open b=open").await;
    terminal.succeeds(SCHEDULE).await;
    let backed_up = model.0.clone();
    model.write(&cluster, 1, "a=paid").await;
    // Times have whole milliseconds.
    let until = terminal.succeeds("sleep 0.01; date +%s%3N; sleep 0.01").await;
    Model::default().write(&cluster, 1, "b=spoilt").await;
    let undo = format!("evenkeel restore /backup --until {} --overwrite", until.trim());
    let result = terminal.succeeds(&format!("{undo} --prefix b --output json 2> /dev/null")).await;
    assert!(result.contains(r#""cluster":"prod""#), "{result}");

    let refused = terminal.fails(&undo).await;
    assert!(
        refused.starts_with("cluster prod\n") && refused.contains("has had writes in between"),
        "{refused}"
    );
    assert_eq!(records(&cluster.client()).await, model.0);
    terminal.succeeds(&format!("{} 2>&1", refused.split('`').nth(1).unwrap())).await;
    assert_eq!(records(&cluster.client()).await, backed_up);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worse_backup_names_the_better_one_and_ends_no_warning() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["2=1"]])).await;
    let cluster_uuid = cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    model.write(&cluster, 1, "a=1").await;
    terminal.until_succeeds(SCHEDULE).await;
    let report =
        FollowerReport { cluster_uuid, name: "a:/chain#1".into(), every_ms: 600_000, cut_at_unix_ms: 0 };
    cluster.client().report_follower(report).await.unwrap();
    cluster.lose_disk(1);
    cluster.restart(1);
    until_succeeds(&cluster, "cluster accept-loss --partition 1 --yes").await;
    until_succeeds(&cluster, "health").await;

    let refused = terminal.fails("evenkeel restore /backup --lost-writes").await;
    assert!(records(&cluster.client()).await.is_empty());
    for restore in [refused.split('`').nth(1).unwrap(), "evenkeel restore /backup --keep-existing"] {
        let said = terminal.succeeds(&format!("{restore} 2>&1")).await;
        assert!(said.contains("the continuous backup into a:/chain#1"), "{said}");
        assert_eq!(records(&cluster.client()).await, model.0);
        let unrecorded = terminal.fails("evenkeel backup verify /backup --record").await;
        assert!(unrecorded.contains("--lost-writes"), "{unrecorded}");
    }
}
