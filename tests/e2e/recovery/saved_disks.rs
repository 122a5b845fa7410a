//! A saved disk has all that its directory still gives, and a restore leaves no write behind in silence.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use evenkeel_harness::{Cluster, evenkeel, relaxed};
use evenkeel_protocol::partition_of;
use serde_json::Value;

use super::backup_pages::{Terminal, blocks};
use super::identity::copy_over;
use super::shapes::until_succeeds;
use super::survivors::{Model, SCHEDULE, lose_majority, until_lost_writes_are_owed};
use crate::cluster::backup::records;

type Records = BTreeMap<Bytes, Bytes>;
/// Changes a data directory.
type Damage<'a> = &'a dyn Fn(&Path);

/// Returns the records that these directories give, and the warnings.
async fn save(directories: &[&Path]) -> (Records, String) {
    let flags = directories.iter().flat_map(|directory| ["--data-directory", directory.to_str().unwrap()]);
    let output = evenkeel(["backup", "-"].into_iter().chain(flags)).await;
    assert!(output.status.success(), "{output:?}");
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map(Result::unwrap);
    let text = |value: &Value| Bytes::from(value.as_str().unwrap().to_owned());
    let saved = lines.skip(1).filter(|line| line["event"].is_null());
    let saved = saved.map(|line| (text(&line["key"]), text(&line["value"]))).collect();
    let said = String::from_utf8(output.stderr).unwrap();
    (saved, said.lines().filter(|line| line.starts_with("warning")).collect())
}

fn largest_file(directory: &Path) -> PathBuf {
    let files = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
    files.max_by_key(|file| file.metadata().unwrap().len()).unwrap()
}

/// Changes a file, given the middle of its content.
fn alter(file: &Path, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    change(&mut bytes, middle);
    std::fs::write(file, bytes).unwrap();
}

fn zero_a_sector(file: &Path) {
    alter(file, |bytes, middle| bytes[middle..middle + 512].fill(0));
}

fn zero_a_table(directory: &Path) {
    let table = largest_file(&directory.join("state/tree/tables"));
    let value = b"early-20-of-1";
    alter(&table, |bytes, _| {
        // A record's change has its value too.
        while let Some(at) = bytes.windows(value.len()).position(|window| window == value) {
            bytes[at..at + value.len()].fill(0);
        }
    });
}

fn cut_the_wal(directory: &Path) {
    alter(&largest_file(&directory.join("log")), |bytes, middle| bytes.truncate(middle));
}

fn remove(directory: &Path, name: &str) {
    let path = directory.join(name);
    if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_disk_gives_what_it_can_and_says_what_it_lacks() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let padding = "x".repeat(1000);
    for (number, partition) in (0..40).flat_map(|number| [(number, 1), (number, 2)]) {
        let change = format!("{number}=early-{number}-of-{partition}{padding}");
        model.write(&cluster, partition, &change).await;
    }
    model.write(&cluster, 2, &format!("large={}", padding.repeat(3))).await;
    cluster.stop(0).await;
    let (whole, copy) = (cluster.data_directory(0), folder.path().join("copy"));
    let damaged = |damage: Damage<'_>| {
        copy_over(&whole, &copy);
        damage(&copy);
    };

    let harmless: [(&str, Damage<'_>); 7] = [
        ("nothing", &|_| {}),
        ("a sector of the WAL", &|it| zero_a_sector(&largest_file(&it.join("log")))),
        ("a table", &zero_a_table),
        ("the state database", &|it| remove(it, "state")),
        ("the folder of tables", &|it| remove(it, "state/tree/tables")),
        ("the folder of large values", &|it| remove(it, "state/tree/blobs")),
        ("the identity", &|it| remove(it, "identity.json")),
    ];
    for (lost, damage) in harmless {
        damaged(damage);
        let (saved, warnings) = save(&[&copy]).await;
        assert!(saved == model.0 && warnings.is_empty(), "{lost}: {} records, {warnings}", saved.len());
    }

    damaged(&|it| {
        remove(it, "log");
        zero_a_table(it);
    });
    let (saved, warnings) = save(&[&copy]).await;
    assert!(saved.iter().eq(model.0.iter().filter(|(key, _)| partition_of(key, 2).0 == 2)), "{warnings}");
    assert!(warnings.contains("partition 1 may lack writes in standard output: nothing"), "{warnings}");

    // The copy broke off within the WAL, before or after it had reached the watermarks.
    for also_lost in ["lock", "watermarks.json"] {
        damaged(&|it| {
            cut_the_wal(it);
            ["state", also_lost].into_iter().for_each(|name| remove(it, name));
        });
        let (saved, warnings) = save(&[&copy]).await;
        assert!((1..model.0.len()).contains(&saved.len()), "{}", saved.len());
        assert!(saved.iter().all(|(key, value)| model.0[key] == value));
        assert!(warnings.contains("partition 1 may lack") && warnings.contains("partition 2 may lack"));
        assert!(save(&[&copy, &whole]).await.0 == model.0);
    }
    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &new, "");
    for command in ["backup cut --data-directory copy", "backup verify cut", "restore cut"] {
        let said = terminal.succeeds(&format!("evenkeel {command} --output json 2>&1")).await;
        assert!(
            said.contains("partition 2 may lack writes") && said.contains(r#""mayLack":{"1":"#),
            "{said}"
        );
    }

    damaged(&|it| ["log", "state"].into_iter().for_each(|name| remove(it, name)));
    assert!(save(&[&copy, &whole]).await.0 == model.0);
    let refused = terminal.fails("evenkeel backup none --data-directory copy").await;
    assert!(refused.contains("the WAL is missing") && !folder.path().join("none").exists(), "{refused}");
}

