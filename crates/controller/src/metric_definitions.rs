//! The controller's metrics, with their help texts.

use evenkeel_api::changes::{Change, MoveState};
use evenkeel_cluster::map::{ClusterMap, MemberState};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

evenkeel_protocol::metric_table! {
    counter REBALANCE_RUNS = "evenkeel_rebalance_runs_total",
        "Rebalance requests that were refused or had nothing to do, and finished runs, by result; those that \
         found a run active are not counted";
    counter REBALANCE_PARTITIONS = "evenkeel_rebalance_partition_results_total",
        "What became of the partitions that rebalance runs were to move, by result";
    histogram REBALANCE_RUN_SECONDS = "evenkeel_rebalance_run_seconds",
        "Duration of rebalance runs, as far as this gateway executed them", &RUN_SECONDS_BUCKETS;
    histogram REBALANCE_GAP_SECONDS = "evenkeel_rebalance_gap_seconds",
        "How long old leaders paused a partition's writes while it was rebalanced", &GAP_SECONDS_BUCKETS;
    counter AUTOMATIC_ROUNDS = "evenkeel_rebalance_automatic_rounds_total",
        "Rounds of automatic rebalancing by outcome: started, or why nothing was";
    gauge APPEND_RATE = "evenkeel_replicated_bytes_per_second",
        "What all leaders together replicate, as automatic rebalancing sees it; absent when it is off";
    gauge OWNERSHIP_PAUSED = "evenkeel_ownership_paused", "1 when rebalancing is paused in the whole cluster";
    gauge REBALANCE_ACTIVE = "evenkeel_rebalance_active",
        "1 while a rebalance run is active in the cluster, whichever gateway owns it";
    counter AUDIT_ENTRIES = "evenkeel_audit_entries_total",
        "Audit entries by outcome: stored in the system group, or lost, and then only in the log";
    counter OWNERSHIP_REBALANCES = "evenkeel_ownership_rebalances_total",
        "Ownership rebalances asked for through ESC's API, by outcome: completed, partial, nothing, refused_*, failed";
    gauge LAST_BACKUP = "evenkeel_backup_last_success_timestamp_seconds",
        "When the cluster's last successful backup began; 0 if none is recorded";
    gauge LAST_BACKUP_RECORDS = "evenkeel_backup_last_success_records",
        "Records that the cluster's last successful backup listed";
    gauge MAP_VERSION = "evenkeel_cluster_map_version",
        "Version of the cluster map that this gateway has; 0 without one";
    gauge BROKERS = "evenkeel_cluster_brokers",
        "Brokers in the cluster map by state: waiting, active, leaving or left";
    gauge CHANGE_ACTIVE = "evenkeel_cluster_change_active",
        "1 while a membership change is active, whichever gateway owns it";
    gauge CHANGE_STALLED = "evenkeel_cluster_change_stalled",
        "1 while the active membership change makes no progress";
    gauge CHANGE_MOVES = "evenkeel_cluster_change_moves",
        "Moves of the active membership change by state: pending, copying, switching or done";
    gauge CHANGE_BYTES_REMAINING = "evenkeel_cluster_change_bytes_remaining",
        "Estimated bytes that the active membership change has yet to copy";
    counter CHANGES = "evenkeel_cluster_changes_total",
        "Membership changes that ended on this gateway, by status: completed or cancelled";
    counter REPLICA_MOVES = "evenkeel_replica_moves_total",
        "Moves that this gateway finished. Each adds a replica, removes one, or both";
    gauge POOLS = "evenkeel_pools", "Pools in the cluster";
    gauge POOL_MEMBERS = "evenkeel_pool_members", "Members of all pools";
    gauge POOL_SHARDS = "evenkeel_pool_shards",
        "Shards of all pools, by state: owned, unloading, unowned, or idle if their pool's last member has left by \
         itself";
    gauge POOL_FAILING_SHARDS = "evenkeel_pool_failing_shards", "Shards that no member has run for 15 s since their last failure";
    counter POOL_HEARTBEATS = "evenkeel_pool_heartbeats_total", "Heartbeats of members that this gateway has written";
    counter POOL_EXPIRIES = "evenkeel_pool_expiries_total", "Members that this gateway has expired";
    counter POOL_GRANTS = "evenkeel_pool_grants_total", "Shards that this gateway has given to an owner";
    counter POOL_REBALANCES = "evenkeel_pool_rebalances_total",
        "Rebalances of pools that asked for shards, by trigger: request or automatic";
}

/// From a target that has caught up to one that uses up its freeze several times.
const GAP_SECONDS_BUCKETS: [f64; 12] =
    [0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0];
/// From one partition to many that each wait for a lagging replica.
const RUN_SECONDS_BUCKETS: [f64; 12] =
    [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 10.0, 60.0, 300.0, 900.0];

/// The possible outcomes of an ownership rebalance.
const OWNERSHIP_OUTCOMES: [&str; 10] = [
    "completed",
    "partial",
    "nothing",
    "failed",
    "refused_standalone",
    "refused_too_few_healthy",
    "refused_paused",
    "refused_failover",
    "refused_rebalance",
    "refused_system_group",
];

/// Describes the metrics, and creates each counter at 0 so that a rate sees its first increment.
pub(crate) fn register(skip_reasons: &[&'static str], partition_results: &[&'static str]) {
    describe_all();
    register_membership();
    register_pools();
    for outcome in ["stored", "lost"] {
        audit_entries(outcome).increment(0);
    }
    for result in ["completed", "cancelled", "failed", "noop", "refused"] {
        counter!(REBALANCE_RUNS, "result" => result).absolute(0);
    }
    for outcome in OWNERSHIP_OUTCOMES {
        counter!(OWNERSHIP_REBALANCES, "outcome" => outcome).absolute(0);
    }
    drop((rebalance_gap_seconds(), rebalance_run_seconds()));
    for outcome in ["started"].iter().chain(skip_reasons) {
        counter!(AUTOMATIC_ROUNDS, "outcome" => *outcome).absolute(0);
    }
    for result in partition_results {
        counter!(REBALANCE_PARTITIONS, "result" => *result).absolute(0);
    }
}

