//! Commands as people type them: unusual keys and values, large lists, and suggestions that get pasted.

use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};

use evenkeel_harness::{
    ADMIN, Cluster, Process, Secured, Spec, WAIT_TIMEOUT, evenkeel, http, shell, wait_until,
};
use evenkeel_protocol::v1::{BatchOperation, BatchPut, Consistency, batch_operation};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::graceful_shutdown::open_terminal;

async fn small_cluster() -> Cluster {
    Cluster::start_balanced(Spec::new(1, 1)).await
}

fn gateway(cluster: &Cluster) -> String {
    format!("127.0.0.1:{}", cluster.ports.gateways[0][0])
}

/// A shell in which `evenkeel` reaches this cluster.
fn shell_on(cluster: &Cluster, line: &str) -> tokio::process::Command {
    let mut shell = shell(line);
    shell.env("EVENKEEL_GATEWAY", gateway(cluster)).env("EVENKEEL_API", cluster.api(""));
    shell
}

/// Standard output and standard error of a line that must exit with this code.
async fn ends(cluster: &Cluster, line: &str, code: i32) -> (String, String) {
    let output = tokio::time::timeout(WAIT_TIMEOUT, shell_on(cluster, line).output()).await.unwrap().unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    texts(output)
}

fn texts(output: Output) -> (String, String) {
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

async fn printed(cluster: &Cluster, line: &str) -> String {
    ends(cluster, line, 0).await.0
}

/// Writes records `PREFIX000000` and so on, into a cluster with one partition.
async fn fill(cluster: &Cluster, prefix: &str, count: u32) {
    let put = |number: &u32| {
        let put =
            BatchPut { key: format!("{prefix}{number:06}").into(), value: "v".into(), precondition: None };
        BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }
    };
    let client = cluster.client();
    for numbers in (0..count).collect::<Vec<_>>().chunks(5_000) {
        client.batch(numbers.iter().map(put).collect()).await.unwrap();
    }
}

