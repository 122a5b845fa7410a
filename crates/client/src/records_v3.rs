//! The calls of `evenkeel.v3.Records`: batches that read or keep a TTL, ranges, and watches of one key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::pace;
use evenkeel_protocol::v2::ListResponse;
use evenkeel_protocol::v3::{ListRequest, WriteResponse};
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::batch::Batch;
use crate::change_cursor::ChangeCursor;
use crate::client::{Client, ListQuery};
use crate::connection::Link;
use crate::error::ClientError;
use crate::rpc::{AfterTimeout, records_v3};
use crate::watch::{Watch, WatchQuery};

/// Roughly the size at which gateways cut a page.
const PAGE_BYTES_MAX: usize = 2 << 20;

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

impl RangeQuery {
    fn into_request(self) -> ListRequest {
        let Self { start, end, keys_only, list } = self;
        let ListQuery { prefix, partition_id, page_size, page_token, consistency } = list;
        let page_size = page_size.try_into().unwrap_or(i32::MAX);
        let consistency = consistency.into();
        ListRequest { prefix, partition_id, page_size, page_token, consistency, start, end, keys_only }
    }
}

impl Client {
    /// Applies a [`Batch`], all or none.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn apply(&self, batch: Batch) -> Result<WriteResponse, ClientError> {
        self.scope.write(&self.core, "write", batch.0).await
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
    /// As [`Client::list`]; `Refused` with the reason `BAD_RANGE` if the range ends before it starts.
    pub async fn list_range(&self, query: RangeQuery) -> Result<ListResponse, ClientError> {
        let message = query.into_request();
        self.scope.before_list(&self.core, message.partition_id).await?;
        let route = &mut self.core.gateways.first();
        let deadline = self.core.deadline();
        // A page of one record is the same either way.
        let starts = self.is_scanning && message.page_token.is_empty() || message.page_size == 1;
        let mut asked = if starts { pace::START } else { pace::CONTINUE };
        let mut core = Arc::clone(&self.core);
        loop {
            let send = |link: Link, mut request: Request<ListRequest>| {
                let restarts =
                    asked == pace::CONTINUE && request.extensions().get::<AfterTimeout>().is_some();
                let value = MetadataValue::from_static(if restarts { pace::START } else { asked });
                request.metadata_mut().insert(pace::HEADER, value);
                async move { records_v3(link.channel).list(request).await }
            };
            let page =
                Box::pin(core.call_until(route, deadline, PAGE_BYTES_MAX, "list", message.clone(), send))
                    .await?;
            // The gateway withholds a first record that does not fit into the paced page.
            let is_withheld = page.records.is_empty() && !page.next_page_token.is_empty();
            if asked == pace::LARGE || !is_withheld {
                return Ok(page);
            }
            asked = pace::LARGE;
            core = self.for_large_record().core;
        }
    }

    /// Watches one key after a cursor, or from now on if that is the default.
    ///
    /// # Errors
    /// As [`Client::watch_from`].
    pub async fn watch_key(&self, key: impl Into<Bytes>, after: ChangeCursor) -> Result<Watch, ClientError> {
        let key = key.into();
        if key.is_empty() {
            let status = tonic::Status::invalid_argument("the key is empty; give a key, or watch a prefix");
            return Err(ClientError::refused("watch", &status));
        }
        self.open_watch(WatchQuery::default(), key, after).await
    }
}
