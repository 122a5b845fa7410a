//! Repeats releases until the cluster has answered them. Time is no reason to give up, because no TTL runs in an
//! outage: the client would then wait for a lock or a membership that it has let go of.

use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_protocol::backoff::Backoff;
use tokio::sync::Semaphore;

use crate::error::ClientError;

/// Most releases that a client repeats for longer than its timeout.
const OVERDUE_MAX: usize = 1024;

/// What the releases of one client share.
#[derive(Clone, Debug)]
pub(crate) struct Releases {
    /// Every handle of the client has one, and no release does.
    _handle: Option<Arc<()>>,
    handles: Weak<()>,
    overdue: Arc<Semaphore>,
}

impl Releases {
    pub(crate) fn new() -> Self {
        let handle = Arc::new(());
        let (handles, overdue) = (Arc::downgrade(&handle), Arc::new(Semaphore::new(OVERDUE_MAX)));
        Self { _handle: Some(handle), handles, overdue }
    }

    /// A copy that does not keep the client open.
    pub(crate) fn detached(&self) -> Self {
        Self { _handle: None, ..self.clone() }
    }

    /// Repeats `release` until the cluster has answered it, or the client's last handle has been dropped.
    pub(crate) async fn persist<F>(&self, release: impl Fn() -> F)
    where
        F: Future<Output = Result<(), ClientError>>,
    {
        if !is_unanswered(&release().await) {
            return;
        }
        let Ok(_permit) = self.overdue.try_acquire() else {
            return tracing::warn!("too many releases are waiting for the cluster, so one is left to expire");
        };
        let mut backoff = Backoff::new(Duration::from_millis(40), Duration::from_secs(1));
        loop {
            tokio::time::sleep(backoff.next_delay(rand::random(), None)).await;
            if self.handles.strong_count() == 0 || !is_unanswered(&release().await) {
                return;
            }
        }
    }
}

/// A certificate that is rejected may be in rotation.
pub(crate) fn is_unanswered(released: &Result<(), ClientError>) -> bool {
    released.as_ref().is_err_and(|error| error.may_pass() || matches!(error, ClientError::NotTrusted { .. }))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    fn outage() -> Result<(), ClientError> {
        Err(ClientError::timed_out("release", Duration::ZERO, "no response"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_release_is_repeated_until_it_is_answered() {
        for answer in [Ok(()), Err(ClientError::fenced("release", "refused"))] {
            let calls = Cell::new(0);
            let release = || {
                calls.set(calls.get() + 1);
                ready(if calls.get() < 1000 { outage() } else { answer.clone() })
            };
            Releases::new().persist(release).await;
            assert_eq!(calls.get(), 1000);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_releases_are_bounded_and_end_with_the_client() {
        let client = Releases::new();
        let releases = client.detached();
        let persist = || Box::pin(releases.persist(|| ready(outage())));
        let mut overdue: Vec<_> = (0..OVERDUE_MAX).map(|_| persist()).collect();
        assert!(overdue.iter_mut().all(|release| release.now_or_never().is_none()));
        assert!(persist().now_or_never().is_some(), "one more is given up");
        drop(client);
        join_all(overdue).await;
        assert_eq!(releases.overdue.available_permits(), OVERDUE_MAX);
    }
}
