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

/// Timeout for the cleanup.
const DELETING_MAX: Duration = Duration::from_secs(30);
/// Partitions whose records are deleted at the same time, and how many of each: together as many writes as a
/// client may have in flight.
const PARTITIONS_AT_ONCE: usize = 16;
const RECORDS_AT_ONCE: u32 = 256;

/// What every key of one benchmark begins with, and no other key does.
pub fn new_prefix() -> String {
    format!("bench-{:08x}-", rand::random::<u32>())
}

/// Deletes every record whose key begins with `prefix`, and says so if some may remain. This can be
/// interrupted, too. `partitions` is how many were known when writing began, 0 if it never did: a gateway
/// that is asked now may have just started, and know of none.
pub async fn delete_own(client: &Client, prefix: &str, partitions: u32) -> Result<(), Failure> {
    let stopped_early = stopped_early()?;
    let deleting = Box::pin(delete_all(client, prefix, partitions));
    let problem = tokio::select! {
        deleted = deleting => deleted.err().map(|error| error.to_string()),
        () = tokio::time::sleep(DELETING_MAX) => Some(format!("not done within {DELETING_MAX:?}")),
        failure = stopped_early => Some(failure.message),
    };
    if let Some(problem) = problem {
        note(format_args!("records whose keys begin with {prefix} may remain: {problem}"));
    }
    Ok(())
}

async fn delete_all(client: &Client, prefix: &str, partitions: u32) -> Result<(), ClientError> {
    stream::iter((1..=partitions).map(Ok::<_, ClientError>))
        .try_for_each_concurrent(PARTITIONS_AT_ONCE, |partition_id| delete_in(client, prefix, partition_id))
        .await
}

async fn delete_in(client: &Client, prefix: &str, partition_id: u32) -> Result<(), ClientError> {
    let prefix = Bytes::copy_from_slice(prefix.as_bytes());
    let query = ListQuery { prefix, partition_id, page_size: RECORDS_AT_ONCE, ..ListQuery::default() };
    loop {
        // The first page again: writes that were in flight when the benchmark was stopped may be applied by
        // now.
        let records = client.list(query.clone()).await?.records;
        if records.is_empty() {
            return Ok(());
        }
        try_join_all(records.into_iter().map(|record| client.delete(record.key, None))).await?;
    }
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
