//! What must hold between the replicas of partitions that split.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Error, Result, ensure};
use evenkeel_broker::Observed;
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{PartitionId, parent_of, partition_of};

use crate::checker::Checker;
use crate::foreign_disk::records;

/// For each partition, the highest position that any replica was seen to apply, and its state there.
#[derive(Default)]
pub struct Phases(BTreeMap<PartitionId, (u64, Arc<SplitState>)>);

impl Phases {
    /// Replicas must agree at equal positions, and no parent may serve the keys of a child that does.
    pub fn check(&mut self, checker: &Checker, first_count: u32) -> Result<()> {
        for (node, seen) in checker.replicas() {
            let (id, applied, state) = (seen.partition, applied(&seen), seen.reader.split());
            let newest = self.0.entry(id).or_default();
            if applied > newest.0 {
                *newest = (applied, state);
            } else if applied == newest.0 && applied > 0 {
                ensure!(
                    state == newest.1,
                    "partition {id} has diverged at {applied}: broker {node} has {state:?}, and another {:?}",
                    newest.1
                );
            }
        }
        for (child, _) in self.0.iter().filter(|(_, (applied, state))| *applied > 0 && !state.is_waiting()) {
            let Some(parent) = parent_of(*child, first_count) else { continue };
            let state = &self.0[&parent].1;
            let modulus = first_count << (state.doublings + u32::from(state.is_sealed()));
            ensure!(
                modulus >= child.0,
                "two owners: partition {child} serves, and partition {parent} has {state:?}"
            );
        }
        Ok(())
    }
}

fn applied(seen: &Observed) -> u64 {
    *seen.reader.applied().borrow()
}

/// After the last doubling, all replicas of a partition must come to hold the same, and nothing but its own keys.
pub fn check_equal(checker: &Checker, id: u32, partitions: u32) -> Result<()> {
    let mut held = Vec::new();
    for (node, seen) in checker.replicas_of(id) {
        let (who, state) = (format!("broker {node}, partition {id}"), seen.reader.split());
        ensure!(state.is_settled() && state.modulus() == partitions, "{who}: it has {state:?}");
        // A leader counts time that is not in the log yet.
        let timeless = |record| Record { expires_in_ms: 0, ..record };
        let records: Vec<_> = records(&seen).map_err(Error::msg)?.into_iter().map(timeless).collect();
        let stray = records.iter().find(|record| partition_of(&record.key, partitions).0 != id);
        ensure!(stray.is_none(), "{who}: it holds {stray:?}");
        let lost = checker.groups[id as usize].ledger.lost(&records);
        ensure!(lost.is_none(), "{who}: it has lost {lost:?}");
        let deadlines = seen.reader.deadlines(&Default::default(), u64::MAX, usize::MAX)?;
        let expiring = records.iter().filter(|record| record.ttl_ms > 0).count() as u64;
        let counts = [seen.reader.records_count(), seen.reader.expiring(), deadlines.len() as u64];
        ensure!(
            counts == [records.len() as u64, expiring, expiring],
            "{who}: it counts {counts:?} in {records:?}"
        );
        held.push((applied(&seen), records, deadlines));
    }
    ensure!(
        held.len() == checker.brokers() && held.iter().all(|one| *one == held[0]),
        "partition {id} has {held:?}"
    );
    Ok(())
}
