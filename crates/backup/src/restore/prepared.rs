//! What a restore will write, and how it is described.

use bytes::Bytes;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_input::escape;
use serde_json::json;

use super::command_line;
use super::input::Backup;
use super::survivors::Source;
use crate::error::Error;
use crate::format::listed;
use crate::latest::Latest;
use crate::losses::Losses;
use crate::preflight::Plan;
use crate::progress::Progress;
use crate::repairs::Repairs;
use crate::selection::{Only, Wanted};

/// A restore that only has to be written.
pub struct Prepared {
    pub backup: Backup,
    pub plan: Plan,
    pub wanted: Wanted,
    pub latest: Latest,
    /// How many partitions the cluster has. 0 in a dry run for an empty one.
    pub cluster_count: u32,
    /// How many records of the cluster get another value. `None` unless they were counted for `--overwrite`.
    pub replaces: Option<u64>,
    /// How many stay with another value. `None` unless they were counted for a dry run of `--keep-existing`.
    pub differing: Option<u64>,
    /// Whether the cluster may know a later backup of its own.
    pub has_better: bool,
    /// Whether the cluster has no records of its own, so that it is to refuse applications until the end.
    pub closes: bool,
    /// Whether the cluster goes on awaiting a restore afterwards, because this one lacks partitions or lost writes.
    pub stays_awaited: bool,
    /// The partitions of the cluster that await their lost writes, and those of them that this restore refills.
    pub losses: Losses,
    pub refilled: Losses,
    /// The files of the `refilled` ones.
    pub repairs: Repairs,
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
            cluster_count: 0,
            replaces: None,
            differing: None,
            has_better: false,
            closes: false,
            stays_awaited: false,
            losses: Losses::default(),
            refilled: Losses::default(),
            repairs: Repairs::default(),
        })
    }

    /// What the cluster is to record of the refilled partitions. The positions of another cluster say nothing here.
    pub fn repairs_by_refill(&self, first_count: u32) -> Repairs {
        let mut repairs = Repairs::none(first_count);
        for (id, recovery) in self.refilled.iter().filter(|_| self.plan.is_own) {
            if let Some(file) = self.backup.combined.giver_to(id, self.cluster_count) {
                repairs.add(id, recovery, file);
            }
        }
        repairs
    }

    /// Begins another pass.
    pub fn records(&self) -> impl Iterator<Item = Result<Item, Error>> + Send + use<> {
        self.latest.records(self.wanted.clone().filter(self.backup.lines()))
    }

    /// Names only the files that give records.
    pub fn description(&self) -> String {
        let describe = |source: &Source| {
            let full = &source.parts[0];
            let segments = match source.parts.len() - 1 {
                0 => String::new(),
                1 => " and 1 segment".to_owned(),
                count => format!(" and {count} segments"),
            };
            let origin = escape(&full.checked.summary.header.brokers.join(", ")).into_owned();
            format!("from {}{segments}, the backup of {origin}; {}", full.name, source.last().instant())
        };
        let sources: Vec<String> = self.backup.combined.used().map(describe).collect();
        format!("{} records {}", self.latest.count(), sources.join("\nand "))
    }

    /// Says why the cluster goes on awaiting a restore, and what ends that.
    pub fn explain_awaited(&self) {
        let unrestored = self.backup.combined.unrestored();
        if unrestored.is_empty() {
            return note(
                "note: the cluster still refuses applications, because these files lack partitions; restore those with \
                 --keep-existing if you have them, and then let applications in with `evenkeel restore --abandon`",
            );
        }
        note(format_args!(
            "note: the cluster refuses applications, as the one of this backup did, because partition {} may lack writes. \
             If you have a backup or a saved disk from before they were lost, start with an empty cluster again, and run `{}`. \
             Otherwise accept the records as they are with `evenkeel restore --abandon`",
            listed(&unrestored),
            command_line::with_survivors("EARLIER")
        ));
    }

    pub fn show_dry_run(&self, output: Output) -> Result<(), Error> {
        let (records, rules, last) = (self.latest.count(), &self.plan.missing, self.backup.newest());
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
                    "dryRun": true, "file": self.backup.name(), "records": records, "colocations": rules,
                    "consistent": self.backup.is_consistent(), "at": last.at(), "replaces": self.replaces,
                    "differing": self.differing, "mayLack": self.backup.may_lack(),
                })
            },
        )?;
        Ok(())
    }
}
