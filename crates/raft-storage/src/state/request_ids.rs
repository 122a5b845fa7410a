//! Remembers the last response to each client, so that a retried write is applied only once.
//!
//! There is one table per partition, in memory for the lookup and in the state database ([`ResponseRows`]),
//! written in the same commit as the writes. Every replica must evict the same clients, hence the fixed
//! [`CLIENTS_MAX`]. An entry costs about 90 bytes of memory, and a full table about 9 MiB. The entry of a
//! batch also holds its results ([`PackedOutcome`]). The records that its gets have found are kept only for the
//! newest entries. They are no part of the state, so replicas may differ in that.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::ops::Range;

use evenkeel_protocol::internal::v1::Outcome;
use evenkeel_protocol::v1::RequestId;

use super::fingerprint::Fingerprint;
use super::layout::{Kind, Scope, number_of_key};
use super::packed_outcome::PackedOutcome;
use super::response_rows::{self, Response, ResponseRows};
use crate::lsm::database::{RowIter, Rows, StateView, UserValue};

/// Clients that a partition remembers. Beyond that, the one whose last write is oldest is evicted.
pub const CLIENTS_MAX: usize = 100_000;

/// Limits the total size of the records that stored responses keep for retried gets.
const FOUND_BYTES_MAX: usize = 16 << 20;

/// Superseded responses that may stay stored, besides three for each client.
const STALE_MAX: usize = 250;
/// Responses that are rewritten with each new one. Rewriting all at once could take hundreds of megabytes.
const REWRITTEN_AT_ONCE: usize = 4;

struct LastResponse {
    sequence: u64,
    position: u64,
    outcome: PackedOutcome,
    fingerprint: Option<Fingerprint>,
}

/// What a request id says about its command.
#[derive(Debug, PartialEq)]
pub(crate) enum Seen {
    New,
    /// Applied before, with this outcome.
    Duplicate(Outcome),
    /// A different write was applied under this id.
    Reused,
    /// A newer request of the same client was applied.
    Superseded {
        last_sequence: u64,
    },
}

type Clients = HashMap<u64, LastResponse, foldhash::fast::RandomState>;

pub(crate) struct RequestIds {
    clients: Clients,
    /// (position, client) of every write that may be its client's last, oldest first.
    by_age: VecDeque<(u64, u64)>,
    rows: ResponseRows,
    /// Positions whose responses are still to be rewritten, unless they are superseded.
    rewriting: Range<u64>,
    clients_max: usize,
    /// The client of each response that holds records, by its position.
    with_found: BTreeMap<u64, u64>,
    found_bytes: usize,
}

impl LastResponse {
    fn new(response: &Response) -> Self {
        let &Response { sequence, position, ref outcome, fingerprint } = response;
        Self { sequence, position, outcome: PackedOutcome::new(position, outcome), fingerprint }
    }

    fn response(&self) -> Response {
        let &Self { sequence, position, ref outcome, fingerprint } = self;
        Response { sequence, position, outcome: outcome.outcome(position), fingerprint }
    }
}

impl RequestIds {
    pub(crate) fn new(clients_max: usize) -> Self {
        Self {
            clients: Default::default(),
            by_age: Default::default(),
            rows: Default::default(),
            rewriting: Default::default(),
            clients_max,
            with_found: BTreeMap::new(),
            found_bytes: 0,
        }
    }

    /// Loads the table from a view of the state database.
    pub(crate) fn of_view(view: &dyn StateView, scope: Scope) -> io::Result<Self> {
        Self::of_rows(view.range(&scope.prefix(Kind::Responses), &scope.end(Kind::Responses)))
    }

    /// Loads the table from all rows of its kind.
    pub(crate) fn of_rows(rows: RowIter) -> io::Result<Self> {
        let rows = rows.map(|item| item.and_then(|(key, row)| Ok((number_of_key(&key)?, row))));
        Self::load(CLIENTS_MAX, rows)
    }

    /// Loads the table from rows in the order of their numbers.
    fn load(
        clients_max: usize,
        rows: impl Iterator<Item = io::Result<(u64, UserValue)>>,
    ) -> io::Result<Self> {
        let mut loaded = Self::new(clients_max);
        let mut numbers = None;
        let mut responses = 0;
        for row in rows {
            let (number, row) = row?;
            numbers = Some(numbers.unwrap_or(number..0).start..number + 1);
            for item in response_rows::decode(&row) {
                let (client, response) = item?;
                // Later responses replace earlier ones.
                loaded.insert(client, &response);
                responses += 1;
            }
        }
        loaded.rows = ResponseRows::written(numbers.unwrap_or_default(), responses);
        let by_age = loaded.clients.iter().map(|(client, last_response)| (last_response.position, *client));
        loaded.by_age = by_age.collect();
        loaded.by_age.make_contiguous().sort_unstable();
        // The rows still hold clients that were evicted.
        loaded.evict_oldest();
        Ok(loaded)
    }

