//! Findings about rebalances, changes, pools, backups, restores and the layout.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::PartitionId;

use super::splits;
use super::summary::Intent;
use crate::Balance;
use crate::advice::ranges;
use crate::placement::zone_risks;
use crate::restore_source::RestoreSource;
use crate::topology::Topology;
use crate::words::{self, PARTITIONS_NAMED_MAX, shortened};

/// These limits are those of the alerts.
const BACKUP_AGE_MAX: Duration = Duration::from_secs(26 * 3600);
const RUN_IDLE_MAX: Duration = Duration::from_secs(600);
/// A continuous backup is behind once its newest cut is so many intervals old, and older than any failover explains.
const CUT_AGE_INTERVALS_MAX: u32 = 3;
const CUT_AGE_ALLOWED: Duration = Duration::from_secs(60);

/// How far an `evenkeel backup --follow` has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContinuousBackup {
    /// The time between its cuts.
    pub every: Duration,
    /// Of its newest stored cut or, without one, of its first report.
    pub cut_at: SystemTime,
}

/// What the system group says about the work of operators and applications.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Operations {
    pub intent: Intent,
    /// For how long the running rebalance has finished no partition.
    pub run_idle_for: Duration,
    /// Partitions that the last rebalance left because their targets lagged.
    pub skipped_for_lag: Vec<PartitionId>,
    /// No change of the cluster ran after the gateway had seen this version of the map.
    pub no_change_after: Option<u64>,
    /// Its id, and the reason.
    pub stalled_change: Option<(u64, String)>,
    /// Pools that have shards without an owner.
    pub unowned_pools: Vec<String>,
    /// When the last backup began or, if there was none, since when the gateway has known that.
    pub no_backup_since: Option<SystemTime>,
    /// By name.
    pub continuous_backups: BTreeMap<String, ContinuousBackup>,
    /// When a restore of the whole cluster began that has not finished, in RFC 3339, and what it restores.
    pub restoring: Option<(String, RestoreSource)>,
    /// The partitions that have recovered from a loss since the last restore ended, or was abandoned.
    pub unrestored: Vec<PartitionId>,
}

impl Operations {
    pub(super) fn findings(&self, topology: &Topology, balance: &Balance, now: SystemTime) -> Vec<Finding> {
        let mut found = Vec::new();
        let mut warn = |kind, what: String, fix: &str| found.push(Finding::warning(kind, what, fix));
        if let Some(id) = self.intent.running.filter(|_| self.run_idle_for >= RUN_IDLE_MAX) {
            warn(
                FindingKind::RebalanceStuck,
                format!("rebalance {id} is making no progress"),
                "see `evenkeel rebalance status`",
            );
        }
        let is_misplaced = |id: &PartitionId| balance.moves.contains_key(id);
        let skipped: Vec<PartitionId> = self.skipped_for_lag.iter().copied().filter(is_misplaced).collect();
        if !skipped.is_empty() {
            warn(
                FindingKind::RebalanceSkipped,
                format!("the last rebalance skipped {} because of lag", words::groups(&skipped)),
                "rebalance again once the replicas have caught up",
            );
        }
        if let Some((id, why)) = &self.stalled_change {
            warn(FindingKind::ChangeStalled, format!("change {id} of the cluster is stalled"), why);
        }
        if !self.unowned_pools.is_empty() && self.restoring.is_none() {
            let pools = shortened(&self.unowned_pools, PARTITIONS_NAMED_MAX);
            warn(
                FindingKind::ShardsUnowned,
                format!("shards of pool {pools} have no owner"),
                "start a member, or delete the pool; see `evenkeel pools list`",
            );
        }
        if let Some(age) = self.no_backup_since.and_then(|since| now.duration_since(since).ok())
            && age > BACKUP_AGE_MAX
        {
            warn(
                FindingKind::BackupOld,
                format!("there has been no backup for {} hours", age.as_secs() / 3600),
                "see docs/runbooks/EvenkeelBackupTooOld.md",
            );
        }
        if !self.unrestored.is_empty() {
            warn(
                FindingKind::LostWrites,
                format!(
                    "{} recovered from a loss, and may lack writes that a backup has; requests for its records are refused",
                    words::groups(&self.unrestored)
                ),
                &format!(
                    "once every partition has a leader, run `evenkeel restore BACKUP --lost-writes` with the latest backup or \
                     saved disk; without either, accept the records as they are with `evenkeel restore --abandon --partition {}`",
                    ranges(&self.unrestored.iter().copied().collect())
                ),
            );
        }
        for (what, fix) in topology.map.iter().flat_map(|map| zone_risks(map)) {
            warn(FindingKind::Layout, what, fix);
        }
        if topology.map.as_ref().map(|map| map.head.version) == self.no_change_after {
            found.extend(splits::unfinished(topology));
        }
        found.extend(self.continuous_backups.iter().filter_map(|(name, backup)| backup.finding(name, now)));
        found.extend(self.restoring.as_ref().map(|(since, source)| restoring(since, source)));
        found
    }
}

fn restoring(since: &str, source: &RestoreSource) -> Finding {
    let (what, way_on) = if source.is_awaited {
        (format!("the cluster has awaited a restore since {since}"), "restore it")
    } else {
        (
            format!("a restore began at {since} and has not finished"),
            "wait for it; if it was interrupted, continue it",
        )
    };
    let effect = if source.is_awaited || source.closes {
        "requests for records are refused, and no shard or lock is granted"
    } else {
        "no shard or lock is granted"
    };
    let fix = format!(
        "{way_on} with `{}`, or accept the records as they are with `evenkeel restore --abandon`",
        source.command()
    );
    Finding::new(FindingKind::Restoring, State::Unhealthy, format!("{what}; {effect}"), fix)
}

impl ContinuousBackup {
    fn finding(&self, name: &str, now: SystemTime) -> Option<Finding> {
        let age = now.duration_since(self.cut_at).ok()?;
        (age > self.every.saturating_mul(CUT_AGE_INTERVALS_MAX).max(CUT_AGE_ALLOWED)).then(|| {
            let word = name.replace('\'', r"'\''");
            Finding::warning(
                FindingKind::BackupBehind,
                format!("the continuous backup into {name} is {} min behind", age.as_secs() / 60),
                format!(
                    "restart the continuous backup, or see its log; if it was removed on purpose, run \
                     `evenkeel backup forget '{word}'`"
                ),
            )
        })
    }
}
