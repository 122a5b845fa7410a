//! `evenkeel restore`: writes the records of a backup into a cluster, whatever its partitions.
//!
//! The files are read three times: to verify them, to find the last line of each key, and to write those lines.
//! Before the first write, [`crate::preflight`] checks the cluster and the caller's rights, and the cluster gets a
//! [`crate::mark`]. [`evenkeel_admin::import::writers`] explains how an interrupted restore is resumed.

mod input;
mod prepared;
mod selection;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::import::writers::{Existing, Tally, TooLarge, Writers};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_client::{Client, ClusterUuid, ListQuery};
use serde_json::json;

use self::input::{Backup, Files, Input, Target};
use self::prepared::Prepared;
use self::selection::{Only, Wanted};
use crate::directory::digits;
use crate::error::Error;
use crate::latest::Latest;
use crate::mark::{self, Mark};
use crate::preflight::{Plan, started_topology};
use crate::progress::Progress;

/// A restore into a cluster.
pub struct Restore {
    /// A file, a directory, or `-` for standard input.
    pub file: PathBuf,
    /// The time to restore, as it was typed; `None` for the last cut.
    pub until: Option<String>,
    /// In a directory, only this cluster's backups count. It comes from [`crate::parse_cluster`].
    pub cluster: Option<String>,
    /// Empty for all keys.
    pub prefix: Bytes,
    /// Only the keys of these partitions of the cluster; empty for all.
    pub partitions: BTreeSet<u32>,
    /// How many partitions the cluster had when those were lost; `None` for as many as in the full backup.
    pub out_of: Option<u32>,
    /// What happens to records that the cluster has.
    pub existing: Existing,
    /// Makes every check, and changes nothing.
    pub dry_run: bool,
    /// A dry run for the empty cluster that will replace this one.
    pub as_if_empty: bool,
    /// Most writes in flight.
    pub in_flight: usize,
    pub output: Output,
}

impl Restore {
    /// Writes the records, and prints how many. The same restore continues after an interruption.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        let input = Input::open(&self.file, self.cluster.as_deref(), self.until.as_deref())?;
        let tally = Arc::<Tally>::default();
        let mut restore = Restorer {
            existing: self.existing,
            prefix: self.prefix,
            only: None,
            writers: self.in_flight,
            tally: &tally,
        };
        if self.as_if_empty {
            return Box::pin(restore.prepare_as_if_empty(input, connection)).await?.show_dry_run(self.output);
        }
        let client = connection.client_for(self.in_flight).await?;
        restore.only = Only::of(self.partitions, &client).await?;
        let prepared = Box::pin(restore.prepare(&client, input)).await?;
        if let Some(only) = &restore.only {
            let had = self.out_of.map(|count| only.earlier_count(count)).transpose()?;
            only.refuse_unnamed_children(had.unwrap_or(prepared.backup.last().header.partitions))?;
        }
        if self.dry_run {
            return prepared.show_dry_run(self.output);
        }
        Box::pin(restore.write(&client, &prepared, self.until.as_deref())).await?;
        let ([written, there, updated, ..], last) = (tally.counts(), prepared.backup.last());
        self.output.show(
            || tally.summary(),
            || {
                json!({
                    "written": written, "alreadyThere": there, "updated": updated,
                    "consistent": last.is_consistent(), "at": last.at(),
                })
            },
        )?;
        Ok(())
    }
}

/// The passes of a restore.
struct Restorer<'a> {
    existing: Existing,
    /// Empty for all keys.
    prefix: Bytes,
    only: Option<Only>,
    writers: usize,
    tally: &'a Arc<Tally>,
}