    /// Brings what is remembered of these clients into the CPU cache. Looked up in a row, they all wait for
    /// memory at the same time; between applies, each would wait by itself.
    pub(crate) fn prefetch<'a>(&self, ids: impl Iterator<Item = &'a RequestId>) {
        std::hint::black_box(ids.filter(|id| self.clients.contains_key(&id.client_id)).count());
    }

    /// A response without a fingerprint matches any write.
    pub(crate) fn check(&self, id: &RequestId, fingerprint: Fingerprint) -> Seen {
        let Some(last) = self.clients.get(&id.client_id) else { return Seen::New };
        match id.sequence.cmp(&last.sequence) {
            std::cmp::Ordering::Greater => Seen::New,
            std::cmp::Ordering::Less => Seen::Superseded { last_sequence: last.sequence },
            std::cmp::Ordering::Equal if last.fingerprint.is_some_and(|known| known != fingerprint) => {
                Seen::Reused
            }
            std::cmp::Ordering::Equal => Seen::Duplicate(last.response().outcome),
        }
    }

    /// Stores the response to a client's new request, and evicts the oldest clients if there are too many.
    pub(crate) fn remember(&mut self, client: u64, response: &Response) {
        self.rows.push(client, response);
        self.insert(client, response);
        self.by_age.push_back((response.position, client));
        self.evict_oldest();
        if !self.rewriting.is_empty() {
            self.rewrite_some();
        }
    }

    /// The last responses after a position, with their clients, oldest first.
    pub(crate) fn after(&self, position: u64) -> impl Iterator<Item = (u64, Response)> {
        let later = self.by_age.range(self.by_age.partition_point(|(at, _)| *at <= position)..);
        later.filter_map(|write| Some((write.1, last(&self.clients, write)?.response())))
    }

    fn insert(&mut self, client: u64, response: &Response) {
        let newest = LastResponse::new(response);
        let found_bytes = newest.outcome.found_bytes();
        let replaced = self.clients.insert(client, newest);
        self.release(replaced);
        if found_bytes == 0 {
            return;
        }
        self.with_found.insert(response.position, client);
        self.found_bytes += found_bytes;
        while self.found_bytes > FOUND_BYTES_MAX
            && let Some((_, oldest)) = self.with_found.pop_first()
            && let Some(oldest) = self.clients.get_mut(&oldest)
        {
            self.found_bytes -= oldest.outcome.found_bytes();
            oldest.outcome.forget_found();
        }
    }

    fn release(&mut self, removed: Option<LastResponse>) {
        if let Some(removed) = removed.filter(|removed| removed.outcome.found_bytes() > 0) {
            self.with_found.remove(&removed.position);
            self.found_bytes -= removed.outcome.found_bytes();
        }
    }

    fn evict_oldest(&mut self) {
        while self.clients.len() > self.clients_max {
            let Some(oldest) = self.by_age.pop_front() else { break };
            if last(&self.clients, &oldest).is_some() {
                let evicted = self.clients.remove(&oldest.1);
                self.release(evicted);
            }
        }
    }

    fn rewrite_some(&mut self) {
        let next = self.by_age.partition_point(|(position, _)| *position < self.rewriting.start);
        for write in self.by_age.range(next..).take(REWRITTEN_AT_ONCE) {
            if write.0 < self.rewriting.end
                && let Some(last_response) = last(&self.clients, write)
            {
                self.rows.push(write.1, &last_response.response());
            }
            self.rewriting.start = write.0 + 1;
        }
        if self.rewriting.is_empty() {
            self.rows.finish_rewrite();
        }
    }

    /// Writes what changed since the last call.
    pub(crate) fn write_rows(&mut self, scope: Scope, rows: &mut Rows) {
        self.rows.write(scope, rows);
        // In a full table only one for each client: going through more would take too long.
        let stale_max = self.clients_max.min(3 * self.clients.len()) + STALE_MAX;
        if self.rewriting.is_empty() && self.rows.responses() > self.clients.len() + stale_max {
            let clients = &self.clients;
            self.by_age.retain(|write| last(clients, write).is_some());
            self.rewriting = 0..self.by_age.back().map_or(0, |(newest, _)| *newest) + 1;
            self.rows.start_rewrite();
        }
    }
}

