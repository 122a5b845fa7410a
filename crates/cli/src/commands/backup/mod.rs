//! The flags of `evenkeel backup`, `evenkeel backup verify` and `evenkeel restore`. [`evenkeel_backup`] does the work.

mod file_name;
pub mod restore;

use std::io::{self, IsTerminal};
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::polling::parse_duration_in;
use evenkeel_backup::{Compression, Follow, Single, Verify, parse_cluster};
use serde_json::json;

use crate::exit_codes::Exit;
use crate::partition_range::partitions;

const EVERY_DEFAULT: Duration = Duration::from_secs(60);
/// Each cut may pause writes.
const EVERY_MIN: Duration = Duration::from_secs(10);
const EVERY_MAX: Duration = Duration::from_secs(86_400);

#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// File to write atomically, compressed if it ends in .gz or .zst; - writes to standard output, which must
    /// not be a terminal
    #[arg(required_unless_present_any = ["directory", "keep", "follow"])]
    file: Option<PathBuf>,
    /// Add a file to this directory instead, named after the time and the cluster
    #[arg(long, conflicts_with = "file")]
    directory: Option<PathBuf>,
    /// Keep running, and add a segment of changes to the directory at each cut, for `evenkeel restore --until`
    #[arg(long)]
    follow: bool,
    /// With --follow, the time between two cuts; at least 10s [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = parse_every)]
    every: Option<Duration>,
    /// Capture each partition at its own moment, and never pause writes; the backup may then hold a write and lack an
    /// earlier one
    #[arg(long)]
    per_partition: bool,
    /// Save only this partition, while others are lost; may be repeated, or a list such as 1-3,7. `evenkeel restore
    /// --survivors` adds the file to an older backup
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = partitions, conflicts_with_all = ["directory", "follow"])]
    partition: Vec<RangeInclusive<u32>>,
    /// Save the replicas in this data directory of a stopped broker, without a cluster or a quorum; may be repeated. It
    /// is only read, and copied to TMPDIR or /var/tmp meanwhile. A damaged one gives what it can, with a warning
    #[arg(long, value_name = "DIR", conflicts_with_all = ["directory", "follow", "partition"])]
    data_directory: Vec<PathBuf>,
    /// Name of this schedule, if several share the directory; --keep leaves the backups of the others alone
    #[arg(long, value_name = "NAME")]
    series: Option<String>,
    /// After a success, delete all but this many of the cluster's full backups in the directory, with their segments. The
    /// last one before a loss of data stays
    /// [default: keep all]
    #[arg(long, value_name = "COUNT", requires = "directory", conflicts_with = "file", value_parser = parse_keep)]
    keep: Option<NonZeroUsize>,
    /// How to compress [default: by the file's extension; zstd in a directory]
    #[arg(long, value_enum)]
    compression: Option<Compression>,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Check that a backup is complete and undamaged, without a cluster; exits 1 if not
    Verify(VerifyArgs),
    /// Stop warning about a continuous backup that has been removed
    Forget {
        /// Its name in `evenkeel health`, or the absolute path of its directory
        name: String,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
}

#[derive(Args, Debug)]
struct VerifyArgs {
    /// File or directory that `evenkeel backup` wrote; - reads standard input. For a directory it prints the times
    /// that can be restored
    file: PathBuf,
    /// In a directory, check only the backups of this cluster
    #[arg(long, value_name = "UUID", value_parser = parse_cluster)]
    cluster: Option<String>,
    /// If it is intact, connect to its cluster and record it as a successful backup; for one that went through
    /// a pipe
    #[arg(long)]
    record: bool,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn parse_every(text: &str) -> Result<Duration, String> {
    parse_duration_in(text, EVERY_MIN..=EVERY_MAX, "10s to 1day")
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "write a number from 1, or leave the flag out to keep all backups")
}

pub async fn run(args: BackupArgs, connection: &Connection) -> Result<(), Failure> {
    match args.command {
        Some(BackupCommand::Verify(VerifyArgs { file, cluster, record, output })) => {
            Verify { file, cluster, record, output }.run(connection).await.map_err(Exit::into_failure)
        }
        Some(BackupCommand::Forget { name, output }) => {
            connection.client().await?.forget_follower(name.clone()).await?;
            output.show(|| format!("forgot the continuous backup {name}"), || json!({"forgotten": name}))
        }
        None if args.follow => Box::pin(follow(args, connection)).await,
        None if args.every.is_some() => Err(Failure::usage(
            "--every is the interval of --follow; add that, or leave --every out for one backup",
        )),
        None => Box::pin(take_one(args, connection)).await,
    }
}

async fn follow(args: BackupArgs, connection: &Connection) -> Result<(), Failure> {
    let Some(directory) = args.directory else {
        return Err(Failure::usage(
            "--follow writes many files; name their directory, as in `evenkeel backup --directory /backup --follow`",
        ));
    };
    if args.per_partition {
        return Err(Failure::usage(
            "--follow ends each segment at a cut, which --per-partition does without; give one",
        ));
    }
    let (every, compression) =
        (args.every.unwrap_or(EVERY_DEFAULT), args.compression.unwrap_or(Compression::Zstd));
    Follow { directory, every, keep: args.keep, series: args.series, compression, output: args.output }
        .run(connection)
        .await
        .map_err(Exit::into_failure)
}

async fn take_one(args: BackupArgs, connection: &Connection) -> Result<(), Failure> {
    let file = args.file.filter(|file| file.as_os_str() != "-");
    file.as_deref().map(file_name::refuse_command).transpose()?;
    if file.is_none() && args.directory.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "standard output is a terminal, which would mix messages into the backup; name a file, as in \
             `evenkeel backup records.jsonl`, or redirect the output. With docker, kubectl or ssh, leave out -t",
        ));
    }
    let BackupArgs { directory, keep, series, data_directory, compression, per_partition, output, .. } = args;
    let partitions = args.partition.into_iter().flatten().collect();
    Single {
        file,
        directory,
        keep,
        series,
        data_directories: data_directory,
        compression,
        per_partition,
        partitions,
        output,
    }
    .run(connection)
    .await
    .map_err(Exit::into_failure)
}