impl Restorer<'_> {
    fn is_whole(&self) -> bool {
        self.prefix.is_empty() && self.only.is_none()
    }

    /// Makes every check, and changes nothing.
    async fn prepare(&self, client: &Client, mut input: Input) -> Result<Prepared, Error> {
        let (target, count) = started_topology(client)
            .await
            .map(|found| (ClusterUuid::from_wire(&found.cluster_uuid), found.partitions_count))?;
        let mark = if self.is_whole() { Mark::read(client).await? } else { None };
        let record = if self.existing == Existing::Fail { self.some_record(client).await? } else { None };
        let state = match (&mark, &record) {
            _ if !self.is_whole() => Target::Repaired,
            (Some(_), _) => Target::HalfRestored,
            (None, None) if self.existing == Existing::Fail => Target::Empty,
            (None, _) => Target::MayHaveRecords,
        };
        input.choose_cluster(&digits(target), state)?;
        if let (Some(key), None) = (&record, &mark) {
            return Err(Error::Conflict(format!(
                "the cluster has records, such as {:?}; with --overwrite those of the backup replace them where keys are the same, \
                     and others stay. With --keep-existing they all stay",
                readable(key)
            )));
        }
        if let (Files::Directory(directory), Some(only), None) = (&input.files, &self.only, &input.until) {
            directory.refuse_after_loss(&only.partitions)?;
        }
        let backup = input.check(mark.as_ref())?;
        match mark {
            Some(mark) if mark.is_of(backup.last()) => note("continuing the interrupted restore"),
            Some(Mark { at, .. }) if record.is_some() => {
                return Err(Error::Conflict(format!(
                    "the cluster has a part of another backup, as of {at}; continue that restore with its files and \
                         --until {at}. With --overwrite this one is mixed into it"
                )));
            }
            Some(Mark { at, .. }) => note(format_args!(
                "warning: a restore of another backup, as of {at}, was interrupted; what only that one has written stays"
            )),
            None => {}
        }
        let had = backup.last().partitions_at_end();
        if self.is_whole() && (1..had).contains(&count) {
            note(format_args!(
                "note: the backup is of {had} partitions, and this cluster has {count}; `evenkeel cluster set-partitions {}` \
                 doubles them",
                2 * count
            ));
        }
        let mut plan = backup.plan(&self.prefix);
        if !self.prefix.is_empty() && target.is_some() && target == backup.last().header.cluster() {
            // Its tokens have only risen since, and raising them needs the right to write every key.
            plan.token_floor = None;
        }
        let prepared = self.select(backup, plan.for_cluster(client, self.only.is_some()).await?)?;
        prepared.plan.check_rights(client, prepared.records()).await?;
        Ok(prepared)
    }

    /// The files come first, since the cluster that is about to be replaced may not respond.
    async fn prepare_as_if_empty(&self, input: Input, connection: &Connection) -> Result<Prepared, Error> {
        let backup = input.check(None)?;
        note(format_args!("{} is intact; checking the rights", backup.parts[0].name));
        let plan = backup.plan(&self.prefix);
        let prepared = self.select(backup, plan)?;
        prepared.plan.check_rights(&connection.client().await?, prepared.records()).await?;
        Ok(prepared)
    }

    /// The key of a record that the restore may meet.
    async fn some_record(&self, client: &Client) -> Result<Option<Bytes>, Error> {
        // 0 lists all partitions.
        for partition_id in self.only.as_ref().map_or_else(|| [0].into(), |only| only.partitions.clone()) {
            let query =
                ListQuery { prefix: self.prefix.clone(), partition_id, page_size: 1, ..ListQuery::default() };
            if let Some(record) = client.list(query).await?.records.into_iter().next() {
                return Ok(Some(record.key));
            }
        }
        Ok(None)
    }

    /// The second pass.
    fn select(&self, backup: Backup, plan: Plan) -> Result<Prepared, Error> {
        let rules = [&plan.declared[..], &plan.missing[..]].concat();
        let wanted = Wanted { prefix: self.prefix.clone(), only: self.only.clone(), rules };
        let progress = Progress::of_lines("sorted");
        let lines = backup.lines().inspect(|_| progress.bar.inc(1));
        let latest = Latest::find(wanted.clone().filter(lines), &backup.changed)?;
        drop(progress);
        if latest.count() == 0 && !self.is_whole() {
            let none = match self.only {
                Some(_) => "no such record was in these partitions".to_owned(),
                None => format!("no key began with {:?}", readable(&self.prefix)),
            };
            let at = backup.last().at();
            note(format_args!(
                "warning: as of {at} {none}; give --until a time before they were deleted or lost"
            ));
        }
        Ok(Prepared { backup, plan, wanted, latest })
    }

    /// `until` is as it was typed.
    async fn write(&self, client: &Client, prepared: &Prepared, until: Option<&str>) -> Result<(), Error> {
        let replaced = match self.existing {
            Existing::Replace | Existing::ReplaceUnlessLocked => {
                "; records with the same keys are replaced, others stay"
            }
            Existing::Keep | Existing::Fail => "",
        };
        note(format_args!("restoring {}{replaced}", prepared.description()));
        let id = match self.is_whole() {
            true => Mark::new(prepared.backup.last(), until).set(client).await?,
            false => None,
        };
        if let Err(error) = self.write_records(client, prepared).await {
            let flag = if self.existing == Existing::Keep { "--keep-existing" } else { "--overwrite" };
            let held = match id {
                Some(_) => {
                    ". Until then, or until `evenkeel restore --abandon`, the cluster grants no shard or lock"
                }
                None => "",
            };
            let so_far = self.tally.summary();
            return Err(error.context(
                "",
                format!(
                    "; so far: {so_far}. With {flag} it resumes: existing records are not written again{held}"
                ),
            ));
        }
        let [written, there, updated, ..] = self.tally.counts();
        if !self.is_whole() && written + updated == 0 && there > 0 {
            note(format_args!(
                "the cluster already has these records as of {}; for deleted or lost ones, give --until an earlier time",
                prepared.backup.last().at()
            ));
        }
        match id {
            Some(id) => mark::clear(client, id).await,
            None => Ok(()),
        }
    }

    async fn write_records(&self, client: &Client, prepared: &Prepared) -> Result<(), Error> {
        for rule in &prepared.plan.missing {
            client.colocate(&rule.prefix, rule.segments).await?;
        }
        if let Some(floor) = prepared.plan.token_floor {
            client.raise_tokens(floor).await?;
        }
        let progress = Progress::of_records(prepared.latest.count());
        let (count, existing, tally) = (self.writers, self.existing, Arc::clone(self.tally));
        let writers =
            Writers { count, existing, too_large: TooLarge::Fail, bar: progress.bar.clone(), tally };
        writers.write(client, prepared.records()).await
    }
}
