//! After the manual's recoveries, a cluster has every write that a surviving disk or a backup held.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_harness::{Cluster, leaders, relaxed};
use evenkeel_protocol::partition_of;

use super::advice::follow_health;
use super::backup::records;
use super::backup_pages::{Terminal, blocks};
use super::shapes::until_succeeds;

const PAGE: &str = "disaster-recovery.md";
const SCHEDULE: &str = "mkdir -p /backup && evenkeel backup --directory /backup --keep 1";

/// What the acknowledged writes add up to.
#[derive(Default)]
struct Model(BTreeMap<Bytes, Bytes>);

impl Model {
    /// Applies changes such as `a=1 b=` to one of two partitions. An empty value deletes.
    async fn write(&mut self, cluster: &Cluster, partition: u32, changes: &str) {
        let client = cluster.client();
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
async fn lose_majority(cluster: &mut Cluster) {
    cluster.kill(2);
    (0..2).for_each(|node| cluster.lose_disk(node));
    cluster.restart(2);
    cluster
        .wait_for("only the survivor", |view| view.brokers.iter().all(|of| of.reachable == (of.node_id == 2)))
        .await;
    (0..2).for_each(|node| cluster.restart(node));
    cluster.wait_for("all brokers", |view| view.brokers.iter().all(|of| of.reachable)).await;
    follow_health(cluster).await;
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
    terminal.succeeds(SCHEDULE).await;

    let survived = records(&cluster.client()).await;
    let refused = terminal.fails("evenkeel restore early --partition 1-2 --overwrite").await;
    assert!(refused.contains("replaces 2 records") && refused.contains("--lost-writes"), "{refused}");
    assert!(terminal.succeeds("evenkeel restore early --lost-writes").await.contains("lacks no write"));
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

#[tokio::test(flavor = "multi_thread")]
async fn surviving_partitions_are_restored_over_an_older_backup() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut spec = relaxed(2, 2);
    spec.replication_factor = 1;
    let mut old = Cluster::start(spec).await;
    old.wait_for_version("0.5").await;
    let (terminal, steps) =
        (Terminal::new(folder.path(), &old, ""), blocks(PAGE, "Recover from a backup", "sh"));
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
    Terminal::new(folder.path(), &new, "").succeeds(&format!("{SCHEDULE} && {restore}")).await;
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
