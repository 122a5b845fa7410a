//! What a restore will write, and how it is described.

use bytes::Bytes;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::format::Output;
use evenkeel_input::escape;
use serde_json::json;

use super::input::Backup;
use crate::error::Error;
use crate::latest::Latest;
use crate::preflight::Plan;
use crate::progress::Progress;
use crate::selection::{Only, Wanted};

/// A restore that only has to be written.
pub struct Prepared {
    pub backup: Backup,
    pub plan: Plan,
    pub wanted: Wanted,
    pub latest: Latest,
    /// How many records of the cluster get another value. `None` unless they were counted for `--overwrite`.
    pub replaces: Option<u64>,
    /// How many stay with another value. `None` unless they were counted for a dry run of `--keep-existing`.
    pub differing: Option<u64>,
    /// Whether the cluster may know a later backup of its own.
    pub has_better: bool,
    /// Whether the cluster has no records of its own, so that it is to refuse applications until the end.
    pub closes: bool,
    /// Whether the cluster goes on awaiting a restore afterwards, because this one lacks partitions.
    pub stays_awaited: bool,
}

impl Prepared {
    /// The second pass, which finds the records with this prefix in these partitions.
    pub fn select(backup: Backup, plan: Plan, prefix: Bytes, only: Option<Only>) -> Result<Self, Error> {
        let wanted = Wanted { prefix, only, rules: [&plan.declared[..], &plan.missing[..]].concat() };
        let progress = Progress::of_lines("sorted");
        let lines = backup.lines().inspect(|_| progress.bar.inc(1));
        let latest = Latest::find(wanted.clone().filter(lines), &backup.changed)?;
        Ok(Self {
            backup,
            plan,
            wanted,
            latest,
            replaces: None,
            differing: None,
            has_better: false,
            closes: false,
            stays_awaited: false,
        })
    }

    /// Begins another pass.
    pub fn records(&self) -> impl Iterator<Item = Result<Item, Error>> + Send + use<> {
        self.latest.records(self.wanted.clone().filter(self.backup.lines()))
    }

    pub fn description(&self) -> String {
        let full = &self.backup.parts[0];
        let header = &full.checked.summary.header;
        let segments = match self.backup.parts.len() - 1 {
            0 => String::new(),
            1 => " and 1 segment".to_owned(),
            count => format!(" and {count} segments"),
        };
        let survivors = self.backup.combined.sources.iter().skip(1);
        let survivors: String =
            survivors.map(|it| format!("\nand from {}: {}", it.name, it.last().instant())).collect();
        format!(
            "{} records from {}{segments}, the backup of {}; {}{}",
            self.latest.count(),
            full.name,
            escape(&header.brokers.join(", ")),
            self.backup.last().instant(),
            survivors,
        )
    }

    pub fn show_dry_run(&self, output: Output) -> Result<(), Error> {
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
                    "consistent": self.backup.is_consistent(), "at": last.at(), "replaces": self.replaces,
                    "differing": self.differing, "mayLack": self.backup.may_lack(),
                })
            },
        )?;
        Ok(())
    }
}
