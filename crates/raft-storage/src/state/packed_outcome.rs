//! A small, lossless form of an outcome. Many are kept for deduplication, and that of a batch has a result
//! for each record.

use std::iter::repeat_n;

use evenkeel_protocol::internal::v1::{Outcome, outcome};
use evenkeel_protocol::v1::BatchResult;
use prost::Message;

/// Result of a command whose position is known.
pub(crate) enum PackedOutcome {
    /// Of a command with one operation, as most commands have.
    Single(BatchResult),
    Batch(Box<EncodedRuns>),
    Other(Box<Outcome>),
}

/// An encoded [`Runs`]. A [`BatchResult`] takes 16 bytes; here, one that differs from its predecessor takes
/// two to four, and one that equals it, as those of new records do, takes nothing.
pub(crate) struct EncodedRuns(Box<[u8]>);

/// Two numbers for each run of equal results: how many there are, doubled, plus one if the records existed;
/// then their version.
#[derive(Clone, PartialEq, prost::Message)]
struct Runs {
    #[prost(uint64, repeated, tag = "1")]
    numbers: Vec<u64>,
}

impl PackedOutcome {
    pub(crate) fn new(position: u64, outcome: &Outcome) -> Self {
        match &outcome.outcome {
            Some(outcome::Outcome::Applied(applied))
                if evenkeel_protocol::has_bug!(ForgetIncrementResult) =>
            {
                let forgotten = outcome::Applied { values: vec![0; applied.values.len()], ..applied.clone() };
                Self::Other(Box::new(Outcome { outcome: Some(outcome::Outcome::Applied(forgotten)) }))
            }
            Some(outcome::Outcome::Applied(applied))
                if applied.position == position
                    && applied.values.is_empty()
                    && applied.records.is_empty()
                    && applied.token == 0 =>
            {
                match applied.results[..] {
                    [result] => Self::Single(result),
                    _ => Self::Batch(Box::new(EncodedRuns::of(&applied.results))),
                }
            }
            _ => Self::Other(Box::new(outcome.clone())),
        }
    }

    /// The size of the records that the batch's gets have found.
    pub(crate) fn found_bytes(&self) -> usize {
        let Self::Other(other) = self else { return 0 };
        let Some(outcome::Outcome::Applied(applied)) = &other.outcome else { return 0 };
        applied.records.iter().map(Message::encoded_len).sum()
    }

    /// Drops those records. The results still say that they existed, so a gateway notices.
    pub(crate) fn forget_found(&mut self) {
        if let Self::Other(other) = self
            && let Some(outcome::Outcome::Applied(applied)) = &mut other.outcome
        {
            applied.records = Vec::new();
        }
    }

    /// Restores the outcome, given the position that it was created with.
    pub(crate) fn outcome(&self, position: u64) -> Outcome {
        let results = match self {
            Self::Single(result) => vec![*result],
            Self::Batch(runs) => runs.results(),
            Self::Other(outcome) => return Outcome::clone(outcome),
        };
        Outcome {
            outcome: Some(outcome::Outcome::Applied(outcome::Applied {
                position,
                results,
                ..Default::default()
            })),
        }
    }
}

impl EncodedRuns {
    fn of(results: &[BatchResult]) -> Self {
        let runs = results.chunk_by(|one, next| one == next);
        let numbers =
            runs.flat_map(|run| [(run.len() as u64) << 1 | u64::from(run[0].existed), run[0].version]);
        Self(Runs { numbers: numbers.collect() }.encode_to_vec().into_boxed_slice())
    }

    fn results(&self) -> Vec<BatchResult> {
        // Cannot fail: it was encoded above.
        let Runs { numbers } = Runs::decode(&*self.0).unwrap_or_default();
        let runs = numbers.as_chunks::<2>().0.iter().flat_map(|run| {
            let result = BatchResult { version: run[1], existed: run[0] & 1 == 1 };
            repeat_n(result, (run[0] >> 1) as usize)
        });
        runs.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_outcome_is_small_and_round_trips() {
        let result = |version, existed| BatchResult { version, existed };
        let table = [
            (vec![], 0),
            (vec![result(1, false); 1_000], 10),
            ((0..1_000).map(|version| result(version, version % 2 == 0)).collect(), 3_000),
            (vec![result(u64::MAX, true), result(u64::MAX, false), result(0, true)], 30),
        ];
        for (results, bytes_max) in table {
            let applied = outcome::Applied { position: 7, results, ..Default::default() };
            let outcome = Outcome { outcome: Some(outcome::Outcome::Applied(applied)) };
            let kept = PackedOutcome::new(7, &outcome);
            assert_eq!(kept.outcome(7), outcome);
            let PackedOutcome::Batch(runs) = kept else { panic!("not kept as a batch") };
            assert!(runs.0.len() <= bytes_max, "{} of {bytes_max} bytes", runs.0.len());
        }
        assert_eq!(size_of::<PackedOutcome>(), size_of::<BatchResult>());
    }
}
