//! `evenkeel backup`: writes all records of a running cluster into one file, as a point-in-time snapshot of
//! each partition.
//!
//! A watch of all partitions is opened before the first page is listed, and the changes that it delivers are
//! written between the pages. A change of a key that is not listed yet is left out. Changes that arrive while
//! a page is being fetched wait until that page is written. Once everything is listed, a new watch reports
//! how far each partition has come by then, and changes are written until all partitions have come that far.
//!
//! Why a key's last line then shows its state at the position that its partition has reached, whatever was
//! written meanwhile: consider the key's last change up to that position. Either it was made before the page
//! with the key was requested; lists are linearizable, so the page shows it, and no line follows. Or it was
//! made later, and is written after the page, as the last one, because changes arrive in order. Without any
//! change, all pages show the same. The position is the same for all keys of a partition, and never within a
//! batch, which a watch delivers as a whole.
//!
//! Changes are kept only for a while. A partition whose changes are lost is started over.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::{Client, ClientError, ClusterUuid, Cursor, ListQuery, Watch, WatchQuery};
use evenkeel_protocol::v1::{ListResponse, WatchResponse};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use crate::commands::polling::poll_until;
use crate::commands::records::backup_file::{BackupWriter, Header};

/// The gateway's page limit.
const PAGE_RECORDS_MAX: u32 = 1000;
/// Attempts per page, each with the call timeout. Together they last as long as a watch waits for a leader.
const ATTEMPTS_MAX: u32 = 4;
/// How long to wait for leaders once giving up would lose progress.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Most watch messages buffered during a page, of 1 MiB or one write each. The rest wait at the gateway.
const HELD_MESSAGES_MAX: usize = 32;
/// Most attempts at a partition whose changes keep getting lost.
const RESTARTS_MAX: u32 = 5;
/// Partitions report their position every few seconds, so one that is silent for this long has no leader.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Suffix of a file that is still being written.
const PARTIAL: &str = ".partial";
/// Random letters and digits before the suffix, which keep two backups apart.
const RANDOM_CHARS: usize = 6;
/// A partial file that nobody has written to for this long was left behind by a backup that was killed:
/// running ones write all the time, or give up.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// Bytes in one write to the file.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Args, Debug)]
pub struct BackupArgs {
    /// File to write atomically; - writes to standard output, which must not be a terminal
    file: String,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// What was written.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    listed: u64,
    changes: u64,
}

pub async fn run(args: BackupArgs, connection: &Connection) -> Result<(), Failure> {
    if args.file == "-" && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "standard output is a terminal, which would mix messages into the backup; name a file, as in \
             `evenkeel backup records.jsonl`, or redirect the output. With docker, kubectl or ssh, leave out -t",
        ));
    }
    let client = connection.client().await?;
    let bar = bar("{pos} records  {per_sec}  {elapsed}");
    let written = match args.file.as_str() {
        "-" => back_up(&client, io::stdout(), "standard output", &bar).await,
        file => to_file(&client, file, &bar).await,
    };
    bar.finish_and_clear();
    let Counts { listed, changes } = written?;
    let summary = format!("{listed} records, and {changes} changes made during the backup");
    if args.file == "-" {
        note(summary);
        return Ok(());
    }
    args.output.show(
        || format!("{}: {summary}", args.file),
        || json!({"file": args.file, "records": listed, "changes": changes}),
    )
}

