//! Concurrent, resumable writing of records, for `import` and `restore`.
//!
//! The cluster itself records the progress. A line is written on condition that its key does not exist. If it
//! does, the record is read: the same value means that an earlier run wrote it. So a run that was killed at
//! any moment, even with writes in flight, is resumed by running it again: every record is written once and
//! keeps version 1. Reruns are cheap: once a line turns out to exist, the next ones are read first and
//! written only if missing.
//!
//! [`Existing`] decides about a record with another value. It is replaced only on condition that it still has the
//! version that was read.
//!
//! Each key belongs to one writer, which waits for a response before it sends the next write. All writers
//! share one stream to the cluster.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_client::{Client, ClientError, Condition, Operation, Pipeline, Refusal};
use evenkeel_protocol::v1::Consistency;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Code;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::failure::Failure;
use crate::import::item::{Item, Place};
use crate::output::records::quoted;
use crate::output::{bar, note};
use crate::window::{Permit, Window};

/// Most writes in flight, and the default: a write spends most of its time waiting for a commit, so throughput
/// rises with their number. Large records fill the [`Window`] first.
pub const IN_FLIGHT_MAX: u16 = 1024;
/// Most lines that wait for one writer.
const QUEUE_LINES_MAX: usize = 16;
/// Most attempts to update a record that another writer keeps changing.
const CONTENDED_ATTEMPTS_MAX: u32 = 10;

/// A progress bar for records, whose number is set once it is known.
pub fn lines_bar() -> ProgressBar {
    bar("{bar:30} {pos}/{len} records  {per_sec}  {elapsed} of {duration}")
}

/// How many lines had which outcome.
#[derive(Debug, Default)]
pub struct Tally {
    pub written: AtomicU64,
    pub already_there: AtomicU64,
    pub updated: AtomicU64,
    pub replaced_by_later_line: AtomicU64,
    pub skipped: AtomicU64,
    /// Those of `updated` that have lost their TTL.
    pub made_permanent: AtomicU64,
    /// Those of `already_there` that were left with another value or TTL.
    pub left_different: AtomicU64,
    /// The key of the first of those.
    pub first_left: OnceLock<Bytes>,
    /// Skipped records whose values are too large for this cluster, by the hash of their key. Each has its place,
    /// and the longest value that another record with that key may have.
    pub too_large: Mutex<HashMap<u128, (Place, usize)>>,
}

impl Tally {
    pub fn summary(&self) -> String {
        let [written, there, updated, replaced, skipped] = self.counts();
        let mut text = format!("{written} written, {there} already there, {updated} updated");
        for (count, what) in [
            (self.made_permanent.load(Relaxed), "of them no longer expire"),
            (replaced, "replaced by a later line with the same key"),
            (skipped, "bad lines skipped"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {what}"));
            }
        }
        text
    }

    pub fn counts(&self) -> [u64; 5] {
        [&self.written, &self.already_there, &self.updated, &self.replaced_by_later_line, &self.skipped]
            .map(|count| count.load(Relaxed))
    }

    fn leave_different(&self, key: &Bytes) {
        self.already_there.fetch_add(1, Relaxed);
        self.left_different.fetch_add(1, Relaxed);
        self.first_left.get_or_init(|| key.clone());
    }
}

/// What happens if the cluster has a record with the same key and another value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// It is overwritten. If it is a key lock that somebody holds, the import fails.
    Replace,
    /// It is overwritten, except that a key lock that somebody holds stays and counts as already there.
    ReplaceUnlessLocked,
    /// It stays, and counts as already there.
    Keep,
    /// It ends the work.
    Fail,
}

/// What happens to a record that is too large for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TooLarge {
    /// It is reported and left out.
    Skip,
    /// It ends the work, and the error names `--skip-bad`.
    SuggestSkipping,
    /// It ends the work.
    Fail,
}

/// A pool of writers for one input.
#[derive(Clone, Debug)]
pub struct Writers {
    pub count: usize,
    pub existing: Existing,
    pub too_large: TooLarge,
    pub bar: ProgressBar,
    pub tally: Arc<Tally>,
}

