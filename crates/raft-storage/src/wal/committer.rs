//! The committer: the only writer of the WAL, with group commit.
//!
//! Each round takes everything queued, writes it with one call, syncs once, and then completes every waiter.
//! A round begins as soon as the previous one has ended and something is queued; there is no timer. The
//! rounds run on a thread of their own, or in a task in a simulation.
//!
//! On a full disk the batch waits: the partial write is truncated, and retried until there is space. That is
//! safe because none of it was synced or acknowledged. Every other failure, and any failed sync, is fatal.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::has_bug;
use metrics::{counter, gauge, histogram};

use super::error::WalFailure;
use super::preallocation::{BatchSizes, PAGE_BYTES};
use super::shared::WalShared;
use super::wal_core::{Batch, Deletable, Rotation, Waiter};
use super::{batches, segment};
use crate::disk::{DiskFile, is_full};
use crate::metric_definitions as metric;

/// Pause before retrying a batch that found no space.
const FULL_RETRY_MS: u64 = 50;

/// Outcome of a round.
enum Round {
    Worked,
    /// There was nothing to do.
    Idle,
    /// The disk is full.
    DiskFull,
}

/// A batch being written.
struct InFlight {
    batch: Batch,
    durable: bool,
}

/// What the committer remembers from round to round.
struct Progress {
    /// The batch that waits for disk space.
    in_flight: Option<InFlight>,
    preallocation: Preallocation,
}

impl Progress {
    fn new(wal: &WalShared) -> Self {
        let batches = BatchSizes::new(wal.disk.has_journal(&wal.options.directory));
        Self { in_flight: None, preallocation: Preallocation { segment: 0, end: 0, batches } }
    }
}

/// How far space has been allocated in the segment being written.
struct Preallocation {
    segment: u64,
    end: u64,
    batches: BatchSizes,
}

/// A WAL whose committer has yet to run. Dropping it stops the WAL, so that waiters are notified even if the
/// committer's task is dropped, perhaps before its first step, or its thread unwinds.
pub struct Committer(pub Arc<WalShared>);

impl Drop for Committer {
    fn drop(&mut self) {
        self.0.committer_ended();
    }
}

/// Runs rounds on the calling thread until the WAL is closed or has failed.
pub fn run_on_thread(committer: Committer) {
    let wal = &*committer.0;
    let mut progress = Progress::new(wal);
    loop {
        match run_round(wal, &mut progress) {
            Round::Worked => continue,
            Round::DiskFull => {
                std::thread::sleep(Duration::from_millis(FULL_RETRY_MS));
                continue;
            }
            Round::Idle => {}
        }
        let mut core = wal.core.lock();
        if core.is_finished() {
            break;
        }
        if !core.has_batch() {
            wal.work_for_thread.wait(&mut core);
        }
    }
}

/// Runs rounds on the current task until the WAL is closed or has failed.
pub async fn run_on_task(committer: Committer) {
    let wal = &*committer.0;
    let mut progress = Progress::new(wal);
    loop {
        let outcome = match next(wal, &mut progress.in_flight) {
            Some(mut next) => {
                let mut written = write(wal, &next, &mut progress.preallocation);
                if let Ok(true) = written {
                    if has_bug!(AcknowledgeBeforeSync) {
                        complete(std::mem::take(&mut next.batch.waiters));
                    }
                    let takes = wal.disk.sync_takes();
                    if !next.durable && !takes.is_zero() {
                        tokio::time::sleep(takes).await;
                    }
                    written = sync(wal, &next).map(|()| true);
                }
                finish(wal, next, written, &mut progress.in_flight)
            }
            None => delete_oldest(wal),
        };
        match end_round(wal, outcome, &progress.in_flight) {
            Round::Worked => {
                // Other tasks of this runtime may queue for the next batch meanwhile.
                tokio::task::yield_now().await;
                continue;
            }
            Round::DiskFull => {
                tokio::time::sleep(Duration::from_millis(FULL_RETRY_MS)).await;
                continue;
            }
            Round::Idle => {}
        }
        if wal.core.lock().is_finished() {
            break;
        }
        wal.work_for_task.notified().await;
    }
}

/// Runs one round, beginning with the batch left over from the previous one, if any.
fn run_round(wal: &WalShared, progress: &mut Progress) -> Round {
    let outcome = match next(wal, &mut progress.in_flight) {
        Some(next) => {
            let written = match write(wal, &next, &mut progress.preallocation) {
                Ok(true) => sync(wal, &next).map(|()| true),
                unwritten => unwritten,
            };
            finish(wal, next, written, &mut progress.in_flight)
        }
        None => delete_oldest(wal),
    };
    end_round(wal, outcome, &progress.in_flight)
}

