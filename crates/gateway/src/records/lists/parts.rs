//! Reads the parts of one page of a list, and merges them.
//!
//! Each broker is asked once, for all the partitions that it leads. Whatever it does not serve is then read
//! partition by partition, with the retries of any other read. That covers changes of leader and splits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_protocol::internal::v1::{BrokerListRequest, ListedPartition, MergedList, MergedPage, Page};
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{NodeId, PartitionId};
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use tokio::time::{Instant, timeout_at};

use super::scope::ListScope;
use crate::records::reads::{STALE_ATTEMPT_MAX, reachable_replicas};
use crate::records::replay::Replay;
use crate::records::router::Router;
use crate::refusals::Refusal;

/// Keeps a page below the 4 MiB that clients accept by default. One larger record still passes alone.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Has each part return a useful number of records, even if there are many parts.
const PART_BYTES_MIN: usize = 64 << 10;
/// How many parts are merged at once, and how many are read at once if values are small.
pub(super) const FAN_OUT_MAX: usize = 32;

/// What to read for one page.
pub(super) struct Reading<'a> {
    pub(super) router: &'a Router,
    pub(super) scope: &'a ListScope,
    /// The range and the consistency. Limits and partitions are set for each part.
    pub(super) ask: &'a BrokerListRequest,
    pub(super) page_size: usize,
    /// The caller keeps no more than this, so brokers need not read more.
    pub(super) bytes_max: usize,
    /// How many parts are read at once.
    pub(super) fan_out: usize,
    pub(super) deadline: Instant,
}

/// What has been read.
#[derive(Default)]
pub(super) struct Parts {
    pub(super) merged: Page,
    /// The position of each partition whose broker gave one.
    pub(super) read_at: BTreeMap<u32, u64>,
}

/// Where a part comes from. Each partition of the scope is read from exactly one source.
enum Source {
    /// One attempt at a broker, for at least one partition.
    Broker(NodeId, Vec<PartitionId>),
    /// As many attempts as it takes.
    Partition(PartitionId),
}

/// The response of one source.
struct Part {
    page: Page,
    read_at: BTreeMap<u32, u64>,
    /// The partitions that it did not serve.
    unread: Vec<PartitionId>,
}

impl Reading<'_> {
    pub(super) async fn read(&self) -> Result<Parts, Refusal> {
        let (mut sources, mut asked) = (self.sources(), FuturesUnordered::new());
        let bytes_max = self.bytes_max.min(PAGE_BYTES_MAX);
        let (mut parts, mut fresh, mut fresh_bytes) = (Parts::default(), Vec::new(), 0);
        loop {
            // Once the page has to end with its last record, only what precedes that can still get into it.
            let last = parts.merged.records.last().filter(|_| parts.merged.more);
            let before_key = last.map_or(&self.ask.before_key, |last| &last.key);
            let next = sources.drain(..sources.len().min(self.fan_out - asked.len()));
            asked.extend(next.map(|source| self.read_from(source, before_key.clone())));
            let Some(Part { page, read_at, unread }) = asked.try_next().await? else { break };
            sources.extend(unread.into_iter().map(Source::Partition));
            parts.read_at.extend(read_at);
            fresh_bytes += page.encoded_len();
            fresh.push(page);
            // All of them together may hold far more than a page, but each merge goes through a whole one.
            if fresh.len() == FAN_OUT_MAX || fresh_bytes >= PAGE_BYTES_MAX {
                parts.merged = merge(parts.merged, std::mem::take(&mut fresh), self.page_size, bytes_max);
                fresh_bytes = 0;
            }
        }
        parts.merged = merge(parts.merged, fresh, self.page_size, bytes_max);
        Ok(parts)
    }

    /// Groups the partitions by their leaders. A stale list prefers the brokers that it asks anyway.
    fn sources(&self) -> Vec<Source> {
        let (mut by_broker, mut sources) = (BTreeMap::<NodeId, Vec<PartitionId>>::new(), Vec::new());
        for &partition in &self.scope.read {
            let broker = if self.ask.stale {
                let replicas = reachable_replicas(&self.router.topology.borrow(), partition);
                replicas.into_iter().max_by_key(|node| by_broker.contains_key(node))
            } else {
                self.router.target(&Replay::default(), partition).0
            };
            match broker {
                Some(node) => by_broker.entry(node).or_default().push(partition),
                None => sources.push(Source::Partition(partition)),
            }
        }
        sources.extend(by_broker.into_iter().map(|(node, partitions)| Source::Broker(node, partitions)));
        sources
    }

    async fn read_from(&self, source: Source, before_key: Bytes) -> Result<Part, Refusal> {
        match source {
            Source::Broker(node, mut unread) => {
                let range = self.share_of(unread.len(), before_key);
                let MergedPage { page, positions, .. } = self.ask_broker(node, &unread, range).await?;
                let read_at: BTreeMap<_, _> =
                    positions.iter().map(|at| (at.partition_id, at.position)).collect();
                let page = checked(page.unwrap_or_default(), unread[0])?;
                unread.retain(|partition| !read_at.contains_key(&partition.0));
                Ok(Part { page, read_at, unread })
            }
            Source::Partition(partition) => {
                let (partition_id, doublings) = (partition.0, self.scope.owners.doublings(partition));
                let ask = BrokerListRequest { partition_id, doublings, ..self.share_of(1, before_key) };
                // Boxed because it is large and rarely needed.
                let page = Box::pin(read_part(self.router, ask, self.deadline)).await?;
                let read_at = page.position.map(|position| (partition_id, position)).into_iter().collect();
                Ok(Part { page, read_at, unread: Vec::new() })
            }
        }
    }

    /// The request for so many of the partitions. Keys are spread evenly at random, so they hardly ever have more of a
    /// page than their share plus four times the usual deviation. If they do, the page ends there.
    fn share_of(&self, partitions: usize, before_key: Bytes) -> BrokerListRequest {
        let share = |whole: usize| (whole * partitions).div_ceil(self.scope.read.len());
        let records = share(self.page_size);
        BrokerListRequest {
            limit: self.page_size.min(records + 4 * (records.isqrt() + 1)) as u32,
            bytes_max: share(self.bytes_max.min(PAGE_BYTES_MAX)).max(PART_BYTES_MIN) as u64,
            before_key,
            ..self.ask.clone()
        }
    }

    /// A broker that does not respond counts as having served none of the partitions, until the deadline.
    async fn ask_broker(
        &self,
        node: NodeId,
        partitions: &[PartitionId],
        range: BrokerListRequest,
    ) -> Result<MergedPage, Refusal> {
        let Self { router, deadline, .. } = *self;
        let listed = |id: &PartitionId| ListedPartition {
            partition_id: id.0,
            doublings: self.scope.owners.doublings(*id),
        };
        let list = MergedList {
            range: Some(range),
            partitions: partitions.iter().map(listed).collect(),
            ..Default::default()
        };
        let response = async { router.links.get(node)?.list_merged(list, deadline).await };
        let began = Instant::now();
        if self.ask.stale {
            // The reads that follow may pick the same broker, and wait for it again.
            let response = timeout_at(deadline.min(began + STALE_ATTEMPT_MAX / 2), response).await;
            return Ok(response.ok().flatten().unwrap_or_default());
        }
        // The page needs all of the partitions, so it is enough to follow the leader of one.
        let partition = partitions[0];
        let (leader, seen) = router.target(&Replay::default(), partition);
        if leader != Some(node) {
            return Ok(MergedPage::default());
        }
        let pending = router.outcomes.begin(partition, 0);
        let page = tokio::select! {
            biased;
            page = response => page.unwrap_or_default(),
            () = router.until_futile(partition, (node, seen), deadline) => MergedPage::default(),
        };
        if page.positions.is_empty() && Instant::now() >= deadline {
            return Err(Refusal::ReadTimedOut { partition });
        }
        pending.withdraw();
        for read in &page.positions {
            router.outcomes.record(PartitionId(read.partition_id), 0, began, &Ok(()));
        }
        Ok(page)
    }
}

