//! The operator's commands against a running cluster.

use std::process::Output;

use evenkeel_harness::{
    Cluster, Process, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, WAIT_TIMEOUT, evenkeel, evenkeel_unread,
    evenkeel_with, http, reserve_ports, slot, wait_until,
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
    // Until its peers have reconnected, other findings come first, and the lines wrap elsewhere.
    wait_until("the imbalance to be the first finding", async || {
        let shown = printed(&run(&cluster, &["status"]).await);
        if shown.contains("\n1 of 3 leaders are not the preferred ones") { Ok(()) } else { Err(shown) }
    })
    .await;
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
    assert!(printed(&run(&cluster, &["undrain", "1"]).await).contains("may lead again; `evenkeel status"));
    let watched = run(&cluster, &["rebalance", "--watch"]).await;
    assert!(printed(&watched).contains("balanced: 2 moved"), "{watched:?}");
    let lines = String::from_utf8(watched.stderr).unwrap();
    assert!(lines.contains("[2/2] partition "), "{lines}");
    cluster.wait_until_balanced().await;
    assert_eq!(run(&cluster, &["drain", "7"]).await.status.code(), Some(2));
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
