//! `evenkeel restore --lost-writes`: gives a cluster back the writes that a backup has, and that it has lost since.
//!
//! A partition's log and its backup are two prefixes of one history. If the survivor's was the longer, nothing is
//! written. Otherwise the backup has the later state of every key, except for those that clients have changed since the
//! recovery. Those have a position beyond the backup's, or a delete among the partition's retained changes.
//!
//! Every write is conditional on what was read, and itself gets a later position. So the command can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, Expect, ListQuery, Operation};
use evenkeel_cluster::chain::Positions;
use evenkeel_cluster::history::losses;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::Record;
use futures::{StreamExt, TryStreamExt, future, stream};
use serde_json::json;

use super::damage::{Damage, Present, has_recovered_twice};
use super::input::{Backup, Files, Input, Target};
use super::overwrite::GETS_IN_FLIGHT_MAX;
use super::prepared::Prepared;
use crate::capture::{PAGE_RECORDS_MAX, list};
use crate::directory::digits;
use crate::error::Error;
use crate::format::listed;
use crate::key_set::{KeySet, KeySetBuilder};
use crate::progress::Progress;
use crate::selection::Only;

/// How many records had which outcome, or would have in a dry run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    written: u64,
    updated: u64,
    deleted: u64,
}

pub async fn run(
    client: &Client,
    input: Input,
    in_flight: usize,
    dry_run: bool,
    output: Output,
) -> Result<(), Error> {
    let present = Present::read(client, Vec::new()).await?;
    let backup = backup_before_loss(input, &present)?;
    let at = backup.last().at();
    let behind = Box::pin(partitions_behind(&backup, &present)).await?;
    let partitions: BTreeSet<u32> = behind.keys().copied().collect();
    let mut counts = Counts::default();
    if !behind.is_empty() {
        let only = Only::among(partitions.clone(), present.owners.clone())?;
        let plan = backup.plan(b"").for_cluster(client, true).await?;
        let prepared = Prepared::select(backup, plan, Default::default(), Some(only))?;
        prepared.plan.check_rights(client, prepared.records()).await?;
        let repair = Repair {
            client,
            prepared: &prepared,
            behind: &behind,
            in_flight: in_flight.min(GETS_IN_FLIGHT_MAX),
            dry_run,
        };
        let repaired = Box::pin(repair.run(&present)).await;
        counts = repaired.map_err(|error| error.context("", "; the same command continues it"))?;
    }
    let Counts { written, updated, deleted } = counts;
    let text = if behind.is_empty() {
        format!("the cluster lacks no write of the backup as of {at}; nothing was changed")
    } else {
        format!(
            "{}partition {} was behind the backup as of {at}: {written} written, {updated} updated, {deleted} deleted",
            if dry_run { "dry run, which has changed nothing: " } else { "" },
            listed(&partitions)
        )
    };
    let data = json!({
        "dryRun": dry_run, "partitions": partitions, "at": at,
        "written": written, "updated": updated, "deleted": deleted,
    });
    Ok(output.show(|| text, || data)?)
}

/// Without `--until`, a directory gives the last backup before the latest loss, whatever has been added since.
fn backup_before_loss(mut input: Input, present: &Present) -> Result<Backup, Error> {
    let ours = present.cluster.origin.cluster;
    input.choose_cluster(&digits(ours), Target::Repaired)?;
    if let (Files::Directory(directory), None) = (&mut input.files, &input.until) {
        let found = directory.last_before_loss(&present.positions);
        let found = found.map_err(|error| error.context("", "; or choose an earlier backup with --until"))?;
        if let Some((chain, _)) = found {
            let newest = chain.last().time;
            directory.chains.retain(|chain| chain.last().time <= newest);
        }
    }
    let backup = input.check(None)?;
    if backup.last().header.cluster() != ours {
        return Err(Error::Conflict(
            "the backup is of another cluster, and --lost-writes repairs only its own; check the gateway's address, or \
             leave the flag out to fill a new cluster"
                .into(),
        ));
    }
    Ok(backup)
}

/// The partitions that lack writes of the backup, each with the position that the backup has for its keys.
async fn partitions_behind(backup: &Backup, present: &Present) -> Result<Positions, Error> {
    const FALLBACK: &str =
        "nothing was written. --keep-existing adds the records that are missing, including deleted ones";
    let last = backup.last();
    let Some(positions) = last.positions().filter(|_| last.header.only.is_empty()) else {
        return Err(Error::Conflict(format!(
            "--lost-writes needs a backup of all partitions, by release 0.5.0 or later; {FALLBACK}"
        )));
    };
    let damage = present.damage_since(positions).await?;
    let unknown: BTreeSet<u32> =
        damage.iter().filter(|(_, of)| **of == Damage::Unknown).map(|(id, _)| *id).collect();
    if !unknown.is_empty() {
        return Err(Error::Conflict(format!(
            "partition {} does not say whether its survivor was behind the backup, which needs release 0.6.0 on all \
             brokers and gateways during the recovery; {FALLBACK}",
            listed(&unknown)
        )));
    }
    if damage.is_empty() {
        let beginning = (1..=present.owners.first_count()).map(|id| (id, 1)).collect();
        let earlier = losses(&beginning, positions);
        let remedy = if earlier.is_empty() {
            "To undo a delete, or after all disks were put back to a snapshot, give --keep-existing or --overwrite instead".to_owned()
        } else {
            format!("Partition {} had one before it: name an earlier backup", listed(&earlier))
        };
        return Err(Error::Conflict(format!(
            "no partition has recovered from a loss since the backup as of {}; nothing was written. {remedy}",
            last.at()
        )));
    }
    let behind = damage.into_iter().filter_map(|(id, damage)| match damage {
        Damage::Behind { backed_up } => Some((id, backed_up)),
        Damage::Ahead | Damage::Unknown => None,
    });
    Ok(behind.collect())
}

