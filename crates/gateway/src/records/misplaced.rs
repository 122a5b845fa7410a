//! Finds the records of a partition whose keys are routed to another one, their *home*.
//!
//! Release 0.4.0 stored such records while a partition had lost the rules of co-location.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Routing};
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use tokio::time::Instant;

use super::colocations::Colocations;
use super::exemptions;
use super::lists::parts::read_served;
use crate::refusals::Refusal;

/// How long one read or write of a partition may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The most records that a page reports, and so the most exemptions in one command.
pub(crate) const MISPLACED_PER_PAGE_MAX: usize = 128;
const PAGE_RECORDS_MAX: u32 = 1_000;
/// The keys of a page fit into a request's body, however they are escaped.
const PAGE_BYTES_MAX: u64 = 256 << 10;
const EXAMPLES_MAX: usize = 5;
/// Ends a scan that writers stay ahead of.
const SCAN_MAX: Duration = Duration::from_secs(12 * 3_600);

pub(super) struct Misplaced {
    pub(super) record: Record,
    pub(super) home: PartitionId,
}

/// The misplaced records of a whole partition.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) count: u64,
    /// The first few misplaced records, without their values.
    pub(crate) examples: Vec<Record>,
}

/// Counts the misplaced records of a partition, and reports how many records it has read so far.
pub(crate) async fn summarize(
    colocations: &Colocations,
    partition: PartitionId,
    on_progress: impl Fn(u64),
) -> Result<Summary, Refusal> {
    let mut summary = Summary::default();
    if partition == SYSTEM_GROUP || colocations.router.cluster_uuid().is_none() {
        return Ok(summary);
    }
    let routing = colocations.newest_rules().await?;
    let mut scan = Scan::new(colocations, partition, routing, Bytes::new()).await?;
    let deadline = Instant::now() + SCAN_MAX;
    while scan.resume_after().is_some() {
        if Instant::now() >= deadline {
            return Err(Refusal::ReadTimedOut { partition });
        }
        let page = scan.next_page().await?;
        summary.count += page.len() as u64;
        let examples = page.into_iter().take(EXAMPLES_MAX - summary.examples.len());
        summary.examples.extend(examples.map(|found| Record { value: Bytes::new(), ..found.record }));
        on_progress(scan.records_read);
    }
    Ok(summary)
}

/// Reads a partition from its leader, in key order.
pub(super) struct Scan<'a> {
    colocations: &'a Colocations,
    partition: PartitionId,
    routing: Routing,
    /// The prefixes that are not completely scanned, in key order. The first is being scanned.
    prefixes: VecDeque<Bytes>,
    after_key: Bytes,
    records_read: u64,
}

impl<'a> Scan<'a> {
    pub(super) async fn new(
        colocations: &'a Colocations,
        partition: PartitionId,
        routing: Routing,
        after_key: Bytes,
    ) -> Result<Self, Refusal> {
        colocations.wait_for_owners().await?;
        let prefixes = suspect_prefixes(&routing, colocations.is_refounded(partition));
        Ok(Self { colocations, partition, routing, prefixes, after_key, records_read: 0 })
    }

    /// The key after which another scan would continue this one; `None` at the end.
    pub(super) fn resume_after(&self) -> Option<&Bytes> {
        (!self.prefixes.is_empty()).then_some(&self.after_key)
    }

    /// The misplaced ones among the next records, which may be none.
    pub(super) async fn next_page(&mut self) -> Result<Vec<Misplaced>, Refusal> {
        let Some(prefix) = self.prefixes.front() else { return Ok(Vec::new()) };
        let ask = BrokerListRequest {
            partition_id: self.partition.0,
            prefix: prefix.clone(),
            after_key: self.after_key.clone(),
            limit: PAGE_RECORDS_MAX,
            bytes_max: PAGE_BYTES_MAX,
            ..BrokerListRequest::default()
        };
        let served = read_served(&self.colocations.router, ask, Instant::now() + TIMEOUT).await?;
        let (page, owners) = served.unwrap_or_default();
        // A prefix may have been declared and filled since the scan began.
        if let Some(newer) = page.routing.filter(|theirs| theirs.version > self.routing.version) {
            self.routing = exemptions::revoke(newer);
        }
        let mut found = Vec::new();
        for record in page.records {
            if found.len() == MISPLACED_PER_PAGE_MAX {
                return Ok(found);
            }
            self.after_key = record.key.clone();
            self.records_read += 1;
            let home = owners.of_key(&self.routing.rules, &record.key);
            if home != self.partition {
                found.push(Misplaced { record, home });
            }
        }
        if !page.more {
            self.prefixes.pop_front();
        }
        Ok(found)
    }
}

/// The prefixes under which records can be misplaced: normally those of the rules. After an accepted loss it is the
/// whole key space, because the partition may have stored keys under rules that no group has any more. Pure.
fn suspect_prefixes(routing: &Routing, is_refounded: Option<bool>) -> VecDeque<Bytes> {
    if is_refounded != Some(false) {
        return [Bytes::new()].into();
    }
    let mut prefixes: Vec<Bytes> = routing.rules.iter().map(|rule| rule.prefix.clone().into()).collect();
    prefixes.sort();
    prefixes.into()
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Colocation;

    use super::*;

    #[test]
    fn only_a_partition_that_may_have_begun_again_is_read_in_full() {
        let rules = ["b/", "a/"].map(|prefix| Colocation { prefix: prefix.into(), segments: 1 }).into();
        let routing = Routing { rules, ..Routing::default() };
        assert_eq!(suspect_prefixes(&routing, Some(false)), ["a/", "b/"]);
        assert!(suspect_prefixes(&Routing::default(), Some(false)).is_empty());
        for is_refounded in [Some(true), None] {
            assert_eq!(suspect_prefixes(&routing, is_refounded), [""]);
        }
    }
}