/// A page of whichever keys a partition serves now, and the owners that it has confirmed. `None` for a waiting child.
pub(crate) async fn read_served(
    router: &Router,
    ask: BrokerListRequest,
    deadline: Instant,
) -> Result<Option<(Page, Owners)>, Refusal> {
    let partition = PartitionId(ask.partition_id);
    loop {
        let owners = router.owners();
        if owners.is_waiting(partition) {
            return Ok(None);
        }
        let ask = BrokerListRequest { doublings: owners.doublings(partition), ..ask.clone() };
        match read_part(router, ask, deadline).await {
            Err(Refusal::Misrouted) => router.after_misrouted(&owners, deadline).await?,
            page => return Ok(Some((page?, owners))),
        }
    }
}

/// What one partition has for a page.
pub(crate) async fn read_part(
    router: &Router,
    ask: BrokerListRequest,
    deadline: Instant,
) -> Result<Page, Refusal> {
    let partition = PartitionId(ask.partition_id);
    let call = router.read(partition, ask.stale, false, deadline, |broker, _| {
        let ask = ask.clone();
        async move { broker.list(ask).await }
    });
    checked(call.await?, partition)
}

/// Refuses a page with which a list would never end.
fn checked(page: Page, partition: PartitionId) -> Result<Page, Refusal> {
    if page.more && page.records.is_empty() {
        let detail = format!("partition {partition} has more records but returned none");
        return Err(Refusal::BrokerMisbehaved { detail });
    }
    Ok(page)
}

/// Merges pages into what earlier ones gave, all in key order. Returns the longest page that certainly has no
/// gap.
pub(super) fn merge(merged: Page, fresh: Vec<Page>, page_size: usize, bytes_max: usize) -> Page {
    // Records share the memory of the message in which they came: those that stay must not keep the others.
    let detached = |record: Record| Record {
        key: Bytes::copy_from_slice(&record.key),
        value: Bytes::copy_from_slice(&record.value),
        ..record
    };
    // What earlier pages gave comes first.
    let pages = std::iter::once(merged).chain(fresh);
    let mut pages: Vec<_> = pages.map(|page| (page.records.into_iter().peekable(), page.more)).collect();
    // The next key of each page, the smallest on top.
    let mut next_keys = BinaryHeap::with_capacity(pages.len());
    let mut unseen: Vec<usize> = (0..pages.len()).collect();
    let mut records: Vec<Record> = Vec::new();
    let mut bytes = 0;
    loop {
        for at in unseen.drain(..) {
            let (rest, more) = &mut pages[at];
            match rest.peek() {
                Some(next) => next_keys.push(Reverse((next.key.clone(), at))),
                // The next record of its partition may precede everything that the others have.
                None if *more => {
                    return Page { records, more: true, position: None, last_token: 0, routing: None };
                }
                None => {}
            }
        }
        let next = next_keys.pop().and_then(|Reverse((_, at))| Some((at, pages[at].0.next()?)));
        let Some((at, next)) = next else {
            return Page { records, more: false, position: None, last_token: 0, routing: None };
        };
        bytes += next.key.len() + next.value.len();
        if records.len() == page_size || (!records.is_empty() && bytes > bytes_max) {
            return Page { records, more: true, position: None, last_token: 0, routing: None };
        }
        records.push(if at == 0 { next } else { detached(next) });
        unseen.push(at);
    }
}
