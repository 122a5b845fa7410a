//! `evenkeel restore`: writes the records of a backup into a cluster, whatever its partitions.
//!
//! The files are read three times: to verify them, to find the last line of each key, and to write those lines.
//! Before the first write, [`crate::preflight`] checks the cluster and the caller's rights, and the cluster gets a
//! [`crate::mark`]. [`evenkeel_admin::import::writers`] explains how an interrupted restore is resumed.

mod command_line;
mod differences;
mod distance;
mod input;
mod lost_writes;
mod overwrite;
mod prepared;
mod present;
mod repair;
mod survivors;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use bytes::Bytes;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::import::writers::{Existing, Tally, TooLarge, Writers};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::quoted;
use evenkeel_client::{Client, ClusterUuid, ListQuery};
use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_protocol::token_floor;
use serde_json::json;

use self::distance::{Goal, closer, refuse_gap};
use self::input::{Backup, Files, Input, Target};
use self::lost_writes::LostWrites;
use self::overwrite::Differing;
use self::prepared::Prepared;
use self::survivors::Survivors;
use crate::directory::digits;
use crate::error::Error;
use crate::feed::owners;
use crate::format::listed;
use crate::losses::Losses;
use crate::mark;
use crate::preflight::{Plan, started_topology};
use crate::progress::Progress;
use crate::selection::Only;

/// Derives the client whose writes carry the fence and the locks of the job that a restore runs in.
type Guard = dyn Fn(Client) -> Client + Send + Sync;

/// A restore into a cluster.
pub struct Restore {
    /// A file, a directory, or `-` for standard input.
    pub file: PathBuf,
    /// Saved disks, or backups of some partitions. Each partition comes from the latest of these and `file`.
    pub survivors: Vec<PathBuf>,
    /// Where the latest is unknown, the first of these that may be it.
    pub prefer: Vec<PathBuf>,
    /// Applies only the writes that the backup's own cluster has lost. No prefix goes with it.
    pub lost_writes: bool,
    /// The time to restore, as it was typed; `None` for the last cut.
    pub until: Option<String>,
    /// In a directory, only this cluster's backups count. It comes from [`crate::parse_cluster`].
    pub cluster: Option<String>,
    /// Empty for all keys.
    pub prefix: Bytes,
    /// Only the keys of these partitions of the cluster; empty for all.
    pub partitions: BTreeSet<u32>,
    /// How many partitions the cluster had when those were lost, or the files have; `None` for as many as in the full
    /// backup.
    pub out_of: Option<u32>,
    /// What happens to records that the cluster has.
    pub existing: Existing,
    /// Makes every check, and changes nothing.
    pub dry_run: bool,
    /// A dry run that prints the records that differ, in place of a summary.
    pub diff: bool,
    /// A dry run for the empty cluster that will replace this one.
    pub as_if_empty: bool,
    /// Most writes in flight.
    pub in_flight: usize,
    /// Derives the client that writes the records, from the one that does all else.
    pub guard: Box<Guard>,
    pub output: Output,
}

