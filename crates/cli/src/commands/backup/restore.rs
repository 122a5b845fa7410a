//! The flags of `evenkeel restore`.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::writers::{Existing, IN_FLIGHT_MAX};
use evenkeel_admin::output::format::Output;
use evenkeel_backup::{Restore, abandon_restore, parse_cluster};

use crate::commands::records::fence::FenceArgs;
use crate::commands::records::keys::KeyEncodingArgs;
use crate::exit_codes::Exit;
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
    /// Also restore into a cluster that has records: those with the same keys are replaced, others stay. With
    /// --dry-run it says how many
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
    /// the named ones since must be named too. With the count of a backup of another cluster, they are that
    /// backup's partitions [default: as in the full backup]
    #[arg(long, value_name = "COUNT", requires = "partition")]
    out_of: Option<u32>,
    /// After the loss of a majority or of a partition: apply only the writes and deletes that the backup or the saved disk
    /// has, and the cluster has lost. Changes since the recovery stay, unless you add --overwrite
    #[arg(long, conflicts_with_all = ["prefix", "out_of", "survivors", "as_if_empty", "abandon"])]
    lost_writes: bool,
    /// A saved disk, or a backup of some partitions; may be repeated. Each partition comes from the file that has its
    /// latest state
    #[arg(long, value_name = "FILE", conflicts_with = "abandon")]
    survivors: Vec<PathBuf>,
    /// Where nothing shows which file is the latest, take this one: the backup, or one of --survivors; may be repeated
    #[arg(long, value_name = "FILE", requires = "survivors")]
    prefer: Vec<PathBuf>,
    /// Change nothing, and print as JSON Lines the records that are missing or have other values in the cluster, or in
    /// which the files disagree
    #[arg(long, conflicts_with = "abandon")]
    diff: bool,
    /// Check the file, the cluster and the caller's rights, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, check for the empty cluster that will replace this one, with the same tokens
    #[arg(long, requires = "dry_run", conflicts_with = "partition")]
    as_if_empty: bool,
    /// Give up an awaited or interrupted restore, or the lost writes of the partitions in --partition: the records stay,
    /// and the cluster serves them again
    #[arg(long, conflicts_with_all = ["file", "until", "prefix", "out_of", "dry_run"])]
    abandon: bool,
    /// Most writes in flight; they never exceed 4 MiB together
    #[arg(long, default_value_t = IN_FLIGHT_MAX, value_parser = clap::value_parser!(u16).range(1..=i64::from(IN_FLIGHT_MAX)))]
    in_flight: u16,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: RestoreArgs, connection: &Connection) -> Result<(), Failure> {
    let job = FenceArgs::of_job()?;
    if !args.diff && !args.as_if_empty {
        job.check(connection).await?;
    }
    let partitions = args.partition.into_iter().flatten().collect();
    let file = match args.file {
        Some(file) => file,
        None if args.abandon => {
            return abandon_restore(&connection.client().await?, partitions, args.output)
                .await
                .map_err(Exit::into_failure);
        }
        None => return Err(Failure::usage("name the file or the directory to restore")),
    };
    let prefix = args.keys.decode(args.prefix.as_deref().unwrap_or_default())?;
    if args.prefix.is_some() && prefix.is_empty() {
        return Err(Failure::usage(
            "--prefix is empty; name one, or leave the flag out to restore every key",
        ));
    }
    let restore = Restore {
        file,
        until: args.until,
        survivors: args.survivors,
        prefer: args.prefer,
        diff: args.diff,
        lost_writes: args.lost_writes,
        cluster: args.cluster,
        prefix,
        partitions,
        out_of: args.out_of,
        existing: match (args.overwrite, args.keep_existing) {
            (true, _) => Existing::ReplaceUnlessLocked,
            (_, true) => Existing::Keep,
            _ => Existing::Fail,
        },
        dry_run: args.dry_run,
        as_if_empty: args.as_if_empty,
        in_flight: usize::from(args.in_flight),
        guard: Box::new(move |client| job.on(client)),
        output: args.output,
    };
    restore.run(connection).await.map_err(Exit::into_failure)
}