/// The last command between backticks.
fn suggestion(text: &str) -> &str {
    text.rsplit('`').nth(1).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn values_may_begin_with_a_dash() {
    let cluster = small_cluster().await;
    for (words, value) in
        [("-5", "-5"), ("-1.5e3 -o json", "-1.5e3"), ("--verbose", "--verbose"), ("-- -h", "-h")]
    {
        printed(&cluster, &format!("evenkeel put temp {words}")).await;
        assert_eq!(printed(&cluster, "evenkeel get temp").await, value);
    }
    assert_eq!(printed(&cluster, "evenkeel put -1 -2 > /dev/null && evenkeel get -1").await, "-2");
    let (_, reported) = ends(&cluster, "evenkeel put opt -h", 2).await;
    assert!(reported.contains("`evenkeel put KEY -- -h`"), "{reported}");
    ends(&cluster, "evenkeel get opt", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_value_names_the_real_limit() {
    let cluster = small_cluster().await;
    for source in ["yes", "head -c 20000000 /dev/zero", "head -c 2000000 /dev/zero"] {
        let (_, reported) = ends(&cluster, &format!("{source} | evenkeel put k -"), 1).await;
        assert!(
            reported.contains("limits.value_bytes_max") && !reported.contains("167"),
            "{source}: {reported}"
        );
    }
    ends(&cluster, "evenkeel get k", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_keys_can_be_named() {
    let cluster = small_cluster().await;
    assert!(http(Method::PUT, &cluster.api("/v2/records/%FF%01")).await.unwrap().status.is_success());
    assert_eq!(printed(&cluster, "evenkeel ls --keys-only").await, "0xff01\n");
    let text = printed(&cluster, "evenkeel delete 0xff01").await;
    assert!(text.contains("no such record") && text.contains("--key-encoding hex"), "{text}");

    printed(&cluster, "evenkeel put 0xff01 text && evenkeel put /wE= binary --key-encoding base64").await;
    assert_eq!(printed(&cluster, r#"evenkeel get "$(printf '\377\001')""#).await, "binary");
    let listed = printed(&cluster, "evenkeel ls --prefix ff --key-encoding hex --keys-only -o json").await;
    assert_eq!(listed, "{\"keyBase64\":\"/wE=\"}\n");
    printed(&cluster, "evenkeel rm 0xff01 --key-encoding hex").await;
    ends(&cluster, "evenkeel get ff01 --key-encoding hex", 1).await;
    assert_eq!(printed(&cluster, "evenkeel get 0xff01").await, "text");
}

#[tokio::test(flavor = "multi_thread")]
async fn control_characters_stay_text() {
    let cluster = small_cluster().await;
    let is_clean = |text: &str| !text.contains(|c: char| c.is_control() && c != '\n');
    let body = r#"{"\u001b[31mx\nsecond line":1}"#;
    let refused = cluster.rebalance_api(0).post_as("", &[("content-type", "application/json")], body).await;
    assert_eq!(refused.status, 400);
    for line in ["evenkeel audit", "evenkeel audit -o wide"] {
        let text = wait_until("the refusal in the audit log", async || match printed(&cluster, line).await {
            text if text.contains("refused (400)") => Ok(text),
            text => Err(text),
        })
        .await;
        assert!(text.contains(r"\u{1b}[31mx\nsecond line") && is_clean(&text), "{text:?}");
    }
    let log = cluster.gateways[0].log();
    assert!(log.contains("second line") && !log.contains("\nsecond line") && is_clean(&log), "{log:?}");

    printed(&cluster, r"printf 'a\302\205b\177' | evenkeel put y -").await;
    let yaml = printed(&cluster, "evenkeel list --output yaml").await;
    assert!(yaml.contains(r#"value: "a\Nb\x7F""#), "{yaml:?}");
    assert!(is_clean(&printed(&cluster, "evenkeel list").await));

    for (words, code) in [("get", 1), ("list --prefix", 0), ("list --limit", 2), ("tls inspect", 2)] {
        let line = format!(r#"evenkeel {words} "$(printf 'a\033[2J\nerror: forged')""#);
        let (_, reported) = ends(&cluster, &line, code).await;
        assert!(reported.contains(r"a\u{1b}[2J") && is_clean(&reported), "{words}: {reported:?}");
        assert!(!reported.contains("\nerror: forged"), "{words}: {reported:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_is_counted_and_deleted() {
    let cluster = small_cluster().await;
    fill(&cluster, "a/", 1_500).await;
    fill(&cluster, "b/", 2).await;
    fill(&cluster, "c/", 1).await;
    assert_eq!(printed(&cluster, "evenkeel list --count").await, "1503\n");
    assert_eq!(printed(&cluster, "evenkeel list --prefix b/ --keys-only").await, "b/000000\nb/000001\n");
    assert_eq!(ends(&cluster, "evenkeel list --prefix zzz", 0).await.1, "no records begin with zzz\n");

    let (_, reported) = ends(&cluster, "evenkeel delete --prefix a/", 2).await;
    assert!(reported.contains("1500 records") && reported.contains("--yes"), "{reported}");
    ends(&cluster, "evenkeel delete --prefix '' --yes", 2).await;
    let (text, reported) = ends(&cluster, "evenkeel del --prefix a/ --yes -o json", 0).await;
    assert_eq!(text, "{\"cluster\":\"story\",\"deleted\":1500}\n");
    assert!(reported.contains("not atomic"), "{reported}");

    for (answer, code, left) in [("\n", 1, 3), ("y\n", 0, 1)] {
        let (terminal, name) = open_terminal();
        rustix::io::write(&terminal, answer.as_bytes()).unwrap();
        let (_, asked) = ends(&cluster, &format!("evenkeel delete --prefix b/ < {name}"), code).await;
        assert!(asked.contains("delete 2 records with the prefix b/? [y/N]"), "{asked}");
        assert_eq!(printed(&cluster, "evenkeel ls --count -o json").await, format!("{{\"count\":{left}}}\n"));
    }
    assert!(cluster.client().get("c/000000", Consistency::Linearizable).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_named_gateway_decides_the_cluster() {
    let (named, other) = tokio::join!(small_cluster(), small_cluster());
    let is_paused = async |cluster: &Cluster| {
        let ownership = http(Method::GET, &cluster.api("/ESCManager/internal/ownership")).await;
        ownership.unwrap().json()["paused"] == true
    };
    let (grpc, api, others_api) = (gateway(&named), named.api(""), other.api(""));
    // Each of these runs with the other cluster's variables.
    for line in [
        format!("EVENKEEL_GATEWAY={grpc} evenkeel pause"),
        format!("evenkeel pause --gateway {grpc} --api {others_api}"),
        format!("evenkeel put k v --api {api}"),
    ] {
        let (_, reported) = ends(&other, &line, 2).await;
        assert!(reported.contains("belongs to the cluster"), "{line}: {reported}");
    }
    printed(&other, &format!("evenkeel pause --gateway {grpc}")).await;
    assert_eq!((is_paused(&named).await, is_paused(&other).await), (true, false));
    printed(&other, &format!("env -u EVENKEEL_API evenkeel resume --gateway {grpc}")).await;
    assert!(!is_paused(&named).await);
    ends(&other, "evenkeel get k", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_terminal_gets_a_shortened_list() {
    let cluster = small_cluster().await;
    fill(&cluster, "a/", 1_250).await;
    for flags in ["--keys-only", "-o json", "-o table"] {
        let listed = printed(&cluster, &format!("evenkeel list {flags}")).await;
        assert_eq!(listed.matches("a/0").count(), 1_250, "{flags}");
    }
    let (_terminal, name) = open_terminal();
    let (_, reported) = ends(&cluster, &format!("evenkeel list --keys-only > {name}"), 0).await;
    assert!(reported.contains("the first 100;"), "{reported}");
    let long = "x".repeat(2_000);
    cluster.client().put("long", long.clone(), None).await.unwrap();
    assert!(printed(&cluster, "evenkeel list").await.contains(&long));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_lock_guards_its_jobs_writes() {
    let cluster = Cluster::start_balanced(Spec::new(1, 2)).await;
    let partition = |key: &str| evenkeel_protocol::partition_of(key.as_bytes(), 2);
    let [beside, elsewhere] = [true, false].map(|is_beside| {
        let mut keys = (0..).map(|number| format!("k{number}"));
        keys.find(|key| (partition(key) == partition("lock")) == is_beside).unwrap()
    });
    for holder in ["lock --key lock", "elect lock me"] {
        let job = format!(
            "evenkeel put {beside} held >&2 && evenkeel put {elsewhere} held >&2 && echo $EVENKEEL_LOCK"
        );
        let lock = printed(&cluster, &format!("evenkeel {holder} --timeout 2m -- sh -c '{job}'")).await;
        for key in [&beside, &elsewhere] {
            // As a job that has outlived its lock.
            let late = format!("EVENKEEL_LOCK={} evenkeel put {key} late", lock.trim());
            let (_, reported) = ends(&cluster, &late, 1).await;
            assert!(reported.contains("passed on"), "{holder}, {key}: {reported}");
            assert_eq!(printed(&cluster, &format!("evenkeel get {key}")).await, "held");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_has_outlived_a_lock_changes_nothing() {
    let (cluster, folder) = (Cluster::start_balanced(Spec::new(1, 2)).await, tempfile::tempdir().unwrap());
    cluster.wait_for_version("0.5").await;
    let file = folder.path().join("backup.zst").display().to_string();
    printed(&cluster, &format!("evenkeel put a earlier && evenkeel put b earlier && evenkeel backup {file}"))
        .await;
    let restore = |prefix| format!("evenkeel restore {file} --prefix {prefix} --overwrite");
    for (kind, variable) in [("", "EVENKEEL_FENCE"), ("--key", "EVENKEEL_LOCK")] {
        let [outer, inner] =
            ["outer", "inner"].map(|name| format!("evenkeel lock {kind} {name} --timeout 2m --"));
        printed(&cluster, "evenkeel put a later && evenkeel put b later").await;
        for key in ["a", "b"] {
            printed(&cluster, &format!("{outer} {inner} {}", restore(key))).await;
            assert_eq!(printed(&cluster, &format!("evenkeel get {key}")).await, "earlier");
        }

        let held = printed(&cluster, &format!("{outer} printenv {variable}")).await;
        printed(&cluster, &format!("{outer} sh -c 'evenkeel put a later && evenkeel put b later'")).await;
        for late in [
            restore("a"),
            format!("evenkeel restore {file} --overwrite"),
            "evenkeel restore --abandon".to_owned(),
            "evenkeel colocate add orders/".to_owned(),
            format!("{inner} evenkeel put a late"),
            format!("{inner} evenkeel lock {kind} third --timeout 2m -- evenkeel put b late"),
        ] {
            let (_, reported) = ends(&cluster, &format!("{variable}={} {late}", held.trim()), 1).await;
            assert!(reported.contains("passed"), "{variable}, {late}: {reported}");
        }
        assert_eq!(printed(&cluster, "evenkeel get a && evenkeel get b").await, "laterlater");
        assert_eq!(cluster.client().unfinished_restore().await.unwrap(), None);
    }
}

/// Lists this many records as a table, and returns the command's peak memory in KiB shortly before its end.
fn peak_kib_of_list(cluster: &Cluster, records: usize) -> u64 {
    // These rows overfill the pipe, so the process still runs when it is measured.
    const UNREAD_ROWS: usize = 4_000;
    let mut shell = shell_on(cluster, &format!("exec evenkeel list --limit {records}")).into_std();
    let mut child = shell.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let read = lines.by_ref().take(records - UNREAD_ROWS).count();
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    assert_eq!(read + lines.count(), records + 4, "one table, with a header and borders");
    assert!(child.wait().unwrap().success());
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_table_takes_flat_memory() {
    let cluster = small_cluster().await;
    fill(&cluster, "k", 200_000).await;
    let [few, many] = [20_000, 200_000].map(|records| peak_kib_of_list(&cluster, records));
    assert!(many < few + 16 * 1024, "{few} KiB for 20,000 records, {many} KiB for 200,000");
}

async fn until_logged(process: &Process, text: &str) {
    wait_until(text, async || match process.log() {
        log if log.contains(text) => Ok(()),
        log => Err(log),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_with_the_printed_command() {
    let cluster = small_cluster().await;
    let folder = tempfile::tempdir().unwrap();
    let words = ["watch", "--prefix=-bob's `a`/", "-o", "json", "--gateway", &gateway(&cluster)];
    let mut watch = Process::start("watch", words, &folder.path().join("first"));
    until_logged(&watch, "watching").await;
    watch.signal(Signal::INT);
    assert!(watch.ended().await.success());
    cluster.client().put("other", "1", None).await.unwrap();
    cluster.client().put("-bob's `a`/1", "missed", None).await.unwrap();

    let log = watch.log();
    let command = suggestion(&log).strip_prefix("evenkeel ").unwrap();
    assert!(command.ends_with(&format!(" --gateway {}", gateway(&cluster))), "{command}");
    let pasted = ["bash".into(), "-c".into(), format!(r#"exec "$0" {command}"#).into()].into();
    let resumed = Process::start_under(pasted, "watch", [""; 0], &folder.path().join("second"));
    until_logged(&resumed, r#""value":"missed""#).await;
    assert!(!resumed.log().contains("other"), "{}", resumed.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn suggestions_work_when_pasted() {
    let cluster = small_cluster().await;
    let home = tempfile::tempdir().unwrap();
    let run = async |line: &str| {
        let output = shell(line).current_dir(home.path()).env("XDG_CONFIG_HOME", home.path()).output().await;
        let output = output.unwrap();
        let succeeded = output.status.success();
        let (text, reported) = texts(output);
        (succeeded, text + &reported)
    };
    let place = format!("--gateway {} --api {}", gateway(&cluster), cluster.api(""));
    assert!(run(&format!("evenkeel context add first {place}")).await.0);
    for (line, expected) in [
        (format!("evenkeel context add 'my prod' {place}"), "evenkeel context use 'my prod'"),
        ("evenkeel pause --context 'my prod'".to_owned(), "evenkeel resume --context 'my prod'"),
        ("evenkeel tls issue 'my prod' app --role read".to_owned(), "evenkeel tls init 'my prod'"),
    ] {
        let (_, text) = run(&line).await;
        assert_eq!(suggestion(&text), expected);
        let (succeeded, text) = run(expected).await;
        assert!(succeeded, "{expected}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_and_versions_are_shown() {
    let cluster = small_cluster().await;
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(printed(&cluster, "evenkeel version").await, format!("evenkeel {version}\n"));
    let brokers: Value = printed(&cluster, "evenkeel brokers -o json").await.parse().unwrap();
    assert_eq!((&brokers[0]["leaders"], &brokers[0]["version"]), (&json!(1), &json!(version)), "{brokers}");
    wait_until("the broker's disk", async || match printed(&cluster, "evenkeel brokers").await {
        text if text.contains("┆ up ") && text.contains("B of ") => Ok(()),
        text => Err(text),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_checked_for_the_server_name() {
    let secured = Secured::new().await;
    let cluster = Cluster::start_balanced(Spec::new(1, 1).secured(&secured)).await;
    let (ca, token) = (secured.path("ca.crt"), secured.path(&format!("{ADMIN}.token")));
    let (gateway, api) = (gateway(&cluster), format!("127.0.0.1:{}", cluster.ports.gateways[0][1]));
    let place = ["--gateway", &gateway, "--api", &api, "--ca", &ca, "--token-file", &token];
    for (words, refused) in [(&["list"][..], 4), (&["brokers"], 4), (&["tls", "inspect", &gateway], 10)] {
        for (name, code) in [("localhost", 0), ("other.example.net", refused)] {
            let output = evenkeel([words, &place, &["--tls-server-name", name]].concat()).await;
            assert_eq!(output.status.code(), Some(code), "{words:?} {name}: {output:?}");
        }
    }
    let output = evenkeel([&["list", "--tls-server-name", "a:1"][..], &place].concat()).await;
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}
