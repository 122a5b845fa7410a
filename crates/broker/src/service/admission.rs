//! Decides whether a gateway's request may reach a replica: limits on what is in flight, and the replica's state.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::internal::v1::{self as pb};
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::registry::Registry;
use crate::replica::proposals::{TaggedWrite, bytes_of};
use crate::replica::{ReadRefusal, Replica, refused};

/// Maximum bytes of commands in flight.
pub const WRITES_BYTES_MAX: usize = 256 << 20;
/// Bulk writes leave one part in this many to others.
const RESERVED_SHARE: usize = 8;
/// Maximum gets and lists that are reading or waiting for a thread.
pub const READS_MAX: usize = 4_096;
/// Additional gets of cached records, because the others may all be waiting for the disk.
const CACHED_READS_MAX: usize = 1_024;

/// Limits on requests in flight. The system group is exempt: it is small, and operators need it most under
/// overload.
#[derive(Clone)]
pub struct InFlightLimits {
    writes_max: usize,
    writes: Arc<Semaphore>,
    /// A permit for each byte.
    write_bytes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    cached_reads: Arc<Semaphore>,
}

impl InFlightLimits {
    /// Allows `writes_max` writes in flight.
    pub fn new(writes_max: usize) -> Self {
        Self {
            writes_max,
            writes: Arc::new(Semaphore::new(writes_max)),
            write_bytes: Arc::new(Semaphore::new(WRITES_BYTES_MAX)),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            cached_reads: Arc::new(Semaphore::new(CACHED_READS_MAX)),
        }
    }

    /// A permit for `count` reads of a partition. Cached records have a separate budget to fall back on.
    pub fn for_reads(
        &self,
        partition: u32,
        count: usize,
        are_cached: impl FnOnce() -> bool,
    ) -> Result<Option<OwnedSemaphorePermit>, pb::Refused> {
        if partition == SYSTEM_GROUP.0 {
            return Ok(None);
        }
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let take = |semaphore: &Arc<Semaphore>| Arc::clone(semaphore).try_acquire_many_owned(count).ok();
        let permit = take(&self.reads).or_else(|| take(&self.cached_reads).filter(|_| are_cached()));
        permit.map(Some).ok_or_else(too_many_reads)
    }

    /// Permits for as many of these writes as fit, from the first on, and their number.
    pub fn for_writes(
        &self,
        partition: PartitionId,
        writes: &[TaggedWrite],
        is_bulk: bool,
    ) -> (usize, Option<[OwnedSemaphorePermit; 2]>) {
        if partition == SYSTEM_GROUP {
            return (writes.len(), None);
        }
        let take = |semaphore: &Arc<Semaphore>, count: usize, max: usize| {
            let reserved = if is_bulk { max / RESERVED_SHARE } else { 0 };
            let permit =
                Arc::clone(semaphore).try_acquire_many_owned(u32::try_from(count).unwrap_or(u32::MAX)).ok();
            permit.filter(|_| semaphore.available_permits() >= reserved)
        };
        let mut bytes = bytes_of(writes);
        for count in (1..=writes.len()).rev() {
            if let Some(writes) = take(&self.writes, count, self.writes_max)
                && let Some(bytes) = take(&self.write_bytes, bytes, WRITES_BYTES_MAX)
            {
                return (count, Some([writes, bytes]));
            }
            bytes -= writes[count - 1].command.0.len();
        }
        (0, None)
    }
}

pub fn too_many_reads() -> pb::Refused {
    refused(Reason::Overloaded, format!("{READS_MAX} reads are in flight already; retry later"))
}

/// For a key in a partition that has yet to learn the rules of co-location. Gateways retry it.
pub fn routing_unknown() -> pb::Refused {
    refused(Reason::Stopped, "the partition has begun again, and waits for the rules of co-location")
}

pub fn unknown_partition(partition: u32) -> pb::Refused {
    refused(Reason::UnknownPartition, format!("partition {partition} has no replica on this broker"))
}

/// The replica to read from, once it may serve the read.
pub async fn readable(
    registry: &Registry,
    partition: u32,
    stale: bool,
    piggybacked: Option<&pb::PiggybackedVotes>,
) -> Result<Arc<Replica>, ReadRefusal> {
    let replica = registry.get(partition);
    let replica = replica.ok_or_else(|| ReadRefusal::Refused(unknown_partition(partition)))?;
    if !stale {
        replica.confirm_leadership(piggybacked).await?;
    } else if replica.is_quarantined() || replica.is_disputed() && replica.leads().is_none() {
        let detail = format!("this broker's replica of partition {partition} differs from the others");
        return Err(ReadRefusal::Refused(refused(Reason::Stopped, detail)));
    } else if !replica.is_voter() {
        // Stale means old, not empty: another replica has more.
        let detail = format!("partition {partition} is being rebuilt on this broker");
        return Err(ReadRefusal::Refused(refused(Reason::Stopped, detail)));
    }
    Ok(replica)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_limited_by_number_and_size() {
        let commands = [1, 2, 3, 4].map(|bytes| write_of(bytes << 20));
        for (writes_max, mib_taken, fit) in [(9, 0, 4), (3, 0, 3), (9, 247, 3), (9, 252, 2), (0, 0, 0)] {
            let limits = InFlightLimits::new(writes_max);
            let _taken = limits.write_bytes.try_acquire_many(mib_taken << 20).unwrap();
            let (admitted, taken) = limits.for_writes(PartitionId(1), &commands, false);
            assert_eq!(admitted, fit);
            assert_eq!(limits.writes.available_permits(), writes_max - fit);
            drop(taken);
            assert_eq!(limits.writes.available_permits(), writes_max);
        }
    }

    #[test]
    fn the_system_group_is_exempt() {
        let limits = InFlightLimits::new(1);
        let commands = [10, 10].map(write_of);
        let (admitted, _taken) = limits.for_writes(PartitionId(1), &commands, false);
        assert_eq!(admitted, 1);
        assert_eq!(limits.for_writes(PartitionId(2), &commands, false).0, 0);
        assert_eq!(limits.for_writes(SYSTEM_GROUP, &commands, false).0, 2);

        let _taken = limits.for_reads(1, READS_MAX, || false).unwrap();
        assert_eq!(limits.for_reads(2, 1, || false).unwrap_err().reason(), Reason::Overloaded);
        assert!(limits.for_reads(SYSTEM_GROUP.0, 1, || false).is_ok());
    }

    fn write_of(bytes: usize) -> TaggedWrite {
        TaggedWrite { tag: 0, command: evenkeel_raft_storage::Command(vec![0; bytes].into()) }
    }

    #[test]
    fn bulk_writes_leave_capacity_for_others() {
        let (limits, writes) = (InFlightLimits::new(16), [1; 16].map(write_of));
        let (admitted, _taken) = limits.for_writes(PartitionId(1), &writes, true);
        assert_eq!((admitted, limits.for_writes(PartitionId(1), &writes, false).0), (14, 2));
    }
}
