//! `evenkeel backup --follow`: keeps a chain of a full backup and its segments in a directory.
//!
//! The directory is the only state. A file gets its name once it is complete and on disk, and never changes, so a
//! crash or a copy at any moment leaves chains that are at most shorter. While the next full backup is taken, the old
//! chain goes on. Old chains expire only after the new one has been read back.

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use evenkeel_admin::backup_headroom::SparingWriter;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{note, say};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::Client;
use evenkeel_protocol::ClusterUuid;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::capture::Wanted;
use crate::compression::Compression;
use crate::directory::{self, Chain, Name, STEM, digits};
use crate::error::Error;
use crate::feed::Cluster;
use crate::format::{Summary, Time};
use crate::lock::DirectoryLock;
use crate::part::{Part, in_background, shown};
use crate::partial_file::UnnamedFile;
use crate::record::record_or_warn;
use crate::reporter::{Confirmation, CutId, Reporter};
use crate::retention::delete_expired;
use crate::save::{Save, unwritable, wait_for_a_free_name};
use crate::segment::{Retries, Segment, SegmentError};
use crate::source::Walk;
use crate::{mark, no_cut, reverts};

const CHAIN_AGE_MAX: Duration = Duration::from_secs(86_400);
/// Fewer bytes of segments never outgrow a full backup. Otherwise `--keep` would leave a small cluster minutes.
const OUTGROWN_BYTES_MIN: u64 = 16 << 20;
/// The longest time from one full backup to the next that a gap makes necessary.
const GAP_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A chain is read back after this many segments, since a damaged file makes all later ones useless.
const SEGMENTS_BETWEEN_CHECKS: u32 = 60;
/// How long a last segment may take after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const FORGOTTEN: &str =
    "the cluster has no report of the chain's last cut, so it may have been put back to an earlier state";

/// A continuous backup.
pub struct Follow {
    pub directory: PathBuf,
    /// The time between two cuts.
    pub every: Duration,
    /// How many chains remain in the directory; `None` keeps all.
    pub keep: Option<NonZeroUsize>,
    /// Which backups in the directory `keep` counts; see [`crate::format::Header::series`].
    pub series: Option<String>,
    pub compression: Compression,
    pub output: Output,
}

impl Follow {
    /// Runs until SIGINT or SIGTERM.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        let (signal, lock) = (stop_requested()?, DirectoryLock::acquire(&self.directory)?);
        let (stopping, is_in_segment) = (watch::Sender::new(None), Cell::new(false));
        let stopped = async {
            signal.await;
            stopping.send_replace(Some(Time::now()));
            if is_in_segment.get() {
                sleep(STOP_TIMEOUT).await;
                note("warning: there was no time for a last segment");
            }
        };
        let followed = Box::pin(async {
            let client = connect(connection).await?;
            let wanted = Wanted { every: Some(self.every), series: self.series.clone(), ..Wanted::default() };
            let writer = ChainWriter {
                reporter: Reporter::new(client.clone(), lock.name.clone(), self.every),
                save: Save {
                    client,
                    compression: Some(self.compression),
                    wanted,
                    bar: ProgressBar::hidden(),
                },
                options: &self,
                stopping: stopping.subscribe(),
                is_in_segment: &is_in_segment,
                has_written: Cell::new(false),
                is_reverted: Cell::new(false),
            };
            writer.run().await
        });
        tokio::select! {
            ended = followed => ended,
            () = stopped => Ok(()),
        }
    }
}

/// Waits for a cluster that is not up yet.
async fn connect(connection: &Connection) -> Result<Client, Error> {
    let mut retries = Retries::default();
    loop {
        match connection.client().await.map_err(Error::from) {
            Err(error) if error.is_transient() => retries.pause(&error).await,
            connected => return connected,
        }
    }
}

/// The end of a chain.
struct Tip {
    /// The last file. It is on disk, and so is every file before it.
    name: Name,
    summary: Summary,
    /// The chain's newest cut that the cluster has stored a report of.
    reported: Option<CutId>,
    full_bytes: u64,
    /// The size of all its segments together.
    segments_bytes: u64,
}

