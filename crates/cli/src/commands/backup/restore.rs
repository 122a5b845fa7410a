//! `evenkeel restore`: writes the records of a backup into a cluster, whatever its partitions.
//!
//! The file is read twice: the first pass verifies it and finds the current lines, and the second writes
//! them. In between, [`super::preflight`] checks the cluster and the caller's rights. A pipe is copied to a
//! temporary file during the first pass.
//! [`evenkeel_admin::import::writers`] explains how an interrupted restore is resumed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::import::writers::{Existing, IN_FLIGHT_MAX, Tally, TooLarge, Writers, lines_bar};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_client::{Client, ListQuery};
use evenkeel_input::{Stream, escape};
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Colocation;
use indicatif::ProgressBar;
use serde_json::json;

use super::format::Checked;
use super::preflight::Plan;
use super::source::{Source, check, unusable};
use crate::partition_range::partitions;

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// File that `evenkeel backup` wrote, plain or compressed with gzip or zstd; - reads standard input, and a
    /// directory stands for its newest backup
    file: PathBuf,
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
    /// Most writes in flight; they never exceed 4 MiB together
    #[arg(long, default_value_t = IN_FLIGHT_MAX, value_parser = clap::value_parser!(u16).range(1..=i64::from(IN_FLIGHT_MAX)))]
    in_flight: u16,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: RestoreArgs, connection: &Connection) -> Result<(), Failure> {
    if args.as_if_empty {
        return dry_run_as_if_empty(&args, connection).await;
    }
    let client = connection.client_for(usize::from(args.in_flight)).await?;
    let tally = Arc::<Tally>::default();
    let restore = Restore {
        existing: match (args.overwrite, args.keep_existing) {
            (true, _) => Existing::Replace,
            (_, true) => Existing::Keep,
            _ => Existing::Fail,
        },
        only: Only::of(args.partition.into_iter().flatten().collect(), &client).await?,
        writers: usize::from(args.in_flight),
        tally: &tally,
    };
    if args.dry_run {
        return restore.dry_run(&client, &args.file, args.output).await;
    }
    restore.run(&client, &args.file).await?;
    let [written, there, updated, ..] = tally.counts();
    args.output
        .show(|| tally.summary(), || json!({"written": written, "alreadyThere": there, "updated": updated}))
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
    only: Option<Only>,
    writers: usize,
    tally: &'a Arc<Tally>,
}

impl Restore<'_> {
    async fn run(&self, client: &Client, file: &Path) -> Result<(), Failure> {
        let unchecked = Unchecked::open(file)?;
        self.refuse_records(client).await?;
        let backup = unchecked.check()?;
        let plan = self.plan(client, &backup).await?;
        let replaced = match self.existing {
            Existing::Replace => "; records with the same keys are replaced, others stay",
            Existing::Keep | Existing::Fail => "",
        };
        note(format_args!("restoring {}{replaced}", backup.description()));
        for rule in &plan.missing {
            client.colocate(&rule.prefix, rule.segments).await?;
        }
        if let Some(floor) = plan.token_floor {
            client.raise_tokens(floor).await?;
        }
        let bar = lines_bar();
        bar.set_length(backup.checked.lines);
        let lines = backup.records(self.only.as_ref(), &plan, &bar)?;
        let (count, existing, tally) = (self.writers, self.existing, Arc::clone(self.tally));
        let writers = Writers { count, existing, too_large: TooLarge::Fail, bar: bar.clone(), tally };
        let written = writers.write(client, lines).await;
        bar.finish_and_clear();
        written.map_err(|failure| {
            let (said, so_far) = (&failure.message, self.tally.summary());
            let flag = if self.existing == Existing::Keep { "--keep-existing" } else { "--overwrite" };
            let message = format!(
                "{said}; so far: {so_far}. With {flag} it resumes: existing records are not written again"
            );
            Failure::new(failure.code, message)
        })
    }

    /// Makes the checks of [`Self::run`].
    async fn dry_run(&self, client: &Client, file: &Path, output: Output) -> Result<(), Failure> {
        let unchecked = Unchecked::open(file)?;
        self.refuse_records(client).await?;
        let backup = unchecked.check()?;
        show_dry_run(&backup, self.only.as_ref(), &self.plan(client, &backup).await?, output)
    }

    async fn plan(&self, client: &Client, backup: &Backup) -> Result<Plan, Failure> {
        let plan = Plan::for_cluster(client, &backup.checked, self.only.is_some()).await?;
        plan.check_rights(client, backup.records(self.only.as_ref(), &plan, &ProgressBar::hidden())?).await?;
        Ok(plan)
    }

    /// Refuses partitions that have records, unless the operator has said what happens to those.
    async fn refuse_records(&self, client: &Client) -> Result<(), Failure> {
        if self.existing != Existing::Fail {
            return Ok(());
        }
        // 0 lists all partitions.
        for partition_id in self.only.as_ref().map_or_else(|| [0].into(), |only| only.partitions.clone()) {
            let first = client.list(ListQuery { partition_id, page_size: 1, ..ListQuery::default() }).await?;
            if let Some(record) = first.records.first() {
                return Err(Failure::new(
                    1,
                    format!(
                        "the cluster has records, such as {:?}; with --overwrite those of the backup replace them where keys are the same, \
                     and others stay. With --keep-existing they all stay",
                        readable(&record.key)
                    ),
                ));
            }
        }
        Ok(())
    }
}