fn next(wal: &WalShared, in_flight: &mut Option<InFlight>) -> Option<InFlight> {
    *wal.round_since.lock() = Some(tokio::time::Instant::now());
    in_flight.take().or_else(|| take(wal).map(|batch| InFlight { batch, durable: false }))
}

fn end_round(wal: &WalShared, outcome: Result<bool, WalFailure>, in_flight: &Option<InFlight>) -> Round {
    let full = in_flight.is_some();
    wal.full.send_if_modified(|known| std::mem::replace(known, full) != full);
    if full {
        return Round::DiskFull;
    }
    match outcome.and_then(|worked| Ok(wal.rewrite_laggards()? || worked)) {
        Ok(true) => Round::Worked,
        Ok(false) => {
            // Any other round is soon followed by the next.
            *wal.round_since.lock() = None;
            Round::Idle
        }
        Err(failure) => {
            wal.fail(failure);
            Round::Idle
        }
    }
}

fn take(wal: &WalShared) -> Option<Batch> {
    let mut core = wal.core.lock();
    if core.failure.is_some() || !core.has_batch() {
        return None;
    }
    let mut batch = core.take_batch();
    drop(core);
    batches::seal(&mut batch.bytes, batch.number, wal.salt);
    wal.queue_drained.notify_waiters();
    Some(batch)
}

/// Completes the batch's waiters, and creates and deletes segments as the batch requires. If that finds the
/// disk full, the batch goes back to `in_flight`. `written` is false if the batch itself did not fit.
fn finish(
    wal: &WalShared,
    mut next: InFlight,
    written: Result<bool, WalFailure>,
    in_flight: &mut Option<InFlight>,
) -> Result<bool, WalFailure> {
    let waiters = match written {
        Ok(true) => std::mem::take(&mut next.batch.waiters),
        Ok(false) => {
            *in_flight = Some(next);
            return Ok(true);
        }
        Err(failure) => {
            let failure = wal.fail(failure);
            for waiter in std::mem::take(&mut next.batch.waiters) {
                waiter.complete(&Err(failure.clone()));
            }
            return Ok(true);
        }
    };
    let end = next.batch.offset + next.batch.bytes.len() as u64;
    wal.core.lock().advance_durable((next.batch.segment, end));
    wal.durable.dispatch(waiters);
    next.durable = true;
    // First, since the next segment may need its space. But never delete the last segment there is.
    let last = next.batch.segment;
    if let Some(oldest) = next.batch.deletable.take_if(|oldest| oldest.sequence < last) {
        delete(wal, oldest)?;
    }
    if let Some(rotation) = &next.batch.rotation
        && !rotate(wal, rotation)?
    {
        *in_flight = Some(next);
        return Ok(true);
    }
    let batch = next.batch;
    let segments = {
        let mut core = wal.core.lock();
        core.batch_durable(batch.number, batch.bytes);
        core.segments.len()
    };
    gauge!(metric::LOG_SEGMENTS).set(segments as f64);
    batch.deletable.map_or(Ok(()), |oldest| delete(wal, oldest)).map(|()| true)
}

/// Creates the next segment. Returns `false` if it has to wait for disk space.
fn rotate(wal: &WalShared, Rotation { sequence, start }: &Rotation) -> Result<bool, WalFailure> {
    let directory = &wal.options.directory;
    let failed = |e: std::io::Error| failure_of("create", segment::path(directory, *sequence), &e);
    let file = match segment::prepare(&*wal.disk, directory, *sequence, start) {
        Err(error) if is_full(&error) && may_wait(wal) => return Ok(false),
        file => file.map_err(failed)?,
    };
    segment::publish(&*wal.disk, directory, *sequence).map_err(failed)?;
    wal.core.lock().segments.entry(*sequence).or_default().file = Some(file);
    Ok(true)
}

/// Completes waiters whose frames are durable.
pub fn complete(waiters: Vec<Waiter>) {
    for waiter in waiters {
        waiter.complete(&Ok(()));
    }
}

/// Whether to wait for disk space: a WAL that is being closed does not.
fn may_wait(wal: &WalShared) -> bool {
    !wal.core.lock().closing
}

fn path_of(wal: &WalShared, batch: &Batch) -> PathBuf {
    segment::path(&wal.options.directory, batch.segment)
}

fn file_of<'a>(wal: &WalShared, batch: &'a Batch) -> Result<&'a Arc<dyn DiskFile>, WalFailure> {
    batch.file.as_ref().ok_or_else(|| WalFailure {
        action: "write",
        path: path_of(wal, batch),
        reason: "the segment was never created".into(),
    })
}

