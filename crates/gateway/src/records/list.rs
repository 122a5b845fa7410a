//! Pages of records in key order over all partitions: asks every partition for its share and a little more,
//! and merges. Within one co-located group, it asks only that group's partition.
//!
//! A page ends before the first key that some partition might still precede, so no key is ever skipped. Pages
//! are not one snapshot: a write between two pages may show up in the later one.
//!
//! Every page gives the positions at which the first one was read. Later pages are read later, so a watch
//! after these positions misses no change.
//!
//! Each partition confirms which keys it has, so the parts of a page cover every key once. If one has split, the page
//! is read again.
//!
//! Building a page takes several times its final size, here and in the brokers' connections, so only a few
//! are built at once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::pin::pin;

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Page};
use evenkeel_protocol::v1::{Consistency, PartitionPosition};
use evenkeel_protocol::v2::{ListResponse, Record};
use evenkeel_protocol::v3::ListRequest;
use evenkeel_protocol::{ClusterUuid, PartitionId};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::cluster_identity::{check_cluster, set_revision, uuid_to_issue};
use super::list_scope::{ListScope, has_positions};
use super::page_token::PageToken;
use super::reads::is_readable;
use super::replay::RetryReason;
use super::router::Router;
use crate::memory::PAGE_BYTES;
use crate::refusals::Refusal;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;
/// Keeps a page below the 4 MiB that clients accept by default. One larger record still passes alone.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Has each partition return a useful number of records, even if there are many partitions.
const PARTITION_BYTES_MIN: usize = 64 << 10;
/// How many pages are merged at once, and how many partitions are asked at once if values are small.
const FAN_OUT_MAX: usize = 32;

/// A checked request.
struct Query {
    /// What all partitions are asked.
    ask: BrokerListRequest,
    named: Option<PartitionId>,
    common_prefix: Bytes,
    token: PageToken,
    page_size: usize,
    fan_out: usize,
    deadline: Instant,
}

/// Builds one page, under a permit of `pages`. Also says whether its partitions have had TTLs or rules.
pub(crate) async fn page(
    router: &Router,
    pages: &Semaphore,
    request: ListRequest,
    value_bytes_max: usize,
    deadline: Instant,
) -> Result<(ListResponse, bool), Refusal> {
    let page_size = match usize::try_from(request.page_size) {
        Ok(0) => PAGE_SIZE_DEFAULT,
        Ok(given) => given.min(PAGE_SIZE_MAX),
        Err(_) => {
            let problem = format!("page_size = {} is negative; give 1 to {PAGE_SIZE_MAX}", request.page_size);
            return Err(Refusal::invalid("BAD_PAGE_SIZE", "page_size", problem));
        }
    };
    let token = PageToken::decode(&request.page_token, &request.prefix)?;
    let named = (request.partition_id != 0).then_some(PartitionId(request.partition_id));
    let stale = request.consistency() == Consistency::Stale;
    // Slices of the request would keep the whole message in memory while a partition has no leader.
    let [prefix, first_key, before_key] =
        [&request.prefix, &request.start, &request.end].map(|key| Bytes::copy_from_slice(key));
    let common_prefix = Bytes::copy_from_slice(common_prefix(&request));
    let keys_only = request.keys_only;
    drop(request);
    if !before_key.is_empty() && first_key > before_key {
        let (start, end) = (first_key.escape_ascii(), before_key.escape_ascii());
        let problem =
            format!("the range is reversed: start \"{start}\" sorts after end \"{end}\"; swap them");
        return Err(Refusal::invalid("BAD_RANGE", "start", problem));
    }
    if keys_only || !first_key.is_empty() || !before_key.is_empty() {
        router.require_v0_5(deadline).await?;
    }
    if let Some(theirs) = token.cluster {
        check_cluster(&router.topology, theirs, deadline).await?;
    }
    let after_key = token.after_key.clone();
    let ask = BrokerListRequest {
        prefix,
        first_key,
        before_key,
        keys_only,
        after_key,
        stale,
        ..Default::default()
    };
    // Each sends at least one record, however large.
    let fan_out = (PAGE_BYTES / 2 / value_bytes_max).clamp(1, FAN_OUT_MAX);
    let query = Query { ask, named, common_prefix, token, page_size, fan_out, deadline };
    loop {
        let owners = router.owners();
        match page_by(router, pages, &query, owners.clone()).await {
            Err(Refusal::Misrouted) => router.after_misrouted(&owners, deadline).await?,
            page => return page,
        }
    }
}