impl Tip {
    /// Asserts what makes `segment` the next link of this chain, before it gets its name.
    fn assert_continued_by(&self, segment: &Summary) {
        let last = &self.summary;
        assert_eq!(
            segment.header.previous.as_ref(),
            Some(&last.checksum),
            "a segment names the file before it"
        );
        assert_eq!(segment.header.origin(), last.header.origin(), "a chain keeps its cluster and partitions");
        assert!(segment.at() > last.at(), "each time stands for one cut");
        for (partition, end) in segment.positions().into_iter().flatten() {
            let start = last.positions().and_then(|positions| positions.get(partition));
            assert!(start <= Some(end), "the position of partition {partition} never falls within a chain");
        }
    }

    /// Whether a new full backup is due: it shortens restores, and lets old changes expire.
    fn is_outgrown(&self) -> bool {
        self.summary.at().since(self.name.chain) >= CHAIN_AGE_MAX
            || self.segments_bytes > self.full_bytes.max(OUTGROWN_BYTES_MIN)
    }
}

/// How a chain ends.
enum End {
    /// A signal came.
    Stopped,
    /// No segment can continue it, for this reason.
    Gap(String),
    /// The next full backup is complete.
    Replaced(Box<Tip>),
}

struct ChainWriter<'a> {
    options: &'a Follow,
    save: Save,
    /// When a signal came.
    stopping: watch::Receiver<Option<Time>>,
    /// Whether a signal can be answered with a last segment.
    is_in_segment: &'a Cell<bool>,
    /// Whether this process has completed a file.
    has_written: Cell<bool>,
    /// Whether the cluster has forgotten the last chain, and no full backup has counted that yet.
    is_reverted: Cell<bool>,
    reporter: Reporter,
}