/// Each client with its last response, oldest first.
impl IntoIterator for RequestIds {
    type Item = (u64, Response);
    type IntoIter = Box<dyn Iterator<Item = (u64, Response)> + Send>;

    fn into_iter(self) -> Self::IntoIter {
        let Self { clients, by_age, .. } = self;
        let response = move |write: (u64, u64)| Some((write.1, last(&clients, &write)?.response()));
        Box::new(by_age.into_iter().filter_map(response))
    }
}

/// What is remembered of the client, if it has written nothing since.
fn last<'a>(clients: &'a Clients, (position, client): &(u64, u64)) -> Option<&'a LastResponse> {
    clients.get(client).filter(|last_response| last_response.position == *position)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::num::NonZeroU64;

    use evenkeel_protocol::internal::v1::outcome;
    use evenkeel_protocol::v1::BatchResult;

    use super::*;

    const SCOPE: Scope = Scope { partition: 1, generation: 0 };

    fn id(client_id: u64, sequence: u64) -> RequestId {
        RequestId { client_id, sequence }
    }

    fn applied(position: u64, results: usize) -> Outcome {
        let applied = outcome::Applied {
            position,
            results: vec![BatchResult { version: 3, existed: true }; results],
            ..Default::default()
        };
        Outcome { outcome: Some(outcome::Outcome::Applied(applied)) }
    }

    const WRITE: Fingerprint = Fingerprint(NonZeroU64::MIN);

    fn remember(table: &mut RequestIds, id: &RequestId, position: u64, outcome: &Outcome) {
        let (sequence, outcome) = (id.sequence, outcome.clone());
        table.remember(id.client_id, &Response { sequence, position, outcome, fingerprint: Some(WRITE) });
    }

    /// The rows of a state database.
    #[derive(Default)]
    struct Written(BTreeMap<u64, UserValue>);

    impl Written {
        /// Returns how many bytes changed.
        fn take(&mut self, table: &mut RequestIds) -> usize {
            let mut rows = Rows::default();
            table.write_rows(SCOPE, &mut rows);
            let bytes = rows.0.iter().filter_map(|(_, row)| row.as_ref()).map(|row| row.len()).sum();
            for (key, row) in rows.0 {
                let number = number_of_key(&key).unwrap();
                match row {
                    Some(row) => self.0.insert(number, row),
                    None => self.0.remove(&number),
                };
            }
            bytes
        }

        fn load(&self, clients_max: usize) -> RequestIds {
            let rows = self.0.iter().map(|(number, row)| Ok((*number, row.clone())));
            RequestIds::load(clients_max, rows).unwrap()
        }
    }

    #[test]
    fn sequence_is_new_then_duplicate_then_superseded() {
        let mut table = RequestIds::new(10);
        for results in [0, 1, 2] {
            let (client, outcome) = (results as u64, applied(100, results));
            assert_eq!(table.check(&id(client, 5), WRITE), Seen::New);
            remember(&mut table, &id(client, 5), 100, &outcome);
            assert_eq!(table.check(&id(client, 5), WRITE), Seen::Duplicate(outcome));
            assert_eq!(table.check(&id(client, 4), WRITE), Seen::Superseded { last_sequence: 5 });
            assert_eq!(table.check(&id(client, 6), WRITE), Seen::New);
        }
    }

    #[test]
    fn response_without_fingerprint_matches_any_write() {
        let (mut table, mut written) = (RequestIds::new(10), Written::default());
        remember(&mut table, &id(1, 1), 1, &applied(1, 1));
        table.remember(2, &Response { sequence: 1, position: 2, outcome: applied(2, 1), fingerprint: None });
        // Enough for the two responses to be rewritten.
        for position in 3..3 * STALE_MAX as u64 {
            remember(&mut table, &id(3, position), position, &applied(position, 1));
            written.take(&mut table);
        }
        assert!(!written.0.contains_key(&0));
        let other = Fingerprint(NonZeroU64::MAX);
        for table in [table, written.load(10)] {
            assert_eq!(table.check(&id(1, 1), other), Seen::Reused);
            assert_eq!(table.check(&id(2, 1), other), Seen::Duplicate(applied(2, 1)));
        }
    }

    #[test]
    fn least_recent_client_is_evicted_for_good() {
        let mut table = RequestIds::new(2);
        for (client, sequence, position) in [(1, 1, 10), (2, 1, 11), (1, 2, 12), (3, 1, 13)] {
            remember(&mut table, &id(client, sequence), position, &applied(position, 1));
        }
        let mut written = Written::default();
        written.take(&mut table);
        for table in [table, written.load(2)] {
            assert_eq!(table.check(&id(2, 1), WRITE), Seen::New);
            assert_eq!(table.check(&id(1, 2), WRITE), Seen::Duplicate(applied(12, 1)));
            assert_eq!(table.into_iter().map(|(client, _)| client).collect::<Vec<_>>(), [1, 3]);
        }
    }

    #[test]
    fn repeated_writes_use_bounded_space() {
        let (mut table, mut written) = (RequestIds::new(3), Written::default());
        for position in 0..20 * STALE_MAX as u64 {
            // Now and then a client that has not been seen before.
            let client = if position % 100 == 0 { position } else { position % 2 };
            remember(&mut table, &id(client, position), position, &applied(position, 1));
            written.take(&mut table);
            assert!(table.by_age.len() <= 6 + STALE_MAX, "{}", table.by_age.len());
            assert!(written.0.len() <= 10, "{}", written.0.len());
            if position % 97 == 0 {
                let loaded = written.load(3);
                assert_eq!(loaded.rows.responses(), table.rows.responses());
                table = loaded;
            }
        }
        let left = |table: RequestIds| table.into_iter().collect::<Vec<_>>();
        assert_eq!(left(written.load(3)), left(table));
    }

    #[test]
    fn responses_to_few_clients_are_rarely_rewritten() {
        const CLIENTS: u64 = 1_000;
        let (mut table, mut written) = (RequestIds::new(CLIENTS_MAX), Written::default());
        let mut times = 0;
        for position in 1..=12 * CLIENTS {
            remember(&mut table, &id(position % CLIENTS, position), position, &applied(position, 1));
            let had_none_left = table.rewriting.is_empty();
            written.take(&mut table);
            times += u64::from(had_none_left && !table.rewriting.is_empty());
        }
        assert!((1..=3).contains(&times), "{times} times");
    }

    #[test]
    fn only_the_newest_responses_keep_the_records_that_they_found() {
        let record = evenkeel_protocol::v2::Record { value: vec![0; 60_000].into(), ..Default::default() };
        let found = |position| {
            let applied = outcome::Applied { position, records: vec![record.clone()], ..Default::default() };
            Outcome { outcome: Some(outcome::Outcome::Applied(applied)) }
        };
        let records = |table: &RequestIds, id| match table.check(&id, WRITE) {
            Seen::Duplicate(Outcome { outcome: Some(outcome::Outcome::Applied(applied)) }) => {
                applied.records.len()
            }
            other => panic!("{other:?}"),
        };
        let (mut table, mut written) = (RequestIds::new(CLIENTS_MAX), Written::default());
        remember(&mut table, &id(1, 1), 1, &found(1));
        // One busy client displaces nothing.
        (2..400).for_each(|position| remember(&mut table, &id(2, position), position, &found(position)));
        assert_eq!(records(&table, id(1, 1)), 1);

        (400..800).for_each(|position| remember(&mut table, &id(position, 1), position, &found(position)));
        written.take(&mut table);
        for table in [&table, &written.load(CLIENTS_MAX)] {
            assert!(table.found_bytes <= FOUND_BYTES_MAX);
            assert_eq!([records(table, id(1, 1)), records(table, id(799, 1))], [0, 1]);
        }
    }

    #[test]
    fn rows_are_rewritten_incrementally_without_loss() {
        const CLIENTS: usize = 500;
        let (mut table, mut written) = (RequestIds::new(CLIENTS), Written::default());
        for position in 1..=10 * CLIENTS as u64 {
            remember(&mut table, &id(position, 1), position, &applied(position, 100));
            let changed = written.take(&mut table);
            // Everything that is remembered adds up to 300 KB.
            assert!(changed < 10_000, "{changed} bytes at {position}");
            assert!(written.0.len() <= CLIENTS, "{}", written.0.len());
            if position % 101 == 0 {
                let last_response: Vec<u64> =
                    written.load(CLIENTS).into_iter().map(|(client, _)| client).collect();
                let oldest = position.saturating_sub(CLIENTS as u64) + 1;
                assert_eq!(last_response, (oldest..=position).collect::<Vec<_>>());
            }
        }
    }
}
