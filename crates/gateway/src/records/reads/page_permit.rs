//! The permit that a page of a list, or a batch of gets, is read under.

use std::pin::pin;

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::PartitionId;
use futures::FutureExt;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::is_readable;
use crate::admission::pages::Pages;
use crate::records::replay::RetryReason;
use crate::records::router::Router;
use crate::refusals::Refusal;

/// Waits until every partition has a broker that can be asked, and only then for one of the few permits: a
/// partition without a leader keeps no permit from others.
pub(crate) async fn acquire<'a>(
    router: &Router,
    pages: Pages<'a>,
    partitions: &[PartitionId],
    stale: bool,
    deadline: Instant,
) -> Result<SemaphorePermit<'a>, Refusal> {
    let unreadable =
        |view: &Topology| partitions.iter().copied().find(|partition| !is_readable(view, *partition, stale));
    let mut topology = router.topology.clone();
    let mut acquiring = pin!(async {
        // This fails only if the gateway stops.
        let _ = topology.wait_for(|view| unreadable(view).is_none()).await;
        pages.acquire(deadline).await
    });
    if let Some(permit) = acquiring.as_mut().now_or_never() {
        return permit;
    }
    let timed_out = || match unreadable(&router.topology.borrow()) {
        Some(partition) => Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() },
        None => Refusal::ReadTimedOut { partition: partitions[0] },
    };
    // The limit on calls bounds those that wait only for a permit.
    let leaderless = unreadable(&router.topology.borrow());
    let _waiting =
        leaderless.map(|partition| router.admit_waiter(partition)).transpose().map_err(|_| timed_out())?;
    timeout_at(deadline, acquiring).await.unwrap_or_else(|_| Err(timed_out()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::watch;

    use super::*;
    use crate::admission::pages::PagePermits;
    use crate::records::reads::tests::{contacts, led_by};

    #[tokio::test(start_paused = true)]
    async fn leaderless_pages_hold_no_permit() {
        let (publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let pages = PagePermits::new(1);
        let partition = PartitionId(1);
        let next = || {
            let deadline = Instant::now() + Duration::from_secs(10);
            acquire(&router, Pages { permits: &pages, connection: None }, &[PartitionId(1)], false, deadline)
        };
        let first = next().await.unwrap();
        assert_eq!(next().await.err(), Some(Refusal::ReadTimedOut { partition }));
        let mut second = pin!(next());
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        drop(second.await.unwrap());

        publish.send_replace(Default::default());
        let mut leaderless = pin!(next());
        assert!(futures::poll!(&mut leaderless).is_pending());
        let free = Pages { permits: &pages, connection: None }.acquire(Instant::now());
        assert!(futures::FutureExt::now_or_never(free).is_some());
        let timed_out = Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() };
        assert_eq!(leaderless.await.err(), Some(timed_out));
    }
}