impl ChainWriter<'_> {
    async fn run(&self) -> Result<(), Error> {
        let cluster = self.retrying(async || self.cluster().await).await?;
        self.reporter.register(cluster).await;
        // Notes the leaders with which the first file begins.
        self.retrying(async || Ok(self.reporter.have_all_leaders_changed().await?)).await?;
        let mut next = self.retrying(async || self.resume(cluster).await).await?;
        loop {
            let began = Instant::now();
            let tip = match next.take() {
                Some(tip) => tip,
                None => Box::pin(self.full_backup()).await?,
            };
            self.is_in_segment.set(true);
            let end = Box::pin(self.follow(tip)).await?;
            self.is_in_segment.set(false);
            match end {
                End::Replaced(tip) => next = Some(*tip),
                End::Stopped => return Ok(()),
                End::Gap(_) if self.stopping.borrow().is_some() => return Ok(()),
                End::Gap(why) => {
                    note(format_args!("warning: beginning a new chain: {why}"));
                    if self.has_written.get() {
                        // A continuous backup that cannot keep up must not take full backups without a pause.
                        sleep_until(began + self.options.every.min(GAP_PAUSE_MAX)).await;
                    }
                }
            }
        }
    }

    /// Repeats the work until it succeeds. After a costly failure, such as a full disk, it rests as long as it has worked.
    async fn retrying<T>(&self, work: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
        let mut retries = Retries::default();
        loop {
            let began = Instant::now();
            match Box::pin(work()).await {
                // Later, credentials may be between two rotations.
                Err(error) if error.is_denied() && !self.has_written.get() => return Err(error),
                Err(error) => {
                    let spent = if error.is_transient() { Duration::ZERO } else { began.elapsed() };
                    retries.pause(&error).await;
                    sleep(spent).await;
                }
                done => return done,
            }
        }
    }

    /// A new cluster takes a moment to get its UUID.
    async fn cluster(&self) -> Result<ClusterUuid, Error> {
        Cluster::find(&self.save.client).await?.origin.cluster.ok_or_else(|| {
            Error::Refused(
                "the cluster has no UUID yet, which a chain needs; see its version in `evenkeel status`"
                    .into(),
            )
        })
    }

    /// The end of the cluster's newest chain, if it has one that may go on. Only its last file is read here, since
    /// brokers do not retain changes for long.
    async fn resume(&self, cluster: ClusterUuid) -> Result<Option<Tip>, Error> {
        let directory = &self.options.directory;
        let chains = directory::list(directory).map_err(unwritable(&shown(directory)))?;
        let ours = digits(Some(cluster));
        let why = match chains.iter().rfind(|chain| chain.last().cluster == ours) {
            None if chains.is_empty() => return Ok(None),
            None => "the backups in the directory are of another cluster".to_owned(),
            Some(chain) if !chain.is_complete() => format!("a file of {} is missing", chain.last().stem()),
            Some(chain) => {
                let (name, path) = (chain.last().clone(), |name: &Name| directory.join(name.file_name()));
                let last = path(&name);
                match in_background(move || Part::check(last, &mut |_| {})).await? {
                    Err(error) => error.to_string(),
                    Ok(part) => {
                        let summary = part.checked.summary;
                        let reported = CutId::of(&summary);
                        match self.confirm(reported).await? {
                            Confirmation::Forgotten => {
                                self.is_reverted.set(self.is_from_before_revert(&summary).await);
                                FORGOTTEN.to_owned()
                            }
                            Confirmation::Unknown => "the last file has no cut".to_owned(),
                            Confirmation::Remembered => {
                                note(format_args!("continuing the chain of {}", shown(&path(&chain.full()))));
                                let mut sizes =
                                    chain.links().map(|name| path(name).metadata().map_or(0, |it| it.len()));
                                let full_bytes = sizes.next().unwrap_or_default();
                                return Ok(Some(Tip {
                                    name,
                                    summary,
                                    reported,
                                    full_bytes,
                                    segments_bytes: sizes.sum(),
                                }));
                            }
                        }
                    }
                }
            }
        };
        note(format_args!("warning: beginning a new chain: {why}"));
        Ok(None)
    }

    /// For a file whose cut the cluster does not know. That is normal for a scheduled backup, which reports none.
    async fn is_from_before_revert(&self, file: &Summary) -> bool {
        file.every_ms().is_some() || reverts::is_unconfirmed(&self.save.client, &file.header).await
    }

    async fn confirm(&self, cut: Option<CutId>) -> Result<Confirmation, Error> {
        let Some(cut) = cut else { return Ok(Confirmation::Unknown) };
        Ok(self.reporter.confirm(cut).await?)
    }

    /// Fails if the cluster may have undone changes that the chain, or the segment after `tip`, has saved.
    async fn check_history(&self, tip: &Tip) -> Result<(), SegmentError> {
        if self.confirm(tip.reported).await? == Confirmation::Forgotten {
            return Err(SegmentError::Gap(FORGOTTEN.to_owned()));
        }
        // A snapshot from after the last report has that report. But going back to it restarts all brokers.
        if !self.reporter.have_all_leaders_changed().await? {
            Ok(())
        } else if tip.reported == CutId::of(&tip.summary) {
            Err(SegmentError::Doubtful)
        } else {
            Err(SegmentError::Gap(FORGOTTEN.to_owned()))
        }
    }

    async fn full_backup(&self) -> Result<Tip, Error> {
        let (directory, compression) = (&self.options.directory, self.options.compression);
        let place = shown(directory);
        let attempt = async || {
            let previous = reverts::newest_header(directory, Some(self.cluster().await?));
            let reverts =
                previous.map_or(0, |previous| previous.reverts.saturating_add(self.is_reverted.get().into()));
            mark::refuse_unfinished(&self.save.client).await?;
            wait_for_a_free_name(directory).await.map_err(unwritable(&place))?;
            let file = UnnamedFile::create(directory).map_err(unwritable(&place))?;
            let summary = self
                .save
                .write(SparingWriter::new(file.as_file(), directory), &place, compression, reverts)
                .await?;
            mark::refuse_unfinished(&self.save.client).await?;
            let name = directory::free_name(directory, &summary, compression).map_err(unwritable(&place))?;
            let path = no_cut::place_in(directory, &name, &summary);
            let full_bytes = file.persist(&path, STEM).map_err(unwritable(&place))?;
            if let Err(error) = no_cut::refuse(&summary, Some(&path)) {
                self.delete_without_cut(summary).await?;
                return Err(error);
            }
            let reported = self.reporter.report_file(&summary).await;
            Ok::<_, Error>(Tip { name, summary, reported, full_bytes, segments_bytes: 0 })
        };
        let tip = self.retrying(attempt).await?;
        self.is_reverted.set(false);
        self.announce(&tip);
        Ok(tip)
    }

    /// Adds segments to a chain until it ends. Meanwhile it reads the chain back, and takes the next full backup
    /// when that is due.
    async fn follow(&self, tip: Tip) -> Result<End, Error> {
        let outgrown = watch::Sender::new(false);
        let mut tidied = Box::pin(self.tidy(tip.name.clone()));
        let damaged = Box::pin(self.until_damaged(tip.name.clone()));
        let mut segments = Box::pin(self.segments(tip, &outgrown));
        let damage = tokio::select! {
            damage = &mut tidied => damage,
            end = &mut segments => {
                if matches!(end, Ok(End::Gap(_))) {
                    // Otherwise no chain would expire while gaps keep coming.
                    let _ = tidied.await;
                }
                return end;
            }
        };
        if let Err(error) = damage {
            return Ok(End::Gap(error.to_string()));
        }
        let successor = Box::pin(async {
            let _ = outgrown.subscribe().wait_for(|outgrown| *outgrown).await;
            self.full_backup().await
        });
        tokio::select! {
            end = segments => end,
            tip = successor => Ok(End::Replaced(Box::new(tip?))),
            error = damaged => Ok(End::Gap(error.to_string())),
        }
    }

    async fn until_damaged(&self, member: Name) -> Error {
        loop {
            sleep(self.options.every * SEGMENTS_BETWEEN_CHECKS).await;
            if let Err(error) = self.read_back(&member).await {
                return error;
            }
        }
    }

    /// The files of this one's chain, if all are intact.
    async fn read_back(&self, member: &Name) -> Result<Vec<Part>, Error> {
        let (directory, chain) = (self.options.directory.clone(), self.chain_of(member)?);
        let Walk { parts, problem } =
            in_background(move || Walk::of(&directory, &chain, None, &mut |_| {})).await?;
        problem.map_or(Ok(parts), |problem| Err(Error::BrokenChain(problem)))
    }

    /// Checks the chain of this file. If it is intact, has the cluster record it, and deletes the expired ones.
    async fn tidy(&self, last: Name) -> Result<(), Error> {
        let parts = self.read_back(&last).await?;
        let (Some(full), Some(end)) = (parts.first(), parts.last()) else { return Ok(()) };
        let (directory, keep, end) =
            (self.options.directory.clone(), self.options.keep, end.checked.summary.clone());
        let series = self.options.series.clone();
        let deleted = in_background(move || {
            keep.map(|keep| delete_expired(&directory, &last, &end, keep, series.as_deref()))
        });
        self.show_deleted(&deleted.await?.unwrap_or_default());
        record_or_warn(&self.save.client, &full.checked.summary).await;
        self.delete_without_cut(full.checked.summary.clone()).await
    }

    /// Deletes the failed attempts that this full backup supersedes.
    async fn delete_without_cut(&self, new: Summary) -> Result<(), Error> {
        let directory = self.options.directory.clone();
        self.show_deleted(&in_background(move || no_cut::delete_superseded(&directory, &new)).await?);
        Ok(())
    }

    fn show_deleted(&self, files: &[PathBuf]) {
        for file in files {
            self.show(
                &format!("deleted {}", shown(file)),
                json!({"kind": "deleted", "file": file.to_string_lossy()}),
            );
        }
    }

    /// Fails unless the directory has every file up to this one.
    fn chain_of(&self, last: &Name) -> Result<Chain, Error> {
        let directory = &self.options.directory;
        let chains = directory::list(directory).map_err(unwritable(&shown(directory)))?;
        let is_whole = |chain: &Chain| {
            chain.last().is_of_chain(last) && chain.last().number >= last.number && chain.is_complete()
        };
        let removed = || Error::BrokenChain(format!("a file of {} has been removed", last.stem()));
        chains.into_iter().find(is_whole).ok_or_else(removed)
    }

    /// Adds segments, and says when they have outgrown their full backup.
    async fn segments(&self, mut tip: Tip, outgrown: &watch::Sender<bool>) -> Result<End, Error> {
        let mut retries = Retries::default();
        loop {
            outgrown.send_replace(tip.is_outgrown());
            let error = match Box::pin(self.segment(&tip)).await {
                Ok(next) => {
                    tip = next;
                    self.announce(&tip);
                    let asked_at = tip.summary.ending.as_ref().map(|ending| ending.asked_at);
                    // The last segment has every write that was acknowledged before the signal.
                    if self.stopping.borrow().is_some_and(|signalled_at| asked_at >= Some(signalled_at)) {
                        return Ok(End::Stopped);
                    }
                    continue;
                }
                Err(SegmentError::Doubtful) => continue,
                Err(SegmentError::Gap(why)) => {
                    // A revert may show as any gap, such as a position that a partition has never reached.
                    self.is_reverted.set(matches!(
                        self.confirm(tip.reported).await,
                        Ok(Confirmation::Forgotten) | Err(_)
                    ));
                    return Ok(End::Gap(why));
                }
                Err(SegmentError::Unwritable(error)) => unwritable(&shown(&self.options.directory))(error),
                Err(SegmentError::Failed(error)) => error,
            };
            if self.stopping.borrow().is_some() {
                note(format_args!("warning: there is no last segment: {}", Escaped(&error)));
                return Ok(End::Stopped);
            }
            retries.pause(&error).await;
        }
    }

    async fn segment(&self, tip: &Tip) -> Result<Tip, SegmentError> {
        let Follow { directory, every, compression, .. } = self.options;
        let file = UnnamedFile::create(directory)?;
        let mut encoder = compression.encoder(SparingWriter::new(file.as_file(), directory))?;
        let stopping = self.stopping.clone();
        let summary = Segment::begin(&self.save.client, &tip.summary, encoder.as_writer(), *every, stopping)?
            .write()
            .await?;
        encoder.finish()?;
        self.check_history(tip).await?;
        tip.assert_continued_by(&summary);
        self.chain_of(&tip.name).map_err(|error| SegmentError::Gap(error.to_string()))?;
        let name = tip.name.next(summary.at(), *compression);
        let segments_bytes = tip.segments_bytes + file.persist(&directory.join(name.file_name()), STEM)?;
        let reported = self.reporter.report_file(&summary).await.or(tip.reported);
        Ok(Tip { name, summary, reported, segments_bytes, ..*tip })
    }

    fn announce(&self, Tip { name, summary, .. }: &Tip) {
        self.has_written.set(true);
        let (path, counts) = (self.options.directory.join(name.file_name()), summary.counts);
        let (kind, content) = match name.number {
            0 => ("full", counts.to_string()),
            _ => ("segment", format!("{} changes", counts.changes)),
        };
        let data = json!({
            "kind": kind, "file": path.to_string_lossy(), "records": counts.listed, "changes": counts.changes,
            "consistent": summary.is_consistent(), "at": summary.at(),
        });
        self.show(&format!("{}: {content}; {}", shown(&path), summary.instant()), data);
    }

    /// A full log is no reason to stop backups.
    fn show(&self, text: &str, data: Value) {
        let output = self.options.output;
        let _ = if output.is_human_readable() { say(text) } else { output.print_one_of_many(data) };
    }
}
