//! A partition that may lack lost writes serves only once it is repaired or named, also in a cluster restored from it.

use evenkeel_client::JoinOptions;
use evenkeel_harness::{Cluster, WAIT_TIMEOUT, http, relaxed};
use evenkeel_protocol::partition_of;
use http::Method;

use super::backup_pages::Terminal;
use super::shapes::until_succeeds;
use super::survivors::{Model, SCHEDULE, until_lost_writes_are_owed};
use crate::cluster::backup::records;

/// The HTTP status of a get for each of two partitions, of a key that is never written.
async fn statuses(cluster: &Cluster) -> Vec<u16> {
    let mut statuses = Vec::new();
    for partition in [1, 2] {
        let mut keys = (0..).map(|number| format!("absent-{number}"));
        let key = keys.find(|key| partition_of(key.as_bytes(), 2).0 == partition).unwrap();
        let response = http(Method::GET, &cluster.api(&format!("/v2/records/{key}"))).await.unwrap();
        statuses.push(response.status.as_u16());
    }
    statuses
}

/// A cluster that has lost both partitions since the backup `before`, and accepted that.
async fn after_a_loss(folder: &std::path::Path, model: &mut Model) -> Cluster {
    let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["1=1"]])).await;
    cluster.wait_for_version("0.5").await;
    for partition in [1, 2] {
        model.write(&cluster, partition, "a=1 b=1").await;
    }
    Terminal::new(folder, &cluster, "").until_succeeds("evenkeel backup before.zst").await;
    lose_both_partitions(&mut cluster).await;
    cluster
}

