//! Backups of a fake gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::testing::FakeGateway;
use evenkeel_client::{Client, Options};
use evenkeel_input::Stream;
use indicatif::ProgressBar;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::capture::{Wanted, capture};
use crate::compression::Compression;
use crate::error::Error;
use crate::format::Checked;
use crate::latest::{ChangedKeys, Latest};
use crate::record::record;
use crate::save::Save;
use crate::single::Single;
use crate::{directory, no_cut};

const KEYS: u64 = 60;

async fn backup(gateway: &FakeGateway) -> Result<Vec<u8>, Error> {
    backup_as(&Wanted::default(), &gateway.client().await).await
}

async fn backup_as(wanted: &Wanted, client: &Client) -> Result<Vec<u8>, Error> {
    let mut file = Vec::new();
    capture(client, wanted, &mut file, "file", &ProgressBar::hidden()).await?;
    Ok(file)
}

/// A backup that ends where a new watch finds each partition, and not at a cut.
fn per_partition() -> Wanted {
    Wanted { per_partition: true, ..Wanted::default() }
}

fn stream(file: &[u8]) -> Stream {
    Stream::new(io::Cursor::new(file.to_vec())).unwrap()
}

fn restored(file: &[u8]) -> BTreeMap<Bytes, Bytes> {
    let mut changed = ChangedKeys::default();
    let checked = Checked::read(stream(file), |key| changed.extend(key)).unwrap();
    let lines = || checked.lines(stream(file)).map(|line| Ok(line.unwrap()));
    let records = Latest::find(lines(), &changed).unwrap().records(lines());
    records.map(|line| line.map(|line| (line.key, line.value)).unwrap()).collect()
}

fn there(gateway: &FakeGateway) -> BTreeMap<Bytes, Bytes> {
    gateway.records.lock().iter().map(|(key, record)| (key.clone(), record.value.clone())).collect()
}

/// Writes or deletes some record. Which one, and its value, depend only on `chance`.
fn change_something(gateway: &FakeGateway, chance: u64) {
    let value = (!chance.is_multiple_of(3)).then(|| Bytes::from(chance.to_string()));
    gateway.change(format!("key-{:02}", (chance >> 8) % KEYS), value);
}

/// A gateway on which something changes before and after each of the first pages is read.
fn busy(seed: u64) -> FakeGateway {
    let gateway = FakeGateway::default();
    (0..KEYS).for_each(|number| gateway.change(format!("key-{number:02}"), Some("first".into())));
    let mut times = 0;
    *gateway.on_page.lock() = Some(Box::new(move |gateway| {
        times += 1;
        if times < 30 {
            (0..5).for_each(|n| change_something(gateway, xxh3_64_with_seed(&[times, n], seed)));
        }
    }));
    gateway
}

#[tokio::test]
async fn waits_for_the_gateway_to_discover_the_cluster() {
    let gateway = FakeGateway::default();
    gateway.change("key", Some("value".into()));
    gateway.undiscovered_for.store(3, Relaxed);
    assert_eq!(restored(&backup(&gateway).await.unwrap()), there(&gateway));
}

#[tokio::test]
async fn waits_for_a_leader_only_after_progress() {
    let gateway = FakeGateway::default();
    gateway.change("key", Some("value".into()));
    gateway.leaderless_for.store(9, Relaxed);
    let mut options = Options::new([gateway.serve().await]);
    options.call_timeout = Duration::from_secs(1);
    let client = Client::connect_with(options).await.unwrap();
    backup_as(&per_partition(), &client).await.unwrap_err();
    assert_eq!(gateway.leaderless_for.swap(0, Relaxed), 8, "it was asked once");

    let leave = |gateway: &FakeGateway| gateway.leaderless_for.store(1, Relaxed);
    *gateway.on_page.lock() = Some(Box::new(leave));
    let file = backup_as(&per_partition(), &client).await.unwrap();
    assert_eq!(restored(&file), there(&gateway));
}

#[tokio::test]
async fn concurrent_writes_end_up_in_the_backup() {
    for seed in 0..40 {
        let gateway = busy(seed);
        let wanted = if seed % 2 == 0 { Wanted::default() } else { per_partition() };
        let file = backup_as(&wanted, &gateway.client().await).await.unwrap();
        let summary = Checked::read(stream(&file), |_| {}).unwrap().summary;
        assert_eq!(summary.is_consistent(), !wanted.per_partition, "seed {seed}");
        assert_eq!(restored(&file), there(&gateway), "seed {seed}");
    }
}

