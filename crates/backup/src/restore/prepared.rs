//! What a restore will write, and how it is described.

use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::format::Output;
use evenkeel_input::escape;
use serde_json::json;

use super::input::Backup;
use super::selection::Wanted;
use crate::error::Error;
use crate::latest::Latest;
use crate::preflight::Plan;

/// A restore that only has to be written.
pub struct Prepared {
    pub backup: Backup,
    pub plan: Plan,
    pub wanted: Wanted,
    pub latest: Latest,
}

impl Prepared {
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
        format!(
            "{} records from {}{segments}, the backup of {}, begun at {}; {}",
            self.latest.count(),
            full.name,
            escape(&header.brokers.join(", ")),
            escape(&header.begun_at),
            self.backup.last().instant(),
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
                    "consistent": last.is_consistent(), "at": last.at(),
                })
            },
        )?;
        Ok(())
    }
}