async fn lose_both_partitions(cluster: &mut Cluster) {
    cluster.lose_disk(1);
    cluster.restart(1);
    until_succeeds(cluster, "cluster accept-loss --partition 1,2 --yes").await;
    until_succeeds(cluster, "health").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_partition_serves_only_once_it_is_repaired_or_named() {
    for repair in ["--keep-existing", "--lost-writes"] {
        let folder = tempfile::tempdir().unwrap();
        let cluster = after_a_loss(folder.path(), &mut Model::default()).await;
        let terminal = Terminal::new(folder.path(), &cluster, "");
        terminal.succeeds("evenkeel backup after.zst 2>&1").await;
        terminal.succeeds("evenkeel restore after.zst --partition 1 --keep-existing 2>&1").await;
        assert_eq!(statuses(&cluster).await, [503, 503]);

        let said =
            terminal.succeeds(&format!("evenkeel restore before.zst --partition 1 {repair} 2>&1")).await;
        assert!(said.contains("partition 1 serves") && said.contains("partition 2 still refuses"), "{said}");
        let refused = terminal.fails("evenkeel restore --abandon").await;
        terminal.succeeds("evenkeel restore --abandon --partition 1").await;
        terminal.fails("evenkeel restore --abandon --partition 2-3").await;
        assert_eq!(statuses(&cluster).await, [404, 503], "{repair}");

        let said =
            terminal.succeeds(refused.split('`').find(|part| part.contains("--abandon")).unwrap()).await;
        assert!(said.contains("lost writes of partition 2 are given up"), "{said}");
        assert_eq!(statuses(&cluster).await, [404, 404]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_or_disk_before_the_repair_leaves_its_new_cluster_closed() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut old = after_a_loss(folder.path(), &mut model).await;
    let terminal = Terminal::new(folder.path(), &old, "");
    terminal.succeeds("evenkeel restore before.zst --partition 1 --lost-writes").await;
    let said = terminal.succeeds("evenkeel backup between.zst --output json 2>&1").await;
    assert!(said.contains(r#""mayLack":{"2":"#), "{said}");
    until_succeeds(&old, "verify").await;
    old.kill(1);
    terminal
        .succeeds(&format!("evenkeel backup disk --data-directory {} 2>&1", old.data_directory(1).display()))
        .await;
    old.restart(1);
    terminal.until_succeeds("evenkeel restore before.zst --lost-writes").await;
    terminal.succeeds("evenkeel backup repaired.zst").await;
    drop(old);

    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &new, "");
    let empty = async || {
        for key in records(&new.client()).await.into_keys() {
            new.client().delete(key, None).await.unwrap();
        }
    };
    for file in ["between.zst", "disk"] {
        let said = terminal.succeeds(&format!("evenkeel restore {file} 2>&1")).await;
        assert!(
            said.contains("warning: partition 2 may lack") && !said.contains("partition 1 may"),
            "{said}"
        );
        assert_eq!(statuses(&new).await, [503, 503], "{file}");
        let ways: Vec<&str> = said.split('`').skip(1).step_by(2).collect();
        terminal.succeeds(ways[1]).await;
        assert_eq!(statuses(&new).await, [404, 404]);
        empty().await;

        terminal.succeeds(&ways[0].replace("EARLIER", "before.zst")).await;
        assert_eq!((statuses(&new).await, &records(&new.client()).await), (vec![404, 404], &model.0));
        empty().await;
    }
    terminal.succeeds("evenkeel restore repaired.zst").await;
    assert_eq!((statuses(&new).await, records(&new.client()).await), (vec![404, 404], model.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_records_of_an_older_backup_keep_their_partition_closed() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["1=1"]])).await;
    cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, "");
    for (file, changes) in [("early", "a=old b=old"), ("late", "a=new b= c=new")] {
        for partition in [1, 2] {
            model.write(&cluster, partition, changes).await;
        }
        terminal.until_succeeds(&format!("evenkeel backup {file}")).await;
    }
    lose_both_partitions(&mut cluster).await;
    terminal.succeeds("evenkeel restore early --partition 2 --keep-existing 2>&1").await;
    assert_eq!(statuses(&cluster).await, [503, 503]);

    let refused = terminal.fails("evenkeel restore late --lost-writes").await;
    assert!(refused.contains("partition 2 stays closed"), "{refused}");
    assert_eq!(statuses(&cluster).await, [404, 503]);
    terminal.succeeds("evenkeel restore late --lost-writes --partition 2 --overwrite 2>&1").await;
    assert_eq!((statuses(&cluster).await, records(&cluster.client()).await), (vec![404, 404], model.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_file_leaves_a_repaired_partition_alone() {
    for repair in ["--keep-existing", "--lost-writes"] {
        let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
        let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["1=1"]])).await;
        cluster.wait_for_version("0.5").await;
        let terminal = Terminal::new(folder.path(), &cluster, "");
        for partition in [1, 2] {
            model.write(&cluster, partition, "a=old b=old").await;
        }
        terminal.until_succeeds("evenkeel backup early").await;
        model.write(&cluster, 1, "a=new b=").await;
        until_succeeds(&cluster, "verify").await;
        cluster.kill(1);
        let disk = cluster.data_directory(1);
        terminal.succeeds(&format!("evenkeel backup disk --data-directory {} 2>&1", disk.display())).await;
        lose_both_partitions(&mut cluster).await;

        let said = terminal.succeeds(&format!("evenkeel restore disk --partition 1 {repair} 2>&1")).await;
        assert!(said.contains("partition 1 serves"), "{said}");
        for flags in ["", "--overwrite"] {
            let said = terminal.succeeds(&format!("evenkeel restore early --lost-writes {flags} 2>&1")).await;
            assert!(said.contains("partition 1 was repaired from a file that has a later state"), "{said}");
            assert_eq!(
                (statuses(&cluster).await, &records(&cluster.client()).await),
                (vec![404, 404], &model.0)
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_does_not_hide_that_the_newest_backup_lacks_a_partition() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut old = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["2=1"]])).await;
    old.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &old, "");
    model.write(&old, 2, "a=1").await;
    terminal.until_succeeds(SCHEDULE).await;
    old.lose_disk(2);
    old.restart(2);
    until_succeeds(&old, "cluster accept-loss --partition 2 --yes").await;
    until_succeeds(&old, "health").await;
    until_lost_writes_are_owed(&old, true).await;
    terminal.succeeds(&format!("{SCHEDULE} 2>&1")).await;
    model.write(&old, 1, "b=1").await;
    terminal.succeeds("evenkeel backup survivor --partition 1 2>&1").await;
    drop(old);

    let new = Cluster::start(relaxed(1, 2).gateway("routing.await_restore", "true")).await;
    let terminal = Terminal::new(folder.path(), &new, "");
    let restore = "evenkeel restore /backup --survivors survivor";
    let refused = terminal.fails(restore).await;
    let before = refused.split_once("before that, add ").and_then(|(_, rest)| rest.split_once(". "));
    let said = terminal.succeeds(&format!("{restore} {} 2>&1", before.expect(&refused).0)).await;
    assert!(!said.contains("warning"), "{said}");
    assert_eq!((statuses(&new).await, records(&new.client()).await), (vec![404, 404], model.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_holder_of_a_lock_stays_fenced_after_a_loss() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(relaxed(3, 2).fixed(&[&["1=1"], &["1=1"]])).await;
    cluster.wait_for_version("0.5").await;
    let (terminal, client) = (Terminal::new(folder.path(), &cluster, ""), cluster.client());
    Model::default().write(&cluster, 1, "a=1").await;
    terminal.until_succeeds("evenkeel backup before.zst").await;
    let lock = async || {
        let mut options = JoinOptions::new("nightly", 1, "test");
        // A busy machine must not end the lease.
        options.timeout = WAIT_TIMEOUT;
        client.lock_with(options).await.unwrap()
    };
    let first = lock().await;
    let former = client.fenced(first.fence().clone());
    first.release().await.unwrap();
    let present = lock().await;

    lose_both_partitions(&mut cluster).await;
    terminal.succeeds("evenkeel restore before.zst --lost-writes --partition 1").await;
    terminal.succeeds("evenkeel restore --abandon --partition 2").await;
    for partition in [1, 2] {
        let mut keys = (0..).map(|number| format!("result-{number}"));
        let key = keys.find(|key| partition_of(key.as_bytes(), 2).0 == partition).unwrap();
        let late = former.put(key.clone(), "former", None).await;
        assert!(late.as_ref().is_err_and(evenkeel_client::ClientError::is_fenced), "{partition}: {late:?}");
        present.put(key, "present", None).await.unwrap();
    }
}
