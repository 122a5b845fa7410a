//! Reads all records of a running cluster, as they were at one instant.
//!
//! A watch of all partitions is opened before the first page is listed, and the changes that it delivers are
//! written between the pages. A change of a key that is not listed yet is left out. Changes that arrive while
//! a page is being fetched wait until that page is written. Once everything is listed, a gateway finds a *cut*:
//! one position per partition, all current at one instant. Changes are written up to exactly those positions.
//! Without a cut, a new watch reports how far each partition has come, each at its own moment. Unless that was asked for,
//! the file then says why, and [`crate::no_cut`] deals with it.
//!
//! Why a key's last line then shows its state at the position that its partition has reached, whatever was
//! written meanwhile: consider the key's last change up to that position. Either it was made before the page
//! with the key was requested; lists are linearizable, so the page shows it, and no line follows. Or it was
//! made later, and is written after the page, as the last one, because changes arrive in order. Without any
//! change, all pages show the same. The position is the same for all keys of a partition, and never within a
//! batch, which a watch delivers as a whole.
//!
//! Changes are kept only for a while. A partition whose changes are lost is started over, and needs a new cut.
//!
//! While the partitions are doubled, keys leave the partition that is being listed. So all are listed together then,
//! and the file names those from before the doubling. The proof holds, because a watch delivers a parent's changes
//! before its child's. A backup that a doubling overtakes starts over in this way.
//!
//! A misplaced record, whose key a rule of co-location routes to another partition, is saved only if that partition
//! lacks the key. Its delete is left out, which would otherwise count for the record there.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_client::{Client, ClientError, Cursor, ListQuery, Watch, WatchQuery};
use evenkeel_cluster::chain::{Gap, Origin, Positions};
use evenkeel_cluster::history::SKIP_STEP;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::{ListResponse, Record};
use futures::{StreamExt, TryStreamExt, future, stream};
use indicatif::ProgressBar;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::error::Error;
use crate::feed::{Changes, Cluster, Feed, apart, lost_partition, owners};
use crate::format::{BackupWriter, Ending, Header, Recoveries, Summary, Time};
use crate::lineage::ever_lost;
use crate::mark;
use crate::selection::Only;

/// Stands for all partitions, as in a list.
const ALL: u32 = 0;
/// The gateway's page limit.
pub const PAGE_RECORDS_MAX: u32 = 1000;
/// Attempts per page, each with the call timeout. Together they last as long as a watch waits for a leader.
const ATTEMPTS_MAX: u32 = 4;
/// How long to wait for leaders once giving up would lose progress.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to ask for a cut, before a backup ends its file without one.
const CUT_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 60 });
/// Changes are written for this long between two calls for a cut.
const CUT_PAUSE: Duration = Duration::from_secs(1);
/// Most attempts at a partition whose changes keep getting lost.
const RESTARTS_MAX: u32 = 5;
/// A partition that does not deliver the changes before a cut for this long has no leader.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Most gets in flight for the keys of misplaced records.
const GETS_IN_FLIGHT_MAX: usize = 16;
/// Bytes in one write to the file.
pub const BUFFER_BYTES: usize = 1 << 20;

/// What kind of backup to take.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Asks for no cut.
    pub per_partition: bool,
    /// The interval of the continuous backup that takes it.
    pub every: Option<Duration>,
    /// Only these partitions, which needs no leader of any other; empty for all. A cut needs all.
    pub only: BTreeSet<u32>,
    /// For [`Header::reverts`].
    pub reverts: u32,
    /// For [`Header::series`].
    pub series: Option<String>,
}

