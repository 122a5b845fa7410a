//! Serves a gateway's stream of gets. They arrive in frames, and are read partition by partition.
//!
//! A get checks the lease with openraft and, unless its record is cached, runs on a blocking thread. Gets of
//! one partition in one frame share both steps.
//!
//! Nothing is read until it has a slot in the response queue ([`get_responses`]).

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_get_response::Result as GetResult;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::PartitionReader;
use evenkeel_server::traces::{Kind, Span, TraceContext, begin};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, readable, routing_unknown};
use super::get_responses::{self, Get, RESPONSE_BYTES_MAX, ResponseQueue, tagged};
use crate::registry::Registry;
use crate::replica::{ReadRefusal, Replica, refused};

/// This many cached records can be read in the time that it takes to wake a thread.
const INLINE_READS_MAX: usize = 16;

/// Serves `inbound` until it ends.
pub fn serve(
    registry: Registry,
    limits: InFlightLimits,
    inbound: Streaming<pb::GetFrame>,
) -> BoxStream<'static, Result<pb::GetResponseFrame, Status>> {
    let (queue, frames) = get_responses::open();
    tokio::spawn(Arc::new(Getter { registry, limits, queue }).run(inbound));
    frames.map(Ok).boxed()
}

struct Getter {
    registry: Registry,
    limits: InFlightLimits,
    queue: ResponseQueue,
}

impl Getter {
    async fn run(self: Arc<Self>, mut inbound: Streaming<pb::GetFrame>) {
        while let Ok(Some(frame)) = inbound.message().await {
            let now = Instant::now();
            let mut groups: HashMap<(u32, bool), (Vec<Get>, Vec<Span>)> = HashMap::new();
            for pb::TaggedGet { tag, get, wait_ms, traceparent } in frame.gets {
                // An empty get is treated as one for an unknown partition.
                let get = get.unwrap_or_default();
                let (gets, spans) = groups.entry((get.partition_id, get.stale)).or_default();
                gets.push(Get::new(tag, get.key, now, wait_ms));
                spans.extend(span_of_read("Gets", &traceparent));
            }
            for ((partition, stale), (gets, spans)) in groups {
                let cached = || {
                    let replica = self.registry.get(partition);
                    replica.is_some_and(|replica| are_cached(replica.reader(), &gets))
                };
                // The permits bound the number of tasks. Only the few that read the system group hold none.
                match self.limits.for_reads(partition, gets.len(), cached) {
                    Ok(permit) => {
                        drop(tokio::spawn(Arc::clone(&self).respond(partition, stale, gets, permit, spans)))
                    }
                    Err(refused) => self.queue.refuse(&gets, &GetResult::Refused(refused)),
                }
            }
        }
    }

    /// The spans of the traced gets end with it.
    async fn respond(
        self: Arc<Self>,
        partition: u32,
        stale: bool,
        mut gets: Vec<Get>,
        _permit: Option<OwnedSemaphorePermit>,
        _spans: Vec<Span>,
    ) {
        match readable(&self.registry, partition, stale).await {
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

/// Whether these are few and all cached, so that they can be read inline.
fn are_cached(reader: &PartitionReader, gets: &[Get]) -> bool {
    gets.len() <= INLINE_READS_MAX && gets.iter().all(|get| reader.is_cached(&get.key))
}

pub fn read_one(reader: &PartitionReader, key: &[u8]) -> GetResult {
    if let Some(refusal) = misrouted(reader, key) {
        return GetResult::Refused(refusal);
    }
    match reader.find(key) {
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
        let result = read_one(reader, &get.key);
        let tagged = tagged(get.tag, result);
        bytes += tagged.encoded_len();
        responses.push(tagged);
        if bytes >= RESPONSE_BYTES_MAX {
            break;
        }
    }
    (bytes, responses)
}
