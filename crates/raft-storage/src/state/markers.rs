//! Callers that wait for the log entry with a `verify_marker`, to hash the records as of that entry.
//!
//! The state machine ends its apply batch at such an entry and takes a view before it applies the next one.
//! While nobody waits, that costs one atomic load per entry.

use std::io;
use std::pin::Pin;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;

use super::records_hasher::RecordsHasher;

/// Callers that may wait at once, per partition.
const WAITS_MAX: usize = 8;

type Waiter = oneshot::Sender<io::Result<RecordsHasher>>;

/// The one field of a `Command` that matters here. Decoding it skips the operations.
#[derive(Clone, PartialEq, prost::Message)]
struct Marked {
    #[prost(fixed64, tag = "5")]
    verify_marker: u64,
}

/// The waits of one partition. Only its state machine owns this, so they fail when that is dropped.
#[derive(Default)]
pub(crate) struct Markers {
    waiters: Mutex<Vec<(u64, Waiter)>>,
    has_waiters: AtomicBool,
}

impl Markers {
    pub(super) fn register(markers: &Weak<Self>, marker: u64) -> io::Result<MarkerWait> {
        if marker == 0 {
            let text = "marker 0 stands for no marker; choose another number";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let (waiter, hasher) = oneshot::channel();
        markers.upgrade().ok_or_else(stopped)?.update(|waiters| {
            if waiters.len() >= WAITS_MAX {
                let text = format!(
                    "{WAITS_MAX} verifications of this partition are waiting already; try again when one has ended"
                );
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
            }
            waiters.push((marker, waiter));
            Ok(())
        })?;
        Ok(MarkerWait { hasher, markers: Weak::clone(markers) })
    }

    /// Removes and returns those who wait for this encoded command.
    pub(super) fn take_waiters(&self, command: &[u8]) -> Vec<Waiter> {
        if !self.has_waiters.load(Ordering::Acquire) {
            return Vec::new();
        }
        let Ok(Marked { verify_marker: found @ 1.. }) = Marked::decode(command) else { return Vec::new() };
        self.update(|waiters| {
            waiters.extract_if(.., |(marker, _)| *marker == found).map(|(_, waiter)| waiter).collect()
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut Vec<(u64, Waiter)>) -> T) -> T {
        let mut waiters = self.waiters.lock();
        let result = change(&mut waiters);
        self.has_waiters.store(!waiters.is_empty(), Ordering::Release);
        result
    }
}

/// Resolves once the entry with the marker is applied. Dropping it ends the wait.
///
/// It needs a deadline from its caller: the entry may never commit, or a snapshot may skip it.
pub struct MarkerWait {
    hasher: oneshot::Receiver<io::Result<RecordsHasher>>,
    markers: Weak<Markers>,
}

impl Future for MarkerWait {
    type Output = io::Result<RecordsHasher>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.hasher).poll(context).map(|hasher| hasher.map_err(|_| stopped())?)
    }
}

impl Drop for MarkerWait {
    fn drop(&mut self) {
        self.hasher.close();
        if let Some(markers) = self.markers.upgrade() {
            markers.update(|waiters| waiters.retain(|(_, waiter)| !waiter.is_closed()));
        }
    }
}

fn stopped() -> io::Error {
    io::Error::other("the replica stopped before it applied the marker; try again when it runs")
}
