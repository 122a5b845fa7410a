//! The changes of all partitions, as far as they belong into a file.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;

use bytes::Bytes;
use evenkeel_client::{Client, ClientError, ClusterUuid, Cursor, Watch, WatchQuery};
use evenkeel_cluster::Owners;
use evenkeel_cluster::chain::{Cutter, Origin, Positions};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::TopologyResponse;
use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use evenkeel_protocol::v3::{HistoryRequest, PartitionHistory};
use futures::StreamExt;
use futures::stream::{self, BoxStream, Fuse};

use crate::format::{Ending, Time};
use crate::losses::Losses;

/// Most bytes of changes that are held during a call. The rest wait at the brokers, which retain them for a while.
const HELD_BYTES_MAX: usize = 32 << 20;

pub type Changes = Result<WatchResponse, ClientError>;

/// An open watch. It is of no use after its first error.
pub struct Feed {
    pub cutter: Cutter,
    watch: Fuse<BoxStream<'static, Changes>>,
    held: VecDeque<Changes>,
    held_bytes: usize,
}

impl Feed {
    pub fn new(watch: Watch) -> Self {
        let cutter = Cutter::new(watch.positions().clone());
        // A read that has begun is kept while nobody waits for it.
        let watch = stream::unfold(watch, async |mut watch| Some((watch.next_with_ttls().await, watch)));
        Self { cutter, watch: watch.boxed().fuse(), held: VecDeque::new(), held_bytes: 0 }
    }

    /// Makes sure that the watch will report every partition of this cut.
    pub async fn cover(&mut self, cluster: &Cluster, cut: &Positions) -> Result<(), ClientError> {
        if !self.cutter.knows(cut) {
            let cursor =
                Cursor { cluster: cluster.origin.cluster, positions: self.cutter.positions().clone() };
            let watch = Box::pin(cluster.client.watch_from(cursor, WatchQuery::default())).await?;
            *self = Self { cutter: self.cutter.clone(), ..Self::new(watch) };
        }
        Ok(())
    }

    /// The next changes to write. Cancelling it loses none.
    pub async fn next(&mut self) -> Changes {
        let mut changes = match self.held.pop_front() {
            Some(held) => {
                self.held_bytes -= size(&held);
                held?
            }
            None => self.watch.select_next_some().await?,
        };
        self.cutter.admit(&mut changes);
        Ok(changes)
    }

    /// Whether [`Self::next`] has changes that arrived during [`Self::holding`].
    pub fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Does this work, and keeps the changes that arrive meanwhile for later.
    pub async fn holding<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let goes_on = self.held_bytes < HELD_BYTES_MAX && self.held.back().is_none_or(Result::is_ok);
            tokio::select! {
                done = &mut work => return done,
                Some(changes) = self.watch.next(), if goes_on => {
                    self.held_bytes += size(&changes);
                    self.held.push_back(changes);
                }
            }
        }
    }
}

fn size(changes: &Changes) -> usize {
    let records = changes.iter().flat_map(|changes| &changes.events).flat_map(|event| &event.record);
    let events = records.map(|record| size_of::<WatchEvent>() + record.key.len() + record.value.len());
    size_of::<Changes>() + events.sum::<usize>()
}

/// Whether a watch ended because its changes are no longer kept, and in which partition.
pub fn lost_partition(error: &ClientError) -> Option<u32> {
    let refusal = error.refusal().filter(|refusal| refusal.reason == "POSITION_NOT_AVAILABLE")?;
    refusal.metadata.get("partition_id")?.parse().ok()
}

/// Which partitions serve keys.
pub async fn owners(client: &Client) -> Result<Owners, ClientError> {
    let found = Box::pin(client.partition_owners()).await?;
    let waiting = found.waiting_partition_ids.into_iter().map(PartitionId);
    Ok(Owners::new(found.first_partitions_count, found.partitions_count, waiting))
}