/// Writes a batch; returns `false` if it has to wait for space, and then none of it is left in the file.
fn write(
    wal: &WalShared,
    InFlight { batch, durable }: &InFlight,
    preallocation: &mut Preallocation,
) -> Result<bool, WalFailure> {
    if *durable || batch.bytes.is_empty() {
        return Ok(true);
    }
    let file = file_of(wal, batch)?;
    match file.write_all_at(&batch.bytes, batch.offset) {
        Ok(()) => preallocation.extend_past(wal, file, batch).map(|()| true),
        Err(error) if is_full(&error) && may_wait(wal) => {
            (preallocation.segment, preallocation.end) = (0, 0);
            let cut = file.set_length(batch.offset);
            cut.map(|()| false).map_err(|e| failure_of("truncate", path_of(wal, batch), &e))
        }
        Err(error) => Err(failure_of("write", path_of(wal, batch), &error)),
    }
}

impl Preallocation {
    /// Preallocates space after the batch just written. This only affects speed: if the disk has none left,
    /// batches extend the file.
    fn extend_past(
        &mut self,
        wal: &WalShared,
        file: &Arc<dyn DiskFile>,
        batch: &Batch,
    ) -> Result<(), WalFailure> {
        let failed = |e: std::io::Error| failure_of("preallocate", path_of(wal, batch), &e);
        let step = wal.options.preallocate_bytes;
        let end = batch.offset + batch.bytes.len() as u64;
        if step == 0 || !self.batches.add(batch.bytes.len() as u64) {
            return Ok(());
        }
        if self.segment != batch.segment {
            (self.segment, self.end) = (batch.segment, file.length().map_err(failed)?);
        }
        // The batch that reaches the segment's end is the last one written there.
        let wanted = ((end / step + 1) * step).min(wal.options.segment_bytes_max);
        if end < self.end || wanted <= end {
            return Ok(());
        }
        match write_zeros(&**file, end..wanted) {
            Ok(()) => {}
            Err(error) if is_full(&error) => file.set_length(end).map_err(failed)?,
            Err(error) => return Err(failed(error)),
        }
        // Also if there was no space: the next attempt comes one step later.
        self.end = wanted;
        Ok(())
    }
}

/// Writes page by page: bytes written in one call may become a single unit of the page cache, all of which
/// counts as dirty again whenever a batch changes part of it.
fn write_zeros(file: &dyn DiskFile, range: Range<u64>) -> std::io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        let next = ((at / PAGE_BYTES + 1) * PAGE_BYTES).min(range.end);
        file.write_all_at(&[0; PAGE_BYTES as usize][..(next - at) as usize], at)?;
        at = next;
    }
    Ok(())
}

fn sync(wal: &WalShared, InFlight { batch, durable }: &InFlight) -> Result<(), WalFailure> {
    if *durable || batch.bytes.is_empty() {
        return Ok(());
    }
    let started = Instant::now();
    file_of(wal, batch)?.sync().map_err(|e| failure_of("sync", path_of(wal, batch), &e))?;
    // From the start of the round, by the runtime's clock: that includes the write, and a simulated delay.
    let round_since = *wal.round_since.lock();
    wal.syncs.lock().add(round_since.map_or(Duration::ZERO, |since| since.elapsed()));
    histogram!(metric::LOG_FSYNC_SECONDS).record(started.elapsed().as_secs_f64());
    histogram!(metric::LOG_BATCH_BYTES).record(batch.bytes.len() as f64);
    histogram!(metric::LOG_BATCH_FRAMES).record(batch.frames as f64);
    counter!(metric::LOG_APPENDED_BYTES).increment(batch.bytes.len() as u64);
    Ok(())
}

/// While nothing is queued, everything in memory is also durable, so a segment that is no longer needed can
/// go.
fn delete_oldest(wal: &WalShared) -> Result<bool, WalFailure> {
    let oldest = {
        let mut core = wal.core.lock();
        if core.failure.is_some() || core.has_batch() {
            return Ok(false);
        }
        core.take_deletable()
    };
    let Some(oldest) = oldest else { return Ok(false) };
    delete(wal, oldest)?;
    gauge!(metric::LOG_SEGMENTS).set(wal.core.lock().segments.len() as f64);
    Ok(true)
}

/// Deletes one segment durably before the next one may go, so that a crash leaves no gap between segments.
fn delete(wal: &WalShared, Deletable { sequence, file }: Deletable) -> Result<(), WalFailure> {
    let directory = &wal.options.directory;
    let path = segment::path(directory, sequence);
    let removed = wal.disk.remove(&path).and_then(|()| wal.disk.sync_directory(directory));
    removed.map_err(|e| failure_of("delete", path, &e))?;
    file.release();
    Ok(())
}

fn failure_of(action: &'static str, path: PathBuf, error: &std::io::Error) -> WalFailure {
    WalFailure { action, path, reason: error.to_string() }
}
