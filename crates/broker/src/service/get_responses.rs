//! Answers to a gateway's gets, on their way to its connection.
//!
//! There are places for groups of answers, and each reader takes one first: what waits for its turn has not
//! been read, and takes no memory. If more is asked for than the connection carries, each get would otherwise
//! have its turn just before its time is up, and the connection would be full of answers for which nobody
//! waits any more, however long that time is. So a get that has waited for part of its time is refused, and
//! little is ahead of one that is read: a large group takes several places.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_get_response::Result as Answer;
use futures::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

use super::admission::too_many_reads;

/// A group is read until it holds this many bytes, and a frame takes groups until it does; at least one
/// answer always goes.
pub const ANSWER_BYTES_MAX: usize = 512 << 10;
/// Places for groups that are being read or wait for the connection.
const PLACES_MAX: u32 = 64;
/// The bytes of a group for which it takes one place.
const PLACE_BYTES: usize = 32 << 10;
/// The largest group leaves places for another one, which is read while it is sent.
const GROUP_PLACES_MAX: u32 = PLACES_MAX / 2;
/// Refusals that may wait for the connection. A caller that is not told of one finds out when its time is up.
const REFUSALS_MAX: usize = 16_384;
/// The part of its time for which a get may wait for a place. What left before it is still on the way, and
/// takes some of the rest.
const QUEUE_SHARE: u32 = 4;

/// A record that is asked for.
pub struct Get {
    pub tag: u64,
    pub key: Bytes,
    /// Until when it may wait for a place; this moves closer once it asks for one.
    place_until: Instant,
    /// From then on nobody waits for the answer.
    until: Instant,
}

impl Get {
    /// One that has just come and whose answer is awaited for `wait_ms`.
    pub fn new(tag: u64, key: Bytes, now: Instant, wait_ms: u32) -> Self {
        let until = now + Duration::from_millis(wait_ms.into());
        Self { tag, key, place_until: until, until }
    }

    /// It may now be read, and asks for a place.
    pub fn begins_to_wait(&mut self, now: Instant) {
        self.place_until = now + self.until.saturating_duration_since(now) / QUEUE_SHARE;
    }
}

/// Answers that leave together, and their place.
struct Group {
    bytes: usize,
    responses: Vec<pb::TaggedGetResponse>,
    /// `None` for refusals, which are small.
    until: Option<Instant>,
    _place: OwnedSemaphorePermit,
}

impl Group {
    /// Bytes and answers; none if nobody waits for them any more.
    fn taken(self, now: Instant) -> (usize, Vec<pb::TaggedGetResponse>) {
        if self.until.is_some_and(|until| until <= now) {
            return (0, Vec::new());
        }
        (self.bytes, self.responses)
    }
}

/// Where answers are handed in.
pub struct Answers {
    groups: mpsc::UnboundedSender<Group>,
    /// For records that are in memory: these wait for the connection, but for no disk that hangs.
    at_hand: Places,
    others: Places,
    refusals: Arc<Semaphore>,
}

struct Places {
    free: Arc<Semaphore>,
    /// How many places a group took lately. How many the next one takes is known only once it is read.
    usual: AtomicU32,
}

/// Where the answers of a group go.
pub struct Place {
    is_at_hand: bool,
    /// Whether others were before it.
    pub has_waited: bool,
    held: OwnedSemaphorePermit,
}

/// A channel for answers, and the frames in which they leave.
pub fn open() -> (Answers, impl Stream<Item = pb::GetResponseFrame> + Send) {
    let (groups, ready) = mpsc::unbounded_channel();
    let places = || Places { free: Arc::new(Semaphore::new(PLACES_MAX as usize)), usual: AtomicU32::new(1) };
    let refusals = Arc::new(Semaphore::new(REFUSALS_MAX));
    let answers = Answers { groups, at_hand: places(), others: places(), refusals };
    let frames = futures::stream::unfold(ready, |mut ready: mpsc::UnboundedReceiver<Group>| async move {
        let first = ready.recv().await?;
        let now = Instant::now();
        let (mut bytes, mut responses) = first.taken(now);
        while bytes < ANSWER_BYTES_MAX
            && let Ok(next) = ready.try_recv()
        {
            let (more, group) = next.taken(now);
            bytes += more;
            responses.extend(group);
        }
        Some((pb::GetResponseFrame { responses }, ready))
    });
    (answers, frames)
}

