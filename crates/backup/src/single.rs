//! `evenkeel backup` without `--follow`: takes one backup, and has the cluster record it.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note};
use serde_json::json;

use crate::capture::Wanted;
use crate::compression::Compression;
use crate::error::Error;
use crate::mark::Mark;
use crate::part::shown;
use crate::record::record;
use crate::save::{Save, delete_expired};

/// A backup matters most when the system group does not respond.
const MARK_TIMEOUT: Duration = Duration::from_secs(3);

/// One backup. Without a file or a directory, it goes to standard output.
pub struct Single {
    pub file: Option<PathBuf>,
    pub directory: Option<PathBuf>,
    /// How many backups remain in the directory; `None` keeps all.
    pub keep: Option<NonZeroUsize>,
    /// `None` leaves the choice to the destination.
    pub compression: Option<Compression>,
    /// Captures each partition at its own moment, without a cut.
    pub per_partition: bool,
    pub output: Output,
}

impl Single {
    /// Takes the backup, and prints its summary.
    pub async fn run(self, connection: &Connection) -> Result<(), Error> {
        let bar = bar("{pos} records  {per_sec}  {elapsed}");
        let wanted = Wanted { per_partition: self.per_partition, every: None };
        let save = Save { client: connection.client().await?, compression: self.compression, wanted, bar };
        if let Ok(Ok(Some(_))) = tokio::time::timeout(MARK_TIMEOUT, Mark::read(&save.client)).await {
            if self.directory.is_some() {
                return Err(Error::Refused(
                    "a restore of the cluster is unfinished, and half of one must not become the newest backup; \
                     finish it, or run `evenkeel restore --abandon`"
                        .into(),
                ));
            }
            note(
                "warning: a restore of the cluster is unfinished, so this backup has only a part of its records",
            );
        }
        let (summary, file, deleted) = match (self.file, self.directory) {
            (Some(file), _) => (save.to_file(&file).await?, file, Vec::new()),
            (None, Some(directory)) => {
                let (name, summary) = save.to_directory(&directory).await?;
                let deleted = self.keep.map(|keep| delete_expired(&directory, &name, keep));
                (summary, directory.join(name.file_name()), deleted.unwrap_or_default())
            }
            (None, None) => {
                // The reader may still fail to store it, so it is no successful backup yet.
                let summary = save.to_standard_output().await?;
                note(summary.counts);
                note(
                    "once it is stored, have the cluster record it with `evenkeel backup verify FILE --record`",
                );
                note(summary.instant());
                return Ok(());
            }
        };
        // The file is good, and matters most when the cluster is unwell.
        let recorded = record(&save.client, &summary).await.inspect_err(|error| {
            note(format_args!(
                "warning: the backup is complete, but the cluster has not recorded it: {}",
                Escaped(error)
            ));
        });
        let counts = summary.counts;
        self.output.show(
            || {
                let lines = deleted.iter().map(|file| format!("\ndeleted {}", shown(file)));
                format!("{}: {counts}{}\n{}", shown(&file), lines.collect::<String>(), summary.instant())
            },
            || {
                let deleted: Vec<_> = deleted.iter().map(|file| file.to_string_lossy()).collect();
                json!({
                    "file": file.to_string_lossy(), "records": counts.listed, "changes": counts.changes,
                    "recorded": recorded.is_ok(), "deleted": deleted,
                    "consistent": summary.is_consistent(), "at": summary.at(),
                })
            },
        )?;
        Ok(())
    }
}
