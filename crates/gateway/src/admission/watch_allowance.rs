//! How large the messages of one partition's watch may be.
//!
//! A watcher may stop reading at any time, and a few of its messages then stay in memory. So the gateway tells
//! the leader how large they may be, and sets room aside for them first. Every watch may have small messages,
//! whatever others do. It is allowed more when it turns out to need more, and gives that back when it no
//! longer does. Without room it still gets everything: in more messages, and larger changes one by one
//! (`large_changes.rs`).
//!
//! A new allowance takes a new stream to the leader, which also frees the old one's buffer.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v1::{WatchEvent, WatchResponse};
use prost::Message;
use tokio::time::Instant;

use super::byte_budget::ByteBudget;

const BYTES_MIN: usize = 8 << 10;
/// Enough for one write of the largest value that is allowed by default.
const BYTES_MAX: usize = 2 << 20;
/// Messages of one watch in memory: one arrives, two wait, one is on its way.
const MESSAGES_MAX: usize = 4;
/// Of the free room, a watch may take this part for a change that does not fit…
const PART_FOR_ONE_CHANGE: usize = 4;
/// …and this part to get more changes at once, which only saves time.
const PART_FOR_MANY_CHANGES: usize = 64;
/// An allowance is in use while some messages take more than this part of it.
const PART_IN_USE: usize = 16;
const UNUSED_MAX: Duration = Duration::from_secs(5);
/// Changes that follow each other this closely might as well share a message.
const IN_A_ROW: Duration = Duration::from_millis(10);

/// See the module. Holds its room until it is dropped.
pub(crate) struct WatchAllowance {
    room: Arc<ByteBudget>,
    bytes: usize,
    used_at: Instant,
    /// Messages since then.
    unused: usize,
}

impl WatchAllowance {
    pub(crate) fn new(room: Arc<ByteBudget>, now: Instant) -> Self {
        Self { room, bytes: BYTES_MIN, used_at: now, unused: 0 }
    }

    /// The size of the largest message that the leader may send.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Grows for a change that was announced, if that helps and there is room. Returns whether it did.
    pub(crate) fn grow_for(&mut self, change_bytes: u64, now: Instant) -> bool {
        if change_bytes > BYTES_MAX as u64 || change_bytes <= self.bytes() {
            return false;
        }
        let wanted = (change_bytes as usize).next_power_of_two();
        wanted <= self.affordable(PART_FOR_ONE_CHANGE) && self.grow_to(wanted, now)
    }

    /// Adapts to a message that has arrived. Returns whether the allowance is another one now.
    pub(crate) fn adapt_to(&mut self, message: &WatchResponse, now: Instant) -> bool {
        let bytes = message.encoded_len() + message.events.len() * size_of::<WatchEvent>();
        if bytes > self.bytes / PART_IN_USE {
            let are_many = message.events.len() > 1 || now < self.used_at + IN_A_ROW;
            (self.used_at, self.unused) = (now, 0);
            // Leaders stop at about half of what is allowed, so more changes may be waiting.
            let was_full = are_many && bytes > self.bytes / 4;
            return was_full && self.grow_to(self.affordable(PART_FOR_MANY_CHANGES).min(8 * self.bytes), now);
        }
        self.unused += 1;
        // By then the watcher has taken the last message that needed the room.
        let is_over = self.unused >= MESSAGES_MAX && now >= self.used_at + UNUSED_MAX;
        is_over && self.give_back()
    }

    /// The largest allowance that takes no more than this part of the free room.
    fn affordable(&self, part: usize) -> usize {
        let bytes = (self.room.free() / part / MESSAGES_MAX).clamp(BYTES_MIN, BYTES_MAX);
        1 << bytes.ilog2()
    }

    fn grow_to(&mut self, bytes: usize, now: Instant) -> bool {
        let grows = bytes > self.bytes && self.room.add((bytes - self.bytes) * MESSAGES_MAX);
        if grows {
            (self.bytes, self.used_at, self.unused) = (bytes, now, 0);
        }
        grows
    }

    /// Returns whether it had any room.
    fn give_back(&mut self) -> bool {
        let more = std::mem::replace(&mut self.bytes, BYTES_MIN) - BYTES_MIN;
        self.room.give_back(more * MESSAGES_MAX);
        more > 0
    }
}

