//! `evenkeel backup --follow`: keeps a chain of a full backup and its segments in a directory.
//!
//! The directory is the only state. A file gets its name once it is complete and on disk, and never changes, so a
//! crash or a copy at any moment leaves chains that are at most shorter. While the next full backup is taken, the old
//! chain goes on. Old chains expire only after the new one has been read back.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{note, say};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::Client;
use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::v3::FollowerReport;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use crate::capture::Wanted;
use crate::compression::Compression;
use crate::directory::{self, Chain, Name, STEM, digits};
use crate::error::Error;
use crate::feed::Cluster;
use crate::format::{Summary, Time};
use crate::mark;
use crate::part::{Part, in_background, shown};
use crate::partial_file::UnnamedFile;
use crate::record::record;
use crate::save::{Save, delete_expired, not_created, unwritable, wait_for_a_free_name};
use crate::segment::{Retries, Segment, Trouble};
use crate::source::Walk;

const LOCK_FILE: &str = ".evenkeel-follow.lock";
const CHAIN_AGE_MAX: Duration = Duration::from_secs(86_400);
/// Fewer bytes of segments never outgrow a full backup. Otherwise `--keep` would leave a small cluster minutes.
const OUTGROWN_BYTES_MIN: u64 = 16 << 20;
/// The longest time from one full backup to the next that a gap makes necessary.
const GAP_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A chain is read back after this many segments, since a damaged file makes all later ones useless.
const SEGMENTS_BETWEEN_CHECKS: u32 = 60;
/// How long a last segment may take after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The cluster hears of a later file if it does not respond within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest name of a follower that a cluster takes.
const NAME_BYTES_MAX: usize = 256;

/// A continuous backup.
pub struct Follow {
    pub directory: PathBuf,
    /// The time between two cuts.
    pub every: Duration,
    /// How many chains remain in the directory; `None` keeps all.
    pub keep: Option<NonZeroUsize>,
    pub compression: Compression,
    pub output: Output,
}

impl Follow {
    /// Runs until SIGINT or SIGTERM.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        let (signal, _lock) = (stop_requested()?, lock(&self.directory)?);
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
            let wanted = Wanted { per_partition: false, every: Some(self.every) };
            let follower = Follower {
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
                was_consistent: Cell::new(true),
                was_reported: Cell::new(true),
            };
            follower.run().await
        });
        tokio::select! {
            ended = followed => ended,
            () = stopped => Ok(()),
        }
    }
}

/// Keeps other followers out of the directory while the file is open.
fn lock(directory: &Path) -> Result<File, Error> {
    let file = File::options().write(true).create(true).truncate(false).open(directory.join(LOCK_FILE));
    let file = file.map_err(not_created(directory, directory))?;
    let problem = match file.try_lock() {
        Ok(()) => return Ok(file),
        Err(TryLockError::WouldBlock) => {
            format!(
                "another `evenkeel backup --follow` writes to {}; stop it, or name another directory",
                shown(directory)
            )
        }
        Err(TryLockError::Error(error)) => {
            format!(
                "{} cannot be locked: {error}; name a directory on a file system with locks",
                shown(directory)
            )
        }
    };
    Err(Error::Directory(problem))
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
    name: Name,
    summary: Summary,
    full_at: Time,
    full_bytes: u64,
    segments_bytes: u64,
}

impl Tip {
    /// Whether a new full backup is due: it shortens restores, and lets old changes expire.
    fn is_outgrown(&self) -> bool {
        self.summary.at().since(self.full_at) >= CHAIN_AGE_MAX
            || self.segments_bytes > self.full_bytes.max(OUTGROWN_BYTES_MIN)
    }
}

/// How a chain ends.
enum End {
    Stopped,
    Gap(String),
    Replaced(Box<Tip>),
}

struct Follower<'a> {
    options: &'a Follow,
    save: Save,
    /// When a signal came.
    stopping: watch::Receiver<Option<Time>>,
    /// Whether a signal can be answered with a last segment.
    is_in_segment: &'a Cell<bool>,
    has_written: Cell<bool>,
    was_consistent: Cell<bool>,
    was_reported: Cell<bool>,
}