/// Fails with [`Refusal::Misrouted`] unless these are the owners.
async fn page_by(
    router: &Router,
    pages: &Semaphore,
    query: &Query,
    owners: Owners,
) -> Result<(ListResponse, bool), Refusal> {
    let Query { ref ask, ref token, page_size, fan_out, deadline, .. } = *query;
    if owners.count() == 0 {
        return Err(Refusal::NoTopology);
    }
    let only = router.owner_of_prefix(&owners, &query.common_prefix);
    let scope = match query.named {
        Some(partition) => ListScope::of_partition(owners, partition, token)?,
        None => ListScope::of_keys(owners, only, token),
    };
    let stale = ask.stale;
    let _permit = acquire_permit(router, pages, &scope.read, stale, deadline).await?;
    let cluster = token.cluster.or_else(|| router.cluster_uuid());
    let ask = BrokerListRequest {
        limit: u32::try_from(part_of_page(page_size, scope.read.len())).unwrap_or(u32::MAX),
        bytes_max: (PAGE_BYTES_MAX / scope.read.len()).max(PARTITION_BYTES_MIN) as u64,
        stale,
        ..if scope.is_empty { empty_range() } else { ask.clone() }
    };
    let (merged, read_at, is_extended) =
        read_parts(router, &scope, &ask, page_size, fan_out, deadline).await?;
    if let Some(theirs) = cluster {
        // Another cluster may have taken over the brokers' addresses while a partition had no leader.
        check_cluster(&router.topology, theirs, deadline).await?;
    }
    let view = router.topology.borrow();
    view.map.iter().try_for_each(|map| token.check_history(map))?;
    let positions = if has_positions(token, stale, merged.more) {
        scope.positions(token, read_at, view.map.as_deref())?
    } else {
        Vec::new()
    };
    Ok((response(merged, positions, scope.doublings, cluster.or(view.cluster_uuid), &view), is_extended))
}

/// Asks for a page without records: no key sorts before this one.
pub(super) fn empty_range() -> BrokerListRequest {
    BrokerListRequest { before_key: vec![0].into(), limit: 1, ..BrokerListRequest::default() }
}

/// What every listed key begins with, as far as the request shows it. Pure.
pub(super) fn common_prefix(ListRequest { prefix, start, end, .. }: &ListRequest) -> &[u8] {
    let shared = start.iter().zip(end.iter()).take_while(|(of_start, of_end)| of_start == of_end).count();
    // From "a/" up to "a0" is the prefix "a/".
    let is_successor = end.len() == shared + 1
        && start.get(shared).is_some_and(|byte| byte.checked_add(1) == Some(end[shared]));
    let shared = shared + usize::from(is_successor);
    if shared > prefix.len() { &start[..shared] } else { prefix }
}

/// Asks each partition once, `fan_out` at a time. Returns the merged page, and the position of each partition
/// whose broker gave one.
async fn read_parts(
    router: &Router,
    scope: &ListScope,
    ask: &BrokerListRequest,
    page_size: usize,
    fan_out: usize,
    deadline: Instant,
) -> Result<(Page, BTreeMap<u32, u64>, bool), Refusal> {
    let (mut partitions, mut asked) = (scope.read.iter().copied(), FuturesUnordered::new());
    let mut read_at = BTreeMap::new();
    let mut is_extended = false;
    let (mut merged, mut fresh, mut fresh_bytes) = (Page::default(), Vec::new(), 0);
    loop {
        // Once the page has to end with its last record, only what precedes that can still get into it.
        let last = merged.records.last().filter(|_| merged.more);
        let before_key = last.map_or(&ask.before_key, |last| &last.key).clone();
        asked.extend(partitions.by_ref().take(fan_out - asked.len()).map(|partition| {
            let (before_key, doublings) = (before_key.clone(), scope.owners.doublings(partition));
            let ask = BrokerListRequest { partition_id: partition.0, before_key, doublings, ..ask.clone() };
            read_part(router, ask, deadline).map_ok(move |page| (partition, page))
        }));
        let Some((partition, page)) = asked.try_next().await? else { break };
        read_at.extend(page.position.map(|position| (partition.0, position)));
        is_extended |=
            page.last_token > 0 || page.routing.as_ref().is_some_and(|routing| !routing.rules.is_empty());
        fresh_bytes += page.encoded_len();
        fresh.push(page);
        // All of them together may hold far more than a page, but each merge goes through a whole one.
        if fresh.len() == FAN_OUT_MAX || fresh_bytes >= PAGE_BYTES_MAX {
            merged = merge(merged, std::mem::take(&mut fresh), page_size, PAGE_BYTES_MAX);
            fresh_bytes = 0;
        }
    }
    Ok((merge(merged, fresh, page_size, PAGE_BYTES_MAX), read_at, is_extended))
}

