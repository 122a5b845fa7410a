//! `evenkeel restore`: writes the records of a backup into a cluster, whatever its partitions.
//!
//! The files are read three times: to verify them, to find the last line of each key, and to write those lines.
//! Before the first write, [`super::preflight`] checks the cluster and the caller's rights, and the cluster gets a
//! [`super::mark`]. [`evenkeel_admin::import::writers`] explains how an interrupted restore is resumed.

mod input;
mod prepared;
mod selection;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::backup::Latest;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::writers::{Existing, IN_FLIGHT_MAX, Tally, TooLarge, Writers};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_client::{Client, ClusterUuid, ListQuery};
use serde_json::json;

use self::input::{Backup, Files, Input, Target};
use self::prepared::Prepared;
use self::selection::{Only, Wanted};
use super::directory::digits;
use super::mark::{self, Mark};
use super::preflight::{Plan, started_topology};
use super::progress::Progress;
use super::source::parse_cluster;
use crate::commands::records::keys::KeyEncodingArgs;
use crate::partition_range::partitions;

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// File or directory that `evenkeel backup` wrote, plain or compressed with gzip or zstd; - reads standard input
    #[arg(required_unless_present = "abandon")]
    file: Option<PathBuf>,
    /// Restore the last cut at or before this time, such as 2027-01-05T14:03:00Z, '2027-01-05 15:03 +01:00' or
    /// '10m ago' [default: the last cut]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Restore only keys that begin with this; with --keep-existing it brings deleted records back
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// In a directory with the backups of several clusters, take those of this one
    #[arg(long, value_name = "UUID", value_parser = parse_cluster)]
    cluster: Option<String>,
    /// Also restore into a cluster that has records: those with the same keys are replaced, others stay
    #[arg(long)]
    overwrite: bool,
    /// Also restore into a cluster that has records, and replace none of them
    #[arg(long, conflicts_with = "overwrite")]
    keep_existing: bool,
    /// Restore only the records that belong to this partition of the cluster; may be repeated, or a list such as
    /// 1-3,7
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = partitions)]
    partition: Vec<RangeInclusive<u32>>,
    /// With --partition, how many partitions the cluster had when the records were lost; those that were split from
    /// the named ones since must be named too [default: as in the full backup]
    #[arg(long, value_name = "COUNT", requires = "partition")]
    out_of: Option<u32>,
    /// Check the file, the cluster and the caller's rights, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, check for the empty cluster that will replace this one, with the same tokens
    #[arg(long, requires = "dry_run", conflicts_with = "partition")]
    as_if_empty: bool,
    /// Give up an interrupted restore: its records stay, and the cluster grants shards and locks again
    #[arg(long, conflicts_with_all = ["file", "until", "prefix", "partition", "dry_run"])]
    abandon: bool,
    /// Most writes in flight; they never exceed 4 MiB together
    #[arg(long, default_value_t = IN_FLIGHT_MAX, value_parser = clap::value_parser!(u16).range(1..=i64::from(IN_FLIGHT_MAX)))]
    in_flight: u16,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: RestoreArgs, connection: &Connection) -> Result<(), Failure> {
    let file = match &args.file {
        Some(file) => file,
        None if args.abandon => return mark::abandon(&connection.client().await?, args.output).await,
        None => return Err(Failure::usage("name the file or the directory to restore")),
    };
    let prefix = args.keys.decode(args.prefix.as_deref().unwrap_or_default())?;
    if args.prefix.is_some() && prefix.is_empty() {
        return Err(Failure::usage(
            "--prefix is empty; name one, or leave the flag out to restore every key",
        ));
    }
    let input = Input::open(file, args.cluster.as_deref(), args.until.as_deref())?;
    let tally = Arc::<Tally>::default();
    let mut restore = Restore {
        existing: match (args.overwrite, args.keep_existing) {
            (true, _) => Existing::ReplaceUnlessLocked,
            (_, true) => Existing::Keep,
            _ => Existing::Fail,
        },
        prefix,
        only: None,
        writers: usize::from(args.in_flight),
        tally: &tally,
    };
    if args.as_if_empty {
        return Box::pin(restore.prepare_as_if_empty(input, connection)).await?.show_dry_run(args.output);
    }
    let client = connection.client_for(usize::from(args.in_flight)).await?;
    restore.only = Only::of(args.partition.into_iter().flatten().collect(), &client).await?;
    let prepared = Box::pin(restore.prepare(&client, input)).await?;
    if let Some(only) = &restore.only {
        let had = args.out_of.map(|count| only.earlier_count(count)).transpose()?;
        only.refuse_unnamed_children(had.unwrap_or(prepared.backup.last().header.partitions))?;
    }
    if args.dry_run {
        return prepared.show_dry_run(args.output);
    }
    Box::pin(restore.write(&client, &prepared, args.until.as_deref())).await?;
    let ([written, there, updated, ..], last) = (tally.counts(), prepared.backup.last());
    args.output.show(
        || tally.summary(),
        || {
            json!({
                "written": written, "alreadyThere": there, "updated": updated,
                "consistent": last.is_consistent(), "at": last.at(),
            })
        },
    )
}

