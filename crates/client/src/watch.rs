//! A stream of changes that survives the loss of gateways and leaders: it resumes after the last position it
//! delivered, so that no change is missed and none is seen twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::{
    ClusterUuid, Cursor, FIRST_PARTITIONS_COUNT, PARTITION_OF_PREFIX, PartitionId, parent_of, v1,
};
use tokio::time::Instant;
use tonic::{Code, Request, Streaming};

use crate::call::Core;
use crate::change_cursor::ChangeCursor;
use crate::connection::Link;
use crate::error::ClientError;
use crate::gateways::{OpenWatch, Route};
use crate::resumption::Resumption;
use crate::rpc::{records_v3, without_deadline};
use crate::silence::Silence;

const CALL: &str = "watch";
/// Stands for the partition of the watched key, which only the gateway knows.
const KEY_PARTITION: u32 = 0;

/// What to watch.
#[derive(Clone, Debug, Default)]
pub struct WatchQuery {
    /// Only keys that begin with this; empty for all.
    pub prefix: Bytes,
    /// Empty for every partition. A named one ends the watch when it splits, unless its child is named too.
    pub partition_ids: Vec<u32>,
    /// Deliver changes after these positions, by partition; other partitions start at their newest change.
    /// Those that were split from one of these start at their first.
    pub after: BTreeMap<u32, u64>,
}

/// An open watch; see [`Client::watch`](crate::Client::watch). Cancelling a call of it loses no change.
#[derive(Debug)]
pub struct Watch {
    core: Arc<Core>,
    query: WatchQuery,
    /// The only key that is watched, unless it is empty.
    key: Bytes,
    /// The cluster that the positions belong to, once it is known. Any other refuses to resume the watch.
    cluster: Option<ClusterUuid>,
    /// Where the stream is open, or will be opened next.
    route: Route,
    /// `None` for the one that only learns the positions for another.
    _counted: Option<OpenWatch>,
    stream: Option<Streaming<WatchResponse>>,
    silence: Silence,
    /// The partition of all keys with the prefix, if the gateway has said that they are co-located.
    only_partition: Option<u32>,
    /// How many partitions the cluster began with, if the gateway has said that it has more.
    first_count: Option<u32>,
    /// The partitions that had no leader when the watch was opened, and have sent nothing since.
    not_begun: BTreeSet<u32>,
    /// The rest of the response that [`Watch::next_change`] has begun.
    unread: VecDeque<WatchEvent>,
    /// As in [`ChangeCursor`].
    inside: BTreeMap<u32, u64>,
}

impl Watch {
    fn new(core: Arc<Core>, query: WatchQuery, key: Bytes, route: Route) -> Self {
        Self {
            core,
            query,
            key,
            cluster: None,
            route,
            _counted: None,
            stream: None,
            silence: Silence::default(),
            only_partition: None,
            first_count: None,
            not_begun: BTreeSet::new(),
            unread: VecDeque::new(),
            inside: BTreeMap::new(),
        }
    }

    pub(crate) async fn open(
        core: Arc<Core>,
        query: WatchQuery,
        key: Bytes,
        ChangeCursor { whole, inside }: ChangeCursor,
    ) -> Result<Self, ClientError> {
        let route = core.gateways.for_watch();
        let _counted = Some(core.gateways.count_watch());
        let query = WatchQuery { after: whole.positions, ..query };
        let mut watch =
            Self { cluster: whole.cluster, inside, _counted, ..Self::new(core, query, key, route) };
        let mut missing = BTreeSet::new();
        match watch.learn_positions(&mut missing).await {
            // Partitions without a leader must not prevent watching the others.
            Err(error) if error.is_unreachable() && !missing.is_empty() && !watch.query.after.is_empty() => {
                missing.remove(&KEY_PARTITION);
            }
            learned => learned?,
        }
        // Left out, a child would begin at its first change.
        let first_count = watch.first_count.unwrap_or(u32::MAX);
        let children = missing.iter().filter(|id| **id > first_count);
        watch.query.after.extend(children.map(|id| (*id, Cursor::NEWEST)));
        watch.stream = Some(watch.open_stream(watch.core.deadline()).await?);
        watch.query.after.retain(|_, position| *position != Cursor::NEWEST);
        watch.not_begun = missing;
        Ok(watch)
    }

