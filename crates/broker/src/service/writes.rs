//! Serves one gateway's stream of writes.

use std::collections::HashMap;
use std::time::Duration;

use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::internal::v1::{self as pb};
use evenkeel_protocol::{COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX, OUTCOME_RECORDS_BYTES_MAX, SYSTEM_GROUP};
use evenkeel_raft_storage::Command;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, routing_unknown, unknown_partition};
use crate::disk::flow_control::{Admission, FlowControl};
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::registry::Registry;
use crate::replica::proposals::{self, Writes};
use crate::replica::rounds::Rounds;
use crate::replica::{WriteResponse, refused};
use crate::replication::coalesce::coalesce;
use crate::service::writes::proposals::{TaggedWrite, bytes_of};

/// Results that wait for one gateway's connection.
const RESULTS_MAX: usize = 16_384;
const FRAME_RESULTS_MAX: usize = 512;
/// A frame that is too large would break the stream.
const _: () = assert!(FRAME_RESULTS_MAX * OUTCOME_RECORDS_BYTES_MAX <= MESSAGE_BYTES_MAX / 2);

type Results = mpsc::Sender<pb::WriteResult>;

/// Cheap handle.
#[derive(Clone)]
pub struct Writer {
    pub registry: Registry,
    pub limits: InFlightLimits,
    pub rounds: Rounds,
    pub free_space: FreeSpace,
    pub flow: FlowControl,
}

impl Writer {
    /// Proposes the writes, and returns their results in frames, in the order in which they complete.
    pub fn serve(
        self,
        inbound: Streaming<pb::WriteFrame>,
    ) -> BoxStream<'static, Result<pb::WriteResultFrame, Status>> {
        let (results, completed) = mpsc::channel(RESULTS_MAX);
        tokio::spawn(self.run(inbound, results));
        let frames = futures::stream::unfold(completed, |mut completed| async move {
            let mut frame = vec![completed.recv().await?];
            coalesce(&mut completed, &mut frame, FRAME_RESULTS_MAX).await;
            Some((Ok(pb::WriteResultFrame { results: frame }), completed))
        });
        frames.boxed()
    }

    /// Ends with the connection. Writes in flight then get no response, and their senders retry them.
    async fn run(self, mut inbound: Streaming<pb::WriteFrame>, results: Results) {
        while let Ok(Some(frame)) = inbound.message().await {
            let mut by_partition: HashMap<(u32, bool), Vec<TaggedWrite>> = HashMap::new();
            for pb::Write { tag, partition_id, command, bulk } in frame.writes {
                let (bytes, write) = (command.len(), TaggedWrite { tag, command: Command(command) });
                if bytes > COMMAND_BYTES_MAX {
                    refuse(&results, &[write], &too_large(bytes)).await;
                    continue;
                }
                by_partition.entry((partition_id, bulk)).or_default().push(write);
            }
            for ((partition, is_bulk), writes) in by_partition {
                self.propose(partition, writes, is_bulk, &results).await;
            }
        }
    }

    async fn propose(&self, partition: u32, mut writes: Vec<TaggedWrite>, is_bulk: bool, results: &Results) {
        let Some(replica) = self.registry.get(partition) else {
            return refuse(results, &writes, &unknown_partition(partition)).await;
        };
        if replica.awaits_routing() {
            let with_keys: Vec<_> = writes.extract_if(.., |write| has_keys(&write.command)).collect();
            refuse(results, &with_keys, &routing_unknown()).await;
        }
        let headroom = self.free_space.headroom();
        if headroom != Headroom::Enough {
            let others: Vec<_> = writes
                .extract_if(.., |write| !headroom.accepts(replica.partition(), &write.command))
                .collect();
            refuse(results, &others, &refused(Reason::DiskFull, self.free_space.refusal())).await;
        }
        let (admitted, permits) = self.limits.for_writes(replica.partition(), &writes, is_bulk);
        let too_many = writes.split_off(admitted);
        if !too_many.is_empty() {
            let detail = "too many writes in flight, by number ([limits] in_flight_writes_max) or by size; retry later";
            refuse(results, &too_many, &refused(Reason::Overloaded, detail)).await;
        }
        if writes.is_empty() {
            return;
        }
        let admission = match replica.partition() {
            // Pools and locks depend on it, and it is small.
            SYSTEM_GROUP => Admission::Propose(Duration::ZERO),
            _ => self.flow.admit(writes.len(), bytes_of(&writes), replica.pressure_of_majority(), is_bulk),
        };
        let mut writes = Writes { unanswered: writes.into(), results: results.clone(), permits };
        if admission == Admission::Propose(Duration::ZERO) {
            return proposals::propose(replica, &self.rounds, writes);
        }
        // The writes' permits bound these tasks.
        let rounds = self.rounds.clone();
        tokio::spawn(async move {
            let (Admission::Propose(delay) | Admission::Refuse(delay)) = admission;
            tokio::time::sleep(delay).await;
            match admission {
                Admission::Propose(_) => proposals::propose(replica, &rounds, writes),
                Admission::Refuse(_) => {
                    let detail = "compaction lags far behind; retry later, with fewer writes in flight";
                    let why = refused(Reason::Overloaded, detail);
                    refuse(&writes.results, writes.unanswered.make_contiguous(), &why).await;
                }
            }
        });
    }
}

async fn refuse(results: &Results, writes: &[TaggedWrite], why: &pb::Refused) {
    for TaggedWrite { tag, .. } in writes {
        let result = pb::WriteResult { tag: *tag, result: Some(WriteResponse::Refused(why.clone())) };
        if results.send(result).await.is_err() {
            return;
        }
    }
}

fn has_keys(command: &Command) -> bool {
    pb::Command::decode(command.0.clone()).is_ok_and(|command| !command.operations.is_empty())
}

fn too_large(bytes: usize) -> pb::Refused {
    let detail =
        format!("the write is {bytes} bytes, brokers take at most {COMMAND_BYTES_MAX}; make it smaller");
    refused(Reason::TooLarge, detail)
}
