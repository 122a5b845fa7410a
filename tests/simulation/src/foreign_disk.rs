//! Checks that a broker on the disk of another cluster takes nothing from this cluster.

use std::collections::BTreeMap;

use evenkeel_broker::Observed;
use evenkeel_protocol::Epoch;
use evenkeel_protocol::v2::Record;

/// Every value that the other cluster's clients write begins with this.
pub const FOREIGN_VALUE: &str = "foreign ";

pub fn is_foreign(record: &Record) -> bool {
    record.value.starts_with(FOREIGN_VALUE.as_bytes())
}

/// All records of a replica.
pub fn records(seen: &Observed) -> Result<Vec<Record>, String> {
    let listed = seen.reader.list_page(b"", b"", b"", usize::MAX, usize::MAX);
    listed.map(|page| page.records).map_err(|error| format!("reading its records: {error}"))
}

#[derive(Default)]
pub struct ForeignDisk {
    /// For each group, the last durable entry that the disk came with.
    flushed: BTreeMap<u32, Option<(Epoch, u64)>>,
    /// For each group, the applied index at which its records were last checked.
    checked: BTreeMap<u32, u64>,
}

impl ForeignDisk {
    /// `is_alone` says that the replica is its group's only one. It then elects itself, and its log grows.
    pub fn observe(&mut self, seen: &Observed, is_alone: bool) -> Result<(), String> {
        let group = seen.partition.0;
        let came_with = *self.flushed.entry(group).or_insert(seen.flushed);
        if !is_alone && (seen.leads.is_some() || seen.flushed != came_with) {
            return Err(format!(
                "a foreign replica takes part: it leads {:?}, and its log went from {came_with:?} to {:?}",
                seen.leads, seen.flushed
            ));
        }
        if group == 0
            || seen.stopped.is_some()
            || self.checked.insert(group, seen.applied) == Some(seen.applied)
        {
            return Ok(());
        }
        match records(seen)?.iter().find(|record| !is_foreign(record)) {
            Some(record) => Err(format!("a foreign replica holds a record of this cluster: {record:?}")),
            None => Ok(()),
        }
    }
}
