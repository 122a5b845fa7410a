//! Pages of records in key order over all partitions: [`parts`] reads and merges them. Within one
//! co-located group, only that group's partition is read.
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

mod pace;
pub(super) mod parts;
mod scope;
mod token;

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Page};
use evenkeel_protocol::v1::{Consistency, PartitionPosition};
use evenkeel_protocol::v2::ListResponse;
use evenkeel_protocol::v3::ListRequest;
use evenkeel_protocol::{ClusterUuid, PartitionId};
use tokio::time::Instant;

use self::pace::{Pace, SentPage};
use self::parts::{FAN_OUT_MAX, Parts, Reading};
use self::scope::{ListScope, has_positions};
use self::token::PageToken;
use crate::admission::pages::Pages;
use crate::memory::PAGE_BYTES;
use crate::records::cluster_identity::{check_cluster, set_revision};
use crate::records::reads::page_permit;
use crate::records::router::Router;
use crate::refusals::Refusal;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;
/// The token of a paced page whose first record did not fit. The client repeats its request, so this leads nowhere.
const LARGE_RECORD_FOLLOWS: &[u8] = &[0];

/// A checked request.
struct Query {
    /// What all partitions are asked.
    ask: BrokerListRequest,
    named: Option<PartitionId>,
    common_prefix: Bytes,
    token: PageToken,
    pace: Option<Pace>,
    page_size: usize,
    fan_out: usize,
    deadline: Instant,
}

/// Builds one page, under a permit of `pages`.
pub(crate) async fn page(
    router: &Router,
    pages: Pages<'_>,
    request: ListRequest,
    pace_header: &str,
    value_bytes_max: usize,
    deadline: Instant,
) -> Result<ListResponse, Refusal> {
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
    let pace = Pace::of(pace_header, token.sent, unix_ms());
    let query = Query { ask, named, common_prefix, token, pace, page_size, fan_out, deadline };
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
    pages: Pages<'_>,
    query: &Query,
    owners: Owners,
) -> Result<ListResponse, Refusal> {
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
    let _permit = page_permit::acquire(router, pages, &scope.read, stale, deadline).await?;
    let cluster = token.cluster.or_else(|| router.cluster_uuid());
    let ask = if scope.is_empty { &BrokerListRequest { stale, ..empty_range() } } else { ask };
    let bytes_max = query.pace.map_or(usize::MAX, |pace| pace.bytes_max);
    let reading = Reading { router, scope: &scope, ask, page_size, bytes_max, fan_out, deadline };
    let Parts { mut merged, read_at } = reading.read().await?;
    let sent = query.pace.map(|pace| pace.cut(&mut merged, unix_ms()));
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
    Ok(response(merged, sent, positions, scope.doublings, cluster.or(view.cluster_uuid)))
}

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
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

fn response(
    Page { mut records, more, .. }: Page,
    sent: Option<SentPage>,
    positions: Vec<PartitionPosition>,
    doublings: u32,
    cluster: Option<ClusterUuid>,
) -> ListResponse {
    records.iter_mut().for_each(|record| set_revision(record, cluster));
    let next_page_token = match records.last().map(|last| last.key.clone()) {
        _ if !more => Bytes::new(),
        None => LARGE_RECORD_FOLLOWS.into(),
        Some(after_key) => {
            PageToken { after_key, cluster, positions: positions.clone(), doublings, sent }.encode()
        }
    };
    ListResponse { records, next_page_token, positions, cluster_uuid: ClusterUuid::to_wire(cluster) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use evenkeel_protocol::internal::v1::Routing;
    use evenkeel_protocol::v2::{Colocation, Record};
    use proptest::prelude::*;
    use tokio::sync::watch;

    use super::*;
    use crate::records::lists::parts::merge;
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
            response(pages.chunks(at_once).fold(Page::default(), merged), None, Vec::new(), 0, None)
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