/// Writes a backup to `out`, which errors refer to by `name`.
pub async fn capture(
    client: &Client,
    wanted: &Wanted,
    out: impl Write,
    name: &str,
    bar: &ProgressBar,
) -> Result<Summary, Error> {
    let unwritable = |source| Error::File { name: name.to_owned(), source };
    let mut cluster = Cluster::find(client).await?;
    mark::refuse_known_unfinished(client).await?;
    let owners = owners(client).await?;
    let is_doubling = owners.waiting().next().is_some();
    cluster.origin.partitions = if is_doubling { owners.count() / 2 } else { owners.count() };
    let only = Only::among(wanted.only.clone(), owners.clone())?;
    cluster.only = only.serving().collect();
    let cluster = &cluster;
    let Origin { cluster: uuid, partitions: count } = cluster.origin;
    let begun_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let mut header = Header::new(begun_at, cluster.brokers.clone(), count, uuid)
        .with_keyspace(client.keyspace().await.map_err(undescribed)?);
    header.reverts = wanted.reverts;
    header.series = wanted.series.clone();
    let out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let is_whole = wanted.only.is_empty();
    let lists = if !is_whole {
        header = header.with_only(only.with_waiting_children(), owners.count());
        cluster.only.clone()
    } else if is_doubling {
        vec![ALL]
    } else {
        (1..=count).collect()
    };
    let mut backup = Backup {
        cluster,
        per_partition: wanted.per_partition || !is_whole,
        missed_cut: None,
        routing: Routing { partitions_count: count, rules: header.colocations.clone(), ..Routing::default() },
        misplaced: 0,
        partitions: lists.into_iter().map(|id| (id, Partition::default())).collect(),
        feed: Feed::new(open_watch(cluster, Positions::new(), None).await?),
        file: BackupWriter::begin(out, &header).map_err(unwritable)?,
        unwritable: &unwritable,
        bar,
    };
    let ending = Box::pin(backup.write()).await?;
    let ending = Box::pin(cluster.complete(ending)).await.map_err(undescribed)?;
    if ending.colocations != header.colocations {
        return Err(Error::Interrupted("a prefix was co-located during the backup; take it again".into()));
    }
    if !is_whole && owners != crate::feed::owners(client).await? {
        return Err(Error::Interrupted("a partition was split during the backup; take it again".into()));
    }
    let recoveries = Box::pin(read_recoveries(cluster, &ending.positions, owners.first_count())).await?;
    // Before the last line, so that not even a pipe gets a complete backup of half a restore.
    mark::refuse_known_unfinished(client).await?;
    let every_ms = wanted.every.map(|every| every.as_millis() as u64);
    let summary = backup.file.end(Ending { every_ms, recoveries, ..ending }).map_err(unwritable)?;
    if backup.misplaced > 0 {
        note(format_args!(
            "warning: misplaced records: {}. The backup lacks those whose keys exist in their own partitions too; run \
             `evenkeel verify --repair`",
            backup.misplaced
        ));
    }
    Ok(summary)
}

/// How much of a partition the file has.
#[derive(Debug, Default)]
struct Partition {
    listed: Listed,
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

struct Backup<'a, W: Write> {
    cluster: &'a Cluster,
    per_partition: bool,
    /// For [`Ending::missed_cut`].
    missed_cut: Option<String>,
    routing: Routing,
    /// How many misplaced records were listed.
    misplaced: u64,
    /// Each of the file's, or only [`ALL`].
    partitions: BTreeMap<u32, Partition>,
    feed: Feed,
    file: BackupWriter<W>,
    unwritable: &'a dyn Fn(io::Error) -> Error,
    bar: &'a ProgressBar,
}

