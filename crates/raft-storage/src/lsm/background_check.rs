//! Scrubs the files that the state database had at startup, while the broker serves.
//!
//! Otherwise a replica could lead for weeks before a client asks for what is damaged. What is written later
//! is checked after the next start.
//!
//! The check costs a thirtieth of a core, and at most [a quarter](PAUSE_FACTOR) of the disk's time,
//! [less](BYTES_PER_SECOND_MAX) if the disk is fast.

use std::collections::hash_map::RandomState;
use std::convert::Infallible;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metrics::gauge;

use super::failure::FailureReporter;
use super::file_check::{DamagedFile, StateFile};
use crate::background_priority::lower_this_thread;
use crate::metric_definitions::STATE_UNCHECKED_BYTES;

/// At this rate, 100 GB take an hour.
const BYTES_PER_SECOND_MAX: u32 = 32 << 20;
/// After each read, the check pauses for at least this many times as long as the read took: a slow disk has
/// others to serve, and more of them after a startup.
const PAUSE_FACTOR: u32 = 3;

/// The check is abandoned when this is dropped.
pub(crate) struct BackgroundCheck {
    /// Nothing is ever sent: the check ends when this is dropped.
    open: Option<Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl BackgroundCheck {
    /// `failure` is notified of the first damage.
    pub(crate) fn start(mut files: Vec<StateFile>, failure: Arc<FailureReporter>) -> io::Result<Self> {
        // Starts at a random file: otherwise the last ones would never get their turn if a broker is
        // restarted again and again.
        let first = RandomState::new().build_hasher().finish() as usize % files.len().max(1);
        files.rotate_left(first);
        let (open, closed) = channel();
        let check = move || {
            lower_this_thread();
            match check_all(&files, &closed) {
                Ok(Some(damage)) => failure.damaged(damage),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, "could not check the whole state database for damage: the next start checks all of it again");
                    failure.read_failed(&error);
                }
            }
        };
        let thread = std::thread::Builder::new().name("state-check".into()).spawn(check)?;
        Ok(Self { open: Some(open), thread: Some(thread) })
    }
}

impl Drop for BackgroundCheck {
    fn drop(&mut self) {
        self.open = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn check_all(files: &[StateFile], closed: &Receiver<Infallible>) -> io::Result<Option<DamagedFile>> {
    let all: u64 = files.iter().map(|file| file.bytes).sum();
    let mut left = all;
    gauge!(STATE_UNCHECKED_BYTES).set(left as f64);
    if all > 0 {
        tracing::info!(bytes = all, "checking the state database for damage in the background");
    }
    let mut began = Instant::now();
    let mut pause = |read| {
        let paused = closed.recv_timeout(pause_after(read, began.elapsed()));
        began = Instant::now();
        match paused {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            _ => Err(io::Error::other("the database is closed")),
        }
    };
    for file in files {
        let checked = file.check(&mut pause);
        // A check that was abandoned has not failed.
        if closed.try_recv() == Err(TryRecvError::Disconnected) {
            return Ok(None);
        }
        if let Some(damage) = checked? {
            return Ok(Some(damage));
        }
        left -= file.bytes;
        gauge!(STATE_UNCHECKED_BYTES).set(left as f64);
    }
    if all > 0 {
        tracing::info!(bytes = all, "nothing in the state database is damaged");
    }
    Ok(None)
}

fn pause_after(read: usize, took: Duration) -> Duration {
    (Duration::from_secs(read as u64) / BYTES_PER_SECOND_MAX).max(took * PAUSE_FACTOR)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::lsm::failure::Damage;

    async fn damage_in(files: Vec<StateFile>) -> Damage {
        let failure = Arc::<FailureReporter>::default();
        let _check = BackgroundCheck::start(files, failure.clone()).unwrap();
        let mut damage = failure.damage.subscribe();
        let damage = tokio::time::timeout(Duration::from_secs(60), damage.wait_for(Option::is_some));
        let damage = damage.await.unwrap().unwrap().clone().unwrap();
        assert_eq!(*failure.known.borrow(), None, "nobody has needed that");
        damage
    }

    #[tokio::test]
    async fn unreadable_file_is_damage() {
        // Nothing is mapped at its beginning: reading fails with EIO.
        let unreadable = StateFile::damaged("/proc/self/mem".as_ref());
        assert!(matches!(damage_in(vec![unreadable]).await, Damage::ReadFailed(_)));
    }

    #[test]
    fn check_pauses_longer_on_a_slow_disk() {
        for (took, pause) in [(1, 31), (80, 240)] {
            let pauses = pause_after(1 << 20, Duration::from_millis(took));
            assert_eq!(pauses.as_millis(), pause, "{took}");
        }
    }

    #[tokio::test]
    async fn check_starts_at_a_random_file() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [0, 1, 2].map(|number: u8| dir.path().join(number.to_string()));
        paths.iter().for_each(|path| std::fs::write(path, "damaged").unwrap());
        let mut found = HashSet::new();
        for _ in 0..100 {
            let files = paths.iter().map(|path| StateFile::damaged(path)).collect();
            found.insert(format!("{:?}", damage_in(files).await));
        }
        assert_eq!(found.len(), paths.len());
    }
}
