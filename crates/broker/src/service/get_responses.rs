//! Flow control for the responses to a gateway's gets.
//!
//! A group of gets needs slots before it is read, so waiting gets use no memory for responses. Under
//! overload, a plain queue would serve each get just before its deadline, and fill the connection with
//! responses that arrive too late. So a get is refused after waiting for a fraction of its timeout. A large
//! group takes several slots, which keeps the queue short.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_get_response::Result as GetResult;
use futures::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

use super::admission::too_many_reads;

/// The target size of a group and of a frame. Each holds at least one response.
pub const RESPONSE_BYTES_MAX: usize = 512 << 10;
/// Slots for groups that are being read or wait for the connection.
const SLOTS_MAX: u32 = 64;
/// The bytes that one slot covers.
const SLOT_BYTES: usize = 32 << 10;
/// The largest group leaves slots for another, which is read while it is sent.
const GROUP_SLOTS_MAX: u32 = SLOTS_MAX / 2;
/// Maximum queued refusals. A caller whose refusal is dropped times out.
const REFUSALS_MAX: usize = 16_384;
/// The fraction of its timeout that a get may wait for a slot. Earlier responses in transit take some of the
/// rest.
const QUEUE_SHARE: u32 = 4;

/// A requested record.
pub struct Get {
    pub tag: u64,
    pub key: Bytes,
    /// As in [`pb::BrokerGetRequest`].
    pub value_bytes_max: u32,
    /// The deadline for getting a slot. [`Self::start_waiting`] moves it closer.
    slot_deadline: Instant,
    /// The caller's deadline.
    until: Instant,
}

impl Get {
    /// A get that has just arrived, with a timeout of `wait_ms`.
    pub fn new(tag: u64, request: pb::BrokerGetRequest, now: Instant, wait_ms: u32) -> Self {
        let until = now + Duration::from_millis(wait_ms.into());
        let pb::BrokerGetRequest { key, value_bytes_max, .. } = request;
        Self { tag, key, value_bytes_max, slot_deadline: until, until }
    }

    /// Starts the wait for a slot, once the replica may be read.
    pub fn start_waiting(&mut self, now: Instant) {
        self.slot_deadline = now + self.until.saturating_duration_since(now) / QUEUE_SHARE;
    }
}

/// Responses that are sent together, and their slots.
struct Group {
    bytes: usize,
    responses: Vec<pb::TaggedGetResponse>,
    /// `None` for refusals, which are small.
    until: Option<Instant>,
    _slot: OwnedSemaphorePermit,
}

impl Group {
    /// The size and the responses; none if their deadline has passed.
    fn into_responses(self, now: Instant) -> (usize, Vec<pb::TaggedGetResponse>) {
        if self.until.is_some_and(|until| until <= now) {
            return (0, Vec::new());
        }
        (self.bytes, self.responses)
    }
}

/// The queue of responses to one gateway.
pub struct ResponseQueue {
    groups: mpsc::UnboundedSender<Group>,
    /// For cached records, which wait for the connection but not for a hung disk.
    cached: Slots,
    others: Slots,
    refusals: Arc<Semaphore>,
}

struct Slots {
    free: Arc<Semaphore>,
    /// The slots that the last group took. The next group's size is known only once it is read.
    usual: AtomicU32,
}

/// The slots for one group's responses.
pub struct Slot {
    is_cached: bool,
    /// Whether it had to queue.
    pub has_waited: bool,
    held: OwnedSemaphorePermit,
}

/// A queue for responses, and the stream of their frames.
pub fn open() -> (ResponseQueue, impl Stream<Item = pb::GetResponseFrame> + Send) {
    let (groups, ready) = mpsc::unbounded_channel();
    let slots = || Slots { free: Arc::new(Semaphore::new(SLOTS_MAX as usize)), usual: AtomicU32::new(1) };
    let refusals = Arc::new(Semaphore::new(REFUSALS_MAX));
    let queue = ResponseQueue { groups, cached: slots(), others: slots(), refusals };
    let frames = futures::stream::unfold(ready, |mut ready: mpsc::UnboundedReceiver<Group>| async move {
        let first = ready.recv().await?;
        let now = Instant::now();
        let (mut bytes, mut responses) = first.into_responses(now);
        while bytes < RESPONSE_BYTES_MAX
            && let Ok(next) = ready.try_recv()
        {
            let (more, group) = next.into_responses(now);
            bytes += more;
            responses.extend(group);
        }
        Some((pb::GetResponseFrame { responses }, ready))
    });
    (queue, frames)
}

