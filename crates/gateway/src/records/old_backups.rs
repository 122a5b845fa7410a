//! Notices the `evenkeel backup` of releases up to 0.3.0 where it leaves out TTLs or rules, for a warning in the verdict.
//!
//! That program does not name itself. It watches all keys, and lists one whole partition after another in pages
//! of 1,000. Other programs may do the same, so it is served.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_controller::backups::record_lossy;
use evenkeel_controller::system_store::SystemStore;
use evenkeel_protocol::KNOWS_TTLS;
use evenkeel_protocol::v1::{Consistency, ListRequest};
use evenkeel_protocol::v2::WatchResponse;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::Request;

/// How long after its last page a backup may still follow changes.
const FOLLOWS_MAX: Duration = Duration::from_secs(60);
/// The least time between two writes to the system group.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct OldBackups {
    /// When this gateway last served such a page.
    last_page: Mutex<Option<Instant>>,
    noticed: Notify,
}

impl OldBackups {
    pub(super) fn may_be_one(request: &Request<ListRequest>) -> bool {
        let list = request.get_ref();
        list.prefix.is_empty()
            && list.partition_id > 0
            && list.page_size == 1_000
            && list.consistency() != Consistency::Stale
            && !request.metadata().contains_key(KNOWS_TTLS)
    }

    pub(super) fn note_page(&self, has_ttls_or_rules: bool) {
        *self.last_page.lock() = Some(Instant::now());
        if has_ttls_or_rules {
            self.noticed.notify_one();
        }
    }

    /// For a watch of all keys: the first TTL may be written during a backup.
    pub(super) fn note_changes(&self, opened: Instant, changes: &WatchResponse) {
        let has_ttl = changes.events.iter().flat_map(|event| &event.record).any(|record| record.ttl_ms > 0);
        if has_ttl && self.last_page.lock().is_some_and(|at| at >= opened && at.elapsed() < FOLLOWS_MAX) {
            self.noticed.notify_one();
        }
    }

    /// Stores what was noticed, so that every gateway's verdict shows it. Never returns.
    pub(crate) async fn run(self: Arc<Self>, store: SystemStore) {
        loop {
            self.noticed.notified().await;
            tracing::warn!(
                "a program lists records as the backup of release 0.3.0 does, which loses TTLs and co-location"
            );
            if let Err(error) = record_lossy(&store, SystemTime::now()).await {
                tracing::warn!("the verdict cannot warn of that yet: {error}");
                self.noticed.notify_one();
            }
            sleep(RECORD_INTERVAL).await;
        }
    }
}
