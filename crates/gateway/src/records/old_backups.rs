//! Refuses the `evenkeel backup` of releases up to 0.3.0 where it would silently leave out TTLs or rules.
//!
//! That program does not name itself. It watches all keys, and lists one whole partition after another in pages
//! of 1,000.

use std::time::Duration;

use evenkeel_protocol::KNOWS_TTLS;
use evenkeel_protocol::v1::{Consistency, ListRequest};
use evenkeel_protocol::v2::WatchResponse;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Request;

use crate::refusals::Refusal;

/// How long after its last page a backup may still follow changes.
const FOLLOWS_MAX: Duration = Duration::from_secs(60);

/// When this gateway last served such a page.
#[derive(Default)]
pub(super) struct OldBackups(Mutex<Option<Instant>>);

impl OldBackups {
    pub(super) fn may_be_one(request: &Request<ListRequest>) -> bool {
        let list = request.get_ref();
        list.prefix.is_empty()
            && list.partition_id > 0
            && list.page_size == 1_000
            && list.consistency() != Consistency::Stale
            && !request.metadata().contains_key(KNOWS_TTLS)
    }

    pub(super) fn check_page(&self, has_ttls_or_rules: bool) -> Result<(), Refusal> {
        if has_ttls_or_rules {
            return Err(refusal());
        }
        *self.0.lock() = Some(Instant::now());
        Ok(())
    }

    /// For a watch of all keys: the first TTL may be written during a backup.
    pub(super) fn check_changes(&self, opened: Instant, changes: &WatchResponse) -> Result<(), Refusal> {
        let has_ttl = changes.events.iter().flat_map(|event| &event.record).any(|record| record.ttl_ms > 0);
        let is_backup = || self.0.lock().is_some_and(|at| at >= opened && at.elapsed() < FOLLOWS_MAX);
        if has_ttl && is_backup() { Err(refusal()) } else { Ok(()) }
    }
}

fn refusal() -> Refusal {
    let problem = "this looks like a backup by release 0.3.0 or earlier, which would lose TTLs and co-location; use \
                   evenkeel 0.4.0 or later. Other programs can use evenkeel.v2, or another page size than 1000";
    Refusal::Conflict { reason: "BACKUP_TOO_OLD", problem: problem.to_owned() }
}