impl<W: Write> Backup<'_, W> {
    async fn write(&mut self) -> Result<Ending, Error> {
        loop {
            while let Some(partition) = self.unlisted() {
                self.list_page(partition).await?;
            }
            // Later than anything that the pages showed.
            let Some(goal) = Box::pin(self.find_goal()).await? else { continue };
            self.reach_goal().await?;
            if self.unlisted().is_none() {
                return Ok(Ending { positions: self.feed.cutter.positions().clone(), ..goal });
            }
        }
    }

    /// Decides where the changes end: at a cut, if there is one. `None` if a partition has to be listed again.
    async fn find_goal(&mut self) -> Result<Option<Ending>, Error> {
        let (cluster, gives_up_at) = (self.cluster, Instant::now() + CUT_TIMEOUT);
        let goal = loop {
            if self.per_partition || self.missed_cut.is_some() {
                let before = self.feed.holding(Box::pin(cluster.before_cut())).await?;
                let asked_at = Time::now();
                let opened = Box::pin(open_watch(cluster, Positions::new(), self.leader_timeout()));
                let positions = self.feed.holding(opened).await?.positions().clone();
                break Ending { missed_cut: self.missed_cut.clone(), ..apart(before, asked_at, positions) };
            }
            let obstacle = match self.feed.holding(Box::pin(cluster.cut())).await {
                Ok((origin, cut)) => {
                    cluster.origin.continues_in(origin).map_err(taken_again)?;
                    break cut;
                }
                Err(error) if error.code() == Some(Code::Unimplemented) => return Err(error.into()),
                Err(error) if Instant::now() >= gives_up_at => {
                    format!("there was no cut within {CUT_TIMEOUT:?}; see `evenkeel status` ({error})")
                }
                Err(_) => {
                    self.take_until(Instant::now() + CUT_PAUSE).await?;
                    if self.unlisted().is_some() {
                        return Ok(None);
                    }
                    continue;
                }
            };
            self.missed_cut = Some(obstacle);
        };
        if goal.positions.keys().any(|id| self.listing_of(*id).is_none()) {
            return Box::pin(self.start_over(ALL)).await.map(|()| None);
        }
        self.feed.cover(cluster, &goal.positions).await?;
        self.feed.cutter.end_at(goal.positions.clone()).map_err(taken_again)?;
        Ok(Some(goal))
    }

    /// How far this partition's keys are listed. `None` for one that a doubling has added since.
    fn listing_of(&self, partition: u32) -> Option<&Listed> {
        self.partitions.get(&partition).or_else(|| self.partitions.get(&ALL)).map(|known| &known.listed)
    }

    /// The first partition that is not completely listed.
    fn unlisted(&self) -> Option<u32> {
        let mut partitions = self.partitions.iter();
        partitions.find(|(_, known)| !matches!(known.listed, Listed::Everything)).map(|(id, _)| *id)
    }

    /// Writes the next page of a partition, and then the changes that arrived meanwhile.
    async fn list_page(&mut self, partition: u32) -> Result<(), Error> {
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
        let (client, origin, routing) = (&self.cluster.client, self.cluster.origin, self.routing.clone());
        let page = Box::pin(async {
            let page = list(client, query).await?;
            let is_misplaced = |record: &&Record| {
                routing.refuses(origin.ancestor(record.partition_id), &record.key).is_some()
            };
            let misplaced: Vec<Bytes> =
                page.records.iter().filter(is_misplaced).map(|record| record.key.clone()).collect();
            Ok::<_, ClientError>((page, misplaced.len(), existing(client, misplaced).await?))
        });
        let (page, misplaced, superseded) = match self.feed.holding(page).await {
            // The partition was split, or lost, after its first page.
            Err(error) if lost_partition(&error).is_some() => {
                return Box::pin(self.start_over(partition)).await;
            }
            fetched => fetched?,
        };
        // A list of all partitions may show only one of a key's two records.
        if partition == ALL && !superseded.is_empty() {
            return Err(Error::Interrupted(
                "records are misplaced during a doubling; once it has ended, take the backup again, and run \
                 `evenkeel verify --repair`"
                    .into(),
            ));
        }
        self.misplaced += misplaced as u64;
        for record in page.records.iter().filter(|record| !superseded.contains(&record.key)) {
            self.file.record(record).map_err(self.unwritable)?;
        }
        self.bar.inc(page.records.len() as u64);
        if let Some(known) = self.partitions.get_mut(&partition) {
            known.listed = match page.records.last() {
                Some(last) if !page.next_page_token.is_empty() => {
                    Listed::UpTo { key: last.key.clone(), next_page: page.next_page_token }
                }
                _ => Listed::Everything,
            };
        }
        self.take_until(Instant::now()).await
    }

    /// Writes the changes that were held, and those that arrive before this time.
    async fn take_until(&mut self, end: Instant) -> Result<(), Error> {
        while self.feed.has_held() || Instant::now() < end {
            let Ok(changes) = timeout_at(end, self.feed.next()).await else { break };
            self.take(changes).await?;
        }
        Ok(())
    }

    /// Writes changes until every partition has reached its goal, or one has to be listed again.
    async fn reach_goal(&mut self) -> Result<(), Error> {
        let mut silent_until = Instant::now() + SILENCE_MAX;
        while let Some(partition) = self.feed.cutter.awaited() {
            let changes =
                timeout_at(silent_until, self.feed.next()).await.map_err(|_| leaderless(partition))?;
            // A gateway repeats the position of a partition without a leader.
            if changes.as_ref().is_ok_and(|it| it.partition_id == partition && !it.events.is_empty()) {
                silent_until = Instant::now() + SILENCE_MAX;
            }
            self.take(changes).await?;
        }
        Ok(())
    }

    /// Writes the changes that a watch delivered, except for those that a later page will show.
    async fn take(&mut self, changes: Changes) -> Result<(), Error> {
        let changes = match changes {
            Ok(changes) => changes,
            // The client has already done what it can to resume the watch.
            Err(error) => return Box::pin(self.start_over(lost_partition(&error).ok_or(error)?)).await,
        };
        if self.listing_of(changes.partition_id).is_none() {
            return Box::pin(self.start_over(ALL)).await;
        }
        let partition = self.cluster.origin.ancestor(changes.partition_id);
        for event in &changes.events {
            if let Some(record) = &event.record
                && self.listing_of(changes.partition_id).is_some_and(|listed| listed.has(&record.key))
                && self.routing.refuses(partition, &record.key).is_none()
            {
                self.file.change(partition, event.kind(), record).map_err(self.unwritable)?;
            }
        }
        Ok(())
    }

    /// Starts a partition over, with a new watch that has no goal. During a doubling that means all of them.
    async fn start_over(&mut self, partition: u32) -> Result<(), Error> {
        if !self.cluster.only.is_empty() {
            return Err(Error::Interrupted(format!(
                "partition {partition} was split during the backup, or its writes have outrun it; stop the writers, \
                 and take it again"
            )));
        }
        let (cluster, timeout) = (self.cluster, self.leader_timeout());
        let mut watch = Box::pin(open_watch(cluster, Positions::new(), timeout)).await?;
        let has_grown = watch.positions().len() > self.partitions.len();
        let id = if has_grown || !self.partitions.contains_key(&partition) { ALL } else { partition };
        let losses = self.partitions.get(&id).map_or(0, |known| known.losses) + 1;
        if losses == RESTARTS_MAX {
            return Err(Error::Interrupted(format!(
                "partition {partition}: {RESTARTS_MAX} times brokers dropped changes before the backup could save them: \
                     raise data.changes_retained_max, write to a faster disk, or back up under a lower write load"
            )));
        }
        if id == ALL {
            self.partitions.clear();
            (1..=cluster.origin.partitions)
                .try_for_each(|id| self.file.restart_partition(id))
                .map_err(self.unwritable)?;
        } else {
            self.file.restart_partition(id).map_err(self.unwritable)?;
            // Not left out: a child would then begin at its first position.
            let mut after = self.feed.cutter.positions().clone();
            after.extend(watch.positions().get_key_value(&id));
            watch = Box::pin(open_watch(cluster, after, timeout)).await?;
        }
        self.partitions.insert(id, Partition { losses, ..Partition::default() });
        self.feed = Feed::new(watch);
        Ok(())
    }

    /// Missing leaders are waited for only if the backup has made progress.
    fn leader_timeout(&self) -> Option<Duration> {
        let has_started_over = self.partitions.values().any(|known| known.losses > 0);
        (has_started_over || self.file.counts().listed > 0).then_some(LEADER_TIMEOUT)
    }
}