/// Writes to a file next to the target, and puts it in place once it is complete and on disk.
async fn to_file(client: &Client, file: &str, bar: &ProgressBar) -> Result<Counts, Failure> {
    let unwritable = |error: io::Error| Failure::new(1, format!("{file}: {error}"));
    // If it is a link, its target is replaced.
    let path = std::fs::canonicalize(file).unwrap_or_else(|_| file.into());
    let (Some(name), false) = (path.file_name(), path.exists() && !path.is_file()) else {
        return Err(Failure::usage(format!("{file}: no file; name one, or - for standard output")));
    };
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let prefix = format!("{}.", name.display());
    remove_abandoned(directory, &prefix);
    let mut new = tempfile::Builder::new();
    let new = new.prefix(&prefix).rand_bytes(RANDOM_CHARS).suffix(PARTIAL).tempfile_in(directory);
    let new = new.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Failure::new(
            1,
            format!(
                "{file}: there is no directory {}; create it, then run `evenkeel backup` again",
                directory.display()
            ),
        ),
        _ => unwritable(error),
    })?;
    let stop = stop_requested()?;
    let counts = tokio::select! {
        written = back_up(client, new.as_file(), file, bar) => written?,
        signal = stop => return Err(Failure::new(1, format!("{file}: not written: ended by {signal}"))),
    };
    new.as_file().sync_all().map_err(unwritable)?;
    new.persist(&path).map_err(|error| unwritable(error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(unwritable)?;
    Ok(counts)
}

/// Removes what killed backups have left behind.
fn remove_abandoned(directory: &Path, prefix: &str) {
    for file in directory.read_dir().into_iter().flatten().flatten() {
        let name = file.file_name();
        let random = name.to_str().and_then(|name| name.strip_prefix(prefix)?.strip_suffix(PARTIAL));
        let is_partial = random.is_some_and(|random| {
            random.len() == RANDOM_CHARS && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
        });
        let written_at = file.metadata().and_then(|file| file.modified());
        let age = written_at.ok().and_then(|at| at.elapsed().ok());
        if is_partial && age > Some(ABANDONED_AFTER) {
            // A file that cannot be removed only wastes space.
            let _ = std::fs::remove_file(file.path());
        }
    }
}

/// Writes a backup to `out`, which errors refer to by `name`.
async fn back_up(client: &Client, out: impl Write, name: &str, bar: &ProgressBar) -> Result<Counts, Failure> {
    let unwritable = |error: io::Error| Failure::new(1, format!("{name}: {error}"));
    let topology = client.found_topology().await?;
    let count = topology.partitions_count;
    let brokers = topology.brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port));
    let begun_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let header = Header::new(begun_at, brokers.collect(), count);
    let out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let mut backup = Backup {
        client,
        cluster: ClusterUuid::from_wire(&topology.cluster_uuid),
        partitions: (1..=count).map(|id| (id, Partition::default())).collect(),
        changes: stream::pending().boxed(),
        file: BackupWriter::begin(out, &header).map_err(unwritable)?,
        unwritable: &unwritable,
        counts: Counts::default(),
        bar,
    };
    backup.watch().await?;
    backup.write().await?;
    backup.file.end().map_err(unwritable)?;
    Ok(backup.counts)
}

/// How much of a partition the file has.
#[derive(Debug, Default)]
struct Partition {
    listed: Listed,
    /// Changes up to this position have been received; `None` if some were lost.
    position: Option<u64>,
    /// How often changes were lost.
    losses: u32,
}

/// How far a partition is listed, in the order of keys.
#[derive(Debug, Default)]
enum Listed {
    #[default]
    Nothing,
    UpTo {
        key: Bytes,
        next_page: Bytes,
    },
    Everything,
}

impl Listed {
    fn has(&self, key: &[u8]) -> bool {
        match self {
            Self::Nothing => false,
            Self::UpTo { key: last, .. } => key <= &last[..],
            Self::Everything => true,
        }
    }
}

type Changes = Result<WatchResponse, ClientError>;

struct Backup<'a, W: Write> {
    client: &'a Client,
    /// Its watches fail if another cluster responds, so that the file never mixes two.
    cluster: Option<ClusterUuid>,
    partitions: BTreeMap<u32, Partition>,
    /// Changes of all partitions, until it yields an error.
    changes: BoxStream<'static, Changes>,
    file: BackupWriter<W>,
    unwritable: &'a dyn Fn(io::Error) -> Failure,
    counts: Counts,
    bar: &'a ProgressBar,
}