    /// Learns the current positions of the partitions for which the query gives none. Without a position, a
    /// watch would miss what is written before its stream has reached the leader, or while the stream is
    /// being resumed.
    ///
    /// A partition that was split from a given one is left to the gateway, which begins it at its first change.
    async fn learn_positions(&mut self, missing: &mut BTreeSet<u32>) -> Result<(), ClientError> {
        let deadline = self.core.deadline();
        missing.extend(&self.query.partition_ids);
        if !self.key.is_empty() {
            missing.insert(KEY_PARTITION);
        } else if missing.is_empty() {
            missing.extend(1..=self.core.found_topology().await?.partitions_count);
        }
        missing.retain(|partition| !self.query.after.contains_key(partition));
        let given = self.query.after.clone();
        let mut silence = Duration::ZERO;
        while !missing.is_empty() {
            if Instant::now() >= deadline {
                let why = "no partition has a leader, or no gateway reaches one";
                return Err(ClientError::timed_out(CALL, self.core.options.call_timeout, why));
            }
            let query = WatchQuery {
                prefix: self.query.prefix.clone(),
                partition_ids: missing
                    .iter()
                    .copied()
                    .filter(|id| *id != KEY_PARTITION || self.key.is_empty())
                    .collect(),
                after: BTreeMap::new(),
            };
            let mut newest = Self::new(Arc::clone(&self.core), query, self.key.clone(), self.route);
            newest.cluster = self.cluster;
            newest.stream = Some(newest.open_stream(deadline).await?);
            if let Some(only) = newest.only_partition.filter(|_| self.query.partition_ids.is_empty()) {
                missing.retain(|partition| *partition == only);
                // A doubling has added it since the topology was read.
                if self.query.after.is_empty() && missing.insert(only) {
                    continue;
                }
            }
            missing.retain(|partition| !descends_from(&given, *partition, newest.first_count));
            self.first_count = newest.first_count;
            let missing_before = missing.len();
            // Under load answers are late, so each gateway gets as long as all those before it together.
            let timeout = self.core.options.attempt_timeout.max(silence).min(deadline - Instant::now());
            let outcome: Result<Result<(), ClientError>, _> = tokio::time::timeout(timeout, async {
                while !missing.is_empty() {
                    let WatchResponse { partition_id, position, .. } = newest.next_with_ttls().await?;
                    self.cluster = newest.cluster;
                    // If it resumed after a parent's position, the child would begin at its first.
                    newest.query.after.clear();
                    let was_missing = missing.remove(&partition_id) || missing.remove(&KEY_PARTITION);
                    if was_missing && !descends_from(&given, partition_id, newest.first_count) {
                        self.query.after.entry(partition_id).or_insert(position);
                    }
                }
                Ok(())
            })
            .await;
            self.route = newest.route;
            match outcome {
                // A partition that has responded has split since.
                Ok(Err(error))
                    if error.code() == Some(Code::OutOfRange) && missing.len() < missing_before =>
                {
                    continue;
                }
                Ok(outcome) => return outcome,
                Err(_) => {}
            }
            // A gateway reports nothing about partitions whose leaders it does not reach, so try the next.
            let gateways = &self.core.gateways;
            gateways.failed(self.route);
            self.route = gateways.leave(self.route);
            silence += timeout;
        }
        Ok(())
    }

    async fn open_stream(&mut self, deadline: Instant) -> Result<Streaming<WatchResponse>, ClientError> {
        let request = WatchRequest {
            prefix: self.query.prefix.clone(),
            partition_ids: self.query.partition_ids.clone(),
            after: self.received().after(),
            cluster_uuid: ClusterUuid::to_wire(self.cluster),
            key: self.key.clone(),
        };
        let headers = &parking_lot::Mutex::new([None; 2]);
        let open = |link: Link, request: Request<WatchRequest>| async move {
            let opened = records_v3(link.channel).watch(without_deadline(request)).await?;
            let number = |name: &str| opened.metadata().get(name)?.to_str().ok()?.parse::<u32>().ok();
            *headers.lock() = [PARTITION_OF_PREFIX, FIRST_PARTITIONS_COUNT].map(number);
            Ok(opened)
        };
        let opened = Box::pin(self.core.call_until(&mut self.route, deadline, 0, CALL, request, open)).await;
        [self.only_partition, self.first_count] = *headers.lock();
        opened
    }

    /// The next changes of one partition. Resumes by itself if the stream breaks, or was cut because this had
    /// not been called for a long time. The response may hold no events; it then only reports how far the
    /// partition has come.
    ///
    /// # Errors
    /// `Refused` if a position is no longer retained, if another cluster answers, or if the stream broke before the
    /// watch had begun in every partition; `DeadlineExceeded` if the
    /// watch could not be resumed for [`crate::Options::watch_timeout`].
    pub async fn next(&mut self) -> Result<v1::WatchResponse, ClientError> {
        self.next_with_ttls().await.map(Into::into)
    }

