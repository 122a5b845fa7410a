//! The calls that backups and restores make besides reads and writes.

use std::time::Duration;

use evenkeel_protocol::v2::{CutRequest, CutResponse};
use evenkeel_protocol::v3::backups_client::BackupsClient;
use evenkeel_protocol::v3::histories_client::HistoriesClient;
use evenkeel_protocol::v3::{
    BeginRestoreRequest, EndRestoreRequest, EndRestoreResponse, FollowerReport, ForgetFollowerRequest,
    GetOwnersRequest, GetOwnersResponse, GetRestoreRequest, GetRestoreResponse, History, HistoryRequest,
};
use tokio::time::{Instant, sleep};

use crate::call::CARRIED_BYTES_PER_S_MIN;
use crate::client::Client;
use crate::connection::Link;
use crate::error::ClientError;
use crate::rpc::records_v2;

/// A cut takes many round trips and may wait for its turn, so an attempt gets as long as a response of this size.
const CUT_LIKE_BYTES: usize = 8 * CARRIED_BYTES_PER_S_MIN;
/// Longer than the longest timeout of a pool's member.
const EVICTION_WAIT_MAX: Duration = Duration::from_secs(360);
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Client {
    /// Has all handles of this client served while the cluster refuses applications because it lacks records. Call it before
    /// the first request. It is not for applications.
    #[doc(hidden)]
    pub fn identify_as_restore(&self) {
        self.core.credentials.is_restore.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// One position of each partition, all current at one instant. Under load, writes pause as in a leader transfer.
    ///
    /// # Errors
    /// `DeadlineExceeded` while a partition has no leader, or leaders may not pause again yet.
    pub async fn cut(&self) -> Result<CutResponse, ClientError> {
        let send = |link: Link, request| async move { records_v2(link.channel).cut(request).await };
        let (route, deadline) = (&mut self.core.gateways.first(), self.core.deadline());
        self.core.call_until(route, deadline, CUT_LIKE_BYTES, "cut", CutRequest {}, send).await
    }

    /// Marks the cluster as being restored from `source`, so that it grants no shard or lock. Returns the restore's id
    /// once the owners of shards have released them or expired.
    ///
    /// # Errors
    /// `Refused` without the role `write` for all keys. After `DeadlineExceeded` the cluster may be marked.
    pub async fn begin_restore(&self, source: impl Into<String>) -> Result<u64, ClientError> {
        const CALL: &str = "begin restore";
        let begin =
            BeginRestoreRequest { restore_id: rand::random_range(1..=u64::MAX), source: source.into() };
        let send = |link: Link, request| async move {
            BackupsClient::new(link.channel).begin_restore(request).await
        };
        let (began, mut attempts) = (Instant::now(), 0);
        loop {
            let owned = self.core.call(CALL, begin.clone(), send).await?.owned_shards;
            if owned == 0 {
                return Ok(begin.restore_id);
            }
            attempts += 1;
            if began.elapsed() >= EVICTION_WAIT_MAX {
                let last =
                    format!("{owned} shards still have owners; stop the members in `evenkeel pools list`");
                let timeout = EVICTION_WAIT_MAX;
                return Err(ClientError::DeadlineExceeded {
                    call: CALL,
                    timeout,
                    attempts,
                    in_doubt: true,
                    last,
                });
            }
            sleep(EVICTION_POLL_INTERVAL).await;
        }
    }

    /// Removes the mark of this restore. Returns false if a later restore has taken its place.
    ///
    /// # Errors
    /// As [`Client::begin_restore`].
    pub async fn end_restore(&self, id: u64) -> Result<bool, ClientError> {
        Ok(!self.unmark(EndRestoreRequest { restore_id: id, ..Default::default() }).await?.is_marked)
    }

    /// Removes the mark of any restore, and returns whether there was one.
    ///
    /// # Errors
    /// As [`Client::begin_restore`].
    pub async fn abandon_restore(&self) -> Result<bool, ClientError> {
        Ok(self.unmark(EndRestoreRequest::default()).await?.was_marked)
    }

    /// Ends a restore as its request describes. With `settled`, no other partition serves again.
    ///
    /// # Errors
    /// As [`Client::begin_restore`].
    #[doc(hidden)]
    pub async fn unmark(&self, request: EndRestoreRequest) -> Result<EndRestoreResponse, ClientError> {
        let send =
            |link: Link, request| async move { BackupsClient::new(link.channel).end_restore(request).await };
        self.core.call("end restore", request, send).await
    }

    /// The source of the restore that is running or was interrupted, if there is one.
    ///
    /// # Errors
    /// `DeadlineExceeded` if the system group is without a leader for too long.
    pub async fn unfinished_restore(&self) -> Result<Option<String>, ClientError> {
        Ok(self.restores().await?.source)
    }

    /// The mark of a restore, and what earlier ones have repaired.
    ///
    /// # Errors
    /// As [`Client::unfinished_restore`].
    #[doc(hidden)]
    pub async fn restores(&self) -> Result<GetRestoreResponse, ClientError> {
        let send =
            |link: Link, request| async move { BackupsClient::new(link.channel).get_restore(request).await };
        self.core.call("get restore", GetRestoreRequest {}, send).await
    }

    /// Which partitions serve keys. During a doubling, some of the new ones do not yet.
    ///
    /// # Errors
    /// `DeadlineExceeded` if no gateway knows the cluster.
    pub async fn partition_owners(&self) -> Result<GetOwnersResponse, ClientError> {
        let send =
            |link: Link, request| async move { BackupsClient::new(link.channel).get_owners(request).await };
        self.core.call("get owners", GetOwnersRequest {}, send).await
    }

    /// What the cluster knows of its own past, for at most 1,000 partitions.
    ///
    /// # Errors
    /// `DeadlineExceeded` if a group that the request needs is without a leader for too long.
    pub async fn history(&self, request: HistoryRequest) -> Result<History, ClientError> {
        let send = |link: Link, request| async move { HistoriesClient::new(link.channel).get(request).await };
        self.core.call("get history", request, send).await
    }

    /// Tells the cluster how far a continuous backup has come, so that it warns when that falls behind. A report
    /// without an interval only asks whether the cluster remembers its cut.
    ///
    /// # Errors
    /// As [`Client::record_backup`]; `Refused` with the reason `TOO_MANY_FOLLOWERS` or `UNKNOWN_CUT`.
    pub async fn report_follower(&self, report: FollowerReport) -> Result<(), ClientError> {
        let send = |link: Link, request| async move {
            BackupsClient::new(link.channel).report_follower(request).await
        };
        self.core.call("report follower", report, send).await.map(drop)
    }

    /// Ends the warnings about a continuous backup that was removed. Needs the role `operate`.
    ///
    /// # Errors
    /// `Refused` with the reason `UNKNOWN_FOLLOWER`.
    pub async fn forget_follower(&self, name: impl Into<String>) -> Result<(), ClientError> {
        let send = |link: Link, request| async move {
            BackupsClient::new(link.channel).forget_follower(request).await
        };
        self.core.call("forget follower", ForgetFollowerRequest { name: name.into() }, send).await.map(drop)
    }
}