impl Restore {
    /// Writes the records, and prints how many. The same restore continues after an interruption.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        let mut input = Input::open(&self.file, self.cluster.as_deref(), self.until.as_deref())?;
        input.survivors = Survivors::open(&self.file, &self.survivors, &self.prefer, self.diff)?;
        let dry_run = self.dry_run || self.diff;
        if self.lost_writes {
            let client = &connect(connection, self.in_flight).await?;
            let lost = LostWrites {
                client,
                writer: &(self.guard)(client.clone()),
                partitions: &self.partitions,
                // With any flag, it lists what the repair leaves without --overwrite.
                existing: if self.diff { Existing::Keep } else { self.existing },
                in_flight: self.in_flight,
                dry_run,
                lists: self.diff,
            };
            return Box::pin(lost.run(input, self.output)).await;
        }
        let mut survivors = self.survivors.iter().map(|path| for_another_shell(path));
        let typed = RestoreSource {
            until: mark::hash(self.until.as_deref()),
            path: Some(for_another_shell(&self.file)),
            survivors: survivors.next(),
            more_survivors: survivors.collect(),
            prefer: self.prefer.iter().map(|path| for_another_shell(path)).collect(),
            overwrite: (self.existing != Existing::Fail).then_some(self.existing != Existing::Keep),
            ..RestoreSource::default()
        };
        let tally = Arc::<Tally>::default();
        let mut restore = Restorer {
            existing: if self.diff { Existing::Keep } else { self.existing },
            prefix: self.prefix,
            only: None,
            writers: self.in_flight,
            guard: &*self.guard,
            tally: &tally,
        };
        if self.as_if_empty {
            let prepared = Box::pin(restore.prepare_as_if_empty(input, connection)).await?;
            return if self.diff { Ok(()) } else { prepared.show_dry_run(self.output) };
        }
        let client = connect(connection, self.in_flight).await?;
        restore.only = Only::out_of(self.partitions, self.out_of, &client).await?;
        let mut prepared = Box::pin(restore.prepare(&client, input)).await?;
        if let Some(only) = &restore.only {
            only.check_count(
                self.out_of,
                prepared.backup.last().header.partitions,
                prepared.backup.combined.count,
            )?;
        }
        if self.diff {
            let (differing, missing) = Box::pin(overwrite::compare(&client, &prepared, true)).await?;
            note(format_args!(
                "{} records have other values in the cluster, and {missing} are missing there; nothing was changed",
                differing.count
            ));
            return Ok(());
        }
        if dry_run {
            if self.existing == Existing::Keep {
                let (differing, _) = Box::pin(overwrite::compare(&client, &prepared, false)).await?;
                differing.warn(&prepared, self.existing);
                prepared.differing = Some(differing.count);
            }
            return prepared.show_dry_run(self.output);
        }
        Box::pin(restore.write(&client, &prepared, typed)).await?;
        prepared.backup.combined.explain_overruled(prepared.cluster_count);
        restore.show(&prepared, self.output)
    }
}

/// A client that is served while applications are refused.
async fn connect(connection: &Connection, in_flight: usize) -> Result<Client, Error> {
    let client = connection.client_for(in_flight).await?;
    client.identify_as_restore();
    Ok(client)
}

/// A path as it works from any working directory. Every kind of pipe is `-`.
fn for_another_shell(path: &Path) -> String {
    let found = std::fs::canonicalize(path)
        .ok()
        .filter(|found| path != Path::new("-") && (found.is_file() || found.is_dir()));
    found.map_or_else(|| "-".to_owned(), |found| found.to_string_lossy().into_owned())
}