/// The histories of the keys with this prefix, after a position of each of these partitions.
pub async fn histories(
    client: &Client,
    after: Vec<(u32, u64)>,
    prefix: &Bytes,
) -> Result<BTreeMap<u32, PartitionHistory>, ClientError> {
    let mut found = BTreeMap::new();
    for after in after.chunks(1_000).map(|after| after.iter().copied().collect()) {
        let request = HistoryRequest { after, prefix: prefix.clone(), backups_until_unix_ms: None };
        found.extend(Box::pin(client.history(request)).await?.partitions);
    }
    Ok(found)
}

/// The cluster that responds now.
pub struct Cluster {
    pub client: Client,
    pub origin: Origin,
    /// `host:port` of each.
    pub brokers: Vec<String>,
    /// The partitions that are watched; empty for all.
    pub only: Vec<u32>,
}

impl Cluster {
    pub async fn find(client: &Client) -> Result<Self, ClientError> {
        client.identify_as_backup();
        let TopologyResponse { cluster_uuid, partitions_count, brokers, .. } =
            client.found_topology().await?;
        Ok(Self {
            client: client.clone(),
            origin: Origin { cluster: ClusterUuid::from_wire(&cluster_uuid), partitions: partitions_count },
            brokers: brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port)).collect(),
            only: Vec::new(),
        })
    }

    /// Adds what is read after a cut, so that nothing before it is missed: the rules, the tokens and the timelines.
    pub async fn complete(&self, ending: Ending) -> Result<Ending, ClientError> {
        let found = histories(
            &self.client,
            ending.positions.keys().map(|id| (*id, u64::MAX)).collect(),
            &Bytes::new(),
        )
        .await?;
        let timelines = found.into_iter().map(|(id, history)| (id, history.timelines)).collect();
        Ok(Ending { timelines, ..ending }.with_keyspace(self.client.keyspace().await?))
    }

    /// What is read just before a cut: the leaders, and the partitions that await their lost writes.
    pub async fn before_cut(&self) -> Result<Ending, ClientError> {
        let partitions = self.client.topology().await?.partitions;
        let epochs = partitions.iter().filter_map(|of| Some((of.partition_id, (of.epoch?.term, of.leader?))));
        let mut ending = Ending { epochs: epochs.collect(), ..Ending::default() };
        let mut lost = Losses::read(&self.client).await?.partitions();
        lost.retain(|id| self.only.is_empty() || self.only.contains(id));
        if !lost.is_empty() {
            // A child that waits for its keys has them in its parent.
            let owners = owners(&self.client).await?;
            let is_lost =
                |child: &PartitionId| owners.parent_of(*child).is_some_and(|it| lost.contains(&it.0));
            let children = owners.waiting().filter(is_lost).map(|child| child.0);
            children.chain(lost.iter().copied()).for_each(|id| ending.note_unrepaired(id));
        }
        Ok(ending)
    }

    /// Watches one partition.
    pub async fn watch(&self, partition: u32, after: u64) -> Result<Watch, ClientError> {
        let cursor = Cursor { cluster: self.origin.cluster, positions: [(partition, after)].into() };
        let query = WatchQuery { partition_ids: vec![partition], ..WatchQuery::default() };
        Box::pin(self.client.watch_from(cursor, query)).await
    }

    /// Asks for a cut once. Returns it with its origin, which is another if the gateway's cluster has changed.
    pub async fn cut(&self) -> Result<(Origin, Ending), ClientError> {
        let before = self.before_cut().await?;
        let asked_at = Time::now();
        let cut = self.client.cut().await?;
        let positions: Positions = cut.positions.iter().map(|at| (at.partition_id, at.position)).collect();
        let origin =
            Origin { cluster: ClusterUuid::from_wire(&cut.cluster_uuid), partitions: positions.len() as u32 };
        Ok((
            origin,
            Ending {
                consistent: true,
                gateway_unix_ms: cut.at_unix_ms,
                ..apart(before, asked_at, positions)
            },
        ))
    }
}

/// The ending at positions that were read one by one since `asked_at`, after [`Cluster::before_cut`].
pub fn apart(before: Ending, asked_at: Time, positions: Positions) -> Ending {
    Ending { asked_at, at: Time::after_now(), positions, ..before }
}
