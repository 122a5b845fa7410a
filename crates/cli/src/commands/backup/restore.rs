//! `evenkeel restore`: writes the records of a backup into a cluster, whatever its partitions.
//!
//! The files are read three times: to verify them, to find the last line of each key, and to write those lines.
//! Before the first write, [`super::preflight`] checks the cluster and the caller's rights, and the cluster gets a
//! [`super::mark`]. [`evenkeel_admin::import::writers`] explains how an interrupted restore is resumed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::backup::{ChangedKeys, Latest, Line, Summary, Time};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::import::writers::{Existing, IN_FLIGHT_MAX, Tally, TooLarge, Writers};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_client::{Client, ClusterUuid, ListQuery};
use evenkeel_input::escape;
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Colocation;
use serde_json::json;

use super::directory::{CLOCK_SKEW_MAX, digits, segments_after};
use super::mark::{self, Mark};
use super::part::{Part, Unchecked};
use super::preflight::{Plan, started_topology};
use super::progress::Progress;
use super::source::{Directory, parse_cluster, refuse_segment};
use super::until;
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

/// Some of the cluster's partitions.
#[derive(Clone)]
struct Only {
    partitions: BTreeSet<u32>,
    partitions_count: u32,
}

impl Only {
    /// `None` if no partition is named.
    async fn of(partitions: BTreeSet<u32>, client: &Client) -> Result<Option<Self>, Failure> {
        if partitions.is_empty() {
            return Ok(None);
        }
        let partitions_count = client.topology().await?.partitions_count;
        if partitions_count == 0 {
            return Err(Failure::refused("the gateway knows no partition yet; see `evenkeel health`"));
        }
        match partitions.iter().find(|id| !(1..=partitions_count).contains(id)) {
            Some(id) => Err(Failure::usage(format!(
                "--partition {id}: records are in partitions 1 to {partitions_count}; name those only"
            ))),
            None => Ok(Some(Self { partitions, partitions_count })),
        }
    }

    fn has(&self, rules: &[Colocation], key: &[u8]) -> bool {
        self.partitions.contains(&partition_under(rules, key, self.partitions_count).0)
    }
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
        let target = ClusterUuid::from_wire(&started_topology(client).await?.cluster_uuid);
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

/// What a restore knows of the cluster that it writes to.
#[derive(Clone, Copy)]
enum Target {
    /// Only a part of it is restored.
    Repaired,
    HalfRestored,
    Empty,
    MayHaveRecords,
}

/// What the command line names, before the first pass.
struct Input {
    files: Files,
    /// As it was typed, and what it means.
    until: Option<(String, Time)>,
}

enum Files {
    One(Unchecked),
    Directory(Directory),
}

impl Input {
    fn open(path: &Path, cluster: Option<&str>, until: Option<&str>) -> Result<Self, Failure> {
        let files = match (path.as_os_str() != "-" && path.is_dir(), cluster) {
            (true, _) => Files::Directory(Directory::open(path, cluster)?),
            (false, None) => {
                if let segments @ 1.. = segments_after(path) {
                    note(format_args!(
                        "warning: this leaves out the {segments} segment(s) that follow the file; for later times, name its directory"
                    ));
                }
                Files::One(Unchecked::open(path)?)
            }
            (false, Some(_)) => return Err(Failure::usage("--cluster chooses within a directory; name one")),
        };
        let Some(text) = until else { return Ok(Self { files, until: None }) };
        let now = Time::now();
        let problem = match until::parse(text, now) {
            Ok(time) if time > now.plus(CLOCK_SKEW_MAX) => format!("{time} is in the future; check its zone"),
            Ok(time) => return Ok(Self { files, until: Some((text.to_owned(), time)) }),
            Err(problem) => problem,
        };
        let problem = format!("--until {text:?}: {problem}");
        Err(match files {
            Files::Directory(directory) => directory.outside(&problem),
            Files::One(_) => Failure::usage(problem),
        })
    }

    /// Among the backups of several clusters, a part is repaired from the target's own. A cluster that replaces a lost
    /// one wants the other's, although its own follower may have written there since.
    fn choose_cluster(&mut self, target: &str, state: Target) -> Result<(), Failure> {
        let Files::Directory(directory) = &mut self.files else { return Ok(()) };
        let clusters: Vec<String> = directory.clusters().into_keys().map(str::to_owned).collect();
        let (own, others): (Vec<_>, Vec<_>) = clusters.iter().partition(|cluster| *cluster == target);
        let chosen = match (state, &own[..], &others[..]) {
            (Target::Repaired, [own], [_, ..]) => Some(own),
            (Target::HalfRestored, [_], [other]) => Some(other),
            // One that has had records is no replacement.
            (Target::Empty, [_], [other]) if directory.is_blank(target) => Some(other),
            _ => None,
        };
        if let Some(chosen) = chosen {
            note(format_args!("taking the backups of cluster {chosen}; --cluster chooses another"));
            directory.keep_only(chosen);
        }
        directory.refuse_several_clusters()
    }