impl Answers {
    /// A place for answers to these gets, whose records are in memory or not, and how many of the first gets
    /// have waited for it too long: these are refused. `None` if all have, or if the gateway has gone.
    pub async fn place(&self, gets: &[Get], is_at_hand: bool) -> Option<(usize, Place)> {
        let Places { free, usual } = self.places(is_at_hand);
        let usual = usual.load(Ordering::Relaxed);
        let (held, has_waited) = match Arc::clone(free).try_acquire_many_owned(usual) {
            Ok(held) => (held, false),
            Err(_) => {
                // None becomes free while the disk hangs.
                let until = gets.iter().map(|get| get.place_until).max()?;
                let Ok(held) = timeout_at(until, Arc::clone(free).acquire_many_owned(usual)).await else {
                    self.refuse(gets, &Answer::Refused(too_many_reads()));
                    return None;
                };
                (held.ok()?, true)
            }
        };
        let place = Place { is_at_hand, has_waited, held };
        if self.groups.is_closed() {
            return None;
        }
        if !has_waited {
            return Some((0, place));
        }
        let now = Instant::now();
        let late = gets.iter().take_while(|get| get.place_until <= now).count();
        self.refuse(&gets[..late], &Answer::Refused(too_many_reads()));
        Some((late, place))
    }

    fn places(&self, is_at_hand: bool) -> &Places {
        if is_at_hand { &self.at_hand } else { &self.others }
    }

    /// Sends these answers to these gets.
    pub fn send(
        &self,
        Place { is_at_hand, mut held, .. }: Place,
        gets: &[Get],
        (bytes, responses): (usize, Vec<pb::TaggedGetResponse>),
    ) {
        let takes = u32::try_from(bytes / PLACE_BYTES).unwrap_or(u32::MAX).clamp(1, GROUP_PLACES_MAX);
        let usual = &self.places(is_at_hand).usual;
        if usual.load(Ordering::Relaxed) != takes {
            usual.store(takes, Ordering::Relaxed);
        }
        if let Some(more @ 1..) = held.num_permits().checked_sub(takes as usize) {
            drop(held.split(more));
        }
        let until = gets.iter().map(|get| get.until).max();
        // If this fails, here or below, nobody is there to be told.
        let _ = self.groups.send(Group { bytes, responses, until, _place: held });
    }

    /// Gives all of them the same answer, which needs no place.
    pub fn refuse(&self, gets: &[Get], answer: &Answer) {
        let count = u32::try_from(gets.len()).unwrap_or(u32::MAX);
        if count > 0
            && let Ok(place) = Arc::clone(&self.refusals).try_acquire_many_owned(count)
        {
            let responses = gets.iter().map(|get| tagged(get.tag, answer.clone())).collect();
            let _ = self.groups.send(Group { bytes: 0, responses, until: None, _place: place });
        }
    }
}