impl Follower<'_> {
    async fn run(&self) -> Result<(), Error> {
        let cluster = self.retrying(async || self.cluster().await).await?;
        self.report(Some(cluster), 0).await;
        let mut next = self.resume(cluster).await?;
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
                        // A follower that cannot keep up must not take full backups without a pause.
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
                        let mut sizes =
                            chain.links().map(|name| path(name).metadata().map_or(0, |it| it.len()));
                        let full_bytes = sizes.next().unwrap_or_default();
                        note(format_args!("continuing the chain of {}", shown(&path(&chain.full()))));
                        let (summary, full_at) = (part.checked.summary, chain.full().time);
                        return Ok(Some(Tip {
                            name,
                            summary,
                            full_at,
                            full_bytes,
                            segments_bytes: sizes.sum(),
                        }));
                    }
                }
            }
        };
        note(format_args!("warning: beginning a new chain: {why}"));
        Ok(None)
    }

    async fn full_backup(&self) -> Result<Tip, Error> {
        let (directory, compression) = (&self.options.directory, self.options.compression);
        let place = shown(directory);
        let attempt = async || {
            self.cluster().await?;
            mark::refuse_unfinished(&self.save.client).await?;
            wait_for_a_free_name(directory).await.map_err(unwritable(&place))?;
            let file = UnnamedFile::create(directory).map_err(unwritable(&place))?;
            let summary = self.save.write(file.as_file(), &place, compression).await?;
            mark::refuse_unfinished(&self.save.client).await?;
            let name = directory::free_name(directory, &summary, compression).map_err(unwritable(&place))?;
            let full_bytes =
                file.persist(&directory.join(name.file_name()), STEM).map_err(unwritable(&place))?;
            Ok::<_, Error>(Tip { full_at: name.time, name, summary, full_bytes, segments_bytes: 0 })
        };
        let tip = self.retrying(attempt).await?;
        self.was_consistent.set(tip.summary.is_consistent());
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
        for file in
            self.options.keep.iter().flat_map(|keep| delete_expired(&self.options.directory, &last, *keep))
        {
            self.show(
                &format!("deleted {}", shown(&file)),
                json!({"kind": "deleted", "file": file.to_string_lossy()}),
            );
        }
        if let Some(full) = parts.first()
            && let Err(error) = record(&self.save.client, &full.checked.summary).await
        {
            note(format_args!(
                "warning: the backup is complete, but the cluster has not recorded it: {}",
                Escaped(&error)
            ));
        }
        Ok(())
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
            let ((), written) = tokio::join!(Box::pin(self.report_cut(&tip)), Box::pin(self.segment(&tip)));
            let error = match written {
                Ok(next) => {
                    tip = next;
                    self.announce(&tip);
                    let asked_at = tip.summary.ending.as_ref().map(|ending| ending.asked_at);
                    // The last segment has every write that was acknowledged before the signal.
                    if self.stopping.borrow().is_some_and(|signalled_at| asked_at >= Some(signalled_at)) {
                        self.report_cut(&tip).await;
                        return Ok(End::Stopped);
                    }
                    continue;
                }
                Err(Trouble::Gap(why)) => return Ok(End::Gap(why)),
                Err(Trouble::Unwritable(error)) => unwritable(&shown(&self.options.directory))(error),
                Err(Trouble::Failed(error)) => error,
            };
            if self.stopping.borrow().is_some() {
                note(format_args!("warning: there is no last segment: {}", Escaped(&error)));
                return Ok(End::Stopped);
            }
            retries.pause(&error).await;
        }
    }

    async fn segment(&self, tip: &Tip) -> Result<Tip, Trouble> {
        let Follow { directory, every, compression, .. } = self.options;
        let file = UnnamedFile::create(directory)?;
        let mut encoder = compression.encoder(file.as_file())?;
        let stopping = self.stopping.clone();
        let summary = Segment::begin(&self.save.client, &tip.summary, encoder.as_writer(), *every, stopping)?
            .write()
            .await?;
        encoder.finish()?;
        self.chain_of(&tip.name).map_err(|error| Trouble::Gap(error.to_string()))?;
        let name = tip.name.next(summary.at(), *compression);
        let segments_bytes = tip.segments_bytes + file.persist(&directory.join(name.file_name()), STEM)?;
        if self.was_consistent.replace(summary.is_consistent()) && !summary.is_consistent() {
            note("warning: segments are not of one instant while a gateway or a broker is older than 0.5.0");
        }
        Ok(Tip { name, summary, segments_bytes, ..*tip })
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

    async fn report_cut(&self, Tip { summary, .. }: &Tip) {
        if let Some(ending) = summary.ending.as_ref().filter(|ending| ending.consistent) {
            self.report(summary.header.cluster(), ending.gateway_unix_ms).await;
        }
    }

    /// Lets the cluster notice when this follower falls behind. The time is 0 before the first cut.
    async fn report(&self, cluster: Option<ClusterUuid>, cut_at_unix_ms: u64) {
        let Follow { directory, every, .. } = self.options;
        let path = std::path::absolute(directory).unwrap_or_else(|_| directory.clone());
        let path = shown(&path.components().collect::<PathBuf>());
        let name =
            (0..path.len()).find_map(|start| path.get(start..).filter(|end| end.len() <= NAME_BYTES_MAX));
        let report = FollowerReport {
            cluster_uuid: ClusterUuid::to_wire(cluster),
            name: name.unwrap_or_default().to_owned(),
            every_ms: every.as_millis() as u64,
            cut_at_unix_ms,
        };
        let problem =
            match tokio::time::timeout(REPORT_TIMEOUT, self.save.client.report_follower(report)).await {
                Ok(Ok(())) => None,
                Ok(Err(error)) if error.code() == Some(Code::Unimplemented) => {
                    Some("it is older than 0.5.0".to_owned())
                }
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some(format!("no response within {REPORT_TIMEOUT:?}")),
            };
        if self.was_reported.replace(problem.is_none())
            && let Some(problem) = problem
        {
            note(format_args!("warning: the cluster does not know how far this backup has come: {problem}"));
        }
    }
}