/// As [`busy`], but at these times all changes up to the newest one are dropped.
fn forgetful(seed: u64, forgets: impl Fn(u32) -> bool + Send + 'static) -> FakeGateway {
    let gateway = busy(seed);
    let mut change = gateway.on_page.lock().take().unwrap();
    let mut times = 0;
    *gateway.on_page.lock() = Some(Box::new(move |gateway| {
        change(gateway);
        times += 1;
        if forgets(times) {
            gateway.change_and_drop("key-00", Some(times.to_string().into()));
        }
    }));
    gateway
}

#[tokio::test]
async fn partition_restarts_when_changes_are_dropped() {
    for seed in 0..10 {
        let gateway = forgetful(seed, |times| times == 9);
        let file = backup(&gateway).await.unwrap();
        assert!(String::from_utf8_lossy(&file).contains(r#"{"event":"anew","partitionId":1}"#));
        assert_eq!(restored(&file), there(&gateway), "seed {seed}");
    }
}

#[tokio::test]
async fn a_doubling_starts_a_backup_over_once() {
    let gateway = busy(0);
    gateway.child_at.store(1 << 46, Relaxed);
    let file = backup(&gateway).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&file).matches("anew").count(), 1);
    assert_eq!(restored(&file), there(&gateway));
}

#[tokio::test]
async fn repeated_losses_name_the_setting_to_raise() {
    let gateway = forgetful(0, |_| true);
    let error = backup(&gateway).await.unwrap_err();
    assert!(error.to_string().contains("data.changes_retained_max"), "{error}");
}

async fn save(gateway: &FakeGateway, compression: Option<Compression>) -> Save {
    Save {
        client: gateway.client().await,
        compression,
        wanted: Wanted::default(),
        bar: ProgressBar::hidden(),
    }
}

fn names(directory: &Path) -> BTreeSet<String> {
    directory.read_dir().unwrap().map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
async fn file_is_replaced_atomically() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup.jsonl");
    std::fs::write(&path, "yesterday's").unwrap();
    let begun = |name: &str, hours: u32| {
        let file = File::create(directory.path().join(name)).unwrap();
        file.set_modified(SystemTime::now() - hours * Duration::from_secs(3600)).unwrap();
    };
    begun("backup.jsonl.killed.partial", 2);
    begun("backup.jsonl.others.partial", 0);
    begun("backup.jsonl.of-tuesday.partial", 2);
    save(&forgetful(0, |_| true), None).await.to_file(&path).await.unwrap_err();
    assert_eq!(std::fs::read(&path).unwrap(), b"yesterday's");
    let gateway = busy(0);
    save(&gateway, None).await.to_file(&path).await.unwrap();
    assert_eq!(restored(&std::fs::read(&path).unwrap()), there(&gateway));
    let expected = ["backup.jsonl", "backup.jsonl.of-tuesday.partial", "backup.jsonl.others.partial"];
    let others: Vec<_> =
        names(directory.path()).into_iter().filter(|name| !name.contains(".kept-")).collect();
    assert_eq!(others, expected, "only what a killed backup left is gone");
}

#[tokio::test]
async fn a_file_that_is_no_backup_is_kept_unless_it_is_empty() {
    let cut = &include_bytes!("../../../tests/fixtures/0.5.0/backup.jsonl")[..400];
    for (content, expected) in [(&b"[cluster]\n"[..], 1), (cut, 1), (b"", 0)] {
        let directory = tempfile::tempdir().unwrap();
        let (gateway, path) = (busy(0), directory.path().join("file"));
        std::fs::write(&path, content).unwrap();
        save(&gateway, None).await.to_file(&path).await.unwrap();
        assert_eq!(restored(&std::fs::read(&path).unwrap()), there(&gateway));
        let kept = names(directory.path()).into_iter().filter(|name| name != "file");
        let kept: Vec<_> = kept.map(|name| std::fs::read(directory.path().join(name)).unwrap()).collect();
        assert_eq!(kept, vec![content; expected]);
    }
}

