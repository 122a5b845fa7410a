//! What gateways ask of a broker: writes, reads, watches, status and step-down.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::{broker_server, refused::Reason};
use evenkeel_protocol::v1;
use evenkeel_protocol::{COMMAND_BYTES_MAX, NodeId, PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::{Command, ExportingPhase, ListPage, PartitionReader};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming};

use super::gets;
use super::proposal_turns::ProposalTurns;
use super::proposing::{self, Arrived};
use super::watches::Watches;
use crate::exporting::exporter::Exporting;
use crate::identity::LocalIdentity;
use crate::leadership::drained::Drained;
use crate::leadership::handover::{Handover, Purpose};
use crate::replica::{Answer, ReadRefusal, Replica};
use crate::replicas::Replicas;
use crate::replication::gather::gather;
use crate::status::{Published, StatusHub};
use crate::storage::disk_room::{self, DiskRoom};

/// Answers waiting for one gateway's connection.
const RESULTS_MAX: usize = 16_384;
const FRAME_RESULTS_MAX: usize = 1_024;
/// Bytes of commands that are proposed and not answered yet.
pub const WRITES_BYTES_MAX: usize = 256 << 20;
/// Gets and lists that are reading at once, or waiting for a thread to.
pub const READS_MAX: usize = 4_096;
/// This many more gets of records in memory: the others may all be waiting for a disk.
const READS_AT_HAND_MAX: usize = 1_024;
const LIST_RECORDS_MAX: u32 = 1_000;
const LIST_BYTES_MAX: u64 = 4 << 20;

pub struct BrokerService {
    pub replicas: Replicas,
    pub handover: Handover,
    pub status: StatusHub,
    pub drained: Drained,
    pub exporting: Exporting,
    pub room: Room,
    pub watches: Arc<Watches>,
    pub turns: Arc<ProposalTurns>,
    pub disk_room: DiskRoom,
    pub identity: LocalIdentity,
}

/// What may be under way at once; more is refused. What the cluster remembers about itself takes no room: it
/// is small, and operators need it most when there is none.
#[derive(Clone)]
pub struct Room {
    writes: Arc<Semaphore>,
    /// A permit for each byte.
    write_bytes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    reads_at_hand: Arc<Semaphore>,
}

impl Room {
    /// For `writes_max` writes that are proposed and not answered.
    pub fn new(writes_max: usize) -> Self {
        Self {
            writes: Arc::new(Semaphore::new(writes_max)),
            write_bytes: Arc::new(Semaphore::new(WRITES_BYTES_MAX)),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            reads_at_hand: Arc::new(Semaphore::new(READS_AT_HAND_MAX)),
        }
    }

    /// Room for `count` reads of a partition, until it is dropped. If none is left, there still is some for
    /// records in memory.
    pub fn for_reads(
        &self,
        partition: u32,
        count: usize,
        are_at_hand: impl FnOnce() -> bool,
    ) -> Result<Option<OwnedSemaphorePermit>, pb::Refused> {
        if partition == SYSTEM_GROUP.0 {
            return Ok(None);
        }
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let take = |room: &Arc<Semaphore>| Arc::clone(room).try_acquire_many_owned(count).ok();
        let room = take(&self.reads).or_else(|| take(&self.reads_at_hand).filter(|_| are_at_hand()));
        room.map(Some).ok_or_else(too_many_reads)
    }

    /// Room for the first of these writes to a partition, as many as fit, until it is dropped; and how many
    /// those are.
    fn for_writes(
        &self,
        partition: PartitionId,
        commands: &[Command],
    ) -> (usize, Option<[OwnedSemaphorePermit; 2]>) {
        if partition == SYSTEM_GROUP {
            return (commands.len(), None);
        }
        let take = |room: &Arc<Semaphore>, count: usize| {
            Arc::clone(room).try_acquire_many_owned(u32::try_from(count).unwrap_or(u32::MAX)).ok()
        };
        let mut bytes: usize = commands.iter().map(|command| command.0.len()).sum();
        for count in (1..=commands.len()).rev() {
            if let Some(writes) = take(&self.writes, count)
                && let Some(bytes) = take(&self.write_bytes, bytes)
            {
                return (count, Some([writes, bytes]));
            }
            bytes -= commands[count - 1].0.len();
        }
        (0, None)
    }
}

pub fn refused(reason: Reason, detail: impl Into<String>) -> pb::Refused {
    pb::Refused { reason: reason as i32, detail: detail.into() }
}

