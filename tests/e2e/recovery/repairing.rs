//! Records that release 0.4.0 has stranded in the wrong partition.

use evenkeel_client::ListQuery;
use evenkeel_harness::{Cluster, Spec, command, wait_until};
use evenkeel_protocol::internal::v1::{Command, Routing, Write, WriteFrame, write_result};
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::{partition_of, partition_under};
use futures::StreamExt;
use prost::Message;

use super::shapes::{succeeds, until_succeeds};

const PARTITIONS: u32 = 3;

fn rules() -> Vec<Colocation> {
    vec![Colocation { prefix: "orders/".into(), segments: 1 }]
}

/// Makes the rule active although its prefix has records.
async fn force_rule(cluster: &Cluster) {
    let routing = Routing { version: 2, partitions_count: PARTITIONS, rules: rules(), sealed: None };
    let command = Command { routing: Some(Box::new(routing)), ..Command::default() }.encode_to_vec().into();
    let frame = WriteFrame { writes: vec![Write { bulk: false, tag: 1, partition_id: 1, command }] };
    wait_until("partition 1 to take the rule", async || {
        let leader = cluster.topology().await.partitions[0].leader.ok_or("no leader")?;
        let frames = futures::stream::iter([frame.clone()]).chain(futures::stream::pending());
        let mut results = cluster.broker_service(leader as usize).write(frames).await.unwrap().into_inner();
        match results.message().await.unwrap().unwrap().results.remove(0).result {
            Some(write_result::Result::Outcome(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    // A declaration first spreads the newest rules that any partition has.
    until_succeeds(cluster, "colocate add carts/").await;
}

async fn value(cluster: &Cluster, key: &str) -> Option<String> {
    let record = cluster.client().get(key.to_owned(), Consistency::Linearizable).await.unwrap()?;
    Some(String::from_utf8(record.value.into()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn misplaced_records_are_found_backed_up_and_repaired() {
    let cluster = Cluster::start(Spec::new(3, PARTITIONS)).await;
    cluster.wait_for_version("0.5").await;
    // Each is stranded in a later partition than its home, so its line in a backup would win.
    let mut keys = (0..).map(|order| format!("orders/{order}/total")).filter(|key| {
        partition_of(key.as_bytes(), PARTITIONS) > partition_under(&rules(), key.as_bytes(), PARTITIONS)
    });
    let [only, rewritten, expiring] = [(); 3].map(|()| keys.next().unwrap());
    for line in
        [format!("{only} stranded"), format!("{rewritten} stranded"), format!("{expiring} stranded --ttl 1h")]
    {
        succeeds(&cluster, &format!("put {line}")).await;
    }
    force_rule(&cluster).await;
    cluster.client().put(rewritten.clone(), "newer", None).await.unwrap();
    assert_eq!(value(&cluster, &only).await, None);

    let (code, found) = command(&cluster, "verify").await;
    assert!(code == 10 && found.contains(&format!("misplaced: \"{only}\"")), "{found}");
    assert!(found.contains("`evenkeel verify --repair"), "{found}");

    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup.jsonl").display().to_string();
    let saved = succeeds(&cluster, &format!("backup {backup}")).await;
    assert!(saved.contains("warning: misplaced records: 3."), "{saved}");

    assert_eq!(command(&cluster, "verify --repair --output json").await.0, 2);
    let (code, repaired) = command(&cluster, "verify --repair").await;
    assert!(code == 0 && repaired.contains(&format!("moved \"{only}\"")), "{repaired}");
    let dropped: Vec<_> = repaired.lines().filter(|line| line.contains(r#""value":"stranded""#)).collect();
    assert!(dropped.len() == 1 && dropped[0].contains(&rewritten), "{repaired}");
    let expiry = cluster.client().get_with_ttl(expiring.clone(), Consistency::Linearizable).await.unwrap();
    assert!((3_000_000..=3_600_000).contains(&expiry.unwrap().ttl_ms));
    let listed = cluster.client().list(ListQuery::default()).await.unwrap();
    assert_eq!(listed.records.len(), 3);
    let rules = cluster.client().keyspace().await.unwrap().colocations;
    assert_eq!(rules.iter().map(|rule| &rule.prefix).collect::<Vec<_>>(), ["orders/", "carts/"]);

    let expected = [(only, "stranded"), (rewritten, "newer"), (expiring, "stranded")];
    let check = async |cluster: &Cluster| {
        for (key, expected) in &expected {
            assert_eq!(value(cluster, key).await.as_deref(), Some(*expected), "{key}");
        }
    };
    check(&cluster).await;
    drop(cluster);
    let restored = Cluster::start(Spec::new(1, 2)).await;
    restored.wait_for_version("0.5").await;
    succeeds(&restored, &format!("restore {backup}")).await;
    check(&restored).await;
}
