//! Serves one gateway's stream of writes.

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::COMMAND_BYTES_MAX;
use evenkeel_protocol::internal::v1::{self as pb, refused::Reason};
use evenkeel_raft_storage::Command;
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, unknown_partition};
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::registry::Registry;
use crate::replica::proposal_permits::ProposalPermits;
use crate::replica::proposals::{self, Writes};
use crate::replica::{WriteResponse, refused};
use crate::replication::coalesce::coalesce;

/// Results that wait for one gateway's connection.
const RESULTS_MAX: usize = 16_384;
const FRAME_RESULTS_MAX: usize = 1_024;

type Results = mpsc::Sender<pb::WriteResult>;

pub struct Writer {
    pub registry: Registry,
    pub limits: InFlightLimits,
    pub permits: Arc<ProposalPermits>,
    pub free_space: FreeSpace,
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
            let mut by_partition: HashMap<u32, (Vec<u64>, Vec<Command>)> = HashMap::new();
            for write in frame.writes {
                if write.command.len() > COMMAND_BYTES_MAX {
                    refuse(&results, &[write.tag], &too_large(write.command.len())).await;
                    continue;
                }
                let (tags, commands) = by_partition.entry(write.partition_id).or_default();
                tags.push(write.tag);
                commands.push(Command(write.command));
            }
            for (partition, (tags, commands)) in by_partition {
                self.propose(partition, tags, commands, &results).await;
            }
        }
    }

    async fn propose(
        &self,
        partition: u32,
        mut tags: Vec<u64>,
        mut commands: Vec<Command>,
        results: &Results,
    ) {
        let Some(replica) = self.registry.get(partition) else {
            return refuse(results, &tags, &unknown_partition(partition)).await;
        };
        let headroom = self.free_space.headroom();
        if headroom != Headroom::Enough {
            let (accepted, others): (Vec<_>, Vec<_>) = std::iter::zip(tags, commands)
                .partition(|(_, command)| headroom.accepts(replica.partition(), command));
            let others: Vec<u64> = others.into_iter().map(|(tag, _)| tag).collect();
            refuse(results, &others, &refused(Reason::DiskFull, self.free_space.refusal())).await;
            (tags, commands) = accepted.into_iter().unzip();
        }
        let (admitted, permits) = self.limits.for_writes(replica.partition(), &commands);
        let too_many = tags.split_off(admitted);
        commands.truncate(admitted);
        if !too_many.is_empty() {
            let detail = "too many writes in flight, by number ([limits] in_flight_writes_max) or by size; retry later";
            refuse(results, &too_many, &refused(Reason::Overloaded, detail)).await;
        }
        if !tags.is_empty() {
            let writes = Writes { tags: tags.into(), commands, results: results.clone(), permits };
            proposals::propose(replica, &self.permits, writes);
        }
    }
}

async fn refuse(results: &Results, tags: &[u64], why: &pb::Refused) {
    for tag in tags {
        let result = pb::WriteResult { tag: *tag, result: Some(WriteResponse::Refused(why.clone())) };
        if results.send(result).await.is_err() {
            return;
        }
    }
}

fn too_large(bytes: usize) -> pb::Refused {
    let detail =
        format!("the write is {bytes} bytes, brokers take at most {COMMAND_BYTES_MAX}; make it smaller");
    refused(Reason::TooLarge, detail)
}