/// Opens a watch that knows the position of every partition. Without `after`, it begins now. It fails if another
/// cluster responds, so that the file never mixes two.
pub async fn open_watch(
    cluster: &Cluster,
    after: Positions,
    timeout: Option<Duration>,
) -> Result<Watch, Error> {
    let cursor = Cursor { cluster: cluster.origin.cluster, positions: after };
    let ask = async || {
        let query = WatchQuery { partition_ids: cluster.only.clone(), ..WatchQuery::default() };
        cluster.client.watch_from(cursor.clone(), query).await.map_err(Failure::from)
    };
    let awaited = |watch: &Watch| {
        let all = (1..=cluster.origin.partitions).filter(|_| cluster.only.is_empty());
        let mut named = all.chain(cluster.only.iter().copied()).chain(watch.cursor().positions.into_keys());
        let silent = named.find(|id| !watch.positions().contains_key(id))?;
        Some(leaderless(silent).to_string())
    };
    let watch = Box::pin(poll_until(timeout, ask, awaited)).await?;
    match awaited(&watch) {
        Some(message) => Err(Error::Leaderless(message)),
        None => Ok(watch),
    }
}

/// The recoveries that have led to these positions. A partition names them when it refuses a watch beyond its log.
pub async fn read_recoveries(
    cluster: &Cluster,
    positions: &Positions,
    first_count: u32,
) -> Result<Recoveries, Error> {
    let mut found = Recoveries::new();
    // A child that waits for its keys would not respond.
    let serves = |id: &u32| !positions[id].is_multiple_of(Refounding::INDEX_STEP);
    for partition in ever_lost(positions, first_count).into_iter().filter(serves) {
        let refused = async {
            let mut watch = match cluster.watch(partition, positions[&partition] + SKIP_STEP).await {
                Ok(watch) => watch,
                Err(error) => return error,
            };
            loop {
                if let Err(error) = watch.next_with_ttls().await {
                    return error;
                }
            }
        };
        let refused = timeout_at(Instant::now() + LEADER_TIMEOUT, Box::pin(refused));
        let error = refused.await.map_err(|_| leaderless(partition))?;
        if lost_partition(&error).is_none() {
            return Err(error.into());
        }
        let named = error.refusal().and_then(|refusal| refusal.metadata.get("recoveries"));
        found.extend(named.and_then(|json| Some((partition, serde_json::from_str(json).ok()?))));
    }
    Ok(found)
}

