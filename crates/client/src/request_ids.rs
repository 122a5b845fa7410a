//! Request ids, so that a retried write applies at most once, and an abandoned one never after a later write of its key.
//!
//! The cluster remembers the last response of each client id, so a client id has one write in flight. There are as many
//! as there have been concurrent writes. A partition refuses a lower sequence than it has seen, so the client id of an
//! abandoned write is kept for the next write of one of its keys, which is its *heir*.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use evenkeel_protocol::v1::RequestId;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use tokio::sync::OwnedSemaphorePermit;

/// The client remembers so many keys of abandoned writes, and then forgets the oldest write.
const ABANDONED_KEYS_MAX: usize = 16_384;

/// A random id from the kernel. Processes that were restored from one snapshot would draw the same numbers from a
/// generator in their own memory.
pub(crate) fn fresh_id() -> u64 {
    UnwrapErr(SysRng).random_range(1..=u64::MAX)
}

fn plus(id: RequestId, steps: u64) -> RequestId {
    RequestId { sequence: id.sequence + steps, ..id }
}

/// All request ids of a client.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestIds(Arc<Mutex<Ledger>>);

#[derive(Debug, Default)]
struct Ledger {
    /// The last id that was used of each client id that no write has.
    idle: Vec<RequestId>,
    /// The writes that may still be applied, by a number that grows.
    abandoned: BTreeMap<u64, Abandoned>,
    last_number: u64,
    by_key: HashMap<Bytes, AbandonedOfKey>,
    /// The sum of the keys in `abandoned`.
    keys_count: usize,
}

/// A write that has ended in doubt. The next sequence is for barriers, and the one after that for its heir.
#[derive(Debug)]
struct Abandoned {
    id: RequestId,
    keys: Vec<Bytes>,
    has_heir: bool,
}

#[derive(Debug, Default)]
struct AbandonedOfKey {
    /// Never empty.
    numbers: BTreeSet<u64>,
    /// Each barrier is for the write after this one, so that concurrent writes of the key share the work.
    last_barrier: u64,
}

/// A write without effect, after which an abandoned write of its key can no longer be applied.
#[derive(Debug)]
pub(crate) struct Barrier {
    pub(crate) id: RequestId,
    pub(crate) key: Bytes,
    supersedes: u64,
}

/// The id of one write and all its retries. Drop it once the write will not be sent again.
#[derive(Debug)]
pub(crate) struct Loan {
    ids: RequestIds,
    pub(crate) id: RequestId,
    keys: Vec<Bytes>,
    /// The abandoned write whose client id it has.
    supersedes: Option<u64>,
    /// Whether an attempt may have been applied, or may yet be.
    pub(crate) is_in_doubt: AtomicBool,
    /// Whether its partition has seen its id.
    pub(crate) was_logged: AtomicBool,
    /// Its part of `concurrent_writes_max`, if the client has set that.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl RequestIds {
    /// The id for a write of these keys, which it takes. Or else a barrier that must pass first: a write has only one id, so
    /// it can supersede only one other.
    ///
    /// A fresh id has a client id that no copy of this process has. Otherwise each copy would get the outcome of the one
    /// whose write came first.
    pub(crate) fn borrow(&self, keys: &mut Vec<Bytes>, is_fresh: bool) -> Result<Loan, Barrier> {
        let mut ledger = self.0.lock();
        let (id, supersedes) = match ledger.inherit(keys, is_fresh)? {
            Some((id, number)) => (id, Some(number)),
            // A fresh id takes the place of an idle one, so that their number does not grow.
            None => match ledger.idle.pop() {
                Some(last) if !is_fresh => (plus(last, 1), None),
                _ => (RequestId { client_id: fresh_id(), sequence: 1 }, None),
            },
        };
        Ok(Loan {
            ids: self.clone(),
            id,
            keys: std::mem::take(keys),
            supersedes,
            is_in_doubt: AtomicBool::new(false),
            was_logged: AtomicBool::new(false),
            permit: None,
        })
    }