impl Drop for WatchAllowance {
    fn drop(&mut self) {
        self.give_back();
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::Record;

    use super::*;

    const KIB: u64 = 1 << 10;
    const ROOM_BYTES: usize = 96 << 20;

    fn message(events: usize, value_bytes: u64) -> WatchResponse {
        let record = Record { value: vec![0; value_bytes as usize].into(), ..Record::default() };
        let event = WatchEvent { record: Some(record), ..WatchEvent::default() };
        WatchResponse { events: vec![event; events], ..WatchResponse::default() }
    }

    /// Gives it full messages for as long as that changes anything.
    fn far_behind(room: &Arc<ByteBudget>, now: Instant) -> WatchAllowance {
        let mut allowance = WatchAllowance::new(Arc::clone(room), now);
        while allowance.adapt_to(&message(2, allowance.bytes() / 4), now) {}
        allowance
    }

    #[test]
    fn watchers_that_come_one_after_the_other_get_less_and_less_and_stay_within_the_room() {
        let (room, now) = (Arc::new(ByteBudget::new(ROOM_BYTES)), Instant::now());
        let all: Vec<_> = (0..1_000).map(|_| far_behind(&room, now)).collect();
        assert_eq!((all[0].bytes(), all[999].bytes()), (256 * KIB, 8 * KIB));
        let beyond_least: usize = all.iter().map(|one| (one.bytes - BYTES_MIN) * MESSAGES_MAX).sum();
        assert_eq!(beyond_least, ROOM_BYTES - room.free());
        drop(all);
        assert_eq!(room.free(), ROOM_BYTES);
    }

    #[test]
    fn it_grows_for_a_change_only_if_that_helps_and_leaves_room_to_others() {
        let table = [
            (ROOM_BYTES, 100 * KIB, 128 * KIB),
            (ROOM_BYTES, 2_048 * KIB, 2_048 * KIB),
            (ROOM_BYTES, 2_049 * KIB, 8 * KIB),
            (ROOM_BYTES, u64::MAX, 8 * KIB),
            (ROOM_BYTES, 5 * KIB, 8 * KIB),
            (1 << 20, 100 * KIB, 8 * KIB),
            (0, 9 * KIB, 8 * KIB),
        ];
        for (room, change, allowed) in table {
            let mut allowance = WatchAllowance::new(Arc::new(ByteBudget::new(room)), Instant::now());
            assert_eq!(allowance.grow_for(change, Instant::now()), allowed > 8 * KIB, "{change} in {room}");
            assert_eq!(allowance.bytes(), allowed, "{change} in {room}");
        }
    }

    #[test]
    fn changes_that_fill_a_message_each_are_allowed_more_only_if_they_come_in_a_row() {
        let (room, now) = (Arc::new(ByteBudget::new(ROOM_BYTES)), Instant::now());
        let (mut allowance, change) = (WatchAllowance::new(room, now), message(1, 4 * KIB));
        assert!(!allowance.adapt_to(&change, now + 2 * IN_A_ROW));
        assert!(!allowance.adapt_to(&change, now + 4 * IN_A_ROW));
        assert!(allowance.adapt_to(&change, now + 4 * IN_A_ROW + IN_A_ROW / 2));
        assert_eq!(allowance.bytes(), 64 * KIB);
    }

    #[test]
    fn room_is_given_back_once_it_has_been_unused_for_a_while_and_the_large_messages_have_left() {
        let (room, now) = (Arc::new(ByteBudget::new(ROOM_BYTES)), Instant::now());
        let (mut allowance, small, large) = (far_behind(&room, now), message(1, 10), message(1, 100 * KIB));
        assert!((0..100).all(|_| !allowance.adapt_to(&small, now + UNUSED_MAX / 2)));
        assert!(!allowance.adapt_to(&large, now + UNUSED_MAX));
        let changes = [(); MESSAGES_MAX + 1].map(|()| allowance.adapt_to(&small, now + 2 * UNUSED_MAX));
        assert_eq!(changes, [false, false, false, true, false]);
        assert_eq!((allowance.bytes(), room.free()), (8 * KIB, ROOM_BYTES));
    }
}
