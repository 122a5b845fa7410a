//! `evenkeel backup`, `evenkeel backup verify` and `evenkeel restore`.
//!
//! A backup is read from the cluster by `capture`, and put in its place by `save`. A restore and a verification
//! get theirs from `source`. Both sides share `format` and the names in a `directory`.

mod capture;
mod compression;
mod directory;
mod format;
mod partial_file;
mod preflight;
mod record;
pub mod restore;
mod save;
mod source;
#[cfg(test)]
mod tests;
mod verify;

use std::io::{self, IsTerminal};
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note};
use serde_json::json;

use self::compression::Compression;
use self::save::{Save, delete_expired};
use self::source::shown;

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
    #[arg(required_unless_present_any = ["directory", "keep"])]
    file: Option<PathBuf>,
    /// Add a file to this directory instead, named after the time and the cluster
    #[arg(long, conflicts_with = "file")]
    directory: Option<PathBuf>,
    /// After a success, delete all but this many of the cluster's backups in the directory [default: keep all]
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
    Verify(verify::VerifyArgs),
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "write a number from 1, or leave the flag out to keep all backups")
}

pub async fn run(args: BackupArgs, connection: &Connection) -> Result<(), Failure> {
    if let Some(BackupCommand::Verify(args)) = args.command {
        return verify::run(args, connection).await;
    }
    let file = args.file.filter(|file| file.as_os_str() != "-");
    if file.is_none() && args.directory.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "standard output is a terminal, which would mix messages into the backup; name a file, as in \
             `evenkeel backup records.jsonl`, or redirect the output. With docker, kubectl or ssh, leave out -t",
        ));
    }
    let bar = bar("{pos} records  {per_sec}  {elapsed}");
    let save = Save { client: connection.client().await?, compression: args.compression, bar };
    let (summary, file, deleted) = match (file, args.directory) {
        (Some(file), _) => (save.to_file(&file).await?, file, Vec::new()),
        (None, Some(directory)) => {
            let (name, summary) = save.to_directory(&directory).await?;
            let deleted = args.keep.map(|keep| delete_expired(&directory, &name, keep));
            (summary, directory.join(name.file_name()), deleted.unwrap_or_default())
        }
        (None, None) => {
            // The reader may still fail to store it, so it is no successful backup yet.
            note(save.to_standard_output().await?.counts);
            note("once it is stored, have the cluster record it with `evenkeel backup verify FILE --record`");
            return Ok(());
        }
    };
    // The file is good, and matters most when the cluster is unwell.
    let recorded = record::record(&save.client, &summary).await.inspect_err(|failure| {
        note(format_args!("warning: the backup is complete, but the cluster has not recorded it: {failure}"));
    });
    let counts = summary.counts;
    args.output.show(
        || {
            let lines = deleted.iter().map(|file| format!("\ndeleted {}", shown(file)));
            format!("{}: {counts}{}", shown(&file), lines.collect::<String>())
        },
        || {
            let deleted: Vec<_> = deleted.iter().map(|file| file.to_string_lossy()).collect();
            json!({
                "file": file.to_string_lossy(), "records": counts.listed, "changes": counts.changes,
                "recorded": recorded.is_ok(), "deleted": deleted,
            })
        },
    )
}