    /// The first pass. If the same command has left this mark, it takes the same files, whatever has been added since.
    fn check(self, mark: Option<&Mark>) -> Result<Backup, Failure> {
        let (typed, until) = self.until.unzip();
        let (progress, mut changed) = (Progress::of_lines("checked"), ChangedKeys::default());
        let on_line = &mut |key: Option<&[u8]>| {
            changed.extend(key);
            progress.bar.inc(1);
        };
        let parts = match self.files {
            Files::Directory(directory) => {
                let continued = mark.filter(|mark| mark.has_until(typed.as_deref())).and_then(|mark| {
                    let parts = directory.find(Some(mark.at), on_line).ok()?;
                    mark.is_of(&parts.last()?.checked.summary).then_some(parts)
                });
                continued.map_or_else(|| directory.find(until, on_line), Ok)?
            }
            Files::One(file) => {
                let part = file.check(on_line)?;
                refuse_segment(&part.name, &part.checked.summary, "restore")?;
                if let Some(until) = until.filter(|until| *until < part.at()) {
                    let (name, at) = (&part.name, part.at());
                    return Err(Failure::usage(format!(
                        "--until {until} is before {name}, which restores only {at}"
                    )));
                }
                vec![part]
            }
        };
        assert!(!parts.is_empty(), "a restore begins with a full backup");
        Ok(Backup { parts: parts.into(), changed })
    }
}

/// An intact full backup, and the segments that follow it.
struct Backup {
    parts: Arc<[Part]>,
    changed: ChangedKeys,
}

impl Backup {
    fn last(&self) -> &Summary {
        &self.parts[self.parts.len() - 1].checked.summary
    }

    /// What the keys with this prefix need of an empty cluster.
    fn plan(&self, prefix: &[u8]) -> Plan {
        let applies = |rule: &&Colocation| {
            rule.prefix.as_bytes().starts_with(prefix) || prefix.starts_with(rule.prefix.as_bytes())
        };
        Plan {
            declared: Vec::new(),
            missing: self.last().colocations().iter().filter(applies).cloned().collect(),
            token_floor: self.parts.iter().filter_map(|part| part.checked.summary.token_floor()).max(),
            has_ttls: self.parts.iter().any(|part| part.checked.has_ttls),
        }
    }

    /// Begins another pass.
    fn lines(&self) -> impl Iterator<Item = Result<Line, Failure>> + Send + use<> {
        let parts = Arc::clone(&self.parts);
        (0..parts.len()).flat_map(move |index| parts[index].lines())
    }
}

/// Which keys are restored.
#[derive(Clone)]
struct Wanted {
    prefix: Bytes,
    only: Option<Only>,
    /// Those of the cluster, once it has the backup's.
    rules: Vec<Colocation>,
}

impl Wanted {
    fn filter<I: Iterator<Item = Result<Line, Failure>>>(self, lines: I) -> impl Iterator<Item = I::Item> {
        lines.filter(move |line| {
            line.as_ref().ok().is_none_or(|Line { key, .. }| {
                key.starts_with(&self.prefix)
                    && self.only.as_ref().is_none_or(|only| only.has(&self.rules, key))
            })
        })
    }
}

/// A restore that only has to be written.
struct Prepared {
    backup: Backup,
    plan: Plan,
    wanted: Wanted,
    latest: Latest,
}

impl Prepared {
    /// Begins another pass.
    fn records(&self) -> impl Iterator<Item = Result<Item, Failure>> + Send + use<> {
        self.latest.records(self.wanted.clone().filter(self.backup.lines()))
    }

    fn description(&self) -> String {
        let full = &self.backup.parts[0];
        let header = &full.checked.summary.header;
        let segments = match self.backup.parts.len() - 1 {
            0 => String::new(),
            1 => " and 1 segment".to_owned(),
            count => format!(" and {count} segments"),
        };
        format!(
            "{} records from {}{segments}, the backup of {}, begun at {}; {}",
            self.latest.count(),
            full.name,
            escape(&header.brokers.join(", ")),
            escape(&header.begun_at),
            self.backup.last().instant(),
        )
    }

