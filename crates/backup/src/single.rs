//! `evenkeel backup` without `--follow`: takes one backup, and has the cluster record it.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note};
use evenkeel_client::Client;
use evenkeel_cluster::advice::SAVE_A_SURVIVOR;
use evenkeel_protocol::PartitionId;
use serde_json::json;

use crate::capture::Wanted;
use crate::compression::Compression;
use crate::error::Error;
use crate::feed::owners;
use crate::format::{Summary, listed};
use crate::part::{shown, warn_of_lacking_writes};
use crate::record::record_or_warn;
use crate::retention::delete_expired;
use crate::save::Save;
use crate::{no_cut, salvage};

/// One backup. Without a file or a directory, it goes to standard output.
pub struct Single {
    pub file: Option<PathBuf>,
    pub directory: Option<PathBuf>,
    /// How many backups remain in the directory; `None` keeps all.
    pub keep: Option<NonZeroUsize>,
    /// Which backups in the directory `keep` counts; see [`crate::format::Header::series`].
    pub series: Option<String>,
    /// Saves the replicas in these data directories, and uses no cluster.
    pub data_directories: Vec<PathBuf>,
    /// `None` leaves the choice to the destination.
    pub compression: Option<Compression>,
    /// Captures each partition at its own moment, without a cut.
    pub per_partition: bool,
    /// Only these partitions; empty for all, which a directory needs.
    pub partitions: BTreeSet<u32>,
    pub output: Output,
}

impl Single {
    /// Takes the backup, and prints its summary.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        if !self.data_directories.is_empty() {
            let summary =
                salvage::save(self.data_directories.clone(), self.file.as_deref(), self.compression).await?;
            note(format_args!(
                "saved {} records from {}",
                summary.counts.listed,
                summary.header.brokers.join(" and ")
            ));
            return self.file.as_ref().map_or(Ok(()), |file| self.show(file, &summary, false, &[]));
        }
        let bar = bar("{pos} records  {per_sec}  {elapsed}");
        let wanted = Wanted {
            per_partition: self.per_partition,
            only: self.partitions.clone(),
            series: self.series.clone(),
            ..Wanted::default()
        };
        let save = Save { client: connection.client().await?, compression: self.compression, wanted, bar };
        match Box::pin(self.take(&save)).await {
            Err(error @ Error::Leaderless(_)) => {
                let others = saving_the_others(&save.client).await.unwrap_or_default();
                Err(error.context("", format!("{others}; {SAVE_A_SURVIVOR}")))
            }
            taken => taken,
        }
    }

    pub(crate) async fn take(self, save: &Save) -> Result<(), Error> {
        let is_whole = self.partitions.is_empty();
        assert!(is_whole || self.directory.is_none(), "every backup in a directory has all partitions");
        let (summary, file, in_directory) = match (self.file.clone(), self.directory.clone()) {
            (Some(file), _) => {
                let (file, summary) = save.to_file(&file).await?;
                (summary, file, None)
            }
            (None, Some(directory)) => {
                let (name, summary) = save.to_directory(&directory).await?;
                let file = no_cut::place_in(&directory, &name, &summary);
                (summary, file, Some((directory, name)))
            }
            (None, None) => {
                // The reader may still fail to store it, so it is no successful backup yet.
                let summary = save.to_standard_output().await?;
                note(summary.counts);
                warn_of_lacking_writes("standard output", summary.may_lack());
                no_cut::refuse(&summary, None)?;
                if is_whole {
                    note(
                        "once it is stored, have the cluster record it with `evenkeel backup verify FILE --record`",
                    );
                }
                note(summary.instant());
                return Ok(());
            }
        };
        warn_of_lacking_writes(&shown(&file), summary.may_lack());
        let outcome = no_cut::refuse(&summary, Some(&file));
        // At once, because the next backup takes a file without a record for a sign of a revert.
        let recorded = outcome.is_ok() && is_whole && record_or_warn(&save.client, &summary).await;
        let mut deleted = Vec::new();
        if let Some((directory, name)) = in_directory {
            deleted = no_cut::delete_superseded(&directory, &summary);
            if let Some(keep) = self.keep.filter(|_| outcome.is_ok()) {
                deleted.extend(delete_expired(&directory, &name, &summary, keep, self.series.as_deref()));
            }
        }
        self.show(&file, &summary, recorded, &deleted)?;
        outcome
    }

    fn show(&self, file: &Path, summary: &Summary, recorded: bool, deleted: &[PathBuf]) -> Result<(), Error> {
        let counts = summary.counts;
        self.output.show(
            || {
                let lines = deleted.iter().map(|file| format!("\ndeleted {}", shown(file)));
                format!("{}: {counts}{}\n{}", shown(file), lines.collect::<String>(), summary.instant())
            },
            || {
                let deleted: Vec<_> = deleted.iter().map(|file| file.to_string_lossy()).collect();
                json!({
                    "file": file.to_string_lossy(), "records": counts.listed, "changes": counts.changes,
                    "recorded": recorded, "deleted": deleted,
                    "consistent": summary.is_consistent(), "at": summary.at(),
                    "onlyPartitions": (!summary.header.only.is_empty()).then_some(&summary.header.only),
                    "mayLack": summary.may_lack(),
                })
            },
        )?;
        Ok(())
    }
}

/// The advice for a cluster in which only some partitions have a leader.
async fn saving_the_others(client: &Client) -> Option<String> {
    let topology = client.topology().await.ok()?;
    let owners = owners(client).await.ok()?;
    let led = topology.partitions.iter().filter(|of| of.leader.is_some()).map(|of| of.partition_id);
    let led: BTreeSet<u32> = led.filter(|id| !owners.is_waiting(PartitionId(*id))).collect();
    (1..topology.partitions.len()).contains(&led.len()).then(|| {
        format!(
            ". To save the partitions that serve, run `evenkeel backup survivors.jsonl.zst --partition {}`",
            listed(&led)
        )
    })
}
