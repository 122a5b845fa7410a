//! The records that a benchmark writes to a shared cluster. They have a unique prefix, and are deleted at the
//! end.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_client::{Client, ClientError, ListQuery};
use futures::future::try_join_all;
use futures::{TryStreamExt, stream};

/// The cleanup gives up if one page of records takes longer. There may be millions in all.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Partitions whose records are deleted at the same time, and how many of each: together as many writes as a
/// client may have in flight.
const PARTITIONS_AT_ONCE: usize = 16;
const RECORDS_AT_ONCE: u32 = 256;

/// What every key of one benchmark begins with, and no other key does.
pub fn new_prefix() -> String {
    format!("bench-{:08x}-", rand::random::<u32>())
}

/// Calls `measure` with a new prefix, and deletes its records however that ended.
pub async fn with_own_records<T>(
    client: &Client,
    partitions: u32,
    measure: impl AsyncFnOnce(&str) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let prefix = new_prefix();
    let stopped_early = stopped_early()?;
    let measured = tokio::select! {
        measured = Box::pin(measure(&prefix)) => measured,
        failure = stopped_early => Err(failure),
    };
    delete_own(client, &prefix, partitions).await?;
    measured
}

/// Deletes every record whose key begins with `prefix`, and says so if some may remain. This can be
/// interrupted, too. `partitions` is how many were known when writing began, 0 if it never did: a gateway
/// that is asked now may have just started, and know of none.
pub async fn delete_own(client: &Client, prefix: &str, partitions: u32) -> Result<(), Failure> {
    let stopped_early = stopped_early()?;
    let deleting = stream::iter((1..=partitions).map(Ok))
        .try_for_each_concurrent(PARTITIONS_AT_ONCE, |partition_id| delete_in(client, prefix, partition_id));
    let problem = tokio::select! {
        deleted = Box::pin(deleting) => deleted.err(),
        failure = stopped_early => Some(failure.message),
    };
    if let Some(problem) = problem {
        note(format_args!("records whose keys begin with {prefix} may remain: {problem}"));
    }
    Ok(())
}

/// Ends with an empty first page: writes that were in flight when the benchmark stopped may be applied late.
async fn delete_in(client: &Client, prefix: &str, partition_id: u32) -> Result<(), String> {
    let prefix = Bytes::copy_from_slice(prefix.as_bytes());
    let mut query = ListQuery { prefix, partition_id, page_size: RECORDS_AT_ONCE, ..ListQuery::default() };
    loop {
        let deleted = tokio::time::timeout(PAGE_TIMEOUT, delete_page(client, query.clone())).await;
        let deleted = deleted.map_err(|_| format!("no progress for {PAGE_TIMEOUT:?}"))?;
        let (count, next_page_token) = deleted.map_err(|error| error.to_string())?;
        if count == 0 && query.page_token.is_empty() && next_page_token.is_empty() {
            return Ok(());
        }
        query.page_token = next_page_token;
    }
}

/// Returns how many records the page had, and the token of the next.
async fn delete_page(client: &Client, query: ListQuery) -> Result<(usize, Bytes), ClientError> {
    let page = client.list(query).await?;
    let deleted =
        try_join_all(page.records.into_iter().map(|record| client.delete(record.key, None))).await?;
    Ok((deleted.len(), page.next_page_token))
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test]
    async fn only_own_records_are_deleted() {
        let (gateway, prefix) = (FakeGateway::default(), new_prefix());
        for number in 0..20 {
            gateway.change(format!("{prefix}{number}"), Some("x".into()));
        }
        gateway.change("bench-1-1", Some("theirs".into()));
        delete_own(&gateway.client().await, &prefix, 1).await.unwrap();
        let left: Vec<Bytes> = gateway.records.lock().keys().cloned().collect();
        assert_eq!(left, ["bench-1-1"]);
    }
}
