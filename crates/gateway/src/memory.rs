//! Divides the memory that the process may use among the budgets, so that all of them can be full at once.
//!
//! They are separate so that none starves another. With plenty of memory each gets all that it can use; with
//! less, each gets what it cannot do without and its part of the rest.

const MIB: usize = 1 << 20;
/// Reserved for the program and its connections. A part of the limit is reserved as well, for what the
/// allocator keeps.
const OTHERS_BYTES: u64 = 64 << 20;
const ALLOCATOR_SHARE: u64 = 8;
/// What a page of a list takes: half of it is for what partitions are sending, the rest for what is being
/// merged. A page with values of more than 2 MiB may take more.
pub(crate) const PAGE_BYTES: usize = 16 * MIB;
/// A watch takes about 1 KiB for each of its partitions. Like its connection, that is outside the budgets, and may
/// take a third of the memory.
const BYTES_PER_WATCHED_PARTITION: u64 = 3 << 10;
/// What a watch of one partition at its leader takes with a full inbox, or with a call of its own to the leader.
const FEED_BYTES: usize = 12 << 10;
/// What a client may have sent on a stream that is not read for a while, and on any other stream within a
/// round trip. With less, distant clients would give up on long messages.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Most request streams that clients may have open: each may hold an incomplete message.
pub(crate) const WRITE_STREAMS_MAX: usize = 1_024;

/// The budgets, in bytes except for the last four.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    /// Calls that are incomplete or not yet handled, and the same again for messages on request streams.
    pub(crate) arriving: usize,
    /// Commands of calls in flight: a broker that accepts writes and never responds must not fill the memory.
    pub(crate) calls: usize,
    /// Commands of streams. Streams wait where calls would be refused.
    pub(crate) streams: usize,
    /// Large responses waiting for their clients.
    pub(crate) responses: usize,
    /// Large and shared changes on their way to watchers. A change larger than this is sent alone.
    pub(crate) changes: usize,
    /// Other messages of watches, beyond the size that each of them may have.
    pub(crate) watch_messages: usize,
    /// Long bodies of HTTP requests, for each port.
    pub(crate) bodies: usize,
    /// Pages of lists in flight.
    pub(crate) pages: usize,
    pub(crate) write_streams: usize,
    /// Partitions being watched, counted once for each prefix. With plenty of memory they get what is left.
    pub(crate) watch_feeds: usize,
    /// The same, counted once for each watch.
    pub(crate) watched_partitions: usize,
}

/// The budgets when there is plenty of memory.
impl Default for Memory {
    fn default() -> Self {
        Self {
            arriving: 256 * MIB,
            calls: 256 * MIB,
            streams: 128 * MIB,
            responses: 256 * MIB,
            changes: 256 * MIB,
            watch_messages: 96 * MIB,
            bodies: evenkeel_server::http::LONG_BODIES_BYTES_MAX,
            pages: 16,
            write_streams: WRITE_STREAMS_MAX,
            watch_feeds: 40_000,
            watched_partitions: usize::MAX,
        }
    }
}

impl Memory {
    /// Budgets for a process that may use `limit` bytes, or [`Self::needed`] if that is more. `message` is
    /// the size of the largest message that clients may send.
    pub(crate) fn within(limit: u64, message: usize) -> Self {
        let (least, most) = (Self::least(message), Self::default());
        let usable = (limit - limit / ALLOCATOR_SHARE).saturating_sub(OTHERS_BYTES);
        let (needs, wants) = (least.bytes(), most.bytes());
        let rest = usable.clamp(needs, wants) - needs;
        let left = usable.saturating_sub(wants) as usize;
        let part = |budget: fn(&Self) -> usize| {
            let (least, most) = (budget(&least), budget(&most));
            least + (u128::from(rest) * (most - least) as u128 / u128::from(wants - needs)) as usize
        };
        Self {
            arriving: part(|budgets| budgets.arriving),
            calls: part(|budgets| budgets.calls),
            streams: part(|budgets| budgets.streams),
            responses: part(|budgets| budgets.responses),
            changes: part(|budgets| budgets.changes),
            watch_messages: part(|budgets| budgets.watch_messages),
            bodies: part(|budgets| budgets.bodies),
            pages: part(|budgets| budgets.pages),
            write_streams: part(|budgets| budgets.write_streams),
            watch_feeds: part(|budgets| budgets.watch_feeds) + left / FEED_BYTES,
            watched_partitions: (limit.max(Self::needed(message)) / BYTES_PER_WATCHED_PARTITION) as usize,
        }
    }