impl Writers {
    /// Writes these lines, in order for each key, up to the first one that cannot be read or written. Writes
    /// in flight at a failure are awaited, so that the tally says what was written.
    ///
    /// Nothing may catch SIGINT here: a shell ends a loop over several files only if the command dies of it.
    pub async fn write<E: From<Failure> + Send + 'static>(
        &self,
        client: &Client,
        lines: impl Iterator<Item = Result<Item, E>> + Send + 'static,
    ) -> Result<(), E> {
        let writer = Arc::new(Writer {
            client: client.clone(),
            pipeline: client.pipeline(self.count),
            read_first: AtomicBool::new(false),
            running: RwLock::new(()),
            shared: self.clone(),
        });
        let mut writers = JoinSet::new();
        let mut queues = Vec::with_capacity(self.count);
        for _ in 0..self.count.max(1) {
            let (queue, lines) = mpsc::channel(QUEUE_LINES_MAX);
            queues.push(queue);
            writers.spawn(Arc::clone(&writer).write(lines));
        }
        let (exit_sender, reader) = oneshot::channel();
        let runtime = Handle::current();
        // On a thread of its own: waiting for standard input must not keep the program from ending.
        std::thread::spawn(move || {
            let _ = exit_sender.send(runtime.block_on(dispatch(lines, &queues)));
        });
        // The first failure ends the others: a writer that ends closes its queue, and when the reader ends,
        // all queues close.
        while let Some(result) = writers.join_next().await {
            let result = result.map_err(|error| Failure::new(1, format!("a writer stopped: {error}")));
            if let Err(failure) = result.and_then(|result| result) {
                let _stopped = writer.running.write().await;
                writers.shutdown().await;
                return Err(failure.into());
            }
        }
        reader.await.map_err(|_| Failure::new(1, "the reader stopped"))?
    }
}

/// A line, and its permit from the window.
type Queued = (Item, Permit);

/// Gives each line to the writer of its key, so that writes of one key stay in order.
async fn dispatch<E>(
    lines: impl Iterator<Item = Result<Item, E>>,
    queues: &[mpsc::Sender<Queued>],
) -> Result<(), E> {
    let window = Window::default();
    for line in lines {
        let line = line?;
        let permit = window.admit(line.key.len() + line.value.len()).await;
        let writer = (xxh3_64(&line.key) % queues.len() as u64) as usize;
        if queues[writer].send((line, permit)).await.is_err() {
            // That writer has failed, and reports why.
            break;
        }
    }
    Ok(())
}

/// What all writing tasks share.
struct Writer {
    client: Client,
    pipeline: Pipeline,
    /// Whether lines seem to exist already: a read is cheaper than a failed precondition.
    read_first: AtomicBool,
    /// Held for reading while a record is written. The lock is fair, so taking it for writing lets the writes in
    /// flight finish, and no other begin.
    running: RwLock<()>,
    shared: Writers,
}

impl Writer {
    async fn write(self: Arc<Self>, mut lines: mpsc::Receiver<Queued>) -> Result<(), Failure> {
        while let Some((line, permit)) = lines.recv().await {
            let _running = self.running.read().await;
            let place = line.place;
            self.write_line(line, &permit)
                .await
                .map_err(|failure| Failure::new(failure.code, format!("{place}: {}", failure.message)))?;
            self.shared.bar.inc(1);
        }
        Ok(())
    }

    async fn write_line(&self, line: Item, permit: &Permit) -> Result<(), Failure> {
        let tally = &self.shared.tally;
        let mut read = self.read_first.load(Relaxed);
        for _ in 0..CONTENDED_ATTEMPTS_MAX {
            let current = if read {
                match permit
                    .client(&self.client)
                    .get_with_ttl(line.key.clone(), Consistency::Linearizable)
                    .await
                {
                    Ok(current) => current,
                    Err(error) => return self.refused(&line, error),
                }
            } else {
                None
            };
            let (condition, count) = match &current {
                Some(record) if record.value == line.value && record.ttl_ms == line.ttl_ms => {
                    self.read_first.store(true, Relaxed);
                    tally.already_there.fetch_add(1, Relaxed);
                    return Ok(());
                }
                Some(_) if self.shared.existing == Existing::Keep => {
                    tally.leave_different(&line.key);
                    return Ok(());
                }
                Some(record) if self.shared.existing == Existing::Fail => {
                    let key = quoted(&line.key);
                    let differs = if record.value == line.value { "TTL" } else { "value" };
                    let message = format!(
                        "there is a record {key} with another {differs}; --overwrite replaces it, and --keep-existing \
                         leaves it"
                    );
                    return Err(Failure::new(1, message));
                }
                Some(record) => (Condition::VersionEquals(record.version), &tally.updated),
                None => {
                    if read {
                        self.read_first.store(false, Relaxed);
                    }
                    (Condition::MustNotExist, &tally.written)
                }
            };
            match self.put(&line, condition, permit).await {
                Ok(()) => {
                    count.fetch_add(1, Relaxed);
                    let had_ttl = current.is_some_and(|record| record.ttl_ms > 0);
                    tally.made_permanent.fetch_add(u64::from(had_ttl && line.ttl_ms == 0), Relaxed);
                    return Ok(());
                }
                Err(error) if error.is_precondition_failed() => read = true,
                Err(error) => return self.refused(&line, error),
            }
        }
        let key = quoted(&line.key);
        Err(Failure::new(1, format!("{key} keeps changing while it is written here; stop its other writers")))
    }

