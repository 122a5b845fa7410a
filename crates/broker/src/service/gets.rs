//! A gateway's stream of gets: what waited there comes in one frame, is read partition by partition, and goes
//! back in frames of what is ready.
//!
//! A single get asks openraft whether the lease holds and, unless its record is in memory, visits a thread
//! that may wait for the disk. Gets of one partition that come together do both only once.
//!
//! Nothing is read until there is a place for it among the answers that wait for the gateway's connection
//! (`get_answers.rs`).

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_get_response::Result as Answer;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::PartitionReader;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::admission::{InFlightLimits, readable};
use super::get_responses::{self, ANSWER_BYTES_MAX, Answers, Get, tagged};
use crate::registry::Registry;
use crate::replica::{ReadRefusal, Replica, refused};

/// This many records can be found in memory in the time that it takes to wake a thread.
const ON_THE_SPOT_MAX: usize = 16;

/// Answers what `inbound` asks until it ends.
pub fn serve(
    registry: Registry,
    room: InFlightLimits,
    inbound: Streaming<pb::GetFrame>,
) -> BoxStream<'static, Result<pb::GetResponseFrame, Status>> {
    let (answers, frames) = get_responses::open();
    tokio::spawn(Arc::new(Getter { registry, room, answers }).run(inbound));
    frames.map(Ok).boxed()
}

struct Getter {
    registry: Registry,
    room: InFlightLimits,
    answers: Answers,
}

impl Getter {
    async fn run(self: Arc<Self>, mut inbound: Streaming<pb::GetFrame>) {
        while let Ok(Some(frame)) = inbound.message().await {
            let now = Instant::now();
            let mut groups: HashMap<(u32, bool), Vec<Get>> = HashMap::new();
            for pb::TaggedGet { tag, get, wait_ms } in frame.gets {
                // A get without a question counts as one about a partition that does not exist.
                let get = get.unwrap_or_default();
                groups
                    .entry((get.partition_id, get.stale))
                    .or_default()
                    .push(Get::new(tag, get.key, now, wait_ms));
            }
            for ((partition, stale), gets) in groups {
                let at_hand = || {
                    let replica = self.registry.get(partition);
                    replica.is_some_and(|replica| are_at_hand(replica.reader(), &gets))
                };
                // The room bounds the number of tasks: each holds some of it, except for the few that ask for
                // what the cluster remembers about itself.
                match self.room.for_reads(partition, gets.len(), at_hand) {
                    Ok(room) => drop(tokio::spawn(Arc::clone(&self).answer(partition, stale, gets, room))),
                    Err(refused) => self.answers.refuse(&gets, &Answer::Refused(refused)),
                }
            }
        }
    }

    async fn answer(
        self: Arc<Self>,
        partition: u32,
        stale: bool,
        mut gets: Vec<Get>,
        _room: Option<OwnedSemaphorePermit>,
    ) {
        match readable(&self.registry, partition, stale).await {
            Ok(replica) => {
                let now = Instant::now();
                gets.iter_mut().for_each(|get| get.begins_to_wait(now));
                self.read(&replica, gets.into()).await;
            }
            Err(ReadRefusal::NotLeader(not)) => self.answers.refuse(&gets, &Answer::NotLeader(not)),
            Err(ReadRefusal::Refused(refused)) => self.answers.refuse(&gets, &Answer::Refused(refused)),
        }
    }

    /// What is not in memory is read off the runtime: this usually takes some microseconds each, but the
    /// state database makes readers wait while it adds a table.
    async fn read(&self, replica: &Arc<Replica>, gets: Arc<[Get]>) {
        let mut done = 0;
        while done < gets.len() {
            let at_hand = are_at_hand(replica.reader(), &gets[done..]);
            // If there is no place, the rest has been refused already, or the gateway has gone.
            let Some((late, place)) = self.answers.place(&gets[done..], at_hand).await else { return };
            done += late;
            let rest = &gets[done..];
            if rest.is_empty() {
                return;
            }
            let group = if at_hand {
                if place.has_waited && !are_at_hand(replica.reader(), rest) {
                    // They have left memory in the meantime.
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
                    self.answers.send(place, read, group);
                    done += read.len();
                }
                Err(error) => {
                    let error = Answer::Refused(refused(Reason::Storage, error.to_string()));
                    return self.answers.refuse(rest, &error);
                }
            }
        }
    }
}

/// Whether these are so few, and all in memory, that they can be read on the spot.
fn are_at_hand(reader: &PartitionReader, gets: &[Get]) -> bool {
    gets.len() <= ON_THE_SPOT_MAX && gets.iter().all(|get| reader.is_at_hand(&get.key))
}

/// The answers to the first of these gets, as many as fit but at least one, and their size in bytes.
fn read_some(reader: &PartitionReader, gets: &[Get]) -> (usize, Vec<pb::TaggedGetResponse>) {
    let (mut bytes, mut responses) = (0, Vec::with_capacity(gets.len()));
    for get in gets {
        let answer = match reader.get(&get.key) {
            Ok(record) => Answer::Found(pb::Found { record }),
            Err(error) => Answer::Refused(refused(Reason::Storage, error.to_string())),
        };
        let response = tagged(get.tag, answer);
        bytes += response.encoded_len();
        responses.push(response);
        if bytes >= ANSWER_BYTES_MAX {
            break;
        }
    }
    (bytes, responses)
}