    /// The smallest limit with which the largest allowed message gets through, whatever else is full.
    pub(crate) fn needed(message: usize) -> u64 {
        let used = Self::least(message).bytes() + OTHERS_BYTES;
        (used * ALLOCATOR_SHARE).div_ceil(ALLOCATOR_SHARE - 1)
    }

    fn least(message: usize) -> Self {
        Self {
            arriving: 2 * message,
            calls: message,
            // A quarter always stays free.
            streams: 2 * message,
            // A connection holds no more than it leaves to others.
            responses: 2 * message,
            changes: 2 * message,
            watch_messages: 0,
            bodies: evenkeel_server::http::BODY_BYTES_MAX,
            pages: 1,
            write_streams: WRITE_STREAMS_MAX / 8,
            watch_feeds: 4_000,
            watched_partitions: 0,
        }
    }

    /// What each budget takes when full, by name. Feeds above the default number are left out:
    /// they are only admitted if nothing else needs the memory, and few clusters have them.
    pub(crate) fn parts(&self) -> [(&'static str, u64); 10] {
        let watch_feeds = self.watch_feeds.min(Self::default().watch_feeds);
        let parts = [
            // Buffers double as they grow.
            ("arriving", 2 * 2 * self.arriving),
            ("calls", self.calls),
            ("streams", self.streams),
            ("answers", self.responses),
            ("changes", self.changes),
            ("watch_messages", self.watch_messages),
            ("bodies", 2 * self.bodies),
            ("pages", self.pages * PAGE_BYTES),
            ("unread_streams", self.write_streams * STREAM_WINDOW_BYTES as usize),
            ("watches", watch_feeds * FEED_BYTES),
        ];
        parts.map(|(name, bytes)| (name, bytes as u64))
    }

    /// What all budgets take when full.
    pub(crate) fn bytes(&self) -> u64 {
        self.parts().iter().map(|(_, bytes)| bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;

    #[test]
    fn full_budgets_fit_the_memory_limit() {
        let mut large_batches = Options::default();
        large_batches.limits.batch_bytes_max = 32 << 20;
        for message in [Options::default(), large_batches].map(|options| options.message_bytes_max()) {
            let needed = Memory::needed(message);
            assert!((256 << 20..1 << 30).contains(&needed), "{needed}");
            assert_eq!(Memory::within(0, message), Memory::within(needed, message));
            let mut before = Memory::least(message);
            let plenty = [4 << 30, 64 << 30, u64::MAX];
            for limit in [needed, needed + 1, 1 << 30, 3 << 29, 2 << 30, 3 << 30].into_iter().chain(plenty) {
                let budgets = Memory::within(limit, message);
                assert!(budgets.bytes() + OTHERS_BYTES <= limit - limit / 8, "{limit}: {budgets:?}");
                let grew = std::iter::zip(before.parts(), budgets.parts());
                assert!(
                    grew.into_iter().all(|((_, before), (_, now))| before <= now),
                    "{limit}: {budgets:?}"
                );
                before = budgets;
            }
            for limit in plenty {
                let budgets = Memory::within(limit, message);
                let Memory { watch_feeds, watched_partitions, .. } = budgets;
                assert_eq!(
                    budgets,
                    Memory { watch_feeds, watched_partitions, ..Memory::default() },
                    "{limit}"
                );
                assert_eq!(budgets.bytes(), Memory::default().bytes(), "{limit}");
                let more = watch_feeds - Memory::default().watch_feeds;
                let used = budgets.bytes() + OTHERS_BYTES + (more * FEED_BYTES) as u64;
                assert!(used <= limit - limit / 8, "{limit}: {budgets:?}");
            }
        }
    }
}