/// A page of whichever keys a partition serves now, and the owners that it has confirmed. `None` for a waiting child.
pub(super) async fn read_served(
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
    let page = call.await?;
    if page.more && page.records.is_empty() {
        let detail = format!("partition {partition} has more records but returned none");
        return Err(Refusal::BrokerMisbehaved { detail });
    }
    Ok(page)
}

/// How many records to ask of each of this many partitions. Keys are spread evenly at random, so a partition
/// hardly ever has more of a page than its share plus four times the usual deviation. If one does, the page
/// ends there.
fn part_of_page(page_size: usize, partitions: usize) -> usize {
    let part = page_size.div_ceil(partitions);
    page_size.min(part + 4 * (part.isqrt() + 1))
}

/// Waits until every partition has a broker that can be asked, and only then for one of the few permits: a
/// partition without a leader keeps no permit from others.
pub(super) async fn acquire_permit<'a>(
    router: &Router,
    pages: &'a Semaphore,
    partitions: &[PartitionId],
    stale: bool,
    deadline: Instant,
) -> Result<SemaphorePermit<'a>, Refusal> {
    let unreadable =
        |view: &Topology| partitions.iter().copied().find(|partition| !is_readable(view, *partition, stale));
    let mut topology = router.topology.clone();
    let mut acquiring = pin!(async {
        // This fails only if the gateway stops.
        let _ = topology.wait_for(|view| unreadable(view).is_none()).await;
        pages.acquire().await.map_err(|_| Refusal::Stopping)
    });
    if let Some(permit) = acquiring.as_mut().now_or_never() {
        return permit;
    }
    let timed_out = || match unreadable(&router.topology.borrow()) {
        Some(partition) => Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() },
        None => Refusal::ReadTimedOut { partition: partitions[0] },
    };
    let _waiting = router.admit_waiter(partitions[0]).map_err(|_| timed_out())?;
    timeout_at(deadline, acquiring).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Merges pages into what earlier ones gave, all in key order. Returns the longest page that certainly has no