#[derive(Clone, Copy)]
struct Repair<'a> {
    client: &'a Client,
    /// The backup's records of the partitions that are `behind`.
    prepared: &'a Prepared,
    behind: &'a BTreeMap<u32, u64>,
    in_flight: usize,
    dry_run: bool,
}

impl Repair<'_> {
    async fn run(self, present: &Present) -> Result<Counts, Error> {
        let (mut changed, mut knows_deletes) = (KeySetBuilder::default(), true);
        for (partition, backed_up) in self.behind {
            knows_deletes &= !has_recovered_twice(*backed_up, present.positions[partition]);
            knows_deletes &= Box::pin(present.changed_since_recovery(*partition, &mut changed)).await?;
        }
        let mut changed = changed.finish()?;
        if !knows_deletes
            && let missing @ 1.. = (Self { dry_run: true, ..self }).put_all(&mut changed).await?.written
        {
            note(format_args!(
                "warning: the brokers no longer have all changes since the recovery, so some of the {missing} missing \
                 records that this writes may have been deleted since"
            ));
        }
        if !self.dry_run {
            self.prepared.plan.apply(self.client).await?;
        }
        let mut counts = self.put_all(&mut changed).await?;
        let mut backed_up = KeySetBuilder::default();
        self.prepared.records().try_for_each(|item| backed_up.insert(&item?.key))?;
        let mut backed_up = backed_up.finish()?;
        for partition in self.behind.keys() {
            counts.deleted += Box::pin(self.delete_others(*partition, &mut backed_up)).await?;
        }
        Ok(counts)
    }

    /// Whether the record is from before the loss, so that the backup has its key's later state.
    fn predates_backup(self, record: &Record) -> bool {
        self.behind.get(&record.partition_id).is_some_and(|backed_up| record.position <= *backed_up)
    }

    /// Writes the backup's records that are missing or outdated, except for the `changed` keys.
    async fn put_all(self, changed: &mut KeySet) -> Result<Counts, Error> {
        let progress = Progress::of_lines("compared");
        let unchanged = stream::iter(self.prepared.records()).try_filter_map(|item| {
            progress.bar.inc(1);
            future::ready(
                changed
                    .contains(&item.key)
                    .map(|is_changed| (!is_changed).then_some(item))
                    .map_err(Error::from),
            )
        });
        let mut puts = unchanged.map_ok(|item| Box::pin(self.put(item))).try_buffer_unordered(self.in_flight);
        let mut counts = Counts::default();
        while let Some(replaced) = puts.try_next().await? {
            match replaced {
                Some(Expect::Absent) => counts.written += 1,
                Some(_) => counts.updated += 1,
                None => {}
            }
        }
        Ok(counts)
    }

    /// Returns what the write has replaced, if there was one.
    async fn put(self, Item { key, value, ttl_ms, .. }: Item) -> Result<Option<Expect>, Error> {
        let expect = match self.client.get_with_ttl(key.clone(), Consistency::Linearizable).await? {
            None => Expect::Absent,
            Some(record)
                if self.predates_backup(&record) && (record.value != value || record.ttl_ms != ttl_ms) =>
            {
                unchanged(&record)
            }
            Some(_) => return Ok(None),
        };
        let put = Operation::put(key, value, (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms)));
        Ok(self.write(put.only_if(expect)).await?.then_some(expect))
    }

    /// Deletes the records from before the loss that the backup no longer has, and returns how many.
    async fn delete_others(self, partition_id: u32, backed_up: &mut KeySet) -> Result<u64, Error> {
        let (mut query, mut deleted) =
            (ListQuery { partition_id, page_size: PAGE_RECORDS_MAX, ..ListQuery::default() }, 0);
        loop {
            let (page, mut deletes) = (list(self.client, query.clone()).await?, Vec::new());
            for record in page.records.iter().filter(|record| self.predates_backup(record)) {
                // A misplaced record's key belongs to a partition that may not have been read from the backup.
                if self.prepared.wanted.has(&record.key) && !backed_up.contains(&record.key)? {
                    deletes.push(Operation::delete(record.key.clone()).only_if(unchanged(record)));
                }
            }
            let mut deletes =
                stream::iter(deletes).map(|delete| self.write(delete)).buffer_unordered(self.in_flight);
            while let Some(is_deleted) = deletes.try_next().await? {
                deleted += u64::from(is_deleted);
            }
            if page.next_page_token.is_empty() {
                return Ok(deleted);
            }
            query.page_token = page.next_page_token;
        }
    }

    /// Returns false if a client has changed the key meanwhile, or holds it as a lock.
    async fn write(self, operation: Operation) -> Result<bool, Error> {
        if self.dry_run {
            return Ok(true);
        }
        match Box::pin(self.client.write([operation])).await {
            Ok(_) => Ok(true),
            Err(error)
                if error.is_precondition_failed()
                    || error.refusal().is_some_and(|it| it.reason == "KEY_LOCKED") =>
            {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The condition that nobody has written this record since it was read.
fn unchanged(record: &Record) -> Expect {
    record.revision.map_or(Expect::Version(record.version), Expect::from)
}
