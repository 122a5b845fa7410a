//! Serves pages of lists: of one partition in a call, or of several on a gateway's stream.
//!
//! Each partition's leadership is confirmed before the view is opened, so the view has every acknowledged write.
//! The split state is read from that view, so a page covers exactly the keys that the gateway has asked for.

use std::sync::Arc;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_raft_storage::{ListPage, MergedPage, PartitionReader, Scan};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, readable};
use super::gets;
use crate::registry::Registry;
use crate::replica::{Replica, refused};

const RECORDS_MAX: u32 = 1_000;
const BYTES_MAX: u64 = 4 << 20;
/// How many pages of one gateway are being read or wait for its connection. A gateway builds up to 16 at a time,
/// and may have abandoned others.
const PAGES_MAX: usize = 32;

/// Serves `inbound` until it ends.
pub fn serve(
    registry: Registry,
    limits: InFlightLimits,
    mut inbound: Streaming<pb::ListFrame>,
) -> BoxStream<'static, Result<pb::MergedPage, Status>> {
    let (pages, mut ready) = mpsc::channel(PAGES_MAX);
    tokio::spawn(async move {
        while let Ok(Some(frame)) = inbound.message().await {
            for list in frame.lists {
                let Ok(slot) = pages.clone().reserve_owned().await else { return };
                let (registry, limits) = (registry.clone(), limits.clone());
                tokio::spawn(async move {
                    let _span = gets::span_of_read("Lists", &list.traceparent);
                    let tag = list.tag;
                    let page = of_partitions(&registry, &limits, list).await.unwrap_or_default();
                    slot.send(Ok(pb::MergedPage { tag, ..page }));
                });
            }
        }
    });
    futures::stream::poll_fn(move |cx| ready.poll_recv(cx)).boxed()
}

/// Leaves out the partitions that cannot be read here, and returns `None` if none can. The gateway asks those one by
/// one, and then learns why.
async fn of_partitions(
    registry: &Registry,
    limits: &InFlightLimits,
    list: pb::MergedList,
) -> Option<pb::MergedPage> {
    let range = list.range?;
    let _permit = limits.for_reads(list.partitions.first()?.partition_id, 1, || false).ok()?;
    let confirm = |listed: &pb::ListedPartition| readable(registry, listed.partition_id, range.stale);
    let confirmed = join_all(list.partitions.iter().map(confirm)).await;
    let replicas: Vec<_> = (confirmed.into_iter().zip(list.partitions))
        .filter_map(|(replica, listed)| Some((replica.ok()?, listed.doublings)))
        .collect();
    let first = Arc::clone(&replicas.first()?.0);
    first.reader().off_runtime(move |_| read_merged(&replicas, &range)).await.ok()?.ok()
}

/// Each replica comes with the number of doublings that the gateway expects of it.
fn read_merged(
    replicas: &[(Arc<Replica>, u32)],
    range: &pb::BrokerListRequest,
) -> std::io::Result<pb::MergedPage> {
    let readers: Vec<_> = replicas.iter().map(|(replica, _)| replica.reader()).collect();
    let MergedPage { records, more, parts } = scan(&readers, range, |at| replicas[at].1)?;
    let (mut page, mut positions) = (pb::Page { records, more, ..Default::default() }, Vec::new());
    let mut bytes = std::collections::BTreeMap::<u32, usize>::new();
    for record in &page.records {
        *bytes.entry(record.partition_id).or_default() += record.encoded_len();
    }
    for ((replica, _), part) in replicas.iter().zip(parts) {
        let Some(part) = part else { continue };
        let partition_id = replica.partition().0;
        positions.push(PartitionPosition { partition_id, position: part.position });
        page.last_token = page.last_token.max(part.last_token);
        if !range.stale {
            replica.served().add_reads(1, bytes.get(&partition_id).copied().unwrap_or(0));
        }
    }
    let newest = readers.iter().filter_map(|reader| reader.routing()).max_by_key(|routing| routing.version);
    page.routing = newest.as_deref().cloned();
    Ok(pb::MergedPage { tag: 0, page: Some(page), positions })
}

/// A page of one replica that may serve the read.
pub async fn of_partition(
    replica: &Replica,
    request: pb::BrokerListRequest,
) -> Result<ListPage, pb::Refused> {
    let unreadable = |error: std::io::Error| refused(Reason::Storage, error.to_string());
    let read = move |reader: &PartitionReader| {
        let keys = &request.keys;
        if !keys.is_empty() {
            let check = || keys.iter().find_map(|key| gets::misrouted(reader, key)).map_or(Ok(()), Err);
            check()?;
            let page = reader.get_many(keys.clone(), bytes_max(&request)).map_err(unreadable)?;
            return check().map(|()| page);
        }
        let MergedPage { records, more, mut parts } =
            scan(&[reader], &request, |_| request.doublings).map_err(unreadable)?;
        let part = parts.pop().flatten().ok_or_else(|| gets::not_served(pb::Misrouted::default()))?;
        Ok(ListPage { records, more, ..part })
    };
    replica.reader().off_runtime(read).await.map_err(unreadable)?
}

/// Reads those partitions that serve the keys which they have after so many `doublings`, by the reader's index.
fn scan(
    readers: &[&PartitionReader],
    range: &pb::BrokerListRequest,
    doublings: impl Fn(usize) -> u32,
) -> std::io::Result<MergedPage> {
    let pb::BrokerListRequest { prefix, first_key, after_key, before_key, .. } = range;
    let scan = Scan { prefix, first_key, after_key, before_key, keys_only: range.keys_only };
    let serves = |at, split: &pb::SplitState| split.serves(doublings(at)) || has_bug!(ListIgnoresModuli);
    scan.merged(readers, serves, range.limit.clamp(1, RECORDS_MAX) as usize, bytes_max(range))
}

fn bytes_max(request: &pb::BrokerListRequest) -> usize {
    request.bytes_max.clamp(1, BYTES_MAX) as usize
}