fn register_membership() {
    cluster_map(None, 0);
    active_change(None);
    for status in ["completed", "cancelled"] {
        changes(status).increment(0);
    }
    replica_moves().increment(0);
}

/// Without a map, the `configured` brokers count as active.
pub(crate) fn cluster_map(map: Option<&ClusterMap>, configured: usize) {
    use MemberState::{Active, Leaving, Left, Waiting};
    gauge!(MAP_VERSION).set(map.map_or(0, |map| map.head.version) as f64);
    for (state, name) in [(Waiting, "waiting"), (Active, "active"), (Leaving, "leaving"), (Left, "left")] {
        let count = match map {
            Some(map) => map.brokers.values().filter(|broker| broker.state == state).count(),
            None if state == Active => configured,
            None => 0,
        };
        gauge!(BROKERS, "state" => name).set(count as f64);
    }
}

pub(crate) fn active_change(change: Option<&Change>) {
    use MoveState::{Copying, Done, Pending, Switching};
    gauge!(CHANGE_ACTIVE).set(f64::from(u8::from(change.is_some())));
    gauge!(CHANGE_STALLED).set(f64::from(u8::from(change.is_some_and(|change| change.stalled.is_some()))));
    let remaining = change.map_or(0, |change| change.bytes.saturating_sub(change.bytes_done));
    gauge!(CHANGE_BYTES_REMAINING).set(remaining as f64);
    for (state, name) in
        [(Pending, "pending"), (Copying, "copying"), (Switching, "switching"), (Done, "done")]
    {
        let moves = change.iter().flat_map(|change| &change.moves).filter(|moved| moved.state == state);
        gauge!(CHANGE_MOVES, "state" => name).set(moves.count() as f64);
    }
}

pub(crate) fn changes(status: &'static str) -> Counter {
    counter!(CHANGES, "status" => status)
}

pub(crate) fn replica_moves() -> Counter {
    counter!(REPLICA_MOVES)
}

fn register_pools() {
    pool_gauges(&PoolGauges::default());
    let rebalances = ["request", "automatic"].map(pool_rebalances);
    for counter in [pool_heartbeats(), pool_expiries(), pool_grants()].into_iter().chain(rebalances) {
        counter.absolute(0);
    }
}

/// All pools together. Users choose their names, so those are no labels.
#[derive(Debug, Default)]
pub(crate) struct PoolGauges {
    pub(crate) pools: usize,
    pub(crate) members: usize,
    pub(crate) owned: usize,
    pub(crate) unloading: usize,
    pub(crate) unowned: usize,
    pub(crate) failing: usize,
    pub(crate) idle: usize,
}

pub(crate) fn pool_gauges(
    &PoolGauges { pools, members, owned, unloading, unowned, idle, failing }: &PoolGauges,
) {
    gauge!(POOL_FAILING_SHARDS).set(failing as f64);
    gauge!(POOLS).set(pools as f64);
    gauge!(POOL_MEMBERS).set(members as f64);
    for (state, shards) in [("owned", owned), ("unloading", unloading), ("unowned", unowned), ("idle", idle)]
    {
        gauge!(POOL_SHARDS, "state" => state).set(shards as f64);
    }
}

pub(crate) fn pool_heartbeats() -> Counter {
    counter!(POOL_HEARTBEATS)
}

pub(crate) fn pool_expiries() -> Counter {
    counter!(POOL_EXPIRIES)
}

pub(crate) fn pool_grants() -> Counter {
    counter!(POOL_GRANTS)
}

pub(crate) fn pool_rebalances(trigger: &'static str) -> Counter {
    counter!(POOL_REBALANCES, "trigger" => trigger)
}

pub(crate) fn rebalance_runs(result: &'static str) -> Counter {
    counter!(REBALANCE_RUNS, "result" => result)
}

pub(crate) fn rebalance_partition_results(result: &'static str) -> Counter {
    counter!(REBALANCE_PARTITIONS, "result" => result)
}

pub(crate) fn rebalance_run_seconds() -> Histogram {
    histogram!(REBALANCE_RUN_SECONDS)
}

pub(crate) fn rebalance_gap_seconds() -> Histogram {
    histogram!(REBALANCE_GAP_SECONDS)
}

pub(crate) fn automatic_rounds(outcome: &'static str) -> Counter {
    counter!(AUTOMATIC_ROUNDS, "outcome" => outcome)
}

pub(crate) fn append_rate() -> Gauge {
    gauge!(APPEND_RATE)
}

pub(crate) fn ownership_paused(paused: bool) {
    gauge!(OWNERSHIP_PAUSED).set(f64::from(u8::from(paused)));
}

pub(crate) fn last_backup(begun_at_unix_seconds: u64, records: u64) {
    gauge!(LAST_BACKUP).set(begun_at_unix_seconds as f64);
    gauge!(LAST_BACKUP_RECORDS).set(records as f64);
}

pub(crate) fn rebalance_active(active: bool) {
    gauge!(REBALANCE_ACTIVE).set(f64::from(u8::from(active)));
}

pub(crate) fn audit_entries(outcome: &'static str) -> Counter {
    counter!(AUDIT_ENTRIES, "outcome" => outcome)
}

pub(crate) fn ownership_rebalances(outcome: &'static str) -> Counter {
    counter!(OWNERSHIP_REBALANCES, "outcome" => outcome)
}