/// The file comes first, since the cluster that is about to be replaced may not respond.
async fn dry_run_as_if_empty(args: &RestoreArgs, connection: &Connection) -> Result<(), Failure> {
    let backup = Unchecked::open(&args.file)?.check()?;
    note(format_args!("{} is intact; checking the rights", backup.name));
    let plan = Plan::for_empty_cluster(&backup.checked);
    plan.check_rights(&connection.client().await?, backup.records(None, &plan, &ProgressBar::hidden())?)
        .await?;
    show_dry_run(&backup, None, &plan, args.output)
}

fn show_dry_run(backup: &Backup, only: Option<&Only>, plan: &Plan, output: Output) -> Result<(), Failure> {
    let mut records = backup.records(only, plan, &ProgressBar::hidden())?;
    let records = records.try_fold(0_u64, |count, record| record.map(|_| count + 1))?;
    output.show(
        || {
            format!(
                "dry run: would restore {records} records and declare {} co-located prefixes; nothing was changed\n{}",
                plan.missing.len(),
                backup.description()
            )
        },
        || json!({"dryRun": true, "file": backup.name, "records": records, "colocations": plan.missing}),
    )
}

/// A backup before the first pass.
struct Unchecked {
    name: String,
    first_pass: Box<dyn Read + Send>,
    file: File,
}

impl Unchecked {
    fn open(path: &Path) -> Result<Self, Failure> {
        let Source { name, file } = Source::open(path)?;
        let (first_pass, file) =
            for_two_passes(file).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
        Ok(Self { name, first_pass, file })
    }

    fn check(self) -> Result<Backup, Failure> {
        Ok(Backup { checked: check(&self.name, self.first_pass)?, name: self.name, file: self.file })
    }
}

/// An intact backup.
struct Backup {
    name: String,
    file: File,
    checked: Checked,
}

impl Backup {
    fn description(&self) -> String {
        let header = &self.checked.summary.header;
        format!(
            "{} lines from {}, the backup of {}, begun at {}",
            self.checked.lines,
            self.name,
            escape(&header.brokers.join(", ")),
            escape(&header.begun_at),
        )
    }

    /// Begins another pass, which yields the records to restore. The bar counts the other lines.
    fn records(
        &self,
        only: Option<&Only>,
        plan: &Plan,
        bar: &ProgressBar,
    ) -> Result<impl Iterator<Item = Result<Item, Failure>> + Send + use<>, Failure> {
        let (name, other, skipped) = (self.name.clone(), bar.clone(), bar.clone());
        let (only, rules) = (only.cloned(), [&plan.declared[..], &plan.missing[..]].concat());
        let pass = Pass { file: self.file.try_clone()?, offset: 0 };
        let input = Stream::new(pass).map_err(|error| unusable(&name, &error.into()))?;
        let records = self.checked.clone().records(input, move || other.inc(1)).filter(move |line| {
            let is_wanted =
                only.as_ref().zip(line.as_ref().ok()).is_none_or(|(only, item)| only.has(&rules, &item.key));
            skipped.inc(u64::from(!is_wanted));
            is_wanted
        });
        Ok(records.map(move |line| line.map_err(|error| unusable(&name, &error))))
    }
}

/// Reads a file from its start. Clones of a `File` share their offset, and so would disturb each other.
struct Pass {
    file: File,
    offset: u64,
}

impl Read for Pass {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

/// The input of the first pass, and a file that has the same content once that is read.
fn for_two_passes(file: File) -> io::Result<(Box<dyn Read + Send>, File)> {
    if file.metadata()?.is_file() {
        return Ok((Box::new(Pass { file: file.try_clone()?, offset: 0 }), file));
    }
    let copy = tempfile::tempfile().map_err(uncopyable)?;
    Ok((Box::new(Copying { pipe: file, copy: copy.try_clone()? }), copy))
}

/// Copies what is read from a pipe. The check reads through it, so a pipe that holds no backup is refused at its
/// first line, and not when the disk is full.
struct Copying {
    pipe: File,
    copy: File,
}

impl Read for Copying {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.pipe.read(buffer)?;
        self.copy.write_all(&buffer[..length]).map_err(uncopyable)?;
        Ok(length)
    }
}

fn uncopyable(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "a pipe is copied to {} before it is restored: {error}; set TMPDIR to another folder, or name a file",
        std::env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use evenkeel_admin::testing::FakeGateway;
    use evenkeel_protocol::v1::watch_event::Kind;
    use evenkeel_protocol::v2::Record;
    use tempfile::NamedTempFile;

    use super::*;
    use crate::commands::backup::format::{BackupWriter, Header};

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
        writer.change(Kind::Delete, &record(0, "")).unwrap();
        writer.change(Kind::Put, &record(1, "changed")).unwrap();
        writer.end().unwrap();
        file
    }

    async fn restore(gateway: &FakeGateway, file: &NamedTempFile, overwrite: bool) -> (String, [u64; 3]) {
        let tally = Arc::<Tally>::default();
        let existing = if overwrite { Existing::Replace } else { Existing::Fail };
        let restore = Restore { existing, only: None, writers: 4, tally: &tally };
        let result = restore.run(&gateway.client().await, file.path()).await;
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
