//! Brings partitions that are behind a backup up to it.
//!
//! The backup has the later state of every key, except for those that were changed since the recovery. Those have a
//! position beyond the backup's, or a delete among the partition's retained changes.
//!
//! Every write is conditional on what was read, and itself gets a later position. So a repair can be repeated.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use evenkeel_admin::import::item::Item;
use evenkeel_admin::window::Window;
use evenkeel_client::{Client, Expect, ListQuery, Operation};
use evenkeel_cluster::Owners;
use evenkeel_cluster::chain::Positions;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::Record;
use futures::{StreamExt, TryStreamExt, stream};

use super::differences::{BACKUP, CLUSTER, list as list_side};
use super::prepared::Prepared;
use crate::capture::{PAGE_RECORDS_MAX, list};
use crate::error::Error;
use crate::key_set::{KeySet, KeySetBuilder};
use crate::progress::Progress;

/// How many keys had which outcome, or would have in a dry run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub written: u64,
    pub updated: u64,
    pub deleted: u64,
    /// They differ from the backup, because they were changed since the recovery.
    pub kept: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { written, updated, deleted, kept } = self;
        write!(
            f,
            "{written} written, {updated} updated, {deleted} deleted, {kept} kept as changed since the recovery"
        )
    }
}

enum Outcome {
    Same,
    Written,
    Updated,
    Deleted,
    /// It was changed between the recovery and the repair.
    Changed,
    /// It was changed during the repair, or is a lock that is held.
    Kept,
}

impl Counts {
    fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Same => {}
            Outcome::Written => self.written += 1,
            Outcome::Updated => self.updated += 1,
            Outcome::Deleted => self.deleted += 1,
            Outcome::Changed | Outcome::Kept => self.kept += 1,
        }
    }
}

#[derive(Clone, Copy)]
pub struct Repair<'a> {
    pub client: &'a Client,
    /// Writes and deletes the records.
    pub writer: &'a Client,
    /// The backup's records of the partitions that are `behind`.
    pub prepared: &'a Prepared,
    /// Each with the position that the backup has for its keys.
    pub behind: &'a Positions,
    pub owners: &'a Owners,
    /// Also undoes the changes since the recovery.
    pub overwrite: bool,
    pub in_flight: usize,
    pub dry_run: bool,
    /// Prints the keys that are kept.
    pub lists: bool,
}

impl Repair<'_> {
    /// `changed` has the keys that were written or deleted since the recovery. Also returns the partitions in which such
    /// keys stay different from the backup.
    pub async fn run(self, changed: &mut KeySet) -> Result<(Counts, BTreeSet<u32>), Error> {
        if !self.dry_run {
            self.prepared.plan.apply(self.client).await?;
        }
        let (mut counts, mut backed_up) = (Counts::default(), KeySetBuilder::default());
        let mut differing = BTreeSet::new();
        let progress = Progress::of_lines("compared");
        let window = &Window::default();
        let puts = self.prepared.records().map(|item| {
            let item = item?;
            backed_up.insert(&item.key)?;
            let is_changed = changed.contains(&item.key)?;
            let partition = self.owners.of_key(&self.prepared.wanted.rules, &item.key).0;
            Ok::<_, Error>(Box::pin(async move {
                let permit = window.admit(item.key.len() + item.value.len()).await;
                let (client, writer) = (&permit.client(self.client), &permit.client(self.writer));
                Repair { client, writer, ..self }
                    .put(item, is_changed)
                    .await
                    .map(|outcome| (partition, outcome))
            }))
        });
        let mut puts = stream::iter(puts).try_buffer_unordered(self.in_flight);
        while let Some((partition, outcome)) = puts.try_next().await? {
            progress.bar.inc(1);
            if matches!(outcome, Outcome::Changed) {
                differing.insert(partition);
            }
            counts.add(outcome);
        }
        drop(puts);
        let mut backed_up = backed_up.finish()?;
        for partition in self.behind.keys() {
            Box::pin(self.delete_others(*partition, &mut backed_up, &mut counts, &mut differing)).await?;
        }
        Ok((counts, differing))
    }

    fn list_kept(self, side: &str, key: &[u8], value: &[u8], ttl_ms: u64) -> Result<(), Error> {
        if self.lists { list_side(side, key, value, ttl_ms) } else { Ok(()) }
    }

    /// Whether the backup decides on this record, as it does if the record is from before the loss.
    fn may_replace(self, record: &Record) -> bool {
        self.overwrite
            || self.behind.get(&record.partition_id).is_some_and(|backed_up| record.position <= *backed_up)
    }

    /// Writes a record of the backup if it is missing or outdated.
    async fn put(self, Item { key, value, ttl_ms, .. }: Item, is_changed: bool) -> Result<Outcome, Error> {
        let (expect, outcome) = match self.client.get_with_ttl(key.clone(), Consistency::Linearizable).await?
        {
            None if self.overwrite || !is_changed => (Expect::Absent, Outcome::Written),
            Some(record) if record.value == value && record.ttl_ms == ttl_ms => return Ok(Outcome::Same),
            Some(record) if self.may_replace(&record) => (unchanged(&record), Outcome::Updated),
            current => {
                current.map_or(Ok(()), |it| self.list_kept(CLUSTER, &it.key, &it.value, it.ttl_ms))?;
                self.list_kept(BACKUP, &key, &value, ttl_ms)?;
                return Ok(Outcome::Changed);
            }
        };
        let put = Operation::put(key, value, (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms)));
        self.write(put.only_if(expect), outcome).await
    }

    /// Deletes the records from before the loss that the backup no longer has.
    async fn delete_others(
        self,
        partition_id: u32,
        backed_up: &mut KeySet,
        counts: &mut Counts,
        differing: &mut BTreeSet<u32>,
    ) -> Result<(), Error> {
        let mut query = ListQuery { partition_id, page_size: PAGE_RECORDS_MAX, ..ListQuery::default() };
        loop {
            let (page, mut deletes) = (list(self.client, query.clone()).await?, Vec::new());
            for record in &page.records {
                // A misplaced record's key belongs to a partition that may not have been read from the backup.
                if !self.prepared.wanted.has(&record.key) || backed_up.contains(&record.key)? {
                    continue;
                }
                if self.may_replace(record) {
                    deletes.push(Operation::delete(record.key.clone()).only_if(unchanged(record)));
                } else {
                    self.list_kept(CLUSTER, &record.key, &record.value, record.ttl_ms)?;
                    counts.add(Outcome::Changed);
                    differing.insert(partition_id);
                }
            }
            let deletes = stream::iter(deletes).map(|delete| self.write(delete, Outcome::Deleted));
            let mut deletes = deletes.buffer_unordered(self.in_flight);
            while let Some(outcome) = deletes.try_next().await? {
                counts.add(outcome);
            }
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            query.page_token = page.next_page_token;
        }
    }

    /// Has this outcome, unless a client has changed the key meanwhile, or holds it as a lock.
    async fn write(self, operation: Operation, outcome: Outcome) -> Result<Outcome, Error> {
        if self.dry_run {
            return Ok(outcome);
        }
        match Box::pin(self.writer.write([operation])).await {
            Ok(_) => Ok(outcome),
            Err(error)
                if error.is_precondition_failed()
                    || error.refusal().is_some_and(|it| it.reason == "KEY_LOCKED") =>
            {
                Ok(Outcome::Kept)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The condition that nobody has written this record since it was read.
fn unchanged(record: &Record) -> Expect {
    record.revision.map_or(Expect::Version(record.version), Expect::from)
}
