//! The starts that a data directory has been through, and whether it still has all that a peer has seen. Pure.
//!
//! Counting starts is not enough: an old copy that starts again reaches the same count. So each start draws an id,
//! like a timeline in PostgreSQL, and the directory lists its recent ones.

use evenkeel_protocol::has_bug;
use serde::{Deserialize, Serialize};

/// Every call to a peer carries the list. A peer that was down for more starts than this notices nothing.
pub const BOOTS_MAX: usize = 16;
/// An id is the time in milliseconds, followed by this many random bits.
const RANDOM_BITS: u32 = u16::BITS;

/// One start of a broker, and the last durable batch of its WAL. Later ones are greater. The field names are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Boot {
    pub id: u64,
    pub batch: u64,
}

/// How far a broker's data directory has come. The field names are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Part of the directory's UUID.
    pub directory: u64,
    pub boot: Boot,
    /// Identifies the process. It is drawn like a boot's id, and outlasts a recovery.
    #[serde(default)]
    pub started: u64,
    /// The `started` of a process that this one has heard of and outranks, or 0. A process that reads its own here
    /// has proof that both ran at once, whatever the clocks say.
    #[serde(default)]
    pub displaces: u64,
}

impl Watermark {
    /// Whether its process must exit if it meets this one. An original outranks its clone, and a replacement on
    /// another directory outranks the machine that it replaces. Either choice is safe, because the other recovers.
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

/// The field names are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Boots up to this id need no check: the replicas have recovered since, or it was too long ago.
    pub floor: u64,
    /// The later ones, oldest first.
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

    /// With the last boot at this batch.
    pub fn at(mut self, batch: u64) -> Self {
        if let Some(last) = self.boots.last_mut() {
            last.batch = batch;
        }
        self
    }

    /// With one more boot.
    pub fn continued(mut self, batch: u64, entropy: Entropy) -> Self {
        self.boots.push(Boot { id: self.next_id(0, entropy), batch });
        if self.boots.len() > BOOTS_MAX {
            self.floor = self.boots.remove(0).id;
        }
        self
    }

    /// The history of a directory whose replicas make up for what it has lost. It covers the boot `lost`, and
    /// all that began before now.
    pub fn begun_anew(&self, lost: u64, batch: u64, entropy: Entropy) -> Self {
        let id = self.next_id(lost, entropy);
        Self { floor: id - 1, boots: vec![Boot { id, batch }] }
    }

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
        let first = History::default().begun_anew(0, 0, at_ms(1)).at(50);
        let second = first.clone().continued(50, at_ms(2)).at(80);
        assert!(second.covers(last(&first)) && second.covers(last(&second)));
    }

    #[test]
    fn a_copy_covers_neither_later_batches_nor_later_boots() {
        let copy = History::default().begun_anew(0, 0, at_ms(1)).at(50);
        let (same_boot, next_boot) = (copy.clone().at(51), copy.clone().continued(50, at_ms(2)));
        // It overtakes both in batches and in starts.
        let returned = copy.continued(50, at_ms(3)).at(900).continued(900, at_ms(4));
        assert!(!returned.covers(last(&same_boot)) && !returned.covers(last(&next_boot)));
    }

    #[test]
    fn a_clock_that_went_back_hides_no_copy() {
        let copy = History::default().begun_anew(0, 0, at_ms(1_000));
        let lost = copy.clone().continued(0, at_ms(1));
        let returned = copy.clone().continued(0, Entropy { unix_ms: 1, random: 8 });
        assert!(last(&lost) > last(&copy) && !returned.covers(last(&lost)));
    }

    #[test]
    fn a_recovery_covers_what_was_lost_whatever_the_clock() {
        let lost = History::default().begun_anew(0, 0, at_ms(5_000)).at(70);
        let recovered = History::default().begun_anew(last(&lost).id, 3, at_ms(1));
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
        let first = History::default().begun_anew(0, 0, at_ms(1));
        let latest = (2..100).fold(first.clone(), |history, ms| history.continued(0, at_ms(ms)));
        assert!(latest.boots.len() == BOOTS_MAX && latest.covers(last(&first)));
    }
}