/// Stops the only broker, and returns its files of large values.
async fn stop_with_value_files(cluster: &mut Cluster) -> BTreeSet<PathBuf> {
    cluster.stop(0).await;
    let data = cluster.data_directory(0);
    let files = data.join("state/tree/blobs").read_dir().unwrap().map(|entry| entry.unwrap().path());
    files.map(|file| file.strip_prefix(&data).unwrap().to_owned()).collect()
}

/// Restarts the only broker around these writes, and returns a file of large values that has only them.
async fn write_into_a_file(cluster: &mut Cluster, model: &mut Model, writes: &[(Bytes, String)]) -> PathBuf {
    let earlier = stop_with_value_files(cluster).await;
    cluster.restart(0);
    until_succeeds(cluster, "list --count").await;
    for (key, value) in writes {
        cluster.client().put(key.clone(), value.clone(), None).await.unwrap();
        model.0.insert(key.clone(), value.clone().into());
    }
    (&stop_with_value_files(cluster).await - &earlier).pop_first().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_or_missing_file_of_values_costs_only_its_partitions() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let large = "x".repeat(8_000);
    for partition in [1, 2] {
        model.write(&cluster, partition, &format!("a={large} b={large} c={large}")).await;
    }
    let is_second = |key: &Bytes| partition_of(key, 2).0 == 2;
    // Values are stored in the order of their partitions, so the cut spares those of the first.
    let writes: Vec<_> = model.0.keys().map(|key| (key.clone(), "y".repeat(8_000))).collect();
    let shared = write_into_a_file(&mut cluster, &mut model, &writes).await;
    cluster.restart(0);
    until_succeeds(&cluster, "list --count").await;
    let own = write_into_a_file(&mut cluster, &mut model, &[(key_in(2, 2), large)]).await;

    let (whole, copy) = (cluster.data_directory(0), folder.path().join("copy"));
    let damages: [(&PathBuf, Damage<'_>); 3] = [
        (&own, &|file| std::fs::remove_file(file).unwrap()),
        (&own, &|file| alter(file, |bytes, _| bytes.clear())),
        (&shared, &|file| alter(file, |bytes, _| bytes.truncate(bytes.len() - 9_000))),
    ];
    for (file, damage) in damages {
        copy_over(&whole, &copy);
        remove(&copy, "log");
        damage(&copy.join(file));
        let (saved, warnings) = save(&[&copy]).await;
        assert!(saved.iter().eq(model.0.iter().filter(|(key, _)| !is_second(key))), "{warnings}");
        assert!(warnings.contains(file.strip_prefix("state").unwrap().to_str().unwrap()), "{warnings}");
    }
}

/// A key of this partition, out of so many.
fn key_in(partition: u32, count: u32) -> Bytes {
    let mut keys = (0..).map(|number| Bytes::from(format!("key-{number}")));
    keys.find(|key| partition_of(key, count).0 == partition).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_gives_the_records_of_a_lost_child() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    for (number, partition) in (0..40).flat_map(|number| [(number, 1), (number, 2)]) {
        model.write(&cluster, partition, &format!("{number}=early")).await;
    }
    until_succeeds(&cluster, "cluster set-partitions 4 --yes").await;
    until_succeeds(&cluster, "cluster set-partitions 8 --yes").await;
    let mut expected = model.0.clone();
    for number in 0..40 {
        model.write(&cluster, 1, &format!("{number}=late")).await;
    }
    expected.extend(model.0.clone().into_iter().filter(|(key, _)| partition_of(key, 8).0 == 1));
    cluster.stop(0).await;
    let (whole, copy) = (cluster.data_directory(0), folder.path().join("copy"));
    copy_over(&whole, &copy);
    remove(&copy, "state");

    let (saved, warnings) = save(&[&copy]).await;
    assert_eq!(saved, expected, "{warnings}");
    assert!(warnings.contains("partition 7 may lack") && !warnings.contains("partition 1 may lack"));
    assert!(warnings.contains("as it was split from partition 1"), "{warnings}");
    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &new, "");
    terminal.succeeds("evenkeel backup damaged --data-directory copy 2>&1").await;
    terminal.succeeds(&format!("evenkeel backup whole --data-directory {}", whole.display())).await;
    assert!(terminal.fails("evenkeel restore damaged --survivors copy").await.contains("--data-directory"));
    terminal.succeeds("evenkeel restore damaged --survivors whole 2>&1").await;
    assert_eq!(records(&new.client()).await, model.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_gives_the_child_that_a_later_disk_has_only_as_it_was_split() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut old = Cluster::start(relaxed(1, 2)).await;
    old.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &old, "");
    let mut put = async |partition, value: &'static str| {
        old.client().put(key_in(partition, 4), value, None).await.unwrap();
        model.0.insert(key_in(partition, 4), value.into());
    };
    for partition in 1..=4 {
        put(partition, "open").await;
    }
    until_succeeds(&old, "cluster set-partitions 4 --yes").await;
    put(4, "shipped").await;
    terminal.until_succeeds("evenkeel backup earlier.zst").await;
    put(2, "returned").await;
    old.stop(0).await;
    let copy = folder.path().join("copy");
    copy_over(&old.data_directory(0), &copy);
    remove(&copy, "state");
    let said = terminal.succeeds("evenkeel backup disk --data-directory copy 2>&1").await;
    assert!(said.contains("as it was split from partition 2"), "{said}");

    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    Terminal::new(folder.path(), &new, "")
        .succeeds("evenkeel restore earlier.zst --survivors disk 2>&1")
        .await;
    assert_eq!(records(&new.client()).await, model.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_of_an_unfinished_restore_does_not_pass_for_whole() {
    let (mut cluster, mut model) = (Cluster::start(relaxed(1, 2)).await, Model::default());
    cluster.wait_for_version("0.5").await;
    cluster.client().begin_restore("{}".to_owned()).await.unwrap();
    model.write(&cluster, 1, "a=1").await;
    cluster.kill(0);
    let (saved, warnings) = save(&[&cluster.data_directory(0)]).await;
    assert_eq!(saved, model.0);
    assert_eq!(warnings.matches("a restore into its cluster was unfinished").count(), 2, "{warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_rebuild_has_replaced_is_saved() {
    let (mut cluster, mut model) = (Cluster::start(relaxed(3, 2)).await, Model::default());
    cluster.wait_for_version("0.5").await;
    for partition in [1, 2] {
        model.write(&cluster, partition, "a=1 b=1 a=2 b=").await;
    }
    until_succeeds(&cluster, "verify").await;
    (0..3).for_each(|node| cluster.kill(node));
    for (node, wiped) in [(0, "--all"), (1, "--partition 1")] {
        let config = cluster.config_file(node);
        let rebuild = format!("broker rebuild --config {} {wiped} --others-are-whole", config.display());
        let output = evenkeel(rebuild.split(' ')).await;
        assert!(output.status.success(), "{output:?}");
        let (saved, warnings) = save(&[&cluster.data_directory(node)]).await;
        assert_eq!(saved, model.0, "{wiped}");
        assert!(warnings.contains("a rebuild has replaced this replica"), "{warnings}");
        assert_eq!(save(&[&cluster.data_directory(node).join("log.replaced-1")]).await.0, model.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_found_disk_repairs_lost_writes_and_no_older_file_wins() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let mut old = Cluster::start(relaxed(3, 2)).await;
    old.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &old, "");
    let save_as = async |file: &str, directory: PathBuf| {
        terminal
            .succeeds(&format!("evenkeel backup {file} --data-directory {} 2>&1", directory.display()))
            .await;
    };
    for partition in [1, 2] {
        model.write(&old, partition, "a=1 b=1 c=1").await;
    }
    until_succeeds(&old, "verify").await;
    old.kill(2);
    old.wait_until_failed_over(2).await;
    for partition in [1, 2] {
        model.write(&old, partition, "a=2 b= d=2").await;
    }
    terminal.until_succeeds(SCHEDULE).await;
    model.write(&old, 2, "e=3").await;
    let before_loss = model.0.clone();
    old.kill(0);
    save_as("found", old.data_directory(0)).await;
    lose_majority(&mut old).await;
    // Only partition 1 has a write that the found disk lacks.
    model.write(&old, 1, "c=since").await;
    until_succeeds(&old, "verify").await;
    let mut recovered = records(&old.client()).await;
    old.kill(2);
    save_as("recovered", old.data_directory(2)).await;
    old.restart(2);
    until_succeeds(&old, "health").await;

    let said = terminal.fails("evenkeel restore found --lost-writes").await;
    assert_eq!(records(&old.client()).await, model.0);
    let listed = terminal.succeeds(said.split('`').find(|part| part.ends_with("--diff")).unwrap()).await;
    assert!(listed.lines().count() == 2 && listed.contains("since"), "{listed}");
    terminal.succeeds(said.split('`').find(|part| part.ends_with("--abandon --partition 1")).unwrap()).await;
    until_lost_writes_are_owed(&old, false).await;
    drop(old);

    let new = Cluster::start(relaxed(1, 3)).await;
    new.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &new, "");
    let restore = "evenkeel restore /backup --survivors recovered --survivors found";
    let refused = terminal.fails(restore).await;
    for part in
        ["later state of partition 1:", "differ in 4 keys", "`--prefer recovered`", "`--prefer backup`"]
    {
        assert!(refused.contains(part), "{refused}");
    }
    assert_eq!(terminal.succeeds(&format!("{restore} --diff || true")).await.lines().count(), 6);
    assert!(records(&new.client()).await.is_empty());
    recovered.retain(|key, _| partition_of(key, 2).0 == 1);
    recovered.extend(before_loss.clone().into_iter().filter(|(key, _)| partition_of(key, 2).0 == 2));
    for (preferred, mut expected, other) in
        [("recovered", recovered.clone(), &before_loss), ("/backup", before_loss.clone(), &recovered)]
    {
        let said = terminal.succeeds(&format!("{restore} --prefer {preferred} 2>&1")).await;
        assert_eq!(records(&new.client()).await, expected, "{preferred}");
        // The other file adds to the disputed partition alone, although this cluster has other partitions.
        let compare = said.split('`').find(|part| part.ends_with("--diff")).unwrap();
        terminal.succeeds(&format!("{} 2>&1", compare.replace("--diff", "--overwrite"))).await;
        expected.extend(other.clone());
        assert_eq!(records(&new.client()).await, expected, "{compare}");
        for key in expected.into_keys() {
            new.client().delete(key, None).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_reports_only_the_files_that_it_uses() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let (mut old, new) = (Cluster::start(relaxed(1, 2)).await, Cluster::start(relaxed(1, 2)).await);
    old.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &old, "");
    model.write(&old, 1, "a=open").await;
    terminal.succeeds("evenkeel backup unused.zst").await;
    for partition in [1, 2] {
        model.write(&old, partition, "a=paid").await;
    }
    old.stop(0).await;
    let save = format!("evenkeel backup disk --data-directory {} -o json", old.data_directory(0).display());
    let disk: Value = terminal.succeeds(&save).await.parse().unwrap();

    new.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &new, "");
    for flag in ["--dry-run", ""] {
        let said = terminal
            .succeeds(&format!("evenkeel restore unused.zst --survivors disk {flag} -o json 2>&1"))
            .await;
        let result: Value = said.lines().find(|line| line.starts_with('{')).unwrap().parse().unwrap();
        assert!(result["at"] == disk["at"] && !said.contains("unused.zst"), "{said}");
    }
    assert_eq!(records(&new.client()).await, model.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_updates_of_returned_machines_are_counted_and_listed() {
    let (folder, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let (mut old, new) = (Cluster::start(relaxed(1, 2)).await, Cluster::start(relaxed(1, 2)).await);
    for cluster in [&old, &new] {
        cluster.wait_for_version("0.5").await;
        model.write(cluster, 1, "a=open b=open").await;
    }
    model.write(&old, 1, "a=paid c=\u{9b}new").await;
    old.kill(0);
    let terminal = Terminal::new(folder.path(), &new, "");
    let disk = old.data_directory(0);
    terminal
        .succeeds(&format!("evenkeel backup returned.jsonl.zst --data-directory {}", disk.display()))
        .await;

    let steps = blocks("disaster-recovery.md", "Start over", "sh");
    let listed = terminal.succeeds(steps.iter().find(|step| step.contains("--diff")).unwrap()).await;
    let sides = listed.lines().map(|line| line.parse::<Value>().unwrap());
    let text = |side: &Value, field: &str| side[field].as_str().unwrap().to_owned();
    let sides =
        sides.map(|side| format!("{:.1} {} {}", text(&side, "key"), text(&side, "in"), text(&side, "value")));
    let expected = ["a backup paid", "a cluster open", "c backup \u{9b}new"];
    assert!(sides.collect::<BTreeSet<_>>().iter().eq(expected) && !listed.contains('\u{9b}'), "{listed}");
    let said =
        terminal.succeeds("evenkeel restore returned.jsonl.zst --keep-existing --output json 2>&1").await;
    assert!(said.contains(r#""differing":1"#) && said.contains("--diff` lists"), "{said}");
    terminal.succeeds("evenkeel restore returned.jsonl.zst --overwrite 2>&1").await;
    assert_eq!(records(&new.client()).await, model.0);
}