#[tokio::test]
async fn compression_follows_the_extension_and_shows_every_truncation() {
    let (gzip, zstd, plain) = (&b"\x1f\x8b"[..], &b"\x28\xb5\x2f\xfd"[..], &b"{"[..]);
    let table = [
        ("a.jsonl", None, plain),
        ("a.jsonl.gz", None, gzip),
        ("a.ZST", None, zstd),
        ("a.bak", Some(Compression::Zstd), zstd),
        ("a.gz", Some(Compression::None), plain),
    ];
    let directory = tempfile::tempdir().unwrap();
    for (name, flag, signature) in table {
        let (gateway, path) = (busy(0), directory.path().join(name));
        let (_, summary) = save(&gateway, flag).await.to_file(&path).await.unwrap();
        let file = std::fs::read(&path).unwrap();
        assert!(file.starts_with(signature), "{name}");
        assert_eq!(restored(&file), there(&gateway), "{name}");
        assert_eq!(Checked::read(stream(&file), |_| {}).unwrap().summary, summary, "{name}");
        // The format's own tests truncate plain text.
        for length in (0..file.len()).filter(|_| signature != plain) {
            let input = Stream::new(io::Cursor::new(file[..length].to_vec()));
            assert!(!input.is_ok_and(|input| Checked::read(input, |_| {}).is_ok()), "{name}: {length} bytes");
        }
    }
}

#[tokio::test]
async fn the_backup_of_another_cluster_is_never_lost() {
    let directory = tempfile::tempdir().unwrap();
    let (path, only_copy) =
        (directory.path().join("backup"), include_bytes!("../../../tests/fixtures/0.5.0/backup.jsonl"));
    std::fs::write(&path, only_copy).unwrap();
    let gateway = FakeGateway::default();
    let refused = save(&gateway, None).await.to_file(&path).await.unwrap_err();
    assert!(refused.to_string().contains("it is of another cluster"), "{refused}");
    assert!(std::fs::read(&path).unwrap() == only_copy && names(directory.path()).len() == 1);

    let count = Checked::read(&only_copy[..], |_| {}).unwrap().summary.counts.listed;
    (0..count).for_each(|number| gateway.change(number.to_string(), Some("restored".into())));
    for _ in 0..2 {
        save(&gateway, None).await.to_file(&path).await.unwrap();
        let files =
            names(directory.path()).into_iter().map(|name| std::fs::read(directory.path().join(name)));
        assert_eq!(files.filter(|file| file.as_ref().unwrap() == only_copy).count(), 1);
    }
    assert_eq!(restored(&std::fs::read(&path).unwrap()), there(&gateway));
}

fn single() -> Single {
    Single {
        file: None,
        directory: None,
        keep: None,
        series: None,
        data_directories: Vec::new(),
        compression: None,
        per_partition: false,
        partitions: BTreeSet::new(),
        output: Output::Table,
    }
}

#[tokio::test]
async fn a_backup_without_its_cut_fails_and_replaces_no_other() {
    let directory = tempfile::tempdir().unwrap();
    let (gateway, path) = (FakeGateway::default(), directory.path().join("backup.jsonl"));
    gateway.has_no_cut.store(true, Relaxed);
    let save = save(&gateway, None).await;
    for (value, kept) in [("first", path.clone()), ("second", no_cut::beside(&path))] {
        gateway.change("key", Some(value.into()));
        let failure =
            Box::pin(Single { file: Some(path.clone()), ..single() }.take(&save)).await.unwrap_err();
        assert!(failure.to_string().contains(&format!("is kept as {}", kept.display())), "{failure}");
        assert_eq!(restored(&std::fs::read(kept).unwrap()), there(&gateway));
    }
    let file = std::fs::read(&path).unwrap();
    assert_eq!(restored(&file)[&b"key"[..]], "first");
    let summary = Checked::read(stream(&file), |_| {}).unwrap().summary;
    let refusal = record(&save.client, &summary).await.unwrap_err();
    assert!(refusal.to_string().contains("not of one instant"), "{refusal}");
}

#[tokio::test]
async fn backups_without_their_cut_neither_expire_others_nor_pile_up() {
    let folder = tempfile::tempdir().unwrap();
    let (gateway, path) = (FakeGateway::default(), folder.path());
    gateway.change("key", Some("value".into()));
    let save = save(&gateway, None).await;
    let (good, _) = save.to_directory(path).await.unwrap();
    gateway.has_no_cut.store(true, Relaxed);
    for _ in 0..2 {
        let single = Single { directory: Some(path.into()), keep: Some(NonZeroUsize::MIN), ..single() };
        Box::pin(single.take(&save)).await.unwrap_err();
        let chains = directory::list(path).unwrap();
        assert_eq!((chains.len(), chains[0].last(), names(path).len()), (1, &good, 2));
    }
    gateway.has_no_cut.store(false, Relaxed);
    let (_, summary) = save.to_directory(path).await.unwrap();
    assert_eq!(no_cut::delete_superseded(path, &summary).len(), 1);
}