fn too_large(bytes: usize) -> pb::Refused {
    let detail =
        format!("the write is {bytes} bytes, brokers take at most {COMMAND_BYTES_MAX}; make it smaller");
    refused(Reason::TooLarge, detail)
}

fn unknown_partition(partition: u32) -> pb::Refused {
    refused(Reason::UnknownPartition, format!("partition {partition} has no replica on this broker"))
}

#[tonic::async_trait]
impl broker_server::Broker for BrokerService {
    type WriteStream = BoxStream<'static, Result<pb::WriteResultFrame, Status>>;
    type GetsStream = BoxStream<'static, Result<pb::GetResponseFrame, Status>>;
    type WatchStream = BoxStream<'static, Result<pb::BrokerWatchResponse, Status>>;
    type WatchStatusStream = BoxStream<'static, Result<pb::BrokerStatus, Status>>;

    async fn write(
        &self,
        request: Request<Streaming<pb::WriteFrame>>,
    ) -> Result<Response<Self::WriteStream>, Status> {
        let (results, results_rx) = mpsc::channel(RESULTS_MAX);
        let writer = Writer {
            replicas: self.replicas.clone(),
            room: self.room.clone(),
            turns: self.turns.clone(),
            disk_room: self.disk_room.clone(),
            results,
        };
        tokio::spawn(writer.run(request.into_inner()));
        let frames = futures::stream::unfold(results_rx, |mut results| async move {
            let mut frame = vec![results.recv().await?];
            gather(&mut results, &mut frame, FRAME_RESULTS_MAX).await;
            Some((Ok(pb::WriteResultFrame { results: frame }), results))
        });
        Ok(Response::new(frames.boxed()))
    }

    async fn get(
        &self,
        request: Request<pb::BrokerGetRequest>,
    ) -> Result<Response<pb::BrokerGetResponse>, Status> {
        use pb::broker_get_response::Result as R;
        let request = request.into_inner();
        let result = match self.readable(request.partition_id, request.stale).await {
            Err(ReadRefusal::NotLeader(n)) => R::NotLeader(n),
            Err(ReadRefusal::Refused(r)) => R::Refused(r),
            Ok((replica, _room)) => match get(&replica, request.key).await {
                Ok(record) => R::Found(pb::Found { record }),
                Err(error) => R::Refused(refused(Reason::Storage, error.to_string())),
            },
        };
        Ok(Response::new(pb::BrokerGetResponse { result: Some(result) }))
    }

    async fn gets(
        &self,
        request: Request<Streaming<pb::GetFrame>>,
    ) -> Result<Response<Self::GetsStream>, Status> {
        Ok(Response::new(gets::serve(self.replicas.clone(), self.room.clone(), request.into_inner())))
    }

    async fn list(
        &self,
        request: Request<pb::BrokerListRequest>,
    ) -> Result<Response<pb::BrokerListResponse>, Status> {
        use pb::broker_list_response::Result as R;
        let request = request.into_inner();
        let result = match self.readable(request.partition_id, request.stale).await {
            Err(ReadRefusal::NotLeader(n)) => R::NotLeader(n),
            Err(ReadRefusal::Refused(r)) => R::Refused(r),
            Ok((replica, _room)) => match list(&replica, request).await {
                Ok(ListPage { records, more, position }) => {
                    R::Page(pb::Page { records, more, position: Some(position) })
                }
                Err(error) => R::Refused(refused(Reason::Storage, error.to_string())),
            },
        };
        Ok(Response::new(pb::BrokerListResponse { result: Some(result) }))
    }

    async fn watch(
        &self,
        request: Request<pb::BrokerWatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        // A watch that is being opened takes no place from reads: thousands may wait for the same new leader.
        let watched = readable(&self.replicas, request.partition_id, false).await.and_then(|replica| {
            let tenure = replica.tenure().ok_or_else(|| ReadRefusal::NotLeader(other_leader(&replica)))?;
            Ok((replica, tenure))
        });
        Ok(self.watches.serve(watched, request))
    }

    async fn watch_status(
        &self,
        request: Request<pb::WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let pb::WatchStatusRequest { probe_ms, partial } = request.into_inner();
        // Gateways route by this status, so a stranger must not publish one before it has looked around.
        self.identity.checked().await;
        if probe_ms > 0 {
            // As long as before a transfer, so that both find the same.
            let patience = Duration::from_millis(probe_ms.into()).min(self.handover.limits.probe);
            let status = self.status.clone();
            // The answer begins at once: a broker whose answer does not is presumed to hang.
            let probed = async move { Ok(status.probed(patience).await) };
            return Ok(Response::new(futures::stream::once(probed).boxed()));
        }
        let statuses = tokio_stream::wrappers::WatchStream::new(self.status.subscribe());
        let told = statuses.scan(None::<Arc<Published>>, move |before, status| {
            let told = match before {
                Some(before) if partial => status.since(before),
                _ => status.whole(),
            };
            *before = Some(status);
            futures::future::ready(Some(Ok(told)))
        });
        Ok(Response::new(told.boxed()))
    }

