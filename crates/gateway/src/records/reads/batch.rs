//! A batch of only gets: one linearizable read of a partition, without a log entry.

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Page};
use evenkeel_protocol::v1::Fence;
use evenkeel_protocol::v2::BatchKey;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, OperationResult, WriteResponse};
use tokio::time::Instant;

use super::page_permit;
use crate::admission::pages::Pages;
use crate::records::batch_routes;
use crate::records::cluster_identity::set_revision;
use crate::records::router::Router;
use crate::records::writes::fences;
use crate::refusals::Refusal;

/// What clients accept by default. One larger record still passes alone.
const FOUND_BYTES_MAX: u64 = 4 << 20;

/// Whether a batch is such a read.
pub(crate) fn is_read(operations: &[BatchOperation]) -> bool {
    let is_get = |given: &BatchOperation| {
        matches!(given.operation, Some(Operation::Get(BatchKey { precondition: None, .. })))
    };
    !operations.is_empty() && operations.iter().all(is_get)
}

/// Reads a checked batch under a permit of `pages`. A fence is raised first.
pub(crate) async fn read(
    router: &Router,
    pages: Pages<'_>,
    operations: Vec<BatchOperation>,
    fence: Option<Fence>,
    deadline: Instant,
) -> Result<WriteResponse, Refusal> {
    // Slices would keep the whole message in memory while the partition has no leader.
    let keys: Vec<Bytes> =
        operations.into_iter().filter_map(|get| Some(Bytes::copy_from_slice(get.key()?))).collect();
    // The caller needs revisions to write what it has read.
    router.require_uuid(deadline).await?;
    let (partition, page) = loop {
        let owners = router.owners();
        let route = |owners: &Owners| batch_routes::owner(owners, router.rules().declared(), keys.iter());
        let partition = route(&owners)?;
        match read_in(router, pages, partition, &keys, fence.as_ref(), deadline).await {
            // The refusal carried a new co-location rule that changes the route, so retry at once.
            Err(Refusal::Misrouted) if route(&owners) != Ok(partition) => {}
            Err(Refusal::Misrouted) => router.after_misrouted(&owners, deadline).await?,
            page => break (partition, page?),
        }
    };
    if page.more {
        let problem =
            format!("the gets have found more than {FOUND_BYTES_MAX} bytes; send fewer in one batch");
        return Err(Refusal::invalid("GETS_TOO_LARGE", "operations", problem));
    }
    let (mut found, cluster) = (page.records.into_iter().peekable(), router.cluster_uuid());
    let results = keys.iter().map(|key| {
        found.next_if(|record| record.key == *key).map_or_else(OperationResult::default, |mut record| {
            set_revision(&mut record, cluster);
            OperationResult { version: record.version, existed: true, value: None, record: Some(record) }
        })
    });
    let (results, position) = (results.collect(), page.position.unwrap_or_default());
    Ok(WriteResponse { partition_id: partition.0, position, results, revision: None, token: 0 })
}

async fn read_in(
    router: &Router,
    pages: Pages<'_>,
    partition: PartitionId,
    keys: &[Bytes],
    fence: Option<&Fence>,
    deadline: Instant,
) -> Result<Page, Refusal> {
    if let Some(fence) = fence {
        // The read that follows shows that the partition still has the keys.
        router.send_idempotent(partition, fences::command(fence.clone()), deadline).await?;
    }
    let _permit = page_permit::acquire(router, pages, &[partition], false, deadline).await?;
    let page = router.read(partition, false, false, deadline, |broker, _| {
        let (partition_id, keys) = (partition.0, keys.to_vec());
        let ask = BrokerListRequest { partition_id, keys, bytes_max: FOUND_BYTES_MAX, ..Default::default() };
        async move { broker.list(ask).await }
    });
    page.await
}