    /// Takes a barrier whose partition has seen its sequence, or a later one.
    pub(crate) fn passed(&self, barrier: &Barrier) {
        self.0.lock().forget(barrier.supersedes);
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let was_logged = self.was_logged.load(Relaxed);
        let is_in_doubt = self.is_in_doubt.load(Relaxed) && !was_logged;
        let mut keys = std::mem::take(&mut self.keys);
        let mut ledger = self.ids.0.lock();
        if let Some(number) = self.supersedes
            && let Some(earlier) = ledger.abandoned.get_mut(&number)
        {
            if !was_logged && !is_in_doubt {
                earlier.id = self.id;
                earlier.has_heir = false;
                return;
            }
            keys.extend(ledger.forget(number));
        }
        if is_in_doubt && !keys.is_empty() {
            ledger.abandon(self.id, keys);
        } else {
            ledger.idle.push(self.id);
        }
    }
}

impl Ledger {
    /// The id of an heir and the number of its abandoned write, if these keys have one.
    fn inherit(&mut self, keys: &[Bytes], is_fresh: bool) -> Result<Option<(RequestId, u64)>, Barrier> {
        let mut found = None;
        for key in keys {
            let Some(AbandonedOfKey { numbers, last_barrier }) = self.by_key.get_mut(key) else { continue };
            let Some(&number) = numbers.range(*last_barrier + 1..).next().or(numbers.first()) else {
                continue;
            };
            let write = &self.abandoned[&number];
            let has_other = numbers.len() > 1 || found.is_some_and(|other| other != number);
            if is_fresh || write.has_heir || has_other {
                *last_barrier = number;
                return Err(Barrier { id: plus(write.id, 1), key: key.clone(), supersedes: number });
            }
            found = Some(number);
        }
        Ok(found.and_then(|number| {
            let write = self.abandoned.get_mut(&number)?;
            write.has_heir = true;
            Some((plus(write.id, 2), number))
        }))
    }

    fn abandon(&mut self, id: RequestId, mut keys: Vec<Bytes>) {
        keys.sort_unstable();
        keys.dedup();
        self.last_number += 1;
        for key in &mut keys {
            // It may be a slice, which would keep its whole buffer in memory.
            *key = Bytes::copy_from_slice(key);
            self.by_key.entry(key.clone()).or_default().numbers.insert(self.last_number);
        }
        self.keys_count += keys.len();
        self.abandoned.insert(self.last_number, Abandoned { id, keys, has_heir: false });
        while self.keys_count > ABANDONED_KEYS_MAX
            && let Some((&oldest, _)) = self.abandoned.first_key_value()
        {
            self.forget(oldest);
        }
    }

