//! Notices the `evenkeel backup` of releases up to 0.3.0 where it leaves out TTLs or rules, for a warning in the verdict.
//!
//! That program does not name itself. It watches all keys, and lists one whole partition after another in pages
//! of 1,000. Other programs may do the same, so it is served.
//!
//! Up to release 0.4.0 it also omits partitions that are added while it runs, and reports success. A gateway cannot
//! tell when it began, so a grown cluster refuses it.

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

use super::router::Router;
use crate::refusals::Refusal;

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

    /// A narrower guess, for a refusal: that program is written in Rust.
    pub(super) fn is_likely_one(request: &Request<ListRequest>) -> bool {
        let agent = request.metadata().get("user-agent");
        Self::may_be_one(request)
            && agent.is_some_and(|agent| agent.as_encoded_bytes().starts_with(b"tonic/"))
    }

    /// Called after the page was read, since a partition may be split meanwhile.
    pub(super) fn refuse_if_grown(router: &Router) -> Result<(), Refusal> {
        if !router.owners().has_grown() {
            return Ok(());
        }
        let problem = "this looks like a backup by release 0.4.0 or earlier, which can miss records when the partitions \
                       are doubled; use evenkeel 0.5.0 or later. Other programs can use its client, or another page size than 1000";
        Err(Refusal::Conflict { reason: "BACKUP_TOO_OLD", problem: problem.to_owned() })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_languages_and_new_clients_are_not_refused() {
        for (agent, page_size, is_new, expected) in [
            ("tonic/0.14.2", 1_000, false, true),
            ("tonic/0.14.2", 1_000, true, false),
            ("tonic/0.14.2", 999, false, false),
            ("grpc-python/1.70.0", 1_000, false, false),
        ] {
            let mut request = Request::new(ListRequest { partition_id: 1, page_size, ..Default::default() });
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            if is_new {
                request.metadata_mut().insert(KNOWS_TTLS, 1.into());
            }
            assert_eq!(OldBackups::is_likely_one(&request), expected, "{agent} {page_size} {is_new}");
        }
    }
}