impl<W: Write> Backup<'_, W> {
    async fn write(&mut self) -> Result<(), Failure> {
        while let Some(partition) = self.unlisted() {
            self.list_page(partition).await?;
            if self.unlisted().is_none() {
                // Later than anything that the pages showed.
                let reached = self.open_watch(BTreeMap::new()).await?;
                self.follow(reached.positions()).await?;
            }
        }
        Ok(())
    }

    /// The first partition that is not completely listed.
    fn unlisted(&self) -> Option<u32> {
        let mut partitions = self.partitions.iter();
        partitions.find(|(_, known)| !matches!(known.listed, Listed::Everything)).map(|(id, _)| *id)
    }

    /// Writes the next page of a partition, and then the changes that arrived meanwhile.
    async fn list_page(&mut self, partition: u32) -> Result<(), Failure> {
        let page_token = match self.partitions.get(&partition).map(|known| &known.listed) {
            Some(Listed::UpTo { next_page, .. }) => next_page.clone(),
            _ => Bytes::new(),
        };
        let query = ListQuery {
            partition_id: partition,
            page_size: PAGE_RECORDS_MAX,
            page_token,
            ..ListQuery::default()
        };
        let mut page = pin!(list(self.client, query));
        let mut held: Vec<Changes> = Vec::new();
        let page = loop {
            let goes_on = held.len() < HELD_MESSAGES_MAX && held.last().is_none_or(Result::is_ok);
            tokio::select! {
                page = &mut page => break page?,
                Some(changes) = self.changes.next(), if goes_on => held.push(changes),
            }
        };
        for record in &page.records {
            self.file.record(record).map_err(self.unwritable)?;
        }
        self.counts.listed += page.records.len() as u64;
        self.bar.inc(page.records.len() as u64);
        if let Some(known) = self.partitions.get_mut(&partition) {
            known.listed = match page.records.last() {
                Some(last) if !page.next_page_token.is_empty() => {
                    Listed::UpTo { key: last.key.clone(), next_page: page.next_page_token }
                }
                _ => Listed::Everything,
            };
        }
        for changes in held {
            self.take(changes).await?;
        }
        Ok(())
    }

    /// Writes changes until every partition has reached its goal, or one has to be listed again.
    async fn follow(&mut self, goals: &BTreeMap<u32, u64>) -> Result<(), Failure> {
        for (partition, goal) in goals {
            let mut silent_until = Instant::now() + SILENCE_MAX;
            while self.partitions.get(partition).is_some_and(|known| known.position < Some(*goal)) {
                let Ok(Some(changes)) = timeout_at(silent_until, self.changes.next()).await else {
                    return Err(leaderless(*partition));
                };
                if changes.as_ref().is_ok_and(|changes| changes.partition_id == *partition) {
                    silent_until = Instant::now() + SILENCE_MAX;
                }
                self.take(changes).await?;
                if self.unlisted().is_some() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Writes the changes that a watch delivered, except for those that a later page will show.
    async fn take(&mut self, changes: Changes) -> Result<(), Failure> {
        let changes = match changes {
            Ok(changes) => changes,
            Err(error) => {
                self.lose(error)?;
                return self.watch().await;
            }
        };
        let Some(known) = self.partitions.get_mut(&changes.partition_id) else { return Ok(()) };
        known.position = known.position.max(Some(changes.position));
        for event in &changes.events {
            if let Some(record) = event.record.as_ref().filter(|record| known.listed.has(&record.key)) {
                self.file.change(event.kind(), record).map_err(self.unwritable)?;
                self.counts.changes += 1;
            }
        }
        Ok(())
    }

    /// Finds out what was lost when a watch ended. The client has already done what it can to resume it.
    fn lose(&mut self, error: ClientError) -> Result<(), Failure> {
        let (reason, partition) = match error.refusal() {
            Some(refusal) => (refusal.reason.as_str(), refusal.metadata.get("partition_id")),
            None => ("", None),
        };
        let partition = partition.and_then(|id| id.parse().ok());
        match (reason, partition.and_then(|id| Some((id, self.partitions.get_mut(&id)?)))) {
            ("POSITION_NOT_AVAILABLE", Some((id, known))) => {
                *known = Partition { losses: known.losses + 1, ..Partition::default() };
                if known.losses == RESTARTS_MAX {
                    return Err(Failure::new(
                        1,
                        format!(
                            "partition {id}: {RESTARTS_MAX} times brokers dropped changes before the backup could save them: \
                             raise data.changes_retained_max, write to a faster disk, or back up under a lower write load"
                        ),
                    ));
                }
                self.file.restart_partition(id).map_err(self.unwritable)
            }
            _ => Err(error.into()),
        }
    }

    /// Watches from each partition's known position, or otherwise from now on.
    async fn watch(&mut self) -> Result<(), Failure> {
        let positions = self.partitions.iter().filter_map(|(id, known)| Some((*id, known.position?)));
        let watch = self.open_watch(positions.collect()).await?;
        for (id, known) in &mut self.partitions {
            known.position = watch.positions().get(id).copied();
        }
        // A read that has begun is kept while nobody waits for it, for example while a page is being written.
        let changes = stream::unfold(watch, async |mut watch| Some((watch.next().await, watch)));
        self.changes = changes.boxed();
        Ok(())
    }

    /// Opens a watch that knows the position of every partition. Waits for missing leaders only if the backup
    /// has made progress.
    async fn open_watch(&self, after: BTreeMap<u32, u64>) -> Result<Watch, Failure> {
        let cursor = Cursor { cluster: self.cluster, positions: after };
        let timeout = (self.counts.listed > 0).then_some(LEADER_TIMEOUT);
        let ask = async || {
            self.client.watch_from(cursor.clone(), WatchQuery::default()).await.map_err(Failure::from)
        };
        let awaited = |watch: &Watch| {
            let silent = self.partitions.keys().find(|id| !watch.positions().contains_key(id))?;
            Some(leaderless(*silent).message)
        };
        let watch = poll_until(timeout, ask, awaited).await?;
        match awaited(&watch) {
            Some(message) => Err(Failure::unreachable(message)),
            None => Ok(watch),
        }
    }
}

fn leaderless(partition: u32) -> Failure {
    Failure::unreachable(format!("partition {partition} has no leader; see `evenkeel status`"))
}

/// Fetches a page, and waits for it as long as a watch would.
async fn list(client: &Client, query: ListQuery) -> Result<ListResponse, ClientError> {
    let mut attempts = 1;
    loop {
        match client.list(query.clone()).await {
            Err(error) if error.may_pass() && attempts < ATTEMPTS_MAX => attempts += 1,
            response => return response,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::atomic::Ordering::Relaxed;

    use evenkeel_admin::testing::FakeGateway;
    use evenkeel_client::Options;
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    use super::*;
    use crate::commands::records::backup_file::Checked;

    const KEYS: u64 = 60;

    async fn backup(gateway: &FakeGateway) -> Result<Vec<u8>, Failure> {
        let mut file = Vec::new();
        back_up(&gateway.client().await, &mut file, "file", &ProgressBar::hidden()).await?;
        Ok(file)
    }

    fn restored(file: &[u8]) -> BTreeMap<Bytes, Bytes> {
        let records = Checked::read(file, || {}).unwrap().records(file, || {});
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
        back_up(&client, io::sink(), "file", &ProgressBar::hidden()).await.unwrap_err();
        assert_eq!(gateway.leaderless_for.swap(0, Relaxed), 8, "it was asked once");

        let leave = |gateway: &FakeGateway| gateway.leaderless_for.store(1, Relaxed);
        *gateway.on_page.lock() = Some(Box::new(leave));
        let mut file = Vec::new();
        back_up(&client, &mut file, "file", &ProgressBar::hidden()).await.unwrap();
        assert_eq!(restored(&file), there(&gateway));
    }

    #[tokio::test]
    async fn concurrent_writes_end_up_in_the_backup() {
        for seed in 0..40 {
            let gateway = busy(seed);
            let file = backup(&gateway).await.unwrap();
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
    async fn repeated_losses_name_the_setting_to_raise() {
        let gateway = forgetful(0, |_| true);
        let failure = backup(&gateway).await.unwrap_err();
        assert!(failure.message.contains("data.changes_retained_max"), "{failure}");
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
        let write = async |gateway: &FakeGateway| {
            to_file(&gateway.client().await, path.to_str().unwrap(), &ProgressBar::hidden()).await
        };
        write(&forgetful(0, |_| true)).await.unwrap_err();
        assert_eq!(std::fs::read(&path).unwrap(), b"yesterday's");
        let gateway = busy(0);
        write(&gateway).await.unwrap();
        assert_eq!(restored(&std::fs::read(&path).unwrap()), there(&gateway));
        let files = directory.path().read_dir().unwrap().map(|file| file.unwrap().file_name());
        let files: BTreeSet<_> = files.map(|name| name.into_string().unwrap()).collect();
        let expected = ["backup.jsonl", "backup.jsonl.of-tuesday.partial", "backup.jsonl.others.partial"];
        let expected = expected.map(str::to_owned).into();
        assert_eq!(files, expected, "only what a killed backup left is gone");
    }
}
