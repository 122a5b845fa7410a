//! Restores into a fake gateway.

use std::sync::atomic::Ordering::Relaxed;

use evenkeel_admin::testing::FakeGateway;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::Record;
use tempfile::NamedTempFile;

use super::*;
use crate::directory::compact;
use crate::format::{BackupWriter, Ending, Header};
use crate::source::tests::{chain, minute};

const RECORDS: usize = 200;

/// A backup of `RECORDS` records. The first one listed was then deleted, and the second one changed.
fn backup() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    let mut writer = BackupWriter::begin(&file, &Header::new("now".into(), Vec::new(), 3, None)).unwrap();
    let record = |number: usize, value: &'static str| Record {
        key: format!("{number:03}").into(),
        value: value.into(),
        ..Record::default()
    };
    (0..=RECORDS).for_each(|number| writer.record(&record(number, "listed")).unwrap());
    writer.change(1, Kind::Delete, &record(0, "")).unwrap();
    writer.change(1, Kind::Put, &record(1, "changed")).unwrap();
    writer.end(Ending::default()).unwrap();
    file
}

async fn restore(gateway: &FakeGateway, file: &NamedTempFile, overwrite: bool) -> (String, [u64; 3]) {
    restore_prefix(gateway, file, if overwrite { Existing::ReplaceUnlessLocked } else { Existing::Fail }, "")
        .await
}

async fn restore_prefix(
    gateway: &FakeGateway,
    file: &NamedTempFile,
    existing: Existing,
    prefix: &'static str,
) -> (String, [u64; 3]) {
    let (client, tally) = (gateway.client().await, Arc::<Tally>::default());
    let restore = Restorer {
        existing,
        prefix: prefix.into(),
        only: None,
        writers: 4,
        guard: &|client| client,
        tally: &tally,
    };
    let result = Box::pin(async {
        let prepared = restore.prepare(&client, Input::open(file.path(), None, None)?).await?;
        restore.write(&client, &prepared, RestoreSource::default()).await
    })
    .await;
    let [written, there, updated, ..] = tally.counts();
    (result.err().map(|error| error.to_string()).unwrap_or_default(), [written, there, updated])
}

#[tokio::test]
async fn empty_cluster_gets_each_latest_record_once() {
    let gateway = FakeGateway::default();
    let (problem, counts) = restore(&gateway, &backup(), false).await;
    assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64, 0, 0]));
    let records = gateway.records.lock();
    assert!(records.values().all(|record| record.version == 1) && !records.contains_key(&b"000"[..]));
    assert_eq!(
        (&records[&b"001"[..]].value[..], &records[&b"002"[..]].value[..]),
        (&b"changed"[..], &b"listed"[..])
    );
}

#[tokio::test]
async fn resumed_restore_writes_nothing_twice() {
    let gateway = FakeGateway::default();
    gateway.break_at.store(90, Relaxed);
    let (problem, _) = restore(&gateway, &backup(), false).await;
    assert!(
        problem.contains("broken on demand") && problem.contains("serves no record. Add --keep-existing"),
        "{problem}"
    );
    let there = gateway.records.lock().len() as u64;
    let (problem, counts) = restore(&gateway, &backup(), true).await;
    assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64 - there, there, 0]));
    assert!(gateway.records.lock().values().all(|record| record.version == 1));
}

#[tokio::test]
async fn existing_records_need_overwrite() {
    let gateway = FakeGateway::default();
    gateway.change("002", Some("mine".into()));
    gateway.change("other", Some("mine".into()));
    let (problem, counts) = restore(&gateway, &backup(), false).await;
    assert!(problem.contains(r#"the cluster has records, such as "002""#), "{problem}");
    assert_eq!(counts, [0; 3]);
    let (problem, counts) = restore(&gateway, &backup(), true).await;
    assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64 - 1, 0, 1]));
    let records = gateway.records.lock();
    assert_eq!(
        (&records[&b"002"[..]].value[..], &records[&b"other"[..]].value[..]),
        (&b"listed"[..], &b"mine"[..])
    );
}

#[tokio::test]
async fn a_prefix_returns_into_a_cluster_with_other_records() {
    let gateway = FakeGateway::default();
    gateway.change("015", Some("mine".into()));
    let (problem, _) = restore_prefix(&gateway, &backup(), Existing::Fail, "01").await;
    assert!(problem.contains(r#"such as "015""#), "{problem}");
    assert_eq!(restore_prefix(&gateway, &backup(), Existing::Keep, "01").await, (String::new(), [9, 1, 0]));
    assert_eq!(restore_prefix(&gateway, &backup(), Existing::Fail, "00").await, (String::new(), [9, 0, 0]));
    let records = gateway.records.lock();
    assert_eq!((records.len(), &records[&b"015"[..]].value[..]), (19, &b"mine"[..]));
}

#[tokio::test]
async fn damaged_file_writes_nothing() {
    let file = backup();
    let length = file.as_file().metadata().unwrap().len();
    file.as_file().set_len(length - 10).unwrap();
    let gateway = FakeGateway::default();
    let (problem, _) = restore(&gateway, &file, false).await;
    let expected = format!("{}: line {}: the file ends here", file.path().display(), RECORDS + 5);
    assert!(problem.starts_with(&expected), "{problem}");
    assert!(gateway.records.lock().is_empty());
}

#[test]
fn the_time_in_a_name_selects_its_file() {
    let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
    let files = [&[1][..], &[2], &[3, 4, 5]].map(|minutes| chain(folder.path(), cluster, minutes));
    let found = |path: &Path, until: &str| {
        let backup = Input::open(path, None, Some(until)).unwrap().check(None);
        backup.map(|backup| backup.last().at()).map_err(|error| error.to_string())
    };
    for at in (1..=5).map(minute) {
        for printed in [at.to_string(), compact(at.whole_second())] {
            assert_eq!(found(folder.path(), &printed), Ok(at), "{printed}");
        }
    }
    assert_eq!(found(&files[1][0], "20200105T000200Z"), Ok(minute(2)));
    assert_eq!(
        found(folder.path(), "2020-01-05T00:05:00Z"),
        Ok(minute(4)),
        "a later write is never included"
    );
    let ambiguous = found(folder.path(), "2020-01-05T00:02:00Z").unwrap_err();
    assert!(
        ambiguous.contains("--until 20200105T000200Z") && ambiguous.ends_with(&minute(1).to_string()),
        "{ambiguous}"
    );
    std::fs::write(&files[1][0], "damaged").unwrap();
    found(folder.path(), "20200105T000200Z").unwrap_err();
}

#[tokio::test]
async fn an_empty_backup_is_not_restored_unasked() {
    let (file, header) = (NamedTempFile::new().unwrap(), Header::new("now".into(), Vec::new(), 3, None));
    BackupWriter::begin(&file, &header).unwrap().end(Ending::default()).unwrap();
    let (problem, _) = restore(&FakeGateway::default(), &file, false).await;
    assert!(problem.contains("has no record"), "{problem}");
}
