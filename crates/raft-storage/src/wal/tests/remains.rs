use super::super::remains::{DurableBatch, Remains, Rest};
use super::*;

const GROUPS: [u32; 2] = [1, 2];

/// A WAL of several segments, in which a new leader has replaced the tail of group 1.
struct Written {
    disk: FaultyDisk,
    durable: DurableBatch,
    /// Each log that a group has had at its longest. The last one is its present log.
    logs: Vec<(u32, Vec<Entry>)>,
}

async fn written() -> Written {
    let disk = FaultyDisk::new();
    let wal = open(&disk, small_segments(1 << 10));
    for index in 1..=12 {
        for group in GROUPS {
            append(&mut wal.group(group), vec![entry(4, index, format!("{group} {index}"))]).await;
        }
    }
    let mut logs = vec![(1, view(&wal, 1).await.entries)];
    wal.group(1).truncate_after(Some(log_id(4, 1, 9))).await.unwrap();
    append(&mut wal.group(1), entries(5, 10..13, b"replaced")).await;
    for index in 13..=16 {
        for group in GROUPS {
            append(&mut wal.group(group), vec![entry(6, index, "later")]).await;
        }
    }
    for group in GROUPS {
        logs.push((group, view(&wal, group).await.entries));
    }
    // An append is acknowledged a moment before its batch is counted.
    wal.close().await.unwrap();
    let durable = DurableBatch { wal: wal.id(), batch: wal.durable_batch() };
    assert!(segments(&disk).len() >= 3);
    Written { disk, durable, logs }
}

impl Written {
    /// Reads a copy in which `change` has altered each segment, or removed it.
    fn read(&self, change: impl Fn(&Path, Vec<u8>) -> Option<Vec<u8>>) -> Remains {
        let folder = tempfile::tempdir().unwrap();
        for path in segments(&self.disk) {
            if let Some(bytes) = change(&path, self.disk.content(&path).unwrap()) {
                std::fs::write(folder.path().join(path.file_name().unwrap()), bytes).unwrap();
            }
        }
        Remains::read(&crate::disk::RealDisk, folder.path(), Some(self.durable), &|_| 0)
    }

    fn present(&self, group: u32) -> &[Entry] {
        &self.logs.iter().rfind(|(of, _)| *of == group).unwrap().1
    }

    /// From every state, the result is a log that the group has had, and passes for whole only if it is.
    fn check(&self, remains: &Remains, case: &str) {
        for (group, applied) in GROUPS.into_iter().flat_map(|group| (0..=16).map(move |at| (group, at))) {
            let mut log = self.present(group)[..applied].to_vec();
            log.extend(remains.entries_after(group, log.last().map(|last| last.log_id)).map(Result::unwrap));
            let is_real = self.logs.iter().any(|(of, real)| *of == group && real.starts_with(&log));
            assert!(is_real, "{case}: group {group} after {applied}: {log:?}");
            let passes = remains.rest(group, log.last().map(|last| last.log_id)) == Rest::Nothing;
            assert!(!passes || log == self.present(group), "{case}: group {group} after {applied}: {log:?}");
        }
    }
}

#[tokio::test]
async fn an_intact_wal_gives_every_entry() {
    let written = written().await;
    let remains = written.read(|_, bytes| Some(bytes));
    for group in GROUPS {
        let entries: Vec<_> = remains.entries_after(group, None).map(Result::unwrap).collect();
        assert_eq!(entries, written.present(group));
        assert_eq!(remains.rest(group, Some(log_id(6, 1, 16))), Rest::Nothing);
        assert_eq!(remains.rest(group, Some(log_id(6, 1, 15))), Rest::Through(16));
    }
    assert_eq!(remains.damage, None);
}

#[tokio::test]
async fn no_damage_mixes_two_logs_or_goes_unreported() {
    let written = written().await;
    for damaged in segments(&written.disk) {
        let length = written.disk.content(&damaged).unwrap().len();
        for (at, zeros) in (0..length).step_by(23).flat_map(|at| [(at, 8), (at, 300)]) {
            let zeroed = written.read(|path, mut bytes| {
                if path == damaged {
                    bytes[at..length.min(at + zeros)].fill(0);
                }
                Some(bytes)
            });
            written.check(&zeroed, &format!("{zeros} zeros at {at} of {damaged:?}"));
        }
        for at in (0..length).step_by(23) {
            let cut = written.read(|path, bytes| match path.cmp(&damaged) {
                std::cmp::Ordering::Less => Some(bytes),
                std::cmp::Ordering::Equal => Some(bytes[..at].to_vec()),
                std::cmp::Ordering::Greater => None,
            });
            written.check(&cut, &format!("cut at {at} of {damaged:?}"));
        }
        let missing = written.read(|path, bytes| (path != damaged).then_some(bytes));
        written.check(&missing, &format!("without {damaged:?}"));
    }
}

#[tokio::test]
async fn damage_before_the_state_costs_nothing() {
    let written = written().await;
    let first = &segments(&written.disk)[0];
    let remains = written.read(|path, bytes| Some(if path == first { vec![0; bytes.len()] } else { bytes }));
    for group in GROUPS {
        let log = written.present(group);
        let entries: Vec<_> = remains.entries_after(group, Some(log[8].log_id)).map(Result::unwrap).collect();
        assert_eq!(entries, log[9..]);
        assert_eq!(remains.rest(group, Some(log[15].log_id)), Rest::Nothing);
    }
}