    async fn step_down(
        &self,
        request: Request<pb::StepDownRequest>,
    ) -> Result<Response<pb::StepDownResponse>, Status> {
        let request = request.into_inner();
        let Some(replica) = self.replicas.get(request.partition_id) else {
            let result = pb::step_down_response::Result::UnknownPartition as i32;
            let detail = unknown_partition(request.partition_id).detail;
            return Ok(Response::new(pb::StepDownResponse { result, detail, ..Default::default() }));
        };
        let purpose = Purpose::Plan(request.candidates.iter().copied().map(NodeId).collect());
        let response = self.handover.within(&request).step_down(replica, request.term, purpose).await;
        Ok(Response::new(response))
    }

    async fn set_drained(
        &self,
        request: Request<pb::SetDrainedRequest>,
    ) -> Result<Response<pb::SetDrainedResponse>, Status> {
        self.drained.set(request.into_inner().drained).await;
        Ok(Response::new(pb::SetDrainedResponse {}))
    }

    async fn set_exporting(
        &self,
        request: Request<pb::SetExportingRequest>,
    ) -> Result<Response<pb::SetExportingResponse>, Status> {
        let pb::SetExportingRequest { paused, soft } = request.into_inner();
        let phase = match (paused, soft) {
            (false, _) => ExportingPhase::Exporting,
            (true, true) => ExportingPhase::SoftPaused,
            (true, false) => ExportingPhase::Paused,
        };
        let set = self.exporting.set(phase).await;
        set.map_err(|error| Status::internal(format!("the data folder cannot be written: {error}")))?;
        Ok(Response::new(pb::SetExportingResponse {}))
    }
}

impl BrokerService {
    /// The replica to read from, and room to do so.
    async fn readable(
        &self,
        partition: u32,
        stale: bool,
    ) -> Result<(Arc<Replica>, Option<OwnedSemaphorePermit>), ReadRefusal> {
        let room = self.room.for_reads(partition, 1, || false).map_err(ReadRefusal::Refused)?;
        let replica = readable(&self.replicas, partition, stale).await?;
        Ok((replica, room))
    }
}

pub fn too_many_reads() -> pb::Refused {
    refused(Reason::Overloaded, format!("{READS_MAX} reads are under way already; retry later"))
}

/// The replica to read from, once it may answer.
pub async fn readable(replicas: &Replicas, partition: u32, stale: bool) -> Result<Arc<Replica>, ReadRefusal> {
    let replica = replicas.get(partition);
    let replica = replica.ok_or_else(|| ReadRefusal::Refused(unknown_partition(partition)))?;
    if !stale {
        replica.confirm_leadership().await?;
    } else if replica.rebuilding.is_quarantined() || replica.is_disputed() && replica.leads().is_none() {
        let detail = format!("this broker's replica of partition {partition} differs from the others");
        return Err(ReadRefusal::Refused(refused(Reason::Stopped, detail)));
    } else if replica.rebuilding.is_under_way() {
        // Stale means old, not empty: another replica has more.
        let detail = format!("partition {partition} is being rebuilt on this broker");
        return Err(ReadRefusal::Refused(refused(Reason::Stopped, detail)));
    }
    Ok(replica.clone())
}

/// Off the runtime: this usually takes some microseconds, but the state database makes readers wait while it
/// adds a table.
async fn get(replica: &Arc<Replica>, key: bytes::Bytes) -> std::io::Result<Option<v1::Record>> {
    replica.reader.off_runtime(move |reader| reader.get(&key)).await?
}

async fn list(replica: &Arc<Replica>, request: pb::BrokerListRequest) -> std::io::Result<ListPage> {
    let limit = request.limit.clamp(1, LIST_RECORDS_MAX) as usize;
    let bytes_max = request.bytes_max.clamp(1, LIST_BYTES_MAX) as usize;
    let read = move |reader: &PartitionReader| {
        reader.list_page(&request.prefix, &request.after_key, &request.before_key, limit, bytes_max)
    };
    replica.reader.off_runtime(read).await?
}

