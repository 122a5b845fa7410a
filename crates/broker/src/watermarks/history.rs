//! A data directory's boot history, which shows whether it still has everything that a peer has seen. Pure.
//!
//! A boot counter would not be enough: a stale copy that starts again reaches the same count. So each start
//! generates a boot id, like a timeline in PostgreSQL, and the directory lists its recent ones.

use evenkeel_protocol::has_bug;
use serde::{Deserialize, Serialize};

/// Bounds the history, because every RPC to a peer carries it. A peer that was down for more boots than this cannot
/// detect a stale copy.
pub const BOOTS_MAX: usize = 16;
/// An id is the time in milliseconds, followed by this many random bits.
const RANDOM_BITS: u32 = u16::BITS;

/// One start of a broker, and its progress. Ordered by id, then by batch. The field names are part of the on-disk
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Boot {
    /// Increases with each boot of a directory, even if the wall clock goes back.
    pub id: u64,
    /// The last WAL batch that is known to have become durable during this boot.
    pub batch: u64,
}

/// The durable progress of a broker's data directory, as reported to peers. The field names are part of the on-disk
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Part of the directory's UUID.
    pub directory: u64,
    pub boot: Boot,
    /// Identifies the process by its start time and random bits. Unlike the boot id, it does not change in a
    /// recovery.
    #[serde(default)]
    pub started: u64,
    /// The `started` of a process with the same node id that must exit, or 0. A process that finds its own
    /// `started` here has proof that both ran concurrently, whatever their clocks say.
    #[serde(default)]
    pub displaces: u64,
}

impl Watermark {
    /// Whether this watermark's process must exit in favour of the process with the given `directory` and
    /// `started`.
    ///
    /// With the same directory id the earlier process wins, because the later one is a clone. Otherwise the later
    /// one wins, because it is a replacement. Either choice is safe, because the survivor recovers.
    pub fn is_outranked_by(&self, directory: u64, started: u64) -> bool {
        if self.directory == directory { started <= self.started } else { started > self.started }
    }
}

/// What makes a boot's id unique. Safety does not depend on the time: a wrong one may cause a needless recovery.
#[derive(Clone, Copy, Debug)]
pub struct Entropy {
    pub unix_ms: u64,
    pub random: u16,
}

impl Entropy {
    pub fn id(self) -> u64 {
        self.unix_ms << RANDOM_BITS | u64::from(self.random)
    }
}

/// The recent boots of one data directory. The field names are part of the on-disk format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Boot ids up to and including this one count as covered. Either the replicas were made to recover since, or
    /// the boot was evicted from `boots`.
    pub floor: u64,
    /// At most [`BOOTS_MAX`] boots above `floor`, by ascending id. The last is the current boot.
    pub boots: Vec<Boot>,
}

impl History {
    /// Whether the directory has all that it had when a peer saw it at `seen`.
    pub fn covers(&self, seen: Boot) -> bool {
        if has_bug!(TrustOldCopy) {
            return true;
        }
        seen.id <= self.floor || self.boots.iter().any(|own| own.id == seen.id && own.batch >= seen.batch)
    }

    /// Returns the history with the batch of its last boot set to `batch`.
    pub fn at(mut self, batch: u64) -> Self {
        if let Some(last) = self.boots.last_mut() {
            last.batch = batch;
        }
        self
    }

    /// Appends a new boot. If the list is full, the oldest boot is evicted and becomes the floor, so it stays
    /// covered.
    pub fn continued(mut self, batch: u64, entropy: Entropy) -> Self {
        let previous = self.boots.last().copied();
        self.boots.push(Boot { id: self.next_id(0, entropy), batch });
        if self.boots.len() > BOOTS_MAX {
            self.floor = self.boots.remove(0).id;
        }
        assert!(previous.is_none_or(|boot| self.covers(boot)), "a restart covers the previous boot");
        self
    }

    /// Returns a new history for a directory whose replicas recover from their peers. It covers the boot id `lost`,
    /// and every boot that began before now.
    pub fn reset(&self, lost: u64, batch: u64, entropy: Entropy) -> Self {
        let id = self.next_id(lost, entropy);
        let next = Self { floor: id - 1, boots: vec![Boot { id, batch }] };
        // Only a corrupt id from a peer or the disk saturates, and that must not cause a panic.
        assert!(next.floor >= lost || id == u64::MAX, "a reset history covers the lost boot");
        next
    }

    /// An id greater than `above` and than this history's last. It saturates, because both come from outside the
    /// process.
    fn next_id(&self, above: u64, Entropy { unix_ms, random }: Entropy) -> u64 {
        let last = self.boots.last().map_or(self.floor, |last| last.id);
        last.max(above).max(unix_ms << RANDOM_BITS).saturating_add(u64::from(random) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_ms(unix_ms: u64) -> Entropy {
        Entropy { unix_ms, random: 7 }
    }

    fn last(history: &History) -> Boot {
        *history.boots.last().unwrap()
    }

    #[test]
    fn a_restart_covers_all_that_came_before() {
        let first = History::default().reset(0, 0, at_ms(1)).at(50);
        let second = first.clone().continued(50, at_ms(2)).at(80);
        assert!(second.covers(last(&first)) && second.covers(last(&second)));
    }

    #[test]
    fn a_copy_covers_neither_later_batches_nor_later_boots() {
        let copy = History::default().reset(0, 0, at_ms(1)).at(50);
        let (same_boot, next_boot) = (copy.clone().at(51), copy.clone().continued(50, at_ms(2)));
        // It overtakes both in batches and in starts.
        let returned = copy.continued(50, at_ms(3)).at(900).continued(900, at_ms(4));
        assert!(!returned.covers(last(&same_boot)) && !returned.covers(last(&next_boot)));
    }

    #[test]
    fn a_clock_that_went_back_hides_no_copy() {
        let copy = History::default().reset(0, 0, at_ms(1_000));
        let lost = copy.clone().continued(0, at_ms(1));
        let returned = copy.clone().continued(0, Entropy { unix_ms: 1, random: 8 });
        assert!(last(&lost) > last(&copy) && !returned.covers(last(&lost)));
    }

    #[test]
    fn a_recovery_covers_what_was_lost_whatever_the_clock() {
        let lost = History::default().reset(0, 0, at_ms(5_000)).at(70);
        let recovered = History::default().reset(last(&lost).id, 3, at_ms(1));
        assert!(recovered.covers(last(&lost)) && last(&recovered) > last(&lost));
        assert!(!recovered.covers(Boot { batch: 4, ..last(&recovered) }));
    }

    #[test]
    fn an_original_outranks_its_clone_but_not_its_replacement() {
        let of = |directory, started| Watermark {
            directory,
            boot: Boot { id: 1, batch: 0 },
            started,
            displaces: 0,
        };
        let (original, clone, replacement) = (of(1, 10), of(1, 20), of(2, 20));
        for (stays, exits) in [(original, clone), (replacement, original)] {
            assert!(exits.is_outranked_by(stays.directory, stays.started));
            assert!(!stays.is_outranked_by(exits.directory, exits.started));
        }
    }

    #[test]
    fn old_boots_are_forgotten_and_count_as_covered() {
        let first = History::default().reset(0, 0, at_ms(1));
        let latest = (2..100).fold(first.clone(), |history, ms| history.continued(0, at_ms(ms)));
        assert!(latest.boots.len() == BOOTS_MAX && latest.covers(last(&first)));
    }
}
