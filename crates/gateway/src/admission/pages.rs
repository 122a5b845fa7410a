//! Bounds the pages of lists in flight, and shares them between connections.

use std::sync::atomic::Ordering::Relaxed;

use evenkeel_transport::Connection;
use futures::future::OptionFuture;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::deadlines::too_late;
use crate::refusals::Refusal;

/// How many connections with several calls may be ahead of one that has a single call.
const BUSY_AHEAD_MAX: usize = 16;

pub(crate) struct PagePermits {
    pages: Semaphore,
    /// Places in the queue of `pages`, for connections with several calls.
    busy_places: Semaphore,
}

impl PagePermits {
    pub(crate) fn new(pages_max: usize) -> Self {
        Self { pages: Semaphore::new(pages_max), busy_places: Semaphore::new(BUSY_AHEAD_MAX) }
    }
}

/// The permits for pages, as one caller gets them.
#[derive(Clone, Copy)]
pub(crate) struct Pages<'a> {
    pub(crate) permits: &'a PagePermits,
    pub(crate) connection: Option<&'a Connection>,
}

impl<'a> Pages<'a> {
    /// Connections take turns. A page that is [`too_late`] is refused, because it would take a
    /// permit from one that can still succeed.
    pub(crate) async fn acquire(self, deadline: Instant) -> Result<SemaphorePermit<'a>, Refusal> {
        let began = Instant::now();
        let _turn = OptionFuture::from(self.connection.map(|connection| connection.list_turn.lock())).await;
        let busy = self.connection.filter(|connection| connection.calls.load(Relaxed) > 1);
        let _place = OptionFuture::from(busy.map(|_| self.permits.busy_places.acquire())).await;
        let permit = self.permits.pages.acquire().await.map_err(|_| Refusal::Stopping)?;
        let is_late = began < deadline && Instant::now() > too_late(began, deadline);
        if is_late { Err(Refusal::GatewayOverloaded) } else { Ok(permit) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_single_list_passes_those_of_busy_connections() {
        const PAGE_TAKES: Duration = Duration::from_millis(10);
        let (permits, began) = (&PagePermits::new(1), Instant::now());
        let list = async |calls| {
            let connection = Connection::new(None, None);
            connection.calls.store(calls, Relaxed);
            let pages = Pages { permits, connection: Some(&connection) };
            let _permit = pages.acquire(began + 1_000 * PAGE_TAKES).await.unwrap();
            tokio::time::sleep(PAGE_TAKES).await;
            began.elapsed()
        };
        let took = join_all([2; 200].into_iter().chain([1]).map(list)).await;
        assert!(took[200] <= 20 * PAGE_TAKES, "{:?}", took[200]);
    }
}