    /// As [`Watch::next`], with the TTL of each put, and whether a delete is an expiry.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn next_with_ttls(&mut self) -> Result<WatchResponse, ClientError> {
        let response = match self.next_unread() {
            Some((partition_id, first)) => WatchResponse {
                partition_id,
                events: std::mem::take(&mut self.unread).into(),
                position: self.query.after.get(&partition_id).copied().unwrap_or(first),
                cluster_uuid: ClusterUuid::to_wire(self.cluster),
            },
            None => self.receive().await?,
        };
        self.inside.remove(&response.partition_id);
        Ok(response)
    }

    /// The next single change. [`Watch::change_cursor`] then lies right after it.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn next_change(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            let at = self.next_unread();
            if let Some(((partition, _), change)) = at.zip(self.unread.pop_front()) {
                if self.next_unread() == at {
                    *self.inside.entry(partition).or_default() += 1;
                } else {
                    self.inside.remove(&partition);
                }
                return Ok(change);
            }
            self.unread = self.receive().await?.events.into();
        }
    }

    /// The partition and the position of the first change that was received but not returned.
    fn next_unread(&self) -> Option<(u32, u64)> {
        self.unread.front()?.record.as_ref().map(|record| (record.partition_id, record.position))
    }

    async fn receive(&mut self) -> Result<WatchResponse, ClientError> {
        let timeout = self.core.options.watch_timeout;
        let mut resumption = Resumption::new(CALL, timeout);
        loop {
            let status = match &mut self.stream {
                None => match self.open_stream(self.core.deadline()).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(error) => resumption.not_opened(error)?,
                },
                Some(stream) => match self.silence.next(stream.message()).await {
                    Ok(mut response) => {
                        resumption.delivered();
                        if self.accept(&mut response) {
                            return Ok(response);
                        }
                        continue;
                    }
                    Err(status) => status,
                },
            };
            if self.stream.take().is_some() {
                self.route = self.core.gateways.after_stream(self.route, &status);
            }
            resumption.pause_after(&status).await?;
        }
    }

    /// The position reached in each partition where the watch has begun. To resume, use [`Watch::cursor`], which
    /// also names the cluster and the other partitions.
    #[must_use]
    pub fn positions(&self) -> &BTreeMap<u32, u64> {
        &self.query.after
    }

    /// How far the watch has come. Pass it to [`Client::watch_from`](crate::Client::watch_from) to continue
    /// later.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        let mut cursor = self.received();
        cursor.positions.extend(self.next_unread().map(|(partition, at)| (partition, at.saturating_sub(1))));
        cursor
    }

    /// As [`Watch::cursor`], which after [`Watch::next_change`] would repeat a part of a batch. Pass it to
    /// [`Client::resume_watch`](crate::Client::resume_watch).
    #[must_use]
    pub fn change_cursor(&self) -> ChangeCursor {
        ChangeCursor { whole: self.cursor(), inside: self.inside.clone() }
    }

    fn received(&self) -> Cursor {
        let mut positions = self.query.after.clone();
        positions.extend(self.not_begun.iter().map(|partition| (*partition, Cursor::NOT_BEGUN)));
        Cursor { cluster: self.cluster, positions }
    }

    /// Records how far the partition has come and drops events delivered before. False if nothing new
    /// remains.
    fn accept(&mut self, response: &mut WatchResponse) -> bool {
        self.cluster = self.cluster.or_else(|| ClusterUuid::from_wire(&response.cluster_uuid));
        self.not_begun.remove(&response.partition_id);
        let delivered = self.query.after.get(&response.partition_id).copied();
        let is_new = |position: u64| delivered.is_none_or(|delivered| position > delivered);
        response.events.retain(|event| event.record.as_ref().is_some_and(|record| is_new(record.position)));
        if response.events.is_empty() && !is_new(response.position) {
            return false;
        }
        if let Some(known) = self.inside.get(&response.partition_id).copied() {
            let is_in_batch = |event: &&WatchEvent| {
                event.record.as_ref().map(|record| record.position)
                    == delivered.map(|at| at.saturating_add(1))
            };
            let batch = response.events.iter().take_while(is_in_batch).count();
            let skipped = batch.min(known.try_into().unwrap_or(usize::MAX));
            response.events.drain(..skipped);
            if skipped == batch {
                self.inside.remove(&response.partition_id);
            }
        }
        let last_event = response.events.iter().filter_map(|e| e.record.as_ref()).map(|r| r.position).max();
        let reached = response.position.max(last_event.unwrap_or(0)).max(delivered.unwrap_or(0));
        self.query.after.insert(response.partition_id, reached);
        true
    }
}

/// Whether a partition has got its keys from one with a given position, directly or not.
fn descends_from(given: &BTreeMap<u32, u64>, partition: u32, first_count: Option<u32>) -> bool {
    let lineage =
        std::iter::successors(Some(PartitionId(partition)), |child| parent_of(*child, first_count?));
    lineage.skip(1).any(|ancestor| given.contains_key(&ancestor.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descendants_of_a_cursor_are_left_to_the_gateway() {
        let given = BTreeMap::from([(1, 5)]);
        let left =
            |first_count| (0..=12).filter(|id| descends_from(&given, *id, first_count)).collect::<Vec<u32>>();
        assert_eq!(left(Some(3)), [4, 7, 10]);
        assert!(left(None).is_empty());
    }
}
