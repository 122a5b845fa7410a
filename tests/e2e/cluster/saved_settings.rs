//! Settings, contexts, tokens and certificates as people save them and other programs set them.

use std::path::Path;
use std::process::Output;

use evenkeel_harness::{ADMIN, Cluster, Secured, Spec, evenkeel, evenkeel_with, shell};
use evenkeel_protocol::v1::Consistency;
use serde_json::{Value, json};

const ONE_BROKER: &str = "[cluster]\nreplication_factor = 1\n";
const BOM: &str = "\u{feff}";

/// Runs `evenkeel WORDS` in `folder`, which is also the home directory and has `file` under the name `given`.
async fn run_in(folder: &Path, file: impl AsRef<[u8]>, env: &[(&str, &str)], words: &str) -> Output {
    std::fs::write(folder.join("given"), file).unwrap();
    let mut command = shell(&format!("evenkeel {words}"));
    command.current_dir(folder).env("HOME", folder).envs(env.iter().copied()).output().await.unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A broker's effective settings, and the warnings.
async fn printed(folder: &Path, file: impl AsRef<[u8]>, env: &[(&str, &str)]) -> (Value, String) {
    let output = run_in(folder, file, env, "config print broker --config given --output json").await;
    assert!(output.status.success(), "{output:?}");
    (serde_json::from_slice(&output.stdout).unwrap(), stderr(&output))
}

#[tokio::test]
async fn settings_take_the_usual_spellings_and_encodings() {
    let folder = tempfile::tempdir().unwrap();
    let text = "[data]\r\nsegment_bytes_max = \"32MiB\"\r\n[raft]\r\nlease = \"PT2S\"\r\n[partitioning]\r\n\
                scheme = \"ROUND_ROBIN\"\r\n[[exporters]]\r\nname = \"e\"\r\nkind = \"JSON_LINES\"\r\n\
                directory = \"~/out\"\r\nfile_bytes_max = \"1 MB\"";
    let utf_16: Vec<u8> = format!("{BOM}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let env = [("EVENKEEL_RAFT_PRIORITY_ELECTION", "False"), ("EVENKEEL_DATA_FREE_BYTES_MIN", "1Gi\r")];
    for file in [text.as_bytes(), &utf_16] {
        let (settings, warnings) = printed(folder.path(), file, &env).await;
        for (pointer, expected) in [
            ("/data/segment_bytes_max", json!(32 << 20)),
            ("/data/free_bytes_min", json!(1 << 30)),
            ("/raft/lease", json!("2s")),
            ("/raft/priority_election", json!(false)),
            ("/partitioning/scheme", json!("round-robin")),
            ("/exporters/0/kind", json!("json-lines")),
            ("/exporters/0/directory", json!(folder.path().join("out"))),
            ("/exporters/0/file_bytes_max", json!(1_000_000)),
        ] {
            assert_eq!(settings.pointer(pointer), Some(&expected), "{pointer}");
        }
        assert_eq!(warnings, "");
    }
}

#[tokio::test]
async fn paths_are_resolved_unless_data_is_at_the_literal_one() {
    let folder = tempfile::tempdir().unwrap();
    for (written, meant) in [("~/ek-data", folder.path().join("ek-data")), ("data\r", "data".into())] {
        let env = [("EVENKEEL_DATA_DIRECTORY", written)];
        assert_eq!(printed(folder.path(), "", &env).await.0["data"]["directory"], json!(meant));
        std::fs::create_dir_all(folder.path().join(written)).unwrap();
        let (settings, warnings) = printed(folder.path(), "", &env).await;
        assert_eq!(settings["data"]["directory"], written);
        assert!(warnings.contains("exists under exactly this name"), "{warnings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relative_data_directory_opens_data_but_never_begins_empty() {
    let mut cluster = Cluster::start(Spec::new(1, 1)).await;
    cluster.client().put("k", "v", None).await.unwrap();
    cluster.stop(0).await;
    let mut settings: toml::Table = std::fs::read_to_string(cluster.config_file(0)).unwrap().parse().unwrap();
    settings.remove("data");
    let elsewhere = tempfile::tempdir().unwrap();
    let data = elsewhere.path().join("data");
    std::fs::create_dir(&data).unwrap();
    for words in ["broker", "broker --data-directory ./data", "broker rebuild --all"] {
        let output =
            run_in(elsewhere.path(), settings.to_string(), &[], &format!("{words} --config given")).await;
        let remedy = format!("--data-directory {}", data.canonicalize().unwrap().display());
        assert!(output.status.code() == Some(2) && stderr(&output).contains(&remedy), "{words}: {output:?}");
        assert_eq!(data.read_dir().unwrap().count(), 0, "{words}");
    }

    let to_root = "../".repeat(std::env::current_dir().unwrap().components().count());
    let relative = format!("{to_root}{}", cluster.data_directory(0).display());
    cluster.brokers[0].set("data.directory", relative);
    cluster.restart(0);
    let record = cluster.client().get("k", Consistency::Linearizable).await.unwrap();
    assert_eq!(record.unwrap().value, "v");
}

#[tokio::test]
async fn unused_variables_get_a_warning_and_service_links_none() {
    let folder = tempfile::tempdir().unwrap();
    for (name, meant) in [
        (
            "ZEEBE_BROKER_CLUSTER_RAFT_ENABLEPRIORITYELECTION",
            "counterpart is EVENKEEL_RAFT_PRIORITY_ELECTION",
        ),
        ("CAMUNDA_CLUSTER_PARTITIONCOUNT", "counterpart is EVENKEEL_CLUSTER_PARTITIONS"),
        ("EVENKEEL_BROKER_RAFT_LEASE", "did you mean EVENKEEL_RAFT_LEASE?"),
        ("EVENKEEL_NODE_ID", "did you mean EVENKEEL_CLUSTER_NODE_ID?"),
        ("EVENKEEL_REBALANCE_POLICY", "it is a setting of gateways"),
    ] {
        let (_, warnings) = printed(folder.path(), "", &[(name, "s3cret")]).await;
        assert!(warnings.starts_with(&format!("warning: the variable {name} has no effect; ")), "{warnings}");
        assert!(warnings.contains(meant) && !warnings.contains("s3cret"), "{warnings}");
    }
    let harmless = [
        ("EVENKEEL_CLUSTER_SERVICE_HOST", "127.0.0.7"),
        ("EVENKEEL_CLUSTER_SERVICE_PORT_GRPC", "1"),
        ("EVENKEEL_CLUSTER_PORT_26500_TCP_ADDR", "127.0.0.7"),
        ("EVENKEEL_NETWORK_PORT", "tcp://127.0.0.7:1"),
        ("ZEEBE_GATEWAY_PORT", "tcp://127.0.0.7:1"),
        ("EVENKEEL_GATEWAY", "127.0.0.7:1"),
        ("EVENKEEL_CLI_STATUS_INTERVAL", "1s"),
        ("EVENKEEL_LOG", "info"),
    ];
    let (settings, warnings) = printed(folder.path(), "", &harmless).await;
    assert_eq!((&settings["network"]["port"], warnings.as_str()), (&json!(26501), ""));
}

#[tokio::test]
async fn unusable_files_are_refused_with_their_cause() {
    let folder = tempfile::tempdir().unwrap();
    let many_keys: String = (0..80_000).map(|key| format!("k{key} = 1\n")).collect();
    let with_port = "[cluster]\nbrokers = ['0=127.0.0.1:1']\n[network]\nhost = '127.0.0.1:26500'";
    let table: [(&[u8], &str, &str); 7] = [
        (b"", "broker --config /dev/zero", "larger than the limit of 1 MiB"),
        (many_keys.as_bytes(), "broker --config given", "k0 (given:1): not a known setting"),
        (b"\n# Gr\xf6\xdfe\n", "broker --config given", "line 2 is not UTF-8"),
        (
            b"zeebe.broker.cluster.raft.enablePriorityElection = false",
            "broker --config given",
            "its counterpart is raft.priority_election",
        ),
        (b"[cluster]\npartitionsCount = 3", "broker --config given", "did you mean cluster.partitions?"),
        (
            b"zeebe:\n  broker: {}\n",
            "broker --config given",
            "YAML, but settings are TOML; `evenkeel config convert given`",
        ),
        (with_port.as_bytes(), "gateway --config given", "the port \"26500\" belongs in network.port"),
    ];
    for (file, words, expected) in table {
        let output = run_in(folder.path(), file, &[], &format!("config validate {words}")).await;
        assert!(
            output.status.code() == Some(2) && stderr(&output).contains(expected),
            "{expected}: {output:?}"
        );
    }
}

#[tokio::test]
async fn converted_settings_are_valid() {
    let folder = tempfile::tempdir().unwrap();
    let yaml =
        "zeebe:\n  broker:\n    threads.cpuThreadCount: 2\n    cluster:\n      heartbeatInterval: 300ms\n";
    let env = [("ZEEBE_BROKER_CLUSTER_RAFT_ENABLEPRIORITYELECTION", "false")];
    let output = run_in(folder.path(), yaml, &env, "config convert - < given").await;
    assert!(output.status.success() && !stderr(&output).contains("warning"), "{output:?}");
    let toml = String::from_utf8(output.stdout).unwrap();
    assert!(toml.contains("priority_election = false"), "{toml}");
    assert!(toml.contains("# Left out: zeebe.broker.threads.cpuThreadCount"), "{toml}");
    let output = run_in(folder.path(), toml, &[], "config validate broker --config given").await;
    assert!(output.status.success(), "{output:?}");

    let output = run_in(folder.path(), "ZEEBE_BROKER_CLUSTER_NODEID=3", &[], "config convert given").await;
    assert!(stderr(&output).contains("before you use it: cluster.node_id = 3"), "{output:?}");
    let output = run_in(folder.path(), ONE_BROKER, &[], "config convert given").await;
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[tokio::test]
async fn a_token_needs_a_name_that_works() {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("token");
    for name in ["#ops", "a\u{1b}[31m"] {
        let output = evenkeel(["token", name, "--role", "read", "--out", out.to_str().unwrap()]).await;
        assert!(output.status.code() == Some(2) && !out.exists(), "{output:?}");
        assert!(!stderr(&output).contains('\u{1b}'), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_work_as_editors_save_them_and_from_a_pipe() {
    let secured = Secured::new().await;
    let (token, ca) = (secured.path(&format!("{ADMIN}.token")), secured.path("ca.crt"));
    for entry in std::fs::read_dir(Path::new(&ca).parent().unwrap()).unwrap() {
        let path = entry.unwrap().path();
        // The harness reads these itself.
        if path.extension().is_some_and(|extension| extension == "token") {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let ending = if text.contains("sha256:") { " # laptop\r\n" } else { "\r\n" };
        std::fs::write(&path, format!("{BOM}{}", text.replace('\n', ending))).unwrap();
    }
    let cluster = Cluster::start(Spec::new(1, 1).secured(&secured)).await;
    std::fs::write(&token, format!("{BOM}{}\r\n", secured.token_text(ADMIN))).unwrap();
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join("evenkeel")).unwrap();
    let [port, api, _] = cluster.ports.gateways[0];
    let contexts = format!(
        "{BOM}current = 'a'\r\n[contexts.a]\r\ngateway = '127.0.0.1:{port}'\r\napi = '127.0.0.1:{api}'\r\nca = '{ca}'"
    );
    std::fs::write(home.path().join("evenkeel/contexts.toml"), contexts).unwrap();
    let env = [("XDG_CONFIG_HOME", home.path().display().to_string())];
    let output = evenkeel_with(&env, ["health", "--wait-healthy", "--token-file", &token]).await;
    assert!(output.status.success(), "{output:?}");
    let mut piped = shell(&format!("cat '{token}' | evenkeel health --wait-healthy --token-file /dev/stdin"));
    let output = piped.envs(env).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}