/// gap.
fn merge(merged: Page, fresh: Vec<Page>, page_size: usize, bytes_max: usize) -> Page {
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

fn response(
    Page { mut records, more, .. }: Page,
    positions: Vec<PartitionPosition>,
    doublings: u32,
    cluster: Option<ClusterUuid>,
    topology: &Topology,
) -> ListResponse {
    records.iter_mut().for_each(|record| set_revision(record, cluster));
    let next_page_token = records.last().filter(|_| more).map_or_else(Bytes::new, |last| {
        let cluster = uuid_to_issue(cluster, topology);
        PageToken { after_key: last.key.clone(), cluster, positions: positions.clone(), doublings }.encode()
    });
    ListResponse { records, next_page_token, positions, cluster_uuid: ClusterUuid::to_wire(cluster) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use evenkeel_protocol::internal::v1::Routing;
    use evenkeel_protocol::v2::Colocation;
    use proptest::prelude::*;
    use tokio::sync::watch;

    use super::*;
    use crate::records::reads::tests::{contacts, led_by};

    fn record(key: &str, value_bytes: usize) -> Record {
        Record {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::from(vec![0; value_bytes]),
            ..Record::default()
        }
    }

    fn partition_page(keys: &[&str], more: bool) -> Page {
        Page { records: keys.iter().map(|key| record(key, 0)).collect(), more, ..Default::default() }
    }

    /// Merges, and checks that the result does not depend on how many pages are merged at once.
    fn merged(pages: Vec<Page>, page_size: usize, bytes_max: usize) -> ListResponse {
        let by = |at_once: usize| {
            let merged = |merged, fresh: &[Page]| merge(merged, fresh.to_vec(), page_size, bytes_max);
            response(
                pages.chunks(at_once).fold(Page::default(), merged),
                Vec::new(),
                0,
                None,
                &Topology::default(),
            )
        };
        let together = by(pages.len());
        (1..pages.len()).for_each(|at_once| assert_eq!(by(at_once), together, "{at_once} at once"));
        together
    }

    fn keys(response: &ListResponse) -> Vec<&str> {
        response.records.iter().map(|record| std::str::from_utf8(&record.key).unwrap()).collect()
    }

    #[test]
    fn pages_merge_in_key_order_and_end_where_a_partition_may_have_an_earlier_key() {
        let all =
            merged(vec![partition_page(&["b", "d"], false), partition_page(&["a", "c"], false)], 10, 1000);
        assert_eq!((keys(&all), all.next_page_token.is_empty()), (vec!["a", "b", "c", "d"], true));

        let cut = merged(vec![partition_page(&["b"], true), partition_page(&["a", "c"], false)], 10, 1000);
        assert_eq!((keys(&cut), &cut.next_page_token[..]), (vec!["a", "b"], &b"\x01b"[..]));
    }

    #[test]
    fn a_full_page_has_a_token_only_when_something_follows() {
        let exact = merged(vec![partition_page(&["a", "b"], false)], 2, 1000);
        assert!(exact.next_page_token.is_empty());
        let full = merged(vec![partition_page(&["a", "b"], false)], 1, 1000);
        assert_eq!((keys(&full), &full.next_page_token[..]), (vec!["a"], &b"\x01a"[..]));
    }

    #[test]
    fn a_page_is_bounded_by_bytes_but_holds_at_least_one_record() {
        let page = Page {
            records: vec![record("a", 50), record("b", 1), record("c", 1)],
            more: false,
            ..Default::default()
        };
        assert_eq!(keys(&merged(vec![page.clone()], 10, 10)), ["a"]);
        assert_eq!(keys(&merged(vec![page], 10, 53)), ["a", "b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn leaderless_pages_hold_no_permit() {
        let (publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let pages = Semaphore::new(1);
        let partition = PartitionId(1);
        let next = || {
            let deadline = Instant::now() + Duration::from_secs(10);
            acquire_permit(&router, &pages, &[PartitionId(1)], false, deadline)
        };
        let first = next().await.unwrap();
        assert_eq!(next().await.err(), Some(Refusal::ReadTimedOut { partition }));
        let mut second = pin!(next());
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        drop(second.await.unwrap());

        publish.send_replace(Default::default());
        let mut leaderless = pin!(next());
        assert!(futures::poll!(&mut leaderless).is_pending());
        assert_eq!(pages.available_permits(), 1);
        let timed_out = Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() };
        assert_eq!(leaderless.await.err(), Some(timed_out));
    }

    #[tokio::test]
    async fn a_prefix_has_a_partition_only_within_a_group() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let rule = |(prefix, segments): (&str, u32)| Colocation { prefix: prefix.into(), segments };
        let rules = [("all/", 0), ("one/", 1), ("two/", 2)].map(rule).to_vec();
        router.learn(Routing { version: 2, partitions_count: 1_000, rules, sealed: Some(rule(("new/", 0))) });
        for prefix in ["", "all", "one/", "one/42", "two/a/", "two/a/b", "new/a/", "other/a/"] {
            assert_eq!(router.partition_of_prefix(prefix.as_bytes()), None, "{prefix}");
        }
        let owners = Owners::new(500, 1_000, []);
        for prefix in ["all/", "all/a", "one//", "one/42/", "one/42/li", "two/a/b/"] {
            for rest in ["", "x", "/x/y"] {
                let of_key = router.partitioner(owners.clone())(format!("{prefix}{rest}").as_bytes());
                assert_eq!(
                    router.owner_of_prefix(&owners, prefix.as_bytes()),
                    Some(of_key),
                    "{prefix} {rest}"
                );
            }
        }
    }

    proptest! {
        /// Paging through any distribution of keys yields all of them, once, in order.
        #[test]
        fn paging_visits_every_key_once_in_order(
            partitions in prop::collection::vec(prop::collection::btree_set("[a-d]{1,3}", 0..12), 1..5),
            page_size in 1usize..6,
            broker_limit in 1usize..6,
        ) {
            let mut seen_keys = BTreeSet::new();
            let partitions: Vec<Vec<String>> = partitions
                .into_iter()
                .map(|keys| keys.into_iter().filter(|key| seen_keys.insert(key.clone())).collect())
                .collect();
            let mut visited = Vec::new();
            let mut after = String::new();
            loop {
                let pages = partitions
                    .iter()
                    .map(|all| {
                        let rest: Vec<&str> =
                            all.iter().filter(|key| **key > after).map(String::as_str).collect();
                        let limit = broker_limit.min(rest.len());
                        partition_page(&rest[..limit], rest.len() > limit)
                    })
                    .collect();
                let response = merged(pages, page_size, 1 << 20);
                visited.extend(keys(&response).into_iter().map(str::to_owned));
                if response.next_page_token.is_empty() {
                    break;
                }
                after = visited.last().unwrap().clone();
            }
            prop_assert_eq!(visited, seen_keys.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_range_up_to_the_successor_of_a_prefix_has_that_prefix() {
        for (start, end, shared) in
            [("a/", "a0", "a/"), ("a/7", "a0", "a/"), ("a/", "a00", "a"), ("a", "a0", "a"), ("a/", "", "")]
        {
            let request = ListRequest { start: start.into(), end: end.into(), ..ListRequest::default() };
            assert_eq!(common_prefix(&request), shared.as_bytes(), "{start}..{end}");
        }
    }
}