impl ResponseQueue {
    /// A slot for these gets, and how many of the first ones were refused for waiting too long. `None` if all
    /// were, or if the gateway has disconnected.
    pub async fn slot(&self, gets: &[Get], is_cached: bool) -> Option<(usize, Slot)> {
        let Slots { free, usual } = self.slots(is_cached);
        let usual = usual.load(Ordering::Relaxed);
        let (held, has_waited) = match Arc::clone(free).try_acquire_many_owned(usual) {
            Ok(held) => (held, false),
            Err(_) => {
                // None becomes free while the disk hangs.
                let until = gets.iter().map(|get| get.slot_deadline).max()?;
                let Ok(held) = timeout_at(until, Arc::clone(free).acquire_many_owned(usual)).await else {
                    self.refuse(gets, &GetResult::Refused(too_many_reads()));
                    return None;
                };
                (held.ok()?, true)
            }
        };
        let slot = Slot { is_cached, has_waited, held };
        if self.groups.is_closed() {
            return None;
        }
        if !has_waited {
            return Some((0, slot));
        }
        let now = Instant::now();
        let late = gets.iter().take_while(|get| get.slot_deadline <= now).count();
        self.refuse(&gets[..late], &GetResult::Refused(too_many_reads()));
        Some((late, slot))
    }

    fn slots(&self, is_cached: bool) -> &Slots {
        if is_cached { &self.cached } else { &self.others }
    }

    /// Sends the responses to these gets.
    pub fn send(
        &self,
        Slot { is_cached, mut held, .. }: Slot,
        gets: &[Get],
        (bytes, responses): (usize, Vec<pb::TaggedGetResponse>),
    ) {
        let takes = u32::try_from(bytes / SLOT_BYTES).unwrap_or(u32::MAX).clamp(1, GROUP_SLOTS_MAX);
        let usual = &self.slots(is_cached).usual;
        if usual.load(Ordering::Relaxed) != takes {
            usual.store(takes, Ordering::Relaxed);
        }
        if let Some(more @ 1..) = held.num_permits().checked_sub(takes as usize) {
            drop(held.split(more));
        }
        let until = gets.iter().map(|get| get.until).max();
        // A failure, here or below, means that the gateway has disconnected.
        let _ = self.groups.send(Group { bytes, responses, until, _slot: held });
    }

    /// Sends all of them the same refusal, which needs no slot.
    pub fn refuse(&self, gets: &[Get], result: &GetResult) {
        let count = u32::try_from(gets.len()).unwrap_or(u32::MAX);
        if count > 0
            && let Ok(slot) = Arc::clone(&self.refusals).try_acquire_many_owned(count)
        {
            let responses = gets.iter().map(|get| tagged(get.tag, result.clone())).collect();
            let _ = self.groups.send(Group { bytes: 0, responses, until: None, _slot: slot });
        }
    }
}

