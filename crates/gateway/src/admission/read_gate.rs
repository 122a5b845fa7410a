//! Bounds how many calls all busy connections together start before other tasks get to run.
//!
//! [Turns](super::ingress) bound one connection. But hundreds of connections with a dozen calls each would fill the
//! runtime's queue as well. So a connection pays for the calls of its turn before it is read again. It passes the gate
//! once for every few of them, and only so many connections pass at a time. A light connection never waits here.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How many connections pass at a time, for each thread of the runtime.
const WIDTH: usize = 4;
/// One pass pays for this many calls. A turn with fewer is free.
pub(super) const CALLS_PER_PASS: usize = 4;
/// The connection's renewals and pings wait too.
const PASSES_MAX: usize = 16;

/// Clones share it.
#[derive(Clone)]
pub(crate) struct ReadGate(Arc<Semaphore>);

impl Default for ReadGate {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WIDTH * Handle::current().metrics().num_workers())))
    }
}

impl ReadGate {
    pub(super) fn is_full(&self) -> bool {
        self.0.available_permits() == 0
    }

    /// Waits for the next turn of a connection that has started so many calls in its last one.
    pub(super) async fn pay_for(self, calls: usize) {
        for _ in 0..PASSES_MAX.min(calls / CALLS_PER_PASS) {
            let _permit = self.0.acquire().await;
            requeue().await;
            if !self.is_full() {
                break;
            }
        }
    }
}

/// Continues after the tasks that are ready now.
async fn requeue() {
    let mut is_queued = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;

    #[tokio::test]
    async fn a_crowd_passes_a_few_at_a_time_and_a_light_connection_at_once() {
        let gate = ReadGate::default();
        let mut crowd: Vec<_> = (0..600).map(|_| tokio::spawn(gate.clone().pay_for(15))).collect();
        let observer = tokio::spawn(async move {
            gate.pay_for(CALLS_PER_PASS - 1).await;
            assert!(!crowd.iter().any(JoinHandle::is_finished));
            while !crowd.is_empty() {
                let before = crowd.len();
                requeue().await;
                crowd.retain(|waiting| !waiting.is_finished());
                assert!(before - crowd.len() <= WIDTH);
            }
        });
        observer.await.unwrap();
    }
}
