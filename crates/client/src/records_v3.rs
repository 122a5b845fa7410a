//! The calls of `evenkeel.v3.Records`: batches that read or keep a TTL, ranges, and watches of one key.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1;
use evenkeel_protocol::v2::ListResponse;
use evenkeel_protocol::v3::{ListRequest, WriteResponse};

use crate::batch::Batch;
use crate::change_cursor::ChangeCursor;
use crate::client::{Client, ListQuery};
use crate::connection::Link;
use crate::error::ClientError;
use crate::records_v2::is_withheld;
use crate::rpc::records_v3;
use crate::watch::{Watch, WatchQuery};

/// Asks for one page of the records in a range of keys.
#[derive(Clone, Debug, Default)]
pub struct RangeQuery {
    /// The first key of the range; empty for no bound.
    pub start: Bytes,
    /// The first key after the range; empty for no bound.
    pub end: Bytes,
    /// Leaves the values empty.
    pub keys_only: bool,
    /// The page, and a prefix that the keys must have too.
    pub list: ListQuery,
}

impl Client {
    /// Applies a [`Batch`], all or none.
    ///
    /// # Errors
    /// As [`Client::write`]; `Refused` with `UNIMPLEMENTED` if it needs cluster version 0.5.
    pub async fn apply(&self, batch: Batch) -> Result<WriteResponse, ClientError> {
        self.scope.write(&self.core, batch.0).await
    }

    /// Changes a record's value, and keeps its TTL and time of expiry.
    ///
    /// # Errors
    /// As [`Client::apply`]; a failed precondition if there is no record.
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<WriteResponse, ClientError> {
        self.apply(Batch::new().update(key, value, None)).await
    }

    /// Replaces and restarts a record's TTL, and keeps its value. `None` makes it permanent.
    ///
    /// # Errors
    /// As [`Client::update`].
    pub async fn set_ttl(
        &self,
        key: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<WriteResponse, ClientError> {
        self.apply(Batch::new().set_ttl(key, ttl, None)).await
    }

    /// As [`Client::list_with_ttls`], for a range or only for keys.
    ///
    /// # Errors
    /// As [`Client::list`]; `Refused` with the reason `BAD_RANGE` if the range ends before it starts, and with
    /// `UNIMPLEMENTED` below cluster version 0.5.
    pub async fn list_range(&self, query: RangeQuery) -> Result<ListResponse, ClientError> {
        let RangeQuery { start, end, keys_only, list } = query;
        if start.is_empty() && end.is_empty() && !keys_only {
            return self.list_with_ttls(list).await;
        }
        let v1::ListRequest { prefix, partition_id, page_size, page_token, consistency } =
            list.clone().into_request();
        let request =
            ListRequest { prefix, partition_id, page_size, page_token, consistency, start, end, keys_only };
        let send = |link: Link, request| async move { records_v3(link.channel).list(request).await };
        self.page(&list, request, send, is_withheld).await.map_err(ClientError::explaining_gateway_before_0_5)
    }

    /// Watches one key after a cursor, or from now on if that is the default.
    ///
    /// # Errors
    /// As [`Client::watch_from`]; `Refused` with `UNIMPLEMENTED` by a gateway before release 0.5.0.
    pub async fn watch_key(&self, key: impl Into<Bytes>, after: ChangeCursor) -> Result<Watch, ClientError> {
        let key = key.into();
        if key.is_empty() {
            let status = tonic::Status::invalid_argument("the key is empty; give a key, or watch a prefix");
            return Err(ClientError::refused("watch", &status));
        }
        self.open_watch(WatchQuery::default(), key, after).await
    }
}
