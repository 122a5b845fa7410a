//! Tells two histories of a partition apart, as PostgreSQL's timelines do. Pure.
//!
//! After all brokers were put back to snapshots, they use the same terms and positions for other writes. So each term
//! gets an id from its first write. A term without a write gets none, and the last id is 0 while it waits for one. A
//! replica that has not seen a term begin notes nothing for it, so replicas never have different ids for one term.

use evenkeel_protocol::internal::v1::Command;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How many a partition remembers.
pub const TIMELINES_MAX: usize = 32;

/// For the blank entry with which a leader begins.
pub(super) fn begin_term(timelines: &mut Vec<u32>) {
    if timelines.last() != Some(&0) {
        timelines.push(0);
        timelines.drain(..timelines.len().saturating_sub(TIMELINES_MAX));
    }
}

/// For each write of a client. Its request id is random, so the result does not depend on the clocks being right.
pub(super) fn note_write(timelines: &mut [u32], command: &Command) {
    if let Some(id @ 0) = timelines.last_mut() {
        let request = command.request_id.as_ref().map(prost::Message::encode_to_vec).unwrap_or_default();
        *id = xxh3_64_with_seed(&request, command.received_at_unix_ms) as u32 | 1;
    }
}

/// The id of the last term that has had a write, or 0.
pub fn of_last_write(timelines: &[u32]) -> u32 {
    timelines.iter().copied().rfind(|id| *id != 0).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::RequestId;

    use super::*;

    fn write(timelines: &mut [u32], sequence: u64) {
        let request_id = Some(RequestId { sequence, ..RequestId::default() });
        note_write(timelines, &Command { request_id, received_at_unix_ms: 1, ..Command::default() });
    }

    #[test]
    fn the_same_term_at_the_same_time_differs_by_its_first_write() {
        let [one, same, other] = [[1, 2], [1, 3], [2, 1]].map(|writes| {
            let mut timelines = Vec::new();
            write(&mut timelines, writes[1]);
            begin_term(&mut timelines);
            writes.into_iter().for_each(|sequence| write(&mut timelines, sequence));
            timelines
        });
        assert!(one == same && one != other && one.len() == 1, "{one:?} {same:?} {other:?}");
    }

    #[test]
    fn only_terms_with_writes_displace_older_ones() {
        let mut timelines = vec![7];
        (0..100).for_each(|_| begin_term(&mut timelines));
        assert_eq!((of_last_write(&timelines), timelines.len()), (7, 2));
        for sequence in 0..100 {
            write(&mut timelines, sequence);
            begin_term(&mut timelines);
        }
        assert_eq!(timelines.len(), TIMELINES_MAX);
    }
}