/// One gateway's write stream.
struct Writer {
    replicas: Replicas,
    room: Room,
    turns: Arc<ProposalTurns>,
    disk_room: DiskRoom,
    results: mpsc::Sender<pb::WriteResult>,
}

impl Writer {
    async fn run(self, mut inbound: Streaming<pb::WriteFrame>) {
        // Ends when the gateway dies or this broker does: what was proposed is answered to nobody, and
        // retried by its sender.
        while let Ok(Some(frame)) = inbound.message().await {
            let mut by_partition: HashMap<u32, (Vec<u64>, Vec<Command>)> = HashMap::new();
            for write in frame.writes {
                if write.command.len() > COMMAND_BYTES_MAX {
                    self.refuse(&[write.tag], &too_large(write.command.len())).await;
                    continue;
                }
                let (tags, commands) = by_partition.entry(write.partition_id).or_default();
                tags.push(write.tag);
                commands.push(Command(write.command));
            }
            for (partition, (tags, commands)) in by_partition {
                self.propose(partition, tags, commands).await;
            }
        }
    }

    async fn propose(&self, partition: u32, mut tags: Vec<u64>, mut commands: Vec<Command>) {
        let Some(replica) = self.replicas.get(partition) else {
            return self.refuse(&tags, &unknown_partition(partition)).await;
        };
        let on_disk = self.disk_room.now();
        if on_disk != disk_room::Room::Enough {
            let writes = std::iter::zip(tags, commands);
            let (taken, others): (Vec<_>, Vec<_>) =
                writes.partition(|(_, command)| on_disk.takes(replica.partition, command));
            let others: Vec<u64> = others.into_iter().map(|(tag, _)| tag).collect();
            self.refuse(&others, &refused(Reason::DiskFull, self.disk_room.refusal())).await;
            (tags, commands) = taken.into_iter().unzip();
        }
        let (admitted, permits) = self.room.for_writes(replica.partition, &commands);
        let too_many = tags.split_off(admitted);
        commands.truncate(admitted);
        if !too_many.is_empty() {
            let detail = "too many writes in flight, by number ([limits] in_flight_writes_max) or by size; retry later";
            self.refuse(&too_many, &refused(Reason::Overloaded, detail)).await;
        }
        if tags.is_empty() {
            return;
        }
        let arrived = Arrived { tags: tags.into(), commands, results: self.results.clone(), room: permits };
        proposing::propose(replica, &self.turns, arrived);
    }

    async fn refuse(&self, tags: &[u64], why: &pb::Refused) {
        for tag in tags {
            let result = pb::WriteResult { tag: *tag, result: Some(Answer::Refused(why.clone())) };
            if self.results.send(result).await.is_err() {
                return;
            }
        }
    }
}

/// Refers to another broker than this one, which may lead or come to lead.
pub fn other_leader(replica: &Replica) -> pb::NotLeader {
    let metrics = replica.raft_metrics();
    let leader = metrics.current_leader.filter(|leader| *leader != replica.me.0);
    pb::NotLeader { leader, term: metrics.current_term }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_writes_get_in_as_fit_by_number_and_by_size() {
        let commands = [1, 2, 3, 4].map(|bytes| Command(vec![0; bytes << 20].into()));
        for (writes_max, mib_taken, fit) in [(9, 0, 4), (3, 0, 3), (9, 247, 3), (9, 252, 2), (0, 0, 0)] {
            let room = Room::new(writes_max);
            let _taken = room.write_bytes.try_acquire_many(mib_taken << 20).unwrap();
            let (admitted, taken) = room.for_writes(PartitionId(1), &commands);
            assert_eq!(admitted, fit);
            assert_eq!(room.writes.available_permits(), writes_max - fit);
            drop(taken);
            assert_eq!(room.writes.available_permits(), writes_max);
        }
    }

    #[test]
    fn what_the_cluster_remembers_about_itself_gets_in_when_nothing_else_does() {
        let room = Room::new(1);
        let commands = [Command(vec![1; 10].into()), Command(vec![2; 10].into())];
        let (admitted, _taken) = room.for_writes(PartitionId(1), &commands);
        assert_eq!(admitted, 1);
        assert_eq!(room.for_writes(PartitionId(2), &commands).0, 0);
        assert_eq!(room.for_writes(SYSTEM_GROUP, &commands).0, 2);

        let _taken = room.for_reads(1, READS_MAX, || false).unwrap();
        assert_eq!(room.for_reads(2, 1, || false).unwrap_err().reason(), Reason::Overloaded);
        assert!(room.for_reads(SYSTEM_GROUP.0, 1, || false).is_ok());
    }
}
