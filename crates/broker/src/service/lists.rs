//! Serves pages of lists: of one partition in a call, or of several on a gateway's stream.
//!
//! Each partition's leadership is confirmed before the view is opened, so the view has every acknowledged write.
//! The split state is read from that view, so a page covers exactly the keys that the gateway has asked for.
//! The lists of a frame share the confirmation, the change of threads and the view.

use std::sync::Arc;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_raft_storage::{ListPage, MergedPage, PartitionReader, Scan, ScanView};
use evenkeel_server::traces::Span;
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
/// Lists that share a view are read one after the other until their pages have this size. A thread for each of the
/// rest is then worth its cost.
const SHARED_BYTES_MAX: usize = 128 << 10;

type Pages = mpsc::Sender<Result<pb::MergedPage, Status>>;
/// Replicas that may be read, each with the number of doublings that the gateway expects of it.
type Confirmed = [(Arc<Replica>, u32)];

/// A list that has a place for its page.
struct Asked {
    tag: u64,
    range: pb::BrokerListRequest,
    slot: mpsc::OwnedPermit<Result<pb::MergedPage, Status>>,
    _span: Option<Span>,
}

impl Asked {
    fn respond(self, page: pb::MergedPage) {
        self.slot.send(Ok(pb::MergedPage { tag: self.tag, ..page }));
    }
}

/// The lists of one frame that read the same partitions. Lists of other partitions do not wait for their confirmation.
struct Group {
    partitions: Vec<pb::ListedPartition>,
    stale: bool,
    piggybacked: Option<pb::PiggybackedVotes>,
    lists: Vec<Asked>,
}

/// Serves `inbound` until it ends.
pub fn serve(
    registry: Registry,
    limits: InFlightLimits,
    inbound: Streaming<pb::ListFrame>,
) -> BoxStream<'static, Result<pb::MergedPage, Status>> {
    let (pages, mut ready) = mpsc::channel(PAGES_MAX);
    tokio::spawn(run(registry, limits, inbound, pages));
    futures::stream::poll_fn(move |cx| ready.poll_recv(cx)).boxed()
}

async fn run(
    registry: Registry,
    limits: InFlightLimits,
    mut inbound: Streaming<pb::ListFrame>,
    pages: Pages,
) {
    while let Ok(Some(pb::ListFrame { mut lists, piggybacked })) = inbound.message().await {
        while !lists.is_empty() {
            let (partitions, stale) = (lists[0].partitions.clone(), is_stale(&lists[0]));
            let mut group = Group { partitions, stale, piggybacked: piggybacked.clone(), lists: Vec::new() };
            // A group takes only the places that are free, so that it never waits for its own.
            let is_alike =
                |list: &mut pb::MergedList| list.partitions == group.partitions && is_stale(list) == stale;
            for list in lists.extract_if(.., is_alike).take(pages.capacity().max(1)).collect::<Vec<_>>() {
                let Ok(slot) = pages.clone().reserve_owned().await else { return };
                let _span = gets::span_of_read("Lists", &list.traceparent);
                group.lists.push(Asked { tag: list.tag, range: list.range.unwrap_or_default(), slot, _span });
            }
            tokio::spawn(respond(registry.clone(), limits.clone(), group));
        }
    }
}

fn is_stale(list: &pb::MergedList) -> bool {
    list.range.as_ref().is_some_and(|range| range.stale)
}

/// A page leaves out the partitions that cannot be read here. The gateway asks those one by one, and then learns why.
async fn respond(registry: Registry, limits: InFlightLimits, group: Group) {
    let Group { partitions, stale, piggybacked, mut lists } = group;
    let first = partitions.first().map(|listed| listed.partition_id);
    if let Some(Ok(_permit)) = first.map(|first| limits.for_reads(first, lists.len(), || false)) {
        let confirm = async |listed: pb::ListedPartition| {
            let replica = readable(&registry, listed.partition_id, stale, piggybacked.as_ref()).await;
            Some((replica.ok()?, listed.doublings))
        };
        let replicas: Arc<Confirmed> =
            join_all(partitions.into_iter().map(confirm)).await.into_iter().flatten().collect();
        let rest = respond_to_first(&replicas, std::mem::take(&mut lists)).await;
        join_all(rest.into_iter().map(|list| respond_to_first(&replicas, vec![list]))).await;
    }
    lists.into_iter().for_each(|list| list.respond(pb::MergedPage::default()));
}

/// Responds to at least one list, and returns the others.
async fn respond_to_first(replicas: &Arc<Confirmed>, mut lists: Vec<Asked>) -> Vec<Asked> {
    let ranges: Vec<_> = lists.iter().map(|list| list.range.clone()).collect();
    let shared = Arc::clone(replicas);
    let read = move |reader: &PartitionReader| {
        let mut view = reader.scan_view().ok()?;
        let (mut pages, mut bytes) = (Vec::new(), 0);
        for range in &ranges {
            bytes += pages.last().map_or(0, pb::MergedPage::encoded_len);
            if bytes >= SHARED_BYTES_MAX {
                break;
            }
            pages.push(read_merged(&mut view, &shared, range).unwrap_or_default());
        }
        Some(pages)
    };
    let pages = async { replicas.first()?.0.reader().off_runtime(read).await.ok()? };
    let pages = pages.await.unwrap_or_else(|| vec![pb::MergedPage::default(); lists.len()]);
    lists.drain(..pages.len()).zip(pages).for_each(|(list, page)| list.respond(page));
    lists
}

fn read_merged(
    view: &mut ScanView,
    replicas: &Confirmed,
    range: &pb::BrokerListRequest,
) -> std::io::Result<pb::MergedPage> {
    let readers: Vec<_> = replicas.iter().map(|(replica, _)| replica.reader()).collect();
    let MergedPage { records, more, parts } = scan(view, &readers, range, |at| replicas[at].1)?;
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
        let mut view = reader.scan_view().map_err(unreadable)?;
        let MergedPage { records, more, mut parts } =
            scan(&mut view, &[reader], &request, |_| request.doublings).map_err(unreadable)?;
        let part = parts.pop().flatten().ok_or_else(|| gets::not_served(pb::Misrouted::default()))?;
        Ok(ListPage { records, more, ..part })
    };
    replica.reader().off_runtime(read).await.map_err(unreadable)?
}

/// Reads those partitions that serve the keys which they have after so many `doublings`, by the reader's index.
fn scan(
    view: &mut ScanView,
    readers: &[&PartitionReader],
    range: &pb::BrokerListRequest,
    doublings: impl Fn(usize) -> u32,
) -> std::io::Result<MergedPage> {
    let pb::BrokerListRequest { prefix, first_key, after_key, before_key, .. } = range;
    let scan = Scan { prefix, first_key, after_key, before_key, keys_only: range.keys_only };
    let serves = |at, split: &pb::SplitState| split.serves(doublings(at)) || has_bug!(ListIgnoresModuli);
    scan.merged(view, readers, serves, range.limit.clamp(1, RECORDS_MAX) as usize, bytes_max(range))
}

fn bytes_max(request: &pb::BrokerListRequest) -> usize {
    request.bytes_max.clamp(1, BYTES_MAX) as usize
}
