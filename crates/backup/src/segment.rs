//! Writes one segment: the changes from the end of the previous file to a new cut.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError, Cursor, WatchQuery};
use evenkeel_cluster::chain::{Gap, Origin, Positions};
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v1::watch_event::Kind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::capture::{BUFFER_BYTES, leaderless};
use crate::directory::CLOCK_SKEW_MAX;
use crate::error::Error;
use crate::feed::{Changes, Cluster, Feed, lost_partition};
use crate::format::{BackupWriter, Ending, Header, Recoveries, Summary, Time};
use crate::mark;

/// How long changes are written after a failed attempt at a cut.
const CUT_PAUSE: Duration = Duration::from_secs(3);
/// A cut is given up if a partition delivers none of its changes for this long. The others' wait meanwhile.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// A lasting obstacle is reported this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Why there is no segment.
pub enum SegmentError {
    /// The chain cannot go on.
    Gap(String),
    /// The changes that were written may have been undone. The segment begins again after the previous file.
    Doubtful,
    /// The file is unusable.
    Unwritable(io::Error),
    /// Another attempt may succeed.
    Failed(Error),
}

impl From<Gap> for SegmentError {
    fn from(gap: Gap) -> Self {
        Self::Gap(gap.to_string())
    }
}

impl From<io::Error> for SegmentError {
    fn from(error: io::Error) -> Self {
        Self::Unwritable(error)
    }
}

impl From<Error> for SegmentError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<ClientError> for SegmentError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error.into())
    }
}

/// Warns of an obstacle at once, and then now and again while it lasts.
#[derive(Default)]
pub struct Retries {
    quiet_until: Option<Instant>,
}

impl Retries {
    pub fn warn(&mut self, error: &Error) {
        if self.quiet_until.is_none_or(|end| Instant::now() >= end) {
            note(format_args!("warning: {}; retrying", Escaped(error)));
            self.quiet_until = Some(Instant::now() + WARNING_INTERVAL);
        }
    }

    pub async fn pause(&mut self, error: &Error) {
        self.warn(error);
        sleep(Duration::from_millis(rand::random_range(500..1500))).await;
    }
}

pub struct Segment<'a, W: Write> {
    client: &'a Client,
    file: BackupWriter<BufWriter<W>>,
    origin: Origin,
    /// The rules at the previous cut.
    routing: Routing,
    previous_at: Time,
    /// The file has exactly the changes up to these.
    positions: Positions,
    /// Those of the full backup, because a recovery ends the chain.
    recoveries: Recoveries,
    every: Duration,
    /// When to ask for a cut.
    due: Instant,
    /// Once it has the time of a signal, the cut is due.
    stopping: watch::Receiver<Option<Time>>,
    retries: Retries,
}

impl<'a, W: Write> Segment<'a, W> {
    pub fn begin(
        client: &'a Client,
        previous: &Summary,
        out: W,
        every: Duration,
        stopping: watch::Receiver<Option<Time>>,
    ) -> Result<Self, SegmentError> {
        let Some(ending) = &previous.ending else {
            return Err(SegmentError::Gap("the last backup is from a release before 0.5.0".to_owned()));
        };
        let (origin, rules) = (previous.header.origin(), ending.colocations.clone());
        Ok(Self {
            client,
            file: BackupWriter::begin(BufWriter::with_capacity(BUFFER_BYTES, out), &Header::after(previous))?,
            origin,
            routing: Routing { partitions_count: origin.partitions, rules, ..Routing::default() },
            previous_at: ending.at,
            positions: ending.positions.clone(),
            recoveries: ending.recoveries.clone(),
            every,
            due: Instant::now() + every.saturating_sub(Time::now().since(ending.asked_at)),
            stopping,
            retries: Retries::default(),
        })
    }

    /// Writes changes up to a cut. It outlasts every failure of the cluster, unless it is `stopping`.
    pub async fn write(mut self) -> Result<Summary, SegmentError> {
        let ending = loop {
            match Box::pin(self.attempt()).await {
                Err(SegmentError::Failed(error)) if self.stopping.borrow().is_none() => {
                    self.retries.pause(&error).await;
                    self.due = self.due.max(Instant::now() + CUT_PAUSE);
                }
                ended => break ended?,
            }
        };
        if self.previous_at.since(ending.at) > CLOCK_SKEW_MAX {
            return Err(SegmentError::Gap(format!(
                "this machine's clock has gone back from {}",
                self.previous_at
            )));
        }
        // Each time stands for one cut.
        let at = ending.at.max(self.previous_at.plus(Duration::from_millis(1)));
        let every_ms = Some(self.every.as_millis() as u64);
        Ok(self.file.end(Ending {
            at,
            every_ms,
            positions: self.positions,
            recoveries: self.recoveries,
            ..ending
        })?)
    }

