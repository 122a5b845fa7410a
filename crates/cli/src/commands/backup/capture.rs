//! Reads all records of a running cluster, as a point-in-time snapshot of each partition.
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
//!
//! A misplaced record, whose key a rule of co-location routes to another partition, is saved only if that partition
//! lacks the key. Its delete is left out, which would otherwise count for the record there.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError, ClusterUuid, Cursor, ListQuery, Watch, WatchQuery};
use evenkeel_protocol::ClusterVersion;
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::{Keyspace, ListResponse, Record, WatchResponse};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use indicatif::ProgressBar;
use tokio::time::{Instant, timeout_at};

use super::format::{BackupWriter, Counts, Header, Summary};
use crate::commands::polling::poll_until;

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
/// Most gets in flight for the keys of misplaced records.
const GETS_IN_FLIGHT_MAX: usize = 16;
/// Bytes in one write to the file.
const BUFFER_BYTES: usize = 1 << 20;

/// Writes a backup to `out`, which errors refer to by `name`.
pub async fn capture(
    client: &Client,
    out: impl Write,
    name: &str,
    bar: &ProgressBar,
) -> Result<Summary, Failure> {
    let unwritable = |error: io::Error| Failure::new(1, format!("{name}: {error}"));
    let topology = client.found_topology().await?;
    let count = topology.partitions_count;
    let brokers = topology.brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port));
    let begun_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let cluster = ClusterUuid::from_wire(&topology.cluster_uuid);
    let is_extended =
        topology.cluster_version.parse().is_ok_and(|version: ClusterVersion| version >= ClusterVersion::V0_4);
    let client = &if is_extended { client.requiring_ttls() } else { client.clone() };
    let keyspace = async || if is_extended { client.keyspace().await } else { Ok(Keyspace::default()) };
    let header = Header::new(begun_at, brokers.collect(), count, cluster)
        .with_keyspace(keyspace().await.map_err(undescribed)?);
    let out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let mut backup = Backup {
        client,
        cluster,
        routing: Routing { partitions_count: count, rules: header.colocations.clone(), ..Routing::default() },
        misplaced: 0,
        partitions: (1..=count).map(|id| (id, Partition::default())).collect(),
        changes: stream::pending().boxed(),
        file: BackupWriter::begin(out, &header).map_err(unwritable)?,
        unwritable: &unwritable,
        counts: Counts::default(),
        bar,
    };
    backup.watch().await?;
    backup.write().await?;
    if keyspace().await.map_err(undescribed)?.colocations != header.colocations {
        return Err(Failure::new(1, "a prefix was co-located during the backup; take it again"));
    }
    backup.file.end().map_err(unwritable)?;
    if backup.misplaced > 0 {
        note(format_args!(
            "warning: misplaced records: {}. The backup lacks those whose keys exist in their own partitions too; run \
             `evenkeel verify --repair`",
            backup.misplaced
        ));
    }
    Ok(Summary { header, counts: backup.counts })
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
    routing: Routing,
    /// How many misplaced records were listed.
    misplaced: u64,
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
        let (client, routing) = (self.client, self.routing.clone());
        let mut page = pin!(async {
            let page = list(client, query).await?;
            let is_misplaced = |record: &&Record| routing.refuses(partition, &record.key).is_some();
            let misplaced: Vec<Bytes> =
                page.records.iter().filter(is_misplaced).map(|record| record.key.clone()).collect();
            Ok::<_, ClientError>((page, misplaced.len(), existing(client, misplaced).await?))
        });
        let mut held: Vec<Changes> = Vec::new();
        let (page, misplaced, superseded) = loop {
            let goes_on = held.len() < HELD_MESSAGES_MAX && held.last().is_none_or(Result::is_ok);
            tokio::select! {
                page = &mut page => break page?,
                Some(changes) = self.changes.next(), if goes_on => held.push(changes),
            }
        };
        self.misplaced += misplaced as u64;
        for record in page.records.iter().filter(|record| !superseded.contains(&record.key)) {
            self.file.record(record).map_err(self.unwritable)?;
        }
        self.counts.listed += (page.records.len() - superseded.len()) as u64;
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
            if let Some(record) = &event.record
                && known.listed.has(&record.key)
                && self.routing.refuses(changes.partition_id, &record.key).is_none()
            {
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
        let changes = stream::unfold(watch, async |mut watch| Some((watch.next_with_ttls().await, watch)));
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

fn undescribed(error: ClientError) -> Failure {
    if error.is_unreachable() {
        Failure::unreachable(format!("a partition has no leader; see `evenkeel status` ({error})"))
    } else {
        error.into()
    }
}

fn leaderless(partition: u32) -> Failure {
    Failure::unreachable(format!("partition {partition} has no leader; see `evenkeel status`"))
}

/// Those of the keys that a get finds.
async fn existing(client: &Client, keys: Vec<Bytes>) -> Result<BTreeSet<Bytes>, ClientError> {
    let gets = stream::iter(keys).map(|key| client.get(key, Consistency::Linearizable));
    let mut gets = pin!(gets.buffer_unordered(GETS_IN_FLIGHT_MAX));
    let mut found = BTreeSet::new();
    while let Some(record) = gets.next().await {
        found.extend(record?.map(|record| record.key));
    }
    Ok(found)
}

/// Fetches a page, and waits for it as long as a watch would.
async fn list(client: &Client, query: ListQuery) -> Result<ListResponse, ClientError> {
    let mut attempts = 1;
    loop {
        match client.list_with_ttls(query.clone()).await {
            Err(error) if error.may_pass() && attempts < ATTEMPTS_MAX => attempts += 1,
            response => return response,
        }
    }
}