struct Restore<'a> {
    existing: Existing,
    /// Empty for all keys.
    prefix: Bytes,
    only: Option<Only>,
    writers: usize,
    tally: &'a Arc<Tally>,
}

impl Restore<'_> {
    fn is_whole(&self) -> bool {
        self.prefix.is_empty() && self.only.is_none()
    }

    /// Makes every check, and changes nothing.
    async fn prepare(&self, client: &Client, mut input: Input) -> Result<Prepared, Failure> {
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
            return Err(Failure::new(
                1,
                format!(
                    "the cluster has records, such as {:?}; with --overwrite those of the backup replace them where keys are the same, \
                     and others stay. With --keep-existing they all stay",
                    readable(key)
                ),
            ));
        }
        if let (Files::Directory(directory), Some(only), None) = (&input.files, &self.only, &input.until) {
            directory.refuse_after_loss(&only.partitions)?;
        }
        let backup = input.check(mark.as_ref())?;
        match mark {
            Some(mark) if mark.is_of(backup.last()) => note("continuing the interrupted restore"),
            Some(Mark { at, .. }) if record.is_some() => {
                return Err(Failure::new(
                    1,
                    format!(
                        "the cluster has a part of another backup, as of {at}; continue that restore with its files and \
                         --until {at}. With --overwrite this one is mixed into it"
                    ),
                ));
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
    async fn prepare_as_if_empty(&self, input: Input, connection: &Connection) -> Result<Prepared, Failure> {
        let backup = input.check(None)?;
        note(format_args!("{} is intact; checking the rights", backup.parts[0].name));
        let plan = backup.plan(&self.prefix);
        let prepared = self.select(backup, plan)?;
        prepared.plan.check_rights(&connection.client().await?, prepared.records()).await?;
        Ok(prepared)
    }

    /// The key of a record that the restore may meet.
    async fn some_record(&self, client: &Client) -> Result<Option<Bytes>, Failure> {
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
    fn select(&self, backup: Backup, plan: Plan) -> Result<Prepared, Failure> {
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
    async fn write(&self, client: &Client, prepared: &Prepared, until: Option<&str>) -> Result<(), Failure> {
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
        if let Err(Failure { code, message }) = self.write_records(client, prepared).await {
            let flag = if self.existing == Existing::Keep { "--keep-existing" } else { "--overwrite" };
            let held = match id {
                Some(_) => {
                    ". Until then, or until `evenkeel restore --abandon`, the cluster grants no shard or lock"
                }
                None => "",
            };
            let so_far = self.tally.summary();
            return Err(Failure::new(
                code,
                format!(
                    "{message}; so far: {so_far}. With {flag} it resumes: existing records are not written again{held}"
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

    async fn write_records(&self, client: &Client, prepared: &Prepared) -> Result<(), Failure> {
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