    fn show_dry_run(&self, output: Output) -> Result<(), Failure> {
        let (records, rules, last) = (self.latest.count(), &self.plan.missing, self.backup.last());
        output.show(
            || {
                format!(
                    "dry run: would restore {records} records and declare {} co-located prefixes; nothing was changed\n{}",
                    rules.len(),
                    self.description()
                )
            },
            || {
                json!({
                    "dryRun": true, "file": self.backup.parts[0].name, "records": records, "colocations": rules,
                    "consistent": last.is_consistent(), "at": last.at(),
                })
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use evenkeel_admin::backup::{BackupWriter, Ending, Header};
    use evenkeel_admin::testing::FakeGateway;
    use evenkeel_protocol::v1::watch_event::Kind;
    use evenkeel_protocol::v2::Record;
    use tempfile::NamedTempFile;

    use super::*;

    const RECORDS: usize = 200;

    /// A backup of `RECORDS` records. The first one listed was then deleted, and the second one changed.
    fn backup() -> NamedTempFile {
        let file = NamedTempFile::new().unwrap();
        let mut writer = BackupWriter::begin(&file, &Header::new("now".into(), Vec::new(), 3, None)).unwrap();
        let record = |number: usize, value: &'static str| Record {
            key: format!("{number:03}").into(),
            value: value.into(),
            ..Record::default()
        };
        (0..=RECORDS).for_each(|number| writer.record(&record(number, "listed")).unwrap());
        writer.change(1, Kind::Delete, &record(0, "")).unwrap();
        writer.change(1, Kind::Put, &record(1, "changed")).unwrap();
        writer.end(Ending::default()).unwrap();
        file
    }

    async fn restore(gateway: &FakeGateway, file: &NamedTempFile, overwrite: bool) -> (String, [u64; 3]) {
        restore_prefix(
            gateway,
            file,
            if overwrite { Existing::ReplaceUnlessLocked } else { Existing::Fail },
            "",
        )
        .await
    }

    async fn restore_prefix(
        gateway: &FakeGateway,
        file: &NamedTempFile,
        existing: Existing,
        prefix: &'static str,
    ) -> (String, [u64; 3]) {
        let (client, tally) = (gateway.client().await, Arc::<Tally>::default());
        let restore = Restore { existing, prefix: prefix.into(), only: None, writers: 4, tally: &tally };
        let result = Box::pin(async {
            let prepared = restore.prepare(&client, Input::open(file.path(), None, None)?).await?;
            restore.write(&client, &prepared, None).await
        })
        .await;
        let [written, there, updated, ..] = tally.counts();
        (result.err().map(|failure| failure.message).unwrap_or_default(), [written, there, updated])
    }

    #[tokio::test]
    async fn empty_cluster_gets_each_latest_record_once() {
        let gateway = FakeGateway::default();
        let (problem, counts) = restore(&gateway, &backup(), false).await;
        assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64, 0, 0]));
        let records = gateway.records.lock();
        assert!(records.values().all(|record| record.version == 1) && !records.contains_key(&b"000"[..]));
        assert_eq!(
            (&records[&b"001"[..]].value[..], &records[&b"002"[..]].value[..]),
            (&b"changed"[..], &b"listed"[..])
        );
    }

    #[tokio::test]
    async fn resumed_restore_writes_nothing_twice() {
        let gateway = FakeGateway::default();
        gateway.break_at.store(90, Relaxed);
        let (problem, _) = restore(&gateway, &backup(), false).await;
        assert!(problem.contains("broken on demand") && problem.contains("With --overwrite"), "{problem}");
        let there = gateway.records.lock().len() as u64;
        let (problem, counts) = restore(&gateway, &backup(), true).await;
        assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64 - there, there, 0]));
        assert!(gateway.records.lock().values().all(|record| record.version == 1));
    }

    #[tokio::test]
    async fn existing_records_need_overwrite() {
        let gateway = FakeGateway::default();
        gateway.change("002", Some("mine".into()));
        gateway.change("other", Some("mine".into()));
        let (problem, counts) = restore(&gateway, &backup(), false).await;
        assert!(problem.contains(r#"the cluster has records, such as "002""#), "{problem}");
        assert_eq!(counts, [0; 3]);
        let (problem, counts) = restore(&gateway, &backup(), true).await;
        assert_eq!((problem.as_str(), counts), ("", [RECORDS as u64 - 1, 0, 1]));
        let records = gateway.records.lock();
        assert_eq!(
            (&records[&b"002"[..]].value[..], &records[&b"other"[..]].value[..]),
            (&b"listed"[..], &b"mine"[..])
        );
    }

    #[tokio::test]
    async fn a_prefix_returns_into_a_cluster_with_other_records() {
        let gateway = FakeGateway::default();
        gateway.change("015", Some("mine".into()));
        let (problem, _) = restore_prefix(&gateway, &backup(), Existing::Fail, "01").await;
        assert!(problem.contains(r#"such as "015""#), "{problem}");
        assert_eq!(
            restore_prefix(&gateway, &backup(), Existing::Keep, "01").await,
            (String::new(), [9, 1, 0])
        );
        assert_eq!(
            restore_prefix(&gateway, &backup(), Existing::Fail, "00").await,
            (String::new(), [9, 0, 0])
        );
        let records = gateway.records.lock();
        assert_eq!((records.len(), &records[&b"015"[..]].value[..]), (19, &b"mine"[..]));
    }

    #[tokio::test]
    async fn damaged_file_writes_nothing() {
        let file = backup();
        let length = file.as_file().metadata().unwrap().len();
        file.as_file().set_len(length - 10).unwrap();
        let gateway = FakeGateway::default();
        let (problem, _) = restore(&gateway, &file, false).await;
        let expected = format!("{}: line {}: the file ends here", file.path().display(), RECORDS + 5);
        assert!(problem.starts_with(&expected), "{problem}");
        assert!(gateway.records.lock().is_empty());
    }
}
