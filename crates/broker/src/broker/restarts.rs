//! Restarts replicas in a running broker: to recover from an old copy, or to skip lost positions.

use std::sync::Arc;

use evenkeel_protocol::PartitionId;

use super::drivers::Drivers;
use super::parts::Parts;
use crate::error::BrokerError;
use crate::replica::Replica;
use crate::replica::barrier::vote_order;
use crate::replica::lost_positions::SkipRequest;
use crate::replica::start::Stored;
use crate::watermarks::history::Watermark;

pub struct Restarts<'a> {
    pub parts: &'a Parts,
    pub drivers: &'a mut Drivers,
}

impl Restarts<'_> {
    /// Makes the voters recover, because a peer has seen this broker at `lost`. Each step is durable before the next,
    /// and the last makes peers accept the broker again. So it may be repeated after an error or a crash.
    pub async fn recover_old_copies(&mut self, lost: Watermark) -> Result<(), BrokerError> {
        let Parts { registry, marks, watermark_file, peers, gossip, .. } = self.parts;
        let is_own = watermark_file.watermarks.is_own(lost);
        let is_concurrent = watermark_file.watermarks.is_concurrent(lost);
        let is_affected = |replica: &Arc<Replica>| match replica.replica_set().size() {
            _ if !replica.is_voter() => false,
            // A group's only replica cannot have made progress in another directory.
            ..=1 => is_own,
            // The other process may have acknowledged entries of any leader.
            _ if is_concurrent => true,
            // A recovery would bring nothing back. If the election lost writes, the checksums show it.
            _ => !replica.follows_own_choice(),
        };
        let affected: Vec<Arc<Replica>> = registry.iter().filter(is_affected).collect();
        marks.add_old_copies(affected.iter().map(|replica| replica.partition().0)).await?;
        if is_concurrent {
            tracing::error!(
                replicas = affected.len(),
                "a peer has met a second process with this broker's id, such as a clone: stop that one, and check which \
                 address each broker has for this one. The replicas here do not vote until they have recovered"
            );
        } else if !affected.is_empty() {
            tracing::error!(
                replicas = affected.len(),
                "the data directory is an old copy: a peer has seen this broker with more. Its replicas do not vote \
                 until they have recovered from their peers; if that does not end, follow `evenkeel health`"
            );
        }
        for replica in &affected {
            self.drivers.stop(replica.partition()).await;
        }
        for replica in &affected {
            let stored = self.reopen(replica).await?;
            self.start(stored).await?;
        }
        gossip.doubt_map();
        watermark_file.reset_history(lost).await.map_err(BrokerError::WriteMap)?;
        peers.iter().for_each(|peer| peer.retry_now());
        Ok(())
    }

    /// Restarts a replica with its log advanced past the lost positions. Does nothing if its vote has changed since
    /// the request was made, because it may have skipped already.
    pub async fn skip_lost_positions(
        &mut self,
        SkipRequest { partition, vote }: SkipRequest,
    ) -> Result<(), BrokerError> {
        let is_current = |replica: &Arc<Replica>| {
            replica.is_voter()
                && replica.log().given_vote().is_some_and(|own| vote_order(&own) == vote_order(&vote))
        };
        let Some(replica) = self.parts.registry.get(partition.0).filter(is_current) else { return Ok(()) };
        self.drivers.stop(partition).await;
        let mut stored = self.reopen(&replica).await?;
        if is_current(&replica) {
            stored.skip_lost_positions(replica.node()).await.map_err(|error| stopped(partition, &error))?;
        }
        self.start(stored).await
    }

    async fn reopen(&self, stopped_replica: &Replica) -> Result<Stored, BrokerError> {
        let Parts { registry, storage, starter, maps, .. } = self.parts;
        let partition = stopped_replica.partition();
        registry.note_stopped_one();
        storage.store.released(partition.0).await.map_err(|error| stopped(partition, &error))?;
        starter.open(&maps.current(), partition, stopped_replica.since())
    }

    async fn start(&mut self, stored: Stored) -> Result<(), BrokerError> {
        let Parts { starter, maps, marks, status, .. } = self.parts;
        let replica = starter.start(&maps.current(), stored, &marks.recovering().await).await?;
        self.drivers.drive(&replica);
        status.changed(replica.partition());
        Ok(())
    }
}

fn stopped(partition: PartitionId, error: &std::io::Error) -> BrokerError {
    BrokerError::ReplicaStopped { partition: partition.0, reason: error.to_string() }
}
