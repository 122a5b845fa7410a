//! The operator's commands against a running cluster.

use std::process::Output;

use evenkeel_client::ListQuery;
use evenkeel_harness::{
    Cluster, Process, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, WAIT_TIMEOUT, evenkeel, evenkeel_unread,
    evenkeel_with, http, relaxed, reserve_ports, slot, wait_until,
};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::graceful_shutdown::{open_terminal, with_errors_in};

/// Runs a command on this cluster.
async fn run(cluster: &Cluster, args: &[&str]) -> Output {
    run_with(&[], cluster, args).await
}

/// The same, with these environment variables.
async fn run_with(environment: &[(&str, String)], cluster: &Cluster, args: &[&str]) -> Output {
    evenkeel_with(environment, args.iter().map(ToString::to_string).chain(place(cluster))).await
}

fn place(cluster: &Cluster) -> impl Iterator<Item = String> {
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let place =
        [("--gateway", gateway), ("--api", cluster.api("")), ("--monitoring", cluster.monitoring(""))];
    place.into_iter().flat_map(|(flag, where_)| [flag.to_owned(), where_])
}

fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Repeats the rebalance for as long as it does something: a broker that is silent for a moment may be
/// hanging, and then a run plans again.
async fn until_nothing_to_move(cluster: &Cluster, environment: &[(&str, String)], words: &str) {
    wait_until("a rebalance with nothing to move", async || {
        let output = run_with(environment, cluster, &["rebalance"]).await;
        let reported = String::from_utf8_lossy(&output.stdout);
        if reported.contains(words) && output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mutating_commands_print_json() {
    let cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    let as_json = [("EVENKEEL_OUTPUT", "json".to_owned())];
    until_nothing_to_move(&cluster, &as_json, r#""rebalanceId":null"#).await;
    for (words, member, expected) in [
        (&["put", "a", "1"][..], "version", json!(1)),
        (&["get", "a"], "value", json!("1")),
        (&["delete", "a"], "existed", json!(true)),
        (&["delete", "a"], "existed", json!(false)),
        (&["rebalance", "cancel"], "wasRunning", json!(false)),
        (&["drain", "0"], "leaders", json!(0)),
        (&["undrain", "0"], "drained", json!(false)),
        (&["pause"], "paused", json!(true)),
        (&["resume"], "paused", json!(false)),
    ] {
        let text = printed(&run_with(&as_json, &cluster, words).await);
        let reported: Value =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{words:?}: {error}: {text}"));
        assert_eq!(reported.get(member), Some(&expected), "{words:?}: {text}");
    }
    let as_yaml = printed(&run(&cluster, &["put", "a", "1", "--output", "yaml"]).await);
    assert!(as_yaml.lines().any(|line| line == "version: 1"), "{as_yaml}");
    let checked = printed(&run(&cluster, &["config", "print", "gateway", "--output", "json"]).await);
    assert_eq!(serde_json::from_str::<Value>(&checked).unwrap()["network"]["api_port"], 8080);
}

#[tokio::test]
async fn an_interrupted_rebalance_warns_that_it_may_continue() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = format!("--api=http://{}", silent.local_addr().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let mut rebalance = Process::start("rebalance", ["rebalance", &api], &folder.path().join("log"));
    let _asked = tokio::time::timeout(WAIT_TIMEOUT, silent.accept()).await.unwrap().unwrap();
    rebalance.signal(Signal::INT);
    assert_eq!(rebalance.ended().await.code(), Some(1));
    let reported = rebalance.log();
    assert!(
        reported.contains("SIGINT: ")
            && reported.contains(&format!("`evenkeel rebalance cancel {}`", api.replace('=', " "))),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_write_read_and_rebalance() {
    let spec = Spec::new(3, 3)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    printed(&run(&cluster, &["put", "order-1", "paid"]).await);
    assert_eq!(printed(&run(&cluster, &["get", "order-1"]).await).trim_end(), "paid");
    assert!(printed(&run(&cluster, &["list", "--prefix", "order-"]).await).contains("order-1"));
    until_nothing_to_move(&cluster, &[], "nothing to move").await;

    cluster.stop_and_return(0).await;
    assert!(printed(&run(&cluster, &["status"]).await).contains("1 of 3 leaders are not the preferred ones"));
    let status: Value =
        serde_json::from_str(&printed(&run(&cluster, &["status", "--output", "json"]).await)).unwrap();
    assert!(status.is_object());
    let endless = ["status", "--watch"].map(str::to_owned).into_iter().chain(place(&cluster));
    assert_eq!(evenkeel_unread(endless).await, Some(0));

    // If a broker finds the returned one only after the dry run, the plan changes, and the operator is told
    // to look again.
    let run_json = wait_until("a plan that holds until it is run", async || {
        let dry_run = printed(&run(&cluster, &["rebalance", "--dry-run"]).await);
        if !dry_run.contains("would move 1 of 3 partitions; plan ") {
            return Err(dry_run);
        }
        let offered = dry_run.lines().last().unwrap().split_once("evenkeel ").unwrap().1;
        let just_this: Vec<&str> = offered.split_whitespace().chain(["--output", "json"]).collect();
        let response = run(&cluster, &just_this).await;
        let reported = String::from_utf8_lossy(&response.stderr).into_owned();
        if reported.contains("the cluster has changed since the dry run") {
            Err(reported)
        } else {
            Ok(printed(&response))
        }
    });
    let moved: Value = serde_json::from_str(&run_json.await).unwrap();
    let results = moved["partitions"].as_array().unwrap().iter().map(|partition| &partition["result"]);
    let transferred = results.filter(|result| *result == "TRANSFERRED").count();
    assert_eq!((&moved["result"], transferred), (&"COMPLETED".into(), 1));
    cluster.wait_until_balanced().await;
    let id = moved["rebalanceId"].to_string();
    for (words, expected) in [
        (&["rebalance", "status", &id][..], "TRANSFERRED"),
        (&["rebalance", "history"], "TRANSFERRED 1"),
        (&["rebalance", "cancel"], "no rebalance was running"),
        (&["pause"], "paused"),
    ] {
        let text = printed(&run(&cluster, words).await);
        assert!(text.contains(expected), "{words:?}: {text}");
    }
    let refused = run(&cluster, &["rebalance"]).await;
    assert_eq!(refused.status.code(), Some(3), "{refused:?}");
    let reported = String::from_utf8(refused.stderr).unwrap();
    assert!(reported.contains("ownership is paused"), "{reported}");
    printed(&run(&cluster, &["resume"]).await);
    until_nothing_to_move(&cluster, &[], "nothing to move").await;
    assert!(printed(&run(&cluster, &["status"]).await).contains("balanced: 1/1/1 leaders per broker"));

    printed(&run(&cluster, &["delete", "order-1"]).await);
    let missing = run(&cluster, &["get", "order-1"]).await;
    assert_eq!(missing.status.code(), Some(1), "{missing:?}");
    let stale = run(&cluster, &["put", "order-1", "paid", "--if-version", "7"]).await;
    let reported = String::from_utf8(stale.stderr).unwrap();
    assert!(
        reported.contains("there is no such record; list records with `evenkeel list --gateway "),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_broker_leads_again_after_undrain() {
    let spec = Spec::new(3, 6)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let cluster = Cluster::start_balanced(spec).await;
    let drained = printed(&run(&cluster, &["drain", "1"]).await);
    assert!(drained.contains("stays drained until `evenkeel undrain 1 --gateway "), "{drained}");
    let status = printed(&run(&cluster, &["status"]).await);
    assert!(status.contains("broker 1 drained") && status.contains("3/0/3 leaders per broker"), "{status}");
    let status: Value =
        serde_json::from_str(&printed(&run(&cluster, &["status", "--output", "json"]).await)).unwrap();
    assert_eq!(status["brokers"][1]["drained"], true);
    // It already leads nothing.
    printed(&run(&cluster, &["drain", "1", "--wait"]).await);
    assert!(printed(&run(&cluster, &["undrain", "1"]).await).contains("evenkeel rebalance"));
    let watched = run(&cluster, &["rebalance", "--watch"]).await;
    assert!(printed(&watched).contains("balanced: 2 moved"), "{watched:?}");
    let lines = String::from_utf8(watched.stderr).unwrap();
    assert!(lines.contains("[2/2] partition "), "{lines}");
    cluster.wait_until_balanced().await;
    assert_eq!(run(&cluster, &["drain", "7"]).await.status.code(), Some(2));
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
        serde_json::from_str(&printed(&run(&cluster, &words).await)).unwrap()
    };
    let report = bench(&["--rounds", "2"]).await;
    assert_eq!((&report["failed"], &report["moved"]), (&0.into(), &4.into()), "{report}");
    assert_eq!((&report["misplaced"], &report["broken"]), (&4.into(), &Value::Array(Vec::new())), "{report}");
    assert!(report["frozen_ms"]["max"].is_f64(), "{report}");
    assert!(report["moved_and_written_to"].as_u64() > Some(0), "{report}");
    assert!(report["write_gap_ms"]["max"].is_f64(), "{report}");
    let report = bench(&["--rounds", "1", "--misplace-all"]).await;
    assert_eq!((&report["misplaced"], &report["moved"]), (&6.into(), &6.into()), "{report}");
    let status = printed(&run(&cluster, &["status"]).await);
    assert!(status.contains("balanced: 2/2/2 leaders per broker") && !status.contains("drained"), "{status}");
    let left = cluster.client().list(ListQuery::default()).await.unwrap().records;
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_bench_rebalance_undrains() {
    let cluster = Cluster::start_balanced(Spec::new(3, 6).broker("raft.lease", RELAXED_LEASE)).await;
    let folder = tempfile::tempdir().unwrap();
    let until_drained = async |expected: bool| {
        wait_until(&format!("a broker to be drained = {expected}"), async || {
            let brokers = http(Method::GET, &cluster.api("/cluster/v2/brokers")).await?.json();
            let is = brokers["brokers"].as_array().unwrap().iter().any(|broker| broker["drained"] == true);
            if is == expected { Ok(()) } else { Err(brokers.to_string()) }
        })
        .await;
    };
    let begin = |errors: &str| {
        let words = "bench rebalance --rounds 1000 --clients 4 --capacity-seconds 1 --load-percent 5";
        let args = words.split(' ').map(str::to_owned).chain(place(&cluster));
        Process::start_under(with_errors_in(errors), "bench", args, &folder.path().join("log"))
    };

    let errors = folder.path().join("errors");
    let mut bench = begin(errors.to_str().unwrap());
    until_drained(true).await;
    bench.signal(Signal::INT);
    assert_eq!(bench.ended().await.code(), Some(1));
    let reported = std::fs::read_to_string(errors).unwrap();
    assert!(
        reported.contains("SIGINT: stopped before the end")
            && reported.contains("run `evenkeel rebalance --gateway "),
        "{reported}"
    );
    until_drained(false).await;

    until_nothing_to_move(&cluster, &[], "nothing to move").await;
    let (terminal, name) = open_terminal();
    let mut bench = begin(&name);
    until_drained(true).await;
    drop(terminal);
    // Its shell would send this.
    bench.signal(Signal::HUP);
    assert_eq!(bench.ended().await.code(), Some(1));
    until_drained(false).await;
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

/// Runs a benchmark with its own cluster, which must succeed. Returns its report and its standard error.
async fn measured(words: &str) -> (Value, String) {
    let _slot = slot().await;
    let output = evenkeel(words.split(' ')).await;
    let report =
        serde_json::from_str(&printed(&output)).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    (report, String::from_utf8(output.stderr).unwrap())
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
async fn bench_catch_up_reports_a_failed_restart() {
    let _slot = slot().await;
    let folder = tempfile::tempdir().unwrap();
    let temporary = [("TMPDIR", folder.path().display().to_string())];
    let words = "bench catch-up --away 1 --seconds 1 --clients 4 --partitions 3";
    let spoil_settings = wait_until("a broker that has read its settings", async || {
        let own = std::fs::read_dir(folder.path()).unwrap().next().ok_or("no cluster")?.unwrap().path();
        std::fs::metadata(own.join("broker-0.pid")).map_err(|error| error.to_string())?;
        std::fs::write(own.join("broker-0.toml"), "nothing that it knows").map_err(|error| error.to_string())
    });
    let (output, ()) = tokio::join!(evenkeel_with(&temporary, words.split(' ')), spoil_settings);
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(reported.contains("broker 0 ended") && reported.contains("broker-0.toml"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_cluster_exits_with_3() {
    let nobody = format!("127.0.0.1:{}", reserve_ports::<1>()[0]);
    let output = evenkeel(["get", "k", "--gateway", &nobody]).await;
    let reported = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{reported}");
    assert!(reported.contains(&nobody) && reported.contains("--gateway"), "{reported}");
    // `check` prints the line of a monitoring plugin. The exit code is the same whether or not anybody reads
    // it.
    assert_eq!(evenkeel_unread(["check", "--gateway", &nobody]).await, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_expiry_reports_every_figure() {
    let _slot = slot().await;
    let line = "bench expiry --records 1500 --due-after 8 --sessions 20 --seconds 1 --clients 2 --partitions 3 -o json";
    let output = evenkeel(line.split(' ')).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(output.status.success() && report["false_expiries"] == 0, "{output:?}");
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
