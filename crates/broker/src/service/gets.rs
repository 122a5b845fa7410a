//! Serves a gateway's stream of gets. They arrive in frames, and are read partition by partition.
//!
//! A get has the leadership confirmed and, unless its record is cached, runs on a blocking thread. Gets of
//! one partition in one frame share both steps.
//!
//! Nothing is read until it has a slot in the response queue ([`get_responses`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_get_response::Result as GetResult;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::PartitionReader;
use evenkeel_server::traces::{Kind, Span, TraceContext, begin};
use futures::StreamExt;
use futures::stream::{BoxStream, FuturesUnordered};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, readable, routing_unknown};
use super::get_responses::{self, Get, RESPONSE_BYTES_MAX, ResponseQueue, tagged};
use crate::registry::Registry;
use crate::replica::{ReadRefusal, Replica, refused};

/// Serves `inbound` until it ends.
pub fn serve(
    registry: Registry,
    limits: InFlightLimits,
    inbound: Streaming<pb::GetFrame>,
) -> BoxStream<'static, Result<pb::GetResponseFrame, Status>> {
    let (queue, frames) = get_responses::open();
    tokio::spawn(Getter { registry, limits, queue }.run(inbound));
    frames.map(Ok).boxed()
}

struct Getter {
    registry: Registry,
    limits: InFlightLimits,
    queue: ResponseQueue,
}

/// The gets of one partition in one frame.
struct Group {
    partition: u32,
    stale: bool,
    gets: Vec<Get>,
    piggybacked: Option<Arc<pb::PiggybackedVotes>>,
    permit: Option<OwnedSemaphorePermit>,
    /// Of the traced gets. They end with the group.
    spans: Vec<Span>,
}

impl Getter {
    /// One task serves all partitions, so the responses to a frame are ready together.
    async fn run(self, mut inbound: Streaming<pb::GetFrame>) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
                frame = inbound.message() => {
                    let Ok(Some(frame)) = frame else { break };
                    in_flight.extend(self.admit(frame).into_iter().map(|group| self.respond(group)));
                }
            }
        }
        // A read that waits for the disk must keep its permit.
        in_flight.collect::<()>().await;
    }

    /// Sorts a frame by partition, and refuses what exceeds the limits.
    fn admit(&self, pb::GetFrame { gets, piggybacked }: pb::GetFrame) -> Vec<Group> {
        let now = Instant::now();
        let mut sorted: BTreeMap<(u32, bool), (Vec<Get>, Vec<Span>)> = BTreeMap::new();
        for pb::TaggedGet { tag, get, wait_ms, traceparent } in gets {
            // An empty get is treated as one for an unknown partition.
            let get = get.unwrap_or_default();
            let (gets, spans) = sorted.entry((get.partition_id, get.stale)).or_default();
            gets.push(Get::new(tag, get, now, wait_ms));
            spans.extend(span_of_read("Gets", &traceparent));
        }
        let piggybacked = piggybacked.map(Arc::new);
        let mut groups = Vec::with_capacity(sorted.len());
        for ((partition, stale), (gets, spans)) in sorted {
            let cached = || {
                let replica = self.registry.get(partition);
                replica.is_some_and(|replica| are_cached(replica.reader(), &gets))
            };
            // The permits bound the number of groups. Only the few that read the system group hold none.
            match self.limits.for_reads(partition, gets.len(), cached) {
                Ok(permit) => {
                    groups.push(Group {
                        partition,
                        stale,
                        gets,
                        piggybacked: piggybacked.clone(),
                        permit,
                        spans,
                    });
                }
                Err(refused) => self.queue.refuse(&gets, &GetResult::Refused(refused)),
            }
        }
        groups
    }

    async fn respond(&self, group: Group) {
        let Group { partition, stale, mut gets, piggybacked, permit: _permit, spans: _spans } = group;
        match readable(&self.registry, partition, stale, piggybacked.as_deref()).await {
            Ok(replica) if replica.awaits_routing() => {
                self.queue.refuse(&gets, &GetResult::Refused(routing_unknown()))
            }
            Ok(replica) => {
                let now = Instant::now();
                gets.iter_mut().for_each(|get| get.start_waiting(now));
                self.read(&replica, stale, gets.into()).await;
            }
            Err(ReadRefusal::NotLeader(not)) => self.queue.refuse(&gets, &GetResult::NotLeader(not)),
            Err(ReadRefusal::Refused(refused)) => self.queue.refuse(&gets, &GetResult::Refused(refused)),
        }
    }

    /// Uncached records are read off the runtime. That usually takes microseconds, but readers block while
    /// the state database adds a table.
    async fn read(&self, replica: &Arc<Replica>, stale: bool, gets: Arc<[Get]>) {
        let mut done = 0;
        while done < gets.len() {
            let cached = are_cached(replica.reader(), &gets[done..]);
            // Without a slot, the rest was refused already or the gateway has disconnected.
            let Some((late, slot)) = self.queue.slot(&gets[done..], cached).await else { return };
            done += late;
            let rest = &gets[done..];
            if rest.is_empty() {
                return;
            }
            let group = if cached {
                if slot.has_waited && !are_cached(replica.reader(), rest) {
                    // They were evicted meanwhile.
                    continue;
                }
                Ok(read_some(replica.reader(), rest))
            } else {
                let asked = Arc::clone(&gets);
                replica.reader().off_runtime(move |reader| read_some(reader, &asked[done..])).await
            };
            match group {
                Ok(group) => {
                    let read = &rest[..group.1.len()];
                    if !stale {
                        replica.served().add_reads(read.len(), group.0);
                    }
                    self.queue.send(slot, read, group);
                    done += read.len();
                }
                Err(error) => {
                    let error = GetResult::Refused(refused(Reason::Storage, error.to_string()));
                    return self.queue.refuse(rest, &error);
                }
            }
        }
    }
}