/// The passes of a restore.
struct Restorer<'a> {
    existing: Existing,
    /// Empty for all keys.
    prefix: Bytes,
    only: Option<Only>,
    writers: usize,
    guard: &'a Guard,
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
        let mark = if self.is_whole() { mark::read(client).await? } else { None };
        let record = self.some_record(client).await;
        let is_empty = matches!(record, Ok(None));
        let is_awaited = mark.as_ref().is_some_and(|mark| mark.is_awaited);
        let closes = is_empty || is_awaited || mark.as_ref().is_some_and(|mark| mark.closes);
        let mark = mark.filter(|mark| !mark.is_awaited);
        // With a flag that accepts records, a token with prefixes need not be able to list them.
        let record = if self.existing == Existing::Fail { record? } else { None };
        let state = match (&mark, &record) {
            _ if !self.is_whole() => Target::Repaired,
            (Some(mark), _) => Target::HalfRestored(mark),
            (None, None) if self.existing == Existing::Fail => Target::Empty,
            (None, _) => Target::MayHaveRecords,
        };
        input.choose_cluster(&digits(target), state)?;
        if let (Some(key), None) = (&record, &mark) {
            return Err(Error::Conflict(format!(
                "the cluster has records, such as {}; with --overwrite those of the backup replace them where keys are the same, \
                     and others stay. With --keep-existing they all stay",
                quoted(key)
            )));
        }
        if let (Files::Directory(directory), None) = (&input.files, &input.until) {
            match &self.only {
                Some(only) => directory.refuse_after_loss(|id| only.partitions.contains(&id))?,
                None if is_awaited && input.survivors.is_empty() => directory.refuse_after_loss(|_| true)?,
                None => {}
            }
        }
        let until = input.until.as_ref().map(|(_, time)| *time);
        let backup = input.check(mark.as_ref())?;
        if let (Some(directory), None, true) = (&backup.directory, until, is_awaited) {
            // Only now is it known which of the backup's lost partitions the other files replace.
            let unrestored = backup.combined.unrestored();
            directory.refuse_after_loss(|id| unrestored.contains(&id))?;
        }
        let is_continued = mark.as_ref().is_some_and(|mark| mark.checksum == backup.checksum());
        match mark {
            Some(_) if is_continued => note("continuing the interrupted restore"),
            Some(mark) if !is_empty => {
                return Err(Error::Conflict(format!(
                    "the cluster has a part of another backup than this one, which is as of {}; nothing was written. \
                     Continue that restore with `{}`. For this backup, start with an empty cluster, or mix the two \
                     after `evenkeel restore --abandon`",
                    backup.newest().at(),
                    mark.command()
                )));
            }
            _ => {}
        }
        let had = backup.combined.count;
        if self.is_whole() && (1..had).contains(&count) {
            note(format_args!(
                "note: the backup is of {had} partitions, and this cluster has {count}; `evenkeel cluster set-partitions {}` \
                 doubles them",
                2 * count
            ));
        }
        let mut plan = backup.plan(&self.prefix);
        plan.is_own = target.is_some() && target == backup.last().header.cluster();
        // Raising tokens needs the right to write every key. A cluster's own have only risen since, and those of any
        // cluster exceed the wall clock.
        if !self.prefix.is_empty() && (plan.is_own || plan.token_floor < Some(token_floor(SystemTime::now())))
        {
            plan.token_floor = None;
        }
        let plan = plan.for_cluster(client, self.only.is_some()).await?;
        let mut prepared = self.select(backup, plan, until.is_some())?;
        prepared.closes = closes;
        prepared.cluster_count = count;
        // A cluster's own partitions refuse applications by themselves.
        let replaces_cluster = closes && self.is_whole() && !prepared.plan.is_own;
        prepared.stays_awaited = is_awaited && prepared.backup.lacks_partitions()
            || replaces_cluster && !prepared.backup.combined.unrestored().is_empty();
        prepared.plan.check_rights(client, prepared.records()).await?;
        if let Prepared { backup, plan: Plan { is_own: true, .. }, .. } = &prepared {
            if let Some(until) = until.filter(|until| *until > backup.last().at() && !is_continued) {
                let partitions = match &self.only {
                    Some(only) => only.serving().collect(),
                    None => owners(client).await?.serving().map(|id| id.0).collect(),
                };
                Box::pin(refuse_gap(client, backup, until, partitions, &self.prefix)).await?;
            }
            let searched = backup.directory.as_ref().filter(|_| until.is_none());
            let closer = Box::pin(closer(client, backup.last(), searched, Goal::Newest)).await;
            if let (Ok(Some(closer)), None) = (&closer, until) {
                note(format_args!("warning: the cluster {closer}"));
            }
            prepared.has_better = !matches!(closer, Ok(None));
        }
        if self.prefix.is_empty() {
            prepared.losses = Losses::read(client).await?;
            prepared.refilled = Box::pin(self.refilled(client, &prepared)).await?;
            prepared.repairs = prepared.repairs_by_refill(owners(client).await?.first_count());
        }
        prepared.has_better |= prepared.plan.is_own && prepared.backup.is_incomplete();
        if !is_empty && overwrite::replaces(self.existing) {
            prepared.replaces = Some(Box::pin(overwrite::announce(client, &prepared)).await?);
        }
        Ok(prepared)
    }

    /// The lost partitions that will be exactly as in the best backup. One that has records
    /// may keep outdated ones, which only `--lost-writes` finds.
    async fn refilled(&self, client: &Client, prepared: &Prepared) -> Result<Losses, Error> {
        let candidates = prepared.losses.filter(|id, recovery| {
            !prepared.has_better
                && self.only.as_ref().is_none_or(|only| !only.is_of_files && only.partitions.contains(&id))
                && prepared.backup.combined.can_repair(id, prepared.cluster_count, recovery)
        });
        let mut exact = BTreeSet::new();
        for id in candidates.partitions() {
            if prepared.closes || self.record_in(client, id).await?.is_none() {
                exact.insert(id);
            }
        }
        Ok(candidates.filter(|id, _| exact.contains(&id)))
    }

    /// The files come first, since the cluster that is about to be replaced may not respond.
    async fn prepare_as_if_empty(&self, input: Input, connection: &Connection) -> Result<Prepared, Error> {
        let has_until = input.until.is_some();
        let backup = input.check(None)?;
        note(format_args!("{} is intact; checking the rights", backup.parts[0].name));
        let plan = backup.plan(&self.prefix);
        let prepared = self.select(backup, plan, has_until)?;
        prepared.plan.check_rights(&connect(connection, 1).await?, prepared.records()).await?;
        Ok(prepared)
    }

    /// The key of a record that the restore may meet.
    async fn some_record(&self, client: &Client) -> Result<Option<Bytes>, Error> {
        // 0 lists all partitions.
        let named = self.only.as_ref().filter(|only| !only.is_of_files);
        for partition_id in named.map_or_else(|| [0].into(), |only| only.partitions.clone()) {
            if let Some(key) = self.record_in(client, partition_id).await? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    async fn record_in(&self, client: &Client, partition_id: u32) -> Result<Option<Bytes>, Error> {
        let query =
            ListQuery { prefix: self.prefix.clone(), partition_id, page_size: 1, ..ListQuery::default() };
        Ok(client.list(query).await?.records.into_iter().next().map(|record| record.key))
    }

    /// The second pass. Says so if its result is unlikely to be what the operator wants.
    fn select(&self, backup: Backup, plan: Plan, has_until: bool) -> Result<Prepared, Error> {
        backup.warn_if_incomplete(self.only.as_ref());
        let prepared = Prepared::select(backup, plan, self.prefix.clone(), self.only.clone())?;
        if prepared.latest.count() > 0 {
            return Ok(prepared);
        }
        let (name, at) = (prepared.backup.name(), prepared.backup.newest().at());
        let none = match self.only {
            Some(_) => "no such record was in these partitions".to_owned(),
            None if !self.is_whole() => format!("no key began with {}", quoted(&self.prefix)),
            None if has_until => "the cluster had no record".to_owned(),
            None => {
                return Err(Error::Conflict(format!(
                    "{name} has no record as of {at}, so it may have been taken after the loss; nothing was written. \
                     Choose an earlier backup, or confirm this one with --until {at}"
                )));
            }
        };
        note(format_args!(
            "warning: as of {at} {none}; give --until a time before they were deleted or lost"
        ));
        Ok(prepared)
    }

    /// `typed` has what the mark remembers of the command line.
    async fn write(&self, client: &Client, prepared: &Prepared, typed: RestoreSource) -> Result<(), Error> {
        let overwrites = overwrite::replaces(self.existing);
        let replaced = if overwrites { "; records with the same keys are replaced, others stay" } else { "" };
        note(format_args!("restoring {}{replaced}", prepared.description()));
        let last = prepared.backup.last();
        let source = RestoreSource {
            checksum: prepared.backup.checksum(),
            at: last.at().to_string(),
            cluster: Some(digits(last.header.cluster())),
            has_better: prepared.has_better,
            closes: prepared.closes,
            ..typed
        };
        let awaited = RestoreSource { is_awaited: true, ..RestoreSource::default() };
        let awaited_id = if prepared.stays_awaited { mark::set(client, &awaited).await? } else { None };
        let id =
            if self.is_whole() && !prepared.stays_awaited { mark::set(client, &source).await? } else { None };
        if let Err(error) = self.write_records(client, prepared, id.or(awaited_id)).await {
            if let Some(why) = mark::why_gone(client, id.or(awaited_id)).await {
                return Err(Error::Conflict(format!(
                    "{why}, so it writes nothing more; so far: {}. Those records stay. Ask whoever has done that before \
                     you run it again; `evenkeel health` shows an unfinished restore",
                    self.tally.summary()
                )));
            }
            let remedy = match id {
                Some(_) if source.closes => format!(
                    "Continue it with `{}`. Until then, or until `evenkeel restore --abandon`, the cluster serves no record{}",
                    source.command(),
                    if self.existing == Existing::Fail {
                        ". Add --keep-existing to keep what clients had written before it began"
                    } else {
                        ""
                    }
                ),
                Some(_) => format!(
                    "Continue it with `{}`{}. Until then, or until `evenkeel restore --abandon`, the cluster grants no shard or lock",
                    source.command(),
                    if self.existing == Existing::Fail {
                        ", and add --keep-existing to keep what clients have written meanwhile"
                    } else {
                        ""
                    }
                ),
                None => format!(
                    "To continue it, repeat the command with --until {} and {}",
                    source.at,
                    if source.overwrite == Some(true) { "--overwrite" } else { "--keep-existing" }
                ),
            };
            return Err(error.context("", format!("; so far: {}. {remedy}", self.tally.summary())));
        }
        let [written, there, updated, ..] = self.tally.counts();
        if written + updated == 0 && there > 0 && self.tally.first_left.get().is_none() {
            note(format_args!(
                "the cluster already has all keys of the backup as of {}; for deleted or lost ones, give --until an earlier time",
                prepared.backup.newest().at()
            ));
        }
        match id {
            Some(id) => mark::clear(client, id, &prepared.refilled, &prepared.repairs).await?,
            None => prepared.refilled.end(client, &prepared.repairs).await?,
        }
        prepared.losses.report(&prepared.refilled);
        if awaited_id.is_some() {
            prepared.explain_awaited();
        }
        Ok(())
    }

    /// Prints what [`Self::write`] has done, and what it has left.
    fn show(&self, prepared: &Prepared, output: Output) -> Result<(), Error> {
        let Tally { left_different, first_left, .. } = &**self.tally;
        let differing = Differing { count: left_different.load(Relaxed), example: first_left.get().cloned() };
        differing.warn(prepared, self.existing);
        let [written, there, updated, ..] = self.tally.counts();
        output.show(
            || match differing.count {
                0 => self.tally.summary(),
                count => format!("{}; {count} of those already there differ", self.tally.summary()),
            },
            || {
                json!({
                    "written": written, "alreadyThere": there, "updated": updated, "differing": differing.count,
                    "consistent": prepared.backup.is_consistent(), "at": prepared.backup.newest().at(),
                    "mayLack": prepared.backup.may_lack(),
                })
            },
        )?;
        Ok(())
    }

    async fn write_records(
        &self,
        client: &Client,
        prepared: &Prepared,
        mark_id: Option<u64>,
    ) -> Result<(), Error> {
        let before = client.topology().await?.partitions;
        let writer = mark::bind((self.guard)(client.clone()), mark_id).await?;
        prepared.plan.apply(client).await?;
        let progress = Progress::of_records(prepared.latest.count());
        let (count, existing, tally) = (self.writers, self.existing, Arc::clone(self.tally));
        let writers =
            Writers { count, existing, too_large: TooLarge::Fail, bar: progress.bar.clone(), tally };
        writers.write(&writer, prepared.records()).await?;
        let mut lost = present::recovered_between(&before, &client.topology().await?.partitions);
        lost.retain(|id| self.only.as_ref().is_none_or(|only| only.overlaps(*id, prepared.cluster_count)));
        if lost.is_empty() {
            return Ok(());
        }
        Err(Error::Interrupted(format!(
            "partition {} lost data during the restore, and may lack records that were written",
            listed(&lost)
        )))
    }
}