pub fn tagged(tag: u64, answer: Answer) -> pb::TaggedGetResponse {
    pb::TaggedGetResponse { tag, response: Some(pb::BrokerGetResponse { result: Some(answer) }) }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, StreamExt};
    use tokio::time::{advance, sleep};

    use super::*;

    const WAIT: Duration = Duration::from_secs(2);

    /// Asks for a record of `bytes` bytes.
    async fn get(answers: Arc<Answers>, tag: u64, bytes: usize) {
        let wait_ms = WAIT.as_millis() as u32;
        let mut gets = [Get::new(tag, Bytes::new(), Instant::now(), wait_ms)];
        gets[0].begins_to_wait(Instant::now());
        if let Some((0, place)) = answers.place(&gets, false).await {
            // Reading takes time, and begins for all who have a place.
            sleep(Duration::from_millis(1)).await;
            let found = tagged(tag, Answer::Found(pb::Found::default()));
            answers.send(place, &gets, (bytes, vec![found]));
        }
    }

    fn found(frame: &pb::GetResponseFrame) -> Vec<u64> {
        let is_found = |response: &&pb::TaggedGetResponse| {
            matches!(response.response.as_ref().unwrap().result, Some(Answer::Found(_)))
        };
        frame.responses.iter().filter(is_found).map(|response| response.tag).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_waits_for_any_more_holds_up_nobody() {
        let (answers, frames) = open();
        let answers = Arc::new(answers);
        let mut frames = pin!(frames);
        let asked: Vec<_> =
            (1..=500).map(|tag| tokio::spawn(get(Arc::clone(&answers), tag, 1 << 20))).collect();
        sleep(Duration::from_millis(10)).await;
        // The connection takes nothing.
        advance(WAIT).await;
        tokio::spawn(get(answers, 0, 1));
        let mut told = 0;
        loop {
            let frame = frames.next().await.unwrap();
            told += frame.responses.len();
            match &found(&frame)[..] {
                [] => {}
                found => break assert_eq!(found, [0]),
            }
        }
        assert!(told >= asked.len() - PLACES_MAX as usize, "{told} of those that were not read are refused");
    }

    #[tokio::test(start_paused = true)]
    async fn records_in_memory_are_answered_while_all_others_wait_for_the_disk() {
        let (answers, frames) = open();
        let get = [Get::new(1, Bytes::new(), Instant::now(), WAIT.as_millis() as u32)];
        let mut reading = Vec::new();
        for _ in 0..PLACES_MAX {
            reading.push(answers.place(&get, false).await.unwrap());
        }
        assert!(answers.place(&get, false).now_or_never().is_none());
        let (_, place) = answers.place(&get, true).now_or_never().unwrap().unwrap();
        answers.send(place, &get, (1, vec![tagged(1, Answer::Found(pb::Found::default()))]));
        assert_eq!(found(&pin!(frames).next().await.unwrap()), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_a_disk_that_hangs_is_refused_in_time() {
        let (answers, frames) = open();
        let _hangs = Arc::clone(&answers.others.free).acquire_many_owned(PLACES_MAX).await;
        let mut get = [Get::new(1, Bytes::new(), Instant::now(), WAIT.as_millis() as u32)];
        get[0].begins_to_wait(Instant::now());
        assert!(timeout_at(Instant::now() + WAIT, answers.place(&get, false)).await.unwrap().is_none());
        let refused = pin!(frames).next().await.unwrap();
        assert_eq!(refused.responses, [tagged(1, Answer::Refused(too_many_reads()))]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_waited_for_its_leader_may_still_wait_for_a_place() {
        let (answers, _frames) = open();
        let mut get = [Get::new(1, Bytes::new(), Instant::now(), WAIT.as_millis() as u32)];
        advance(WAIT / 2).await;
        get[0].begins_to_wait(Instant::now());
        let all = Arc::clone(&answers.others.free).acquire_many_owned(PLACES_MAX).await;
        let place = answers.place(&get, false);
        let (late, _) = tokio::join!(place, async { drop(all) }).0.unwrap();
        assert_eq!(late, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn answers_come_in_time_though_more_is_asked_than_the_connection_carries() {
        const SECONDS: u64 = 60;
        const CARRIED_PER_S: u64 = 8;
        // What has left is on its way for this long.
        const WAY: Duration = Duration::from_secs(1);
        let (answers, frames) = open();
        let answers = Arc::new(answers);
        let began = Instant::now();
        let asked_at = move |tag: u64| began + Duration::from_millis(10) * tag as u32;
        tokio::spawn(async move {
            for tag in 0..SECONDS * 100 {
                tokio::time::sleep_until(asked_at(tag)).await;
                tokio::spawn(get(Arc::clone(&answers), tag, 1 << 20));
            }
        });
        let mut frames = pin!(frames);
        let mut in_time = 0;
        while let Some(frame) = frames.next().await {
            for tag in found(&frame) {
                sleep(Duration::from_secs(1) / CARRIED_PER_S as u32).await;
                in_time += u64::from(Instant::now() + WAY <= asked_at(tag) + WAIT);
            }
        }
        assert!(in_time >= SECONDS * CARRIED_PER_S * 9 / 10, "{in_time}");
    }
}