pub fn tagged(tag: u64, result: GetResult) -> pb::TaggedGetResponse {
    pb::TaggedGetResponse { tag, response: Some(pb::BrokerGetResponse { result: Some(result) }) }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, StreamExt};
    use tokio::time::{advance, sleep};

    use super::*;

    const WAIT: Duration = Duration::from_secs(2);

    /// Asks for a record of `bytes` bytes.
    async fn get(queue: Arc<ResponseQueue>, tag: u64, bytes: usize) {
        let wait_ms = WAIT.as_millis() as u32;
        let mut gets = [Get::new(tag, Default::default(), Instant::now(), wait_ms)];
        gets[0].start_waiting(Instant::now());
        if let Some((0, slot)) = queue.slot(&gets, false).await {
            // Reading takes time, and starts for all gets that have a slot.
            sleep(Duration::from_millis(1)).await;
            let found = tagged(tag, GetResult::Found(pb::Found::default()));
            queue.send(slot, &gets, (bytes, vec![found]));
        }
    }

    fn found(frame: &pb::GetResponseFrame) -> Vec<u64> {
        let is_found = |response: &&pb::TaggedGetResponse| {
            matches!(response.response.as_ref().unwrap().result, Some(GetResult::Found(_)))
        };
        frame.responses.iter().filter(is_found).map(|response| response.tag).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn expired_responses_are_dropped() {
        let (queue, frames) = open();
        let queue = Arc::new(queue);
        let mut frames = pin!(frames);
        let asked: Vec<_> =
            (1..=500).map(|tag| tokio::spawn(get(Arc::clone(&queue), tag, 1 << 20))).collect();
        sleep(Duration::from_millis(10)).await;
        // The connection is blocked.
        advance(WAIT).await;
        tokio::spawn(get(queue, 0, 1));
        let mut refused = 0;
        loop {
            let frame = frames.next().await.unwrap();
            refused += frame.responses.len();
            match &found(&frame)[..] {
                [] => {}
                found => break assert_eq!(found, [0]),
            }
        }
        assert!(
            refused >= asked.len() - SLOTS_MAX as usize,
            "{refused} of those that were not read are refused"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cached_records_are_served_while_the_disk_hangs() {
        let (queue, frames) = open();
        let get = [Get::new(1, Default::default(), Instant::now(), WAIT.as_millis() as u32)];
        let mut reading = Vec::new();
        for _ in 0..SLOTS_MAX {
            reading.push(queue.slot(&get, false).await.unwrap());
        }
        assert!(queue.slot(&get, false).now_or_never().is_none());
        let (_, slot) = queue.slot(&get, true).now_or_never().unwrap().unwrap();
        queue.send(slot, &get, (1, vec![tagged(1, GetResult::Found(pb::Found::default()))]));
        assert_eq!(found(&pin!(frames).next().await.unwrap()), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn gets_behind_a_hung_disk_are_refused_in_time() {
        let (queue, frames) = open();
        let _hangs = Arc::clone(&queue.others.free).acquire_many_owned(SLOTS_MAX).await;
        let mut get = [Get::new(1, Default::default(), Instant::now(), WAIT.as_millis() as u32)];
        get[0].start_waiting(Instant::now());
        assert!(timeout_at(Instant::now() + WAIT, queue.slot(&get, false)).await.unwrap().is_none());
        let refused = pin!(frames).next().await.unwrap();
        assert_eq!(refused.responses, [tagged(1, GetResult::Refused(too_many_reads()))]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_leader_leaves_time_to_wait_for_a_slot() {
        let (queue, _frames) = open();
        let mut get = [Get::new(1, Default::default(), Instant::now(), WAIT.as_millis() as u32)];
        advance(WAIT / 2).await;
        get[0].start_waiting(Instant::now());
        let all = Arc::clone(&queue.others.free).acquire_many_owned(SLOTS_MAX).await;
        let slot = queue.slot(&get, false);
        let (late, _) = tokio::join!(slot, async { drop(all) }).0.unwrap();
        assert_eq!(late, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn responses_stay_timely_under_overload() {
        const SECONDS: u64 = 60;
        const CARRIED_PER_S: u64 = 8;
        // The transit time of a response.
        const TRANSIT: Duration = Duration::from_secs(1);
        let (queue, frames) = open();
        let queue = Arc::new(queue);
        let began = Instant::now();
        let asked_at = move |tag: u64| began + Duration::from_millis(10) * tag as u32;
        tokio::spawn(async move {
            for tag in 0..SECONDS * 100 {
                tokio::time::sleep_until(asked_at(tag)).await;
                tokio::spawn(get(Arc::clone(&queue), tag, 1 << 20));
            }
        });
        let mut frames = pin!(frames);
        let mut in_time = 0;
        while let Some(frame) = frames.next().await {
            for tag in found(&frame) {
                sleep(Duration::from_secs(1) / CARRIED_PER_S as u32).await;
                in_time += u64::from(Instant::now() + TRANSIT <= asked_at(tag) + WAIT);
            }
        }
        assert!(in_time >= SECONDS * CARRIED_PER_S * 9 / 10, "{in_time}");
    }
}