    /// Makes the write's client id idle, unless its heir has that. Returns its keys.
    fn forget(&mut self, number: u64) -> Vec<Bytes> {
        let Some(Abandoned { id, keys, has_heir }) = self.abandoned.remove(&number) else {
            return Vec::new();
        };
        self.keys_count -= keys.len();
        for key in &keys {
            if let Some(of_key) = self.by_key.get_mut(key)
                && of_key.numbers.remove(&number)
                && of_key.numbers.is_empty()
            {
                self.by_key.remove(key);
            }
        }
        if !has_heir {
            self.idle.push(plus(id, 1));
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn borrow(ids: &RequestIds, key: impl Into<Bytes>) -> Loan {
        ids.borrow(&mut vec![key.into()], false).unwrap()
    }

    fn give_back(loan: Loan, is_in_doubt: bool, was_logged: bool) -> RequestId {
        loan.is_in_doubt.store(is_in_doubt, Relaxed);
        loan.was_logged.store(was_logged, Relaxed);
        loan.id
    }

    #[test]
    fn a_client_id_has_one_write_at_a_time_and_counts_them() {
        let ids = RequestIds::default();
        let (first, concurrent) = (borrow(&ids, "key"), borrow(&ids, "key"));
        let first = give_back(first, false, true);
        assert_ne!(first.client_id, concurrent.id.client_id);
        assert_eq!(borrow(&ids, "key").id, plus(first, 1));
    }

    #[test]
    fn the_next_write_of_a_key_inherits_the_abandoned_id() {
        let ids = RequestIds::default();
        let abandoned = give_back(borrow(&ids, "key"), true, false);
        let other = borrow(&ids, "other");
        assert_ne!(other.id.client_id, abandoned.client_id);
        assert_eq!(give_back(borrow(&ids, "key"), false, true), plus(abandoned, 2));
        let ledger = ids.0.lock();
        assert_eq!((ledger.keys_count, ledger.by_key.len(), ledger.idle.len()), (0, 0, 1));
    }

    #[test]
    fn abandoned_writes_are_bounded() {
        let ids = RequestIds::default();
        for number in 0..2 * ABANDONED_KEYS_MAX {
            give_back(borrow(&ids, number.to_string()), true, false);
            give_back(ids.borrow(&mut Vec::new(), false).unwrap(), true, false);
        }
        let ledger = ids.0.lock();
        assert_eq!([ledger.by_key.len(), ledger.abandoned.len()], [ABANDONED_KEYS_MAX; 2]);
        assert_eq!(ledger.idle.len(), 1);
    }

    /// One partition, whose writes overlap and end in any way.
    #[derive(Default)]
    struct Model {
        ids: RequestIds,
        /// Each with the ids of the writes of its keys that were abandoned before it began.
        in_flight: Vec<(Loan, Vec<RequestId>)>,
        abandoned: HashMap<Bytes, Vec<RequestId>>,
        /// The highest sequence of each client id in the log.
        logged: HashMap<u64, u64>,
        used: BTreeSet<(u64, u64)>,
    }

    impl Model {
        fn can_apply(&self, id: RequestId) -> bool {
            self.logged.get(&id.client_id).is_none_or(|logged| id.sequence > *logged)
        }

        fn log(&mut self, id: RequestId) {
            let logged = self.logged.entry(id.client_id).or_default();
            *logged = id.sequence.max(*logged);
        }

        fn begin(&mut self, mut keys: Vec<Bytes>, is_fresh: bool, seed: u64) {
            let earlier = keys.iter().filter_map(|key| self.abandoned.get(key)).flatten().copied().collect();
            let loan = loop {
                match self.ids.borrow(&mut keys, is_fresh) {
                    Ok(loan) => break loan,
                    Err(barrier) => {
                        self.log(barrier.id);
                        self.ids.passed(&barrier);
                    }
                }
            };
            let is_new = self.used.insert((loan.id.client_id, loan.id.sequence));
            assert!(is_new && self.can_apply(loan.id), "seed {seed}: {loan:?} is spent");
            self.in_flight.push((loan, earlier));
        }

        fn end(&mut self, index: usize, is_in_doubt: bool, was_logged: bool, seed: u64) {
            let (loan, earlier) = self.in_flight.swap_remove(index);
            if was_logged {
                assert!(self.can_apply(loan.id), "seed {seed}: {loan:?} is superseded");
                self.log(loan.id);
                assert!(
                    !earlier.iter().any(|id| self.can_apply(*id)),
                    "seed {seed}: one may follow {loan:?}"
                );
            }
            for key in loan.keys.iter().filter(|_| is_in_doubt) {
                self.abandoned.entry(key.clone()).or_default().push(loan.id);
            }
            give_back(loan, is_in_doubt, was_logged);
        }
    }

    #[test]
    fn no_abandoned_write_can_follow_a_later_one_of_its_key() {
        for seed in 0..200 {
            let (mut random, mut model) = (StdRng::seed_from_u64(seed), Model::default());
            for _ in 0..200 {
                if model.in_flight.is_empty() || random.random_bool(0.5) {
                    let count = random.random_range(1..=2_u8);
                    let keys = (0..count).map(|_| vec![random.random_range(0..4_u8)].into()).collect();
                    model.begin(keys, random.random_bool(0.1), seed);
                } else {
                    let outcome = random.random_range(0..3_u8);
                    model.end(
                        random.random_range(0..model.in_flight.len()),
                        outcome == 0,
                        outcome == 1,
                        seed,
                    );
                }
            }
        }
    }
}
