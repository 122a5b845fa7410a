//! Records are imported from files and pipes, and restored from backups, as people save them.

use std::path::Path;

use evenkeel_client::ListQuery;
use evenkeel_harness::{Cluster, Spec, WAIT_TIMEOUT, shell};

use super::graceful_shutdown::open_terminal;

/// Runs a shell line in `folder`. Returns its exit code, and its standard error without the cluster's name.
async fn run(cluster: &Cluster, folder: &Path, line: &str) -> (i32, String) {
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let output = shell(line).current_dir(folder).env("EVENKEEL_GATEWAY", gateway).output();
    let output = tokio::time::timeout(WAIT_TIMEOUT, output).await.unwrap().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap().replace("cluster story\n", ""))
}

/// Deletes all records, and returns them as `key=value`.
async fn take_records(cluster: &Cluster) -> Vec<String> {
    let client = cluster.client();
    let mut taken = Vec::new();
    for record in client.list(ListQuery::default()).await.unwrap().records {
        taken.push(format!(
            "{}={}",
            String::from_utf8_lossy(&record.key),
            String::from_utf8_lossy(&record.value)
        ));
        client.delete(record.key, None).await.unwrap();
    }
    taken
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_pipes_of_every_format_are_imported() {
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let folder = tempfile::tempdir().unwrap();
    let object = r#"a1={"id":"a1","name":"Zoë"}"#;
    for (text, flags, expected) in [
        ("\u{feff}{\"id\":\"a1\",\"name\":\"Zoë\"}\r\n", "--key id", object),
        (r#"[{"id":"a1","name":"Zoë"}]"#, "--key id", object),
        ("{\n  \"id\": \"a1\",\n  \"name\": \"Zoë\"\n}\n", "--key id", object),
        ("id,name\na1,Zoë\n", "--key id", object),
        ("id\tname\na1\tZoë\n", "--key id --value name --format TSV", "a1=Zoë"),
        (r#"{"user":{"id":"u1"},"n":1}"#, "--key user.id --value n", "u1=1"),
        ("{\n  \"shop/port\": 8080\n}\n", "--format map", "shop/port=8080"),
        (r#"{"header":{},"kvs":[{"key":"L3BvcnQ=","value":"NTQzMg=="}]}"#, "--format etcd", "/port=5432"),
        (r#"[{"key":"port","flags":0,"value":"NTQzMg=="}]"#, "--format consul", "port=5432"),
        (r#"{"key":"a","partitionId":8,"value":"1","version":1}"#, "--format evenkeel", "a=1"),
    ] {
        std::fs::write(folder.path().join("in"), text).unwrap();
        for import in
            ["evenkeel import in", "gzip -c in | evenkeel import -", "gzip -c in > z; evenkeel import z"]
        {
            let line = format!("{import} {flags}");
            assert_eq!(run(&cluster, folder.path(), &line).await, (0, String::new()), "{line}");
            assert_eq!(take_records(&cluster).await, [expected], "{line}");
        }
    }
    let copy = "evenkeel put a 1 && evenkeel list --positions --output json > in && evenkeel put a 2 && evenkeel import in";
    let (code, message) = run(&cluster, folder.path(), copy).await;
    assert!(code == 1 && message.contains("\"a\" with another value; --overwrite"), "{message}");
    let keep = r#"evenkeel import in --keep-existing | grep '1 of those' && test "$(evenkeel get a)" = 2"#;
    for line in [keep, "evenkeel import in --overwrite"] {
        assert_eq!(run(&cluster, folder.path(), line).await.0, 0, "{line}");
    }
    assert_eq!(take_records(&cluster).await, ["a=1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_import_says_why_and_what_it_wrote() {
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let folder = tempfile::tempdir().unwrap();
    let cases: [(&[u8], &str, i32, &str); 5] = [
        (b"{\"id\":\"Zo\xeb\"}\n", "--key id", 1, "line 1 is not UTF-8: it has the byte 0xEB in column 10"),
        (br#"{"id":1,"name":2}"#, "--key ID --skip-bad", 1, "no field \"ID\"; it has id, name"),
        (br#"{"id":1,"name":2}"#, "", 2, "with --key; line 1 has id, name"),
        (
            br#"{"evenkeelBackup":1}"#,
            "--key key --skip-bad",
            1,
            "it is a backup; load it with `evenkeel restore",
        ),
        (br#"{"\u001b[31m":1,"a\nerror: b":2}"#, "--key id", 1, r"it has \u{1b}[31m, a\nerror: b"),
    ];
    for (text, flags, expected_code, expected) in cases {
        std::fs::write(folder.path().join("in"), text).unwrap();
        let (code, message) = run(&cluster, folder.path(), &format!("evenkeel import in {flags}")).await;
        assert!(code == expected_code && message.lines().count() == 1, "{code}: {message}");
        assert!(message.contains(expected) && message.contains("nothing was written"), "{message}");
    }
    assert!(take_records(&cluster).await.is_empty());

    let long_key = format!("{{\"id\":\"l1\"}}\n{{\"id\":\"{}\"}}\n{{\"id\":\"l3\"}}\n", "k".repeat(1025));
    std::fs::write(folder.path().join("in"), long_key).unwrap();
    let (code, message) = run(&cluster, folder.path(), "evenkeel import in --key id").await;
    let written = take_records(&cluster).await.len();
    assert!(code == 1 && message.contains("line 2: ") && message.contains("--skip-bad"), "{message}");
    assert!(written == 0 || message.contains(&format!("so far: {written} written")), "{written}: {message}");
    assert_eq!(run(&cluster, folder.path(), "evenkeel import in --key id --skip-bad").await.0, 0);
    assert_eq!(take_records(&cluster).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_however_it_was_saved() {
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let folder = tempfile::tempdir().unwrap();
    let back_up = "evenkeel put a 1 && evenkeel put b 2 && evenkeel backup - > good";
    assert_eq!(run(&cluster, folder.path(), back_up).await.0, 0);
    let expected = take_records(&cluster).await;
    assert_eq!(expected, ["a=1", "b=2"]);
    let good = std::fs::read_to_string(folder.path().join("good")).unwrap();
    let compressed = zstd::encode_all(good.as_bytes(), 1).unwrap();
    let changed = good.replace("\"2\"", "\"3\"").replace('\n', "\r\n");
    let variants: [(Vec<u8>, bool); 7] = [
        (good.replace('\n', "\r\n").into(), true),
        (format!("{good}\n").into(), true),
        (format!("\u{feff}{good}").into(), true),
        (good.trim_end().into(), true),
        (compressed[..compressed.len() - 1].into(), false),
        (compressed, true),
        (changed.into(), false),
    ];
    for (bytes, is_intact) in variants {
        std::fs::write(folder.path().join("in"), bytes).unwrap();
        for line in ["evenkeel restore in", "cat in | evenkeel restore -", "evenkeel restore - < in"] {
            let (code, message) = run(&cluster, folder.path(), line).await;
            let restored = take_records(&cluster).await;
            if is_intact {
                assert_eq!((code, &restored), (0, &expected), "{line}: {message}");
            } else {
                assert!(code == 1 && restored.is_empty() && message.contains("damaged"), "{line}: {message}");
            }
        }
    }
    let (code, message) = run(&cluster, folder.path(), "yes | evenkeel restore -").await;
    assert!(code == 1 && message.contains("not how a backup begins"), "{message}");

    let (_terminal, name) = open_terminal();
    let (code, message) = run(&cluster, folder.path(), &format!("evenkeel backup - > {name}")).await;
    assert!(code == 2 && message.contains("standard output is a terminal"), "{message}");
}