    /// Follows one watch up to one cut.
    async fn attempt(&mut self) -> Result<Ending, SegmentError> {
        let cluster = Cluster::find(self.client).await?;
        if cluster.origin.cluster.is_none() {
            return Err(Error::Refused("the gateway does not know the cluster's UUID".into()).into());
        }
        self.origin.continues_in(cluster.origin)?;
        let cursor = Cursor { cluster: self.origin.cluster, positions: self.positions.clone() };
        let watch = cluster.client.watch_from(cursor, WatchQuery::default()).await;
        let mut feed = Feed::new(watch.map_err(|error| match lost_partition(&error) {
            Some(partition) => SegmentError::from(Gap::Lost { partition }),
            None => error.into(),
        })?);
        let ending = Box::pin(self.follow(&cluster, &mut feed)).await;
        self.positions.clone_from(feed.cutter.positions());
        let ending = Box::pin(cluster.complete(ending?)).await?;
        // A new rule may move a key between two partitions that share an ancestor, and a watch does not order those.
        if ending.positions.len() as u32 > self.origin.partitions && ending.colocations != self.routing.rules
        {
            return Err(Gap::Colocated.into());
        }
        Ok(ending)
    }

    async fn follow(&mut self, cluster: &Cluster, feed: &mut Feed) -> Result<Ending, SegmentError> {
        let ending = loop {
            self.take_until_due(feed).await?;
            match feed.holding(Box::pin(cut(cluster))).await {
                Ok((origin, ending)) => {
                    self.origin.continues_in(origin)?;
                    break ending;
                }
                Err(error) if self.stopping.borrow().is_some() => return Err(error.into()),
                Err(error) => self.retries.warn(&error),
            }
            self.due = Instant::now() + CUT_PAUSE;
        };
        feed.cover(cluster, &ending.positions).await?;
        feed.cutter.end_at(ending.positions.clone())?;
        let mut silent_until = Instant::now() + SILENCE_MAX;
        while let Some(partition) = feed.cutter.awaited() {
            let changes = timeout_at(silent_until, feed.next()).await.map_err(|_| leaderless(partition))?;
            // Changes beyond the cut were removed, so a dead partition ends this once the others are complete.
            if changes.as_ref().is_ok_and(|changes| !changes.events.is_empty()) {
                silent_until = Instant::now() + SILENCE_MAX;
            }
            self.take(feed, changes)?;
        }
        Ok(ending)
    }

    async fn take_until_due(&mut self, feed: &mut Feed) -> Result<(), SegmentError> {
        while feed.has_held() {
            let changes = feed.next().await;
            self.take(feed, changes)?;
        }
        let (mut stopping, mut due) = (self.stopping.clone(), Box::pin(sleep_until(self.due)));
        loop {
            let changes = tokio::select! {
                biased;
                () = &mut due => return Ok(()),
                _ = stopping.wait_for(Option::is_some) => return Ok(()),
                changes = feed.next() => changes,
            };
            self.take(feed, changes)?;
        }
    }

    fn take(&mut self, feed: &mut Feed, changes: Changes) -> Result<(), SegmentError> {
        let changes = match changes {
            Ok(changes) => changes,
            Err(error) => {
                lost_partition(&error).map_or(Ok(()), |partition| feed.cutter.lose(partition))?;
                return Err(error.into());
            }
        };
        let partition = self.origin.ancestor(changes.partition_id);
        for event in &changes.events {
            // A misplaced record would be a second one for its key. Deletes stay: those that made way for a rule
            // may follow the cut whose file names it.
            if let Some(record) = &event.record
                && (event.kind() == Kind::Delete || self.routing.refuses(partition, &record.key).is_none())
            {
                self.file.change(partition, event.kind(), record)?;
            }
        }
        Ok(())
    }
}

/// One attempt at a cut. It fails during a restore.
async fn cut(cluster: &Cluster) -> Result<(Origin, Ending), Error> {
    mark::refuse_unfinished(&cluster.client).await?;
    let cut = cluster.cut().await?;
    mark::refuse_unfinished(&cluster.client).await?;
    Ok(cut)
}