    async fn put(&self, line: &Item, condition: Condition, permit: &Permit) -> Result<(), ClientError> {
        let (key, value) = (line.key.clone(), line.value.clone());
        match line.ttl_ms {
            0 if permit.is_large => {
                Box::pin(permit.client(&self.client).put(key, value, Some(condition))).await.map(drop)
            }
            0 => self.pipeline.put(key, value, Some(condition)).await.map(drop),
            ttl_ms => {
                let put = Operation::put(key, value, Some(Duration::from_millis(ttl_ms))).only_if(condition);
                Box::pin(permit.client(&self.client).write([put])).await.map(drop)
            }
        }
    }

    /// Decides whether a refusal ends the work.
    fn refused(&self, line: &Item, error: ClientError) -> Result<(), Failure> {
        let Writers { existing, too_large, bar, tally, .. } = &self.shared;
        if error.refusal().is_some_and(|refusal| refusal.reason == "KEY_LOCKED") {
            let key = quoted(&line.key);
            if *existing != Existing::ReplaceUnlessLocked {
                let Failure { code, message } = error.into();
                return Err(Failure::new(code, format!("{key}: {message}")));
            }
            tally.leave_different(&line.key);
            bar.suspend(|| note(format_args!("{key} is a key lock that is held, and stays as it is")));
            return Ok(());
        }
        let bytes_max = error.refusal().and_then(|refusal| value_bytes_max(refusal, line.value.len()));
        let bytes_max = match (bytes_max, too_large) {
            (None, _) | (_, TooLarge::Fail) => return Err(error.into()),
            (Some(_), TooLarge::SuggestSkipping) => {
                let Failure { code, message } = error.into();
                return Err(Failure::new(code, format!("{message}; --skip-bad leaves such records out")));
            }
            (Some(bytes_max), TooLarge::Skip) => bytes_max,
        };
        tally.skipped.fetch_add(1, Relaxed);
        if bytes_max > 0 {
            tally.too_large.lock().insert(xxh3_128(&line.key), (line.place, bytes_max));
        }
        bar.suspend(|| note(format_args!("skipped {}: {error}", line.place)));
        Ok(())
    }
}

/// How long a value with the same key may be, if one of `bytes` was refused as too large for this cluster.
fn value_bytes_max(refusal: &Refusal, bytes: usize) -> Option<usize> {
    let limit = match refusal.reason.as_str() {
        "KEY_TOO_LARGE" => Some(0),
        "VALUE_TOO_LARGE" => refusal.metadata.get("limit").and_then(|limit| limit.parse().ok()),
        // `OutOfRange` means that the message was so large that the gateway did not even read it.
        reason if reason.ends_with("_TOO_LARGE") || refusal.code == Code::OutOfRange => None,
        _ => return None,
    };
    // Always less than that, so that this value is not tried again.
    Some(limit.unwrap_or(usize::MAX).min(bytes.saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeGateway;

    #[test]
    fn only_shorter_values_follow_a_too_large_one() {
        let limit = |code, reason: &str, limit: &str| {
            let metadata = [("limit".to_owned(), limit.to_owned())].into();
            value_bytes_max(&Refusal { code, message: String::new(), reason: reason.into(), metadata }, 100)
        };
        assert_eq!(limit(Code::InvalidArgument, "VALUE_TOO_LARGE", "8"), Some(8));
        assert_eq!(limit(Code::InvalidArgument, "VALUE_TOO_LARGE", "800"), Some(99));
        assert_eq!(limit(Code::InvalidArgument, "KEY_TOO_LARGE", "8"), Some(0));
        assert_eq!(limit(Code::OutOfRange, "", ""), Some(99));
        assert_eq!(limit(Code::InvalidArgument, "EMPTY_KEY", ""), None);
    }

    #[tokio::test]
    async fn large_lines_respect_the_in_flight_budget() {
        let gateway = FakeGateway::default();
        let value = Bytes::from(vec![0; 1 << 20]);
        let (puts, in_flight_max) = (Arc::clone(&gateway.puts), Arc::<AtomicU64>::default());
        let seen = Arc::clone(&in_flight_max);
        let lines = (0..64u64).map(move |number| {
            seen.fetch_max(number.saturating_sub(puts.load(Relaxed)), Relaxed);
            Ok(Item {
                ttl_ms: 0,
                place: Place::line(number),
                key: number.to_string().into(),
                value: value.clone(),
            })
        });
        let writers = Writers {
            count: 64,
            existing: Existing::Fail,
            too_large: TooLarge::Fail,
            bar: ProgressBar::hidden(),
            tally: Arc::default(),
        };
        writers.write::<Failure>(&gateway.client().await, lines).await.unwrap();
        let most = in_flight_max.load(Relaxed) << 20;
        assert!(most <= crate::window::BYTES_MAX as u64, "{most} bytes were without a response");
        assert_eq!(gateway.records.lock().len(), 64);
    }
}
