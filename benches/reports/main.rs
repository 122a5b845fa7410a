//! Runs each `evenkeel bench` briefly. It must succeed, and report its figures.
//!
//! A benchmark fails if a request or a session does, and a busy machine can cause that. So `cargo test --workspace`
//! leaves these tests out, and `.ci/campaign benchmarks` runs them one at a time on a release build.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

use std::process::Output;

use evenkeel_client::ListQuery;
use evenkeel_harness::{Cluster, RELAXED_LEASE, cli, evenkeel, evenkeel_with, relaxed, slot};
use serde_json::{Value, json};

/// The standard output of a command that must have succeeded.
fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Runs a benchmark with its own cluster, which must succeed. Returns its report and its standard error.
async fn measured(words: &str) -> (Value, String) {
    let _slot = slot().await;
    let output = evenkeel(words.split(' ')).await;
    let report =
        serde_json::from_str(&printed(&output)).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    (report, String::from_utf8(output.stderr).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_rebalance_moves_misplaced_leaders_and_cleans_up() {
    let cluster = Cluster::start_balanced(relaxed(3, 6)).await;
    let bench = async |more: &[&str]| -> Value {
        // Few writes: a busy machine answers many of them too late for a leader, which waits for them before
        // it transfers leadership.
        let words =
            ["bench", "rebalance", "--clients", "4", "--capacity-seconds", "1", "--load-percent", "5"];
        let words = [&words[..], &["--output", "json"], more].concat();
        serde_json::from_str(&printed(&cli(&cluster, &words).await)).unwrap()
    };
    let report = bench(&["--rounds", "2"]).await;
    assert_eq!((&report["failed"], &report["moved"]), (&0.into(), &4.into()), "{report}");
    assert_eq!((&report["misplaced"], &report["broken"]), (&4.into(), &Value::Array(Vec::new())), "{report}");
    assert!(report["frozen_ms"]["max"].is_f64(), "{report}");
    assert!(report["moved_and_written_to"].as_u64() > Some(0), "{report}");
    assert!(report["write_gap_ms"]["max"].is_f64(), "{report}");
    let report = bench(&["--rounds", "1", "--misplace-all"]).await;
    assert_eq!((&report["misplaced"], &report["moved"]), (&6.into(), &6.into()), "{report}");
    let status = printed(&cli(&cluster, &["status"]).await);
    assert!(status.contains("balanced: 2/2/2 leaders per broker") && !status.contains("drained"), "{status}");
    let left = cluster.client().list(ListQuery::default()).await.unwrap().records;
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_overload_pins_its_load_to_other_cpus() {
    let _slot = slot().await;
    let words = "bench overload --seconds 1 --clients 4 --partitions 3 --rate 200 --output json";
    let report: Value = serde_json::from_str(&printed(&evenkeel(words.split(' ')).await)).unwrap();
    assert!(report["overload"]["acknowledged_per_s"].as_f64() > Some(0.0), "{report}");
    let used = |by: &str| report["processors"][by].as_array().unwrap().clone();
    let (cluster, loader) = (used("cluster"), used("loader"));
    let alone = std::thread::available_parallelism().unwrap().get() == 1;
    assert_eq!(cluster.iter().any(|number| loader.contains(number)), alone, "{report}");
    let all = (cluster.len() + loader.len()).to_string();
    let output = evenkeel(["bench", "overload", "--loader-cores", &all]).await;
    let reported = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(2) && reported.contains("leave the cluster none"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_failover_kills_only_leaders_and_rebalances() {
    let words = "bench failover --kills 2 --clients 4 --partitions 1 --output json";
    let (report, reported) = measured(words).await;
    assert_eq!(report["kills"], 2, "{report}");
    assert!(report["gap_ms"]["max"].as_f64() > Some(0.0), "{report}");
    assert!(reported.contains("kill 2/2: broker 0"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_catch_up_reports_the_recovery_time() {
    let (report, _) = measured(
        "bench catch-up --records 100 --away 2 --seconds 1 --clients 4 --partitions 3 --output json",
    )
    .await;
    assert_eq!(report["caught_up"], true, "{report}");
    assert!(report["missed_entries"].as_u64() > Some(0), "{report}");
    for phase in ["before", "away", "catching_up", "afterwards"] {
        assert!(report[phase]["writes_per_s"].is_f64(), "{phase}: {report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_growth_reports_each_size_in_order() {
    let words = "bench growth --records 300,100 --seconds 1 --clients 2 --partitions 3 --output json";
    let (report, reported) = measured(words).await;
    let steps = report["steps"].as_array().unwrap();
    assert_eq!(steps.iter().map(|step| &step["records"]).collect::<Vec<_>>(), [100, 300], "{report}");
    for step in steps {
        for phase in ["reads", "overwrites", "settled_reads", "settled_overwrites"] {
            assert!(step[phase]["p99_ms"].is_f64(), "{phase}: {step}");
        }
        for size in ["resident_bytes", "wal_bytes", "state_bytes"] {
            assert!(step[size].as_u64() > Some(0), "{size}: {step}");
        }
    }
    assert!(!reported.contains("is missing"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_expiry_reports_every_figure() {
    let line = "bench expiry --records 1500 --due-after 8 --sessions 20 --seconds 1 --clients 2 --partitions 3 -o json";
    let (report, _) = measured(line).await;
    assert_eq!(report["false_expiries"], 0, "{report}");
    assert!(report["expiry_seconds"].as_f64() > Some(0.0) && report["ttl_writes"]["failed"] == 0, "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_watchers_reports_every_figure() {
    let _slot = slot().await;
    let lease = [("EVENKEEL_RAFT_LEASE", RELAXED_LEASE.to_owned())];
    let line = "bench watchers --watchers 50 --seconds 1 --partitions 3 -o json";
    let output = evenkeel_with(&lease, line.split(' ')).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(output.status.success() && report["added_bytes"].is_u64(), "{output:?}");
    let sizes = [&report["before"]["gateway_bytes"], &report["watched"]["brokers_bytes"]];
    assert!(sizes.iter().all(|bytes| bytes.as_u64() > Some(0)), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_backup_reports_every_figure() {
    let _slot = slot().await;
    let line =
        "bench backup --records 300 --cuts 1 --rounds 1 --seconds 1 --clients 2 --partitions 3 -o json";
    // With the default lease, a busy machine never has balanced leaders.
    let lease = [("EVENKEEL_RAFT_LEASE", RELAXED_LEASE.to_owned())];
    let output = evenkeel_with(&lease, line.split(' ')).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(output.status.success() && report["failed"] == 0, "{output:?}");
    let size = &report["sizes"][0];
    for figure in [&report["cut_gaps_ms"][0], &size["follower_peak_bytes"], &size["restore_peak_bytes"]] {
        assert!(figure.as_f64() > Some(0.0), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_scale_reports_every_figure() {
    let line = "bench scale --records 200 --add 1 --partitions 4 --clients 2 --seconds 1 --load-percent 20 \
                --plan-partitions 100 --plan-brokers 10 -o json";
    let (report, _) = measured(line).await;
    for gate in ["failed", "missed_by_watch", "missed_by_exporter"] {
        assert_eq!(report[gate], 0, "{report}");
    }
    for change in ["grow", "shrink"] {
        assert_eq!(
            (&report[change]["copies"], &report[change]["copies_min"]),
            (&json!(3), &json!(3)),
            "{report}"
        );
    }
    for figure in [
        "/acknowledged",
        "/grown_writes_per_s",
        "/grow/p99_ms",
        "/shrink/p99_before_ms",
        "/doubling/p99_before_ms",
        "/doubling/pause_max_ms",
        "/doubling/transfer_pause_max_ms",
        "/doubling/peak_resident_bytes",
        "/doubling/after/wal_bytes",
        "/move_rate/move_seconds",
        "/move_rate/rebuild_seconds",
        "/plan/add_seconds",
    ] {
        assert!(report.pointer(figure).and_then(Value::as_f64) > Some(0.0), "{figure}: {report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_pool_reports_every_figure() {
    let line =
        "bench pool --rounds 2 --handover-shards 12 --kills 1 --members 8 --shards 32 --timeout 5 -o json";
    let (report, _) = measured(line).await;
    assert_eq!(report["overlaps"], 0, "{report}");
    assert_eq!(report["false_expiries"], 0, "{report}");
    assert!(report["handovers"].as_u64() >= Some(4), "{report}");
    for figure in ["/handover_ms/p99", "/takeover_ms/max", "/restart_seconds"] {
        assert!(report.pointer(figure).and_then(Value::as_f64) > Some(0.0), "{figure}: {report}");
    }
}