/// Begins the span of a read that came on the stream `call`, if its frame names a trace.
pub fn span_of_read(call: &str, traceparent: &str) -> Option<Span> {
    let parent = TraceContext::parse(traceparent)?;
    Some(begin(|| format!("evenkeel.internal.v1.Broker/{call}"), Kind::Server, Some(parent)))
}

/// Whether these are all cached, so that they can be read inline.
fn are_cached(reader: &PartitionReader, gets: &[Get]) -> bool {
    gets.iter().all(|get| reader.is_cached(&get.key))
}

/// Leaves out a record whose value is above `value_bytes_max`, unless that is 0.
pub fn read_one(reader: &PartitionReader, key: &[u8], value_bytes_max: u32) -> GetResult {
    if let Some(refusal) = misrouted(reader, key) {
        return GetResult::Refused(refusal);
    }
    let within_limit = |found: pb::Found| match &found.record {
        Some(record) if value_bytes_max > 0 && record.value.len() > value_bytes_max as usize => {
            pb::Found { record: None, is_too_large: true, ..found }
        }
        _ => found,
    };
    match reader.find(key).map(within_limit) {
        // A split may have taken the key, and swept its record, meanwhile.
        Ok(found) => misrouted(reader, key).map_or(GetResult::Found(found), GetResult::Refused),
        Err(error) => GetResult::Refused(refused(Reason::Storage, error.to_string())),
    }
}

/// The refusal of a key that the partition does not serve.
pub fn misrouted(reader: &PartitionReader, key: &[u8]) -> Option<pb::Refused> {
    reader.refuses(key).map(not_served)
}

pub fn not_served(why: pb::Misrouted) -> pb::Refused {
    pb::Refused { misrouted: Some(why), ..refused(Reason::Malformed, pb::Misrouted::REASON) }
}

/// The responses to as many of the first gets as fit, at least one, and their size in bytes.
fn read_some(reader: &PartitionReader, gets: &[Get]) -> (usize, Vec<pb::TaggedGetResponse>) {
    let (mut bytes, mut responses) = (0, Vec::with_capacity(gets.len()));
    for get in gets {
        let result = read_one(reader, &get.key, get.value_bytes_max);
        let tagged = tagged(get.tag, result);
        bytes += tagged.encoded_len();
        responses.push(tagged);
        if bytes >= RESPONSE_BYTES_MAX {
            break;
        }
    }
    (bytes, responses)
}