fn taken_again(gap: Gap) -> Error {
    Error::Interrupted(format!("during the backup: {gap}; take it again"))
}

fn undescribed(error: ClientError) -> Error {
    if error.is_unreachable() {
        Error::Leaderless(format!("a partition has no leader; see `evenkeel status` ({error})"))
    } else {
        error.into()
    }
}

pub fn leaderless(partition: u32) -> Error {
    Error::Leaderless(format!("partition {partition} has no leader; see `evenkeel status`"))
}

/// Those of the keys that a get finds.
async fn existing(client: &Client, keys: Vec<Bytes>) -> Result<BTreeSet<Bytes>, ClientError> {
    let gets = stream::iter(keys).map(|key| client.get(key, Consistency::Linearizable));
    let found = gets.buffer_unordered(GETS_IN_FLIGHT_MAX);
    found.try_filter_map(|record| future::ok(record.map(|record| record.key))).try_collect().await
}

/// Fetches a page, and waits for it as long as a watch would.
pub async fn list(client: &Client, query: ListQuery) -> Result<ListResponse, ClientError> {
    let mut attempts = 1;
    loop {
        match client.scanning().list_with_ttls(query.clone()).await {
            Err(error) if error.may_pass() && attempts < ATTEMPTS_MAX => attempts += 1,
            response => return response,
        }
    }
}
