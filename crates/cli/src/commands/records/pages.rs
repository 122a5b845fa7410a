//! Reads a list one page at a time.

use evenkeel_admin::failure::Failure;
use evenkeel_client::{Client, RangeQuery};
use evenkeel_protocol::v2::ListResponse;

const PAGE_RECORDS_MAX: u32 = 1000;

/// The pages of one list, up to a number of records.
pub struct Pages<'a> {
    client: &'a Client,
    query: RangeQuery,
    limit: u64,
    /// Records so far.
    pub listed: u64,
    /// Whether the cluster has records after those.
    pub has_more: bool,
}

impl<'a> Pages<'a> {
    pub fn new(client: &'a Client, query: RangeQuery, limit: u64) -> Self {
        Self { client, query, limit, listed: 0, has_more: true }
    }

    /// The next page, which may be empty; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<ListResponse>, Failure> {
        let remaining = self.limit - self.listed;
        if remaining == 0 || !self.has_more {
            return Ok(None);
        }
        self.query.list.page_size = remaining.min(PAGE_RECORDS_MAX.into()) as u32;
        let mut page = self.client.scanning().list_range(self.query.clone()).await?;
        page.records.truncate(self.query.list.page_size as usize);
        self.listed += page.records.len() as u64;
        self.has_more = !page.next_page_token.is_empty();
        self.query.list.page_token = page.next_page_token.clone();
        Ok(Some(page))
    }

    /// Reads the remaining pages, and returns the number of all records.
    pub async fn count(&mut self) -> Result<u64, Failure> {
        while self.next().await?.is_some() {}
        Ok(self.listed)
    }
}
