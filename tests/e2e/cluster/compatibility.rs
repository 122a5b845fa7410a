//! What earlier releases stored still opens, and a program written against the last one still runs.
//!
//! The fixtures, and how they were recorded, are in `tests/fixtures`.

#[path = "../../fixtures/0.8.0/program.rs"]
mod program_of_0_8_0;

mod incomplete;
mod migration;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use evenkeel_client::{Client, ListQuery, WatchQuery};
use evenkeel_cluster::map::Refounding;
use evenkeel_harness::{
    Cluster, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Spec, WAIT_TIMEOUT, command, evenkeel, holders, http, send,
    unpack, wait_until,
};
use evenkeel_protocol::Position;
use evenkeel_protocol::internal::v1::credentials_client::CredentialsClient;
use evenkeel_protocol::internal::v1::{Command, CompareCredentialsRequest};
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{BatchOperation, BatchPut, PutRequest, Record, RequestId, WatchEvent};
use evenkeel_raft_storage::type_config::raft;
use evenkeel_raft_storage::{PartitionReader, StateStore, StoreOptions};
use http::Method;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::RaftStateMachine;
use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::transport::Endpoint;

/// The directories in `tests/fixtures`.
const RELEASES: [&str; 9] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"];
const BROKERS: usize = 3;
const ALL_RECORDS: &str = "/v2/records?limit=1000";

/// A fixture's `expected.json`: what the release answered before it was killed.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Fixture {
    #[serde(skip)]
    folder: PathBuf,
    cluster_id: String,
    partitions: u32,
    request: GrpcWrite,
    idempotent: HttpWrite,
    /// The body that a GET returned, by path.
    answers: BTreeMap<String, Value>,
    changes: Vec<Change>,
    snapshots: Vec<RecordedSnapshot>,
    /// From 0.3.0 on.
    fenced: Option<FencedWrite>,
    /// From 0.5.0 on, as are the next.
    #[serde(default)]
    doublings: u32,
    #[serde(default)]
    key_locks: Vec<KeyLock>,
    /// Prefixes of two records, of which only the first was touched.
    #[serde(default)]
    renewed: Vec<String>,
    #[serde(default)]
    revoked_tokens: Vec<String>,
}

/// A lock as it was taken. Its value has changed since.
#[derive(Deserialize)]
struct KeyLock {
    key: String,
    revision: String,
    token: u64,
}

/// A write of a shard's earlier owner.
#[derive(Deserialize)]
struct FencedWrite {
    key: String,
    fence: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GrpcWrite {
    key: String,
    value: String,
    client_id: u64,
    sequence: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HttpWrite {
    path: String,
    value: String,
    idempotency_key: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RecordedSnapshot {
    partition: u32,
    /// Term, node id and index.
    last_log_id: [u64; 3],
}

/// Partition, position, `put` or `delete`, key in base64, and version.
type Change = (u32, u64, String, String, u64);

fn change_of(event: WatchEvent) -> Change {
    let kind = if event.kind() == Kind::Put { "put" } else { "delete" };
    let Record { partition_id, position, key, version, .. } = event.record.unwrap();
    (partition_id, position, kind.to_owned(), BASE64_STANDARD.encode(key), version)
}

impl Fixture {
    fn of(release: &str) -> Self {
        let folder = fixtures().join(release);
        let expected = std::fs::read_to_string(folder.join("expected.json")).unwrap();
        // Releases up to 0.8.0 were recorded through a route that is gone.
        let expected = expected.replace("\"/v1/records", "\"/v2/records");
        let fixture = Self { folder, ..serde_json::from_str(&expected).unwrap() };
        assert!(fixture.records().len() > 100 && fixture.changes.len() > 100, "{release} expects too little");
        fixture
    }

    fn first_partitions(&self) -> u32 {
        self.partitions >> self.doublings
    }

    fn data_folders(&self) -> PathBuf {
        self.folder.join("data-folders.tar.gz")
    }

    fn spec(&self) -> Spec {
        let mut spec = Spec::new(BROKERS as u64, self.first_partitions());
        spec.data_folders = Some(self.data_folders());
        spec.broker("cluster.id", self.cluster_id.as_str())
            .broker("raft.lease", RELAXED_LEASE)
            .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
    }

    /// In key order.
    fn records(&self) -> Vec<Record> {
        let bytes = |record: &Value, name: &str| match record[name].as_str() {
            Some(text) => Bytes::from(text.to_owned()),
            None => BASE64_STANDARD.decode(record[format!("{name}Base64")].as_str().unwrap()).unwrap().into(),
        };
        let record = |record: &Value| Record {
            key: bytes(record, "key"),
            value: bytes(record, "value"),
            version: record["version"].as_u64().unwrap(),
            position: record["position"].as_u64().unwrap(),
            partition_id: record["partitionId"].as_u64().unwrap().try_into().unwrap(),
            revision: None,
        };
        self.answers[ALL_RECORDS]["records"].as_array().unwrap().iter().map(record).collect()
    }

    /// The partition of each record with a TTL.
    fn expiring(&self) -> impl Iterator<Item = &Value> {
        self.answers[ALL_RECORDS]["records"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|record| record["ttlMs"].is_u64())
            .map(|record| &record["partitionId"])
    }

    fn record(&self, key: &str) -> Record {
        self.records().into_iter().find(|record| record.key == key).unwrap()
    }

    fn records_of(&self, partition: u32) -> Vec<Record> {
        self.records().into_iter().filter(|record| record.partition_id == partition).collect()
    }

    fn repeated_put(&self) -> PutRequest {
        let GrpcWrite { key, value, client_id, sequence } = &self.request;
        PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            precondition: None,
            request_id: Some(RequestId { client_id: *client_id, sequence: *sequence }),
        }
    }
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures")
}

/// The first place where `found` differs from `expected`. Objects may have gained fields.
fn difference(expected: &Value, found: &Value) -> Option<String> {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => expected.iter().find_map(|(name, expected)| {
            let inner =
                found.get(name).map_or(Some(" is missing".into()), |found| difference(expected, found));
            Some(format!(".{name}{}", inner?))
        }),
        (Value::Array(expected), Value::Array(found)) if expected.len() == found.len() => {
            let mut pairs = expected.iter().zip(found).enumerate();
            pairs.find_map(|(at, (expected, found))| Some(format!("[{at}]{}", difference(expected, found)?)))
        }
        _ => (expected != found).then(|| format!(" is {found}, not {expected}")),
    }
}

/// Compares records, runs, audit entries, the drain, the pause and a page token with the recording.
async fn assert_answers(cluster: &Cluster, fixture: &Fixture) {
    for path in fixture.answers.keys() {
        assert_answer(cluster, fixture, path).await;
    }
}

async fn assert_answer(cluster: &Cluster, fixture: &Fixture, path: &str) {
    // A new gateway needs a moment to read the system group.
    wait_until(&format!("the recorded answer to {path}"), async || {
        let answer = http(Method::GET, &cluster.api(path)).await?;
        if answer.status != 200 {
            return Err(answer.text());
        }
        difference(&fixture.answers[path], &answer.json()).map_or(Ok(()), Err)
    })
    .await;
}

async fn assert_changes(client: &Client, fixture: &Fixture) {
    let after = (1..=fixture.first_partitions()).map(|partition| (partition, 0)).collect();
    let mut watch = client.watch(WatchQuery { after, ..Default::default() }).await.unwrap();
    let mut changes: Vec<Change> = Vec::new();
    while changes.len() < fixture.changes.len() {
        let response = tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await;
        changes.extend(response.expect("the watch lacks changes").unwrap().events.into_iter().map(change_of));
    }
    changes.sort();
    assert_eq!(changes, fixture.changes);
}

/// A write that the release acknowledged gets its first response again.
async fn assert_request_ids(cluster: &Cluster, fixture: &Fixture) {
    let first = fixture.record(&fixture.request.key);
    let again = cluster.records().put(fixture.repeated_put()).await.unwrap().into_inner();
    assert_eq!((again.position, again.version), (first.position, first.version));

    let HttpWrite { path, value, idempotency_key } = &fixture.idempotent;
    let first = fixture.record(path.strip_prefix("/v2/records/").unwrap());
    let headers = [("idempotency-key", idempotency_key.as_str())];
    let again = send(Method::PUT, &cluster.api(path), &headers, value.clone()).await.unwrap();
    let expected = json!({"position": first.position, "version": first.version});
    assert_eq!(difference(&expected, &again.json()), None);
}

async fn assert_whole(cluster: &Cluster, fixture: &Fixture) {
    assert_answers(cluster, fixture).await;
    assert_changes(&cluster.client(), fixture).await;
    assert_request_ids(cluster, fixture).await;
    let refused = cluster.rebalance().await;
    assert_eq!(refused.header("rebalance-status"), Some("refused"), "the pause no longer holds");
    let large = fixture.record("r/040");
    let condition = evenkeel_client::Condition::VersionEquals(large.version);
    let written = cluster.client().put(large.key, "new", Some(condition)).await.unwrap();
    assert_eq!(written.version, large.version + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_1_0_opens_and_upgrades() {
    let fixture = Fixture::of("0.1.0");
    let mut cluster = Cluster::start(fixture.spec()).await;
    let uuid = cluster.wait_for_version("0.5").await;
    cluster.wait_for_data_format(5).await;
    assert_answers(&cluster, &fixture).await;

    // The converted directories must open, too.
    for node in 0..BROKERS {
        cluster.kill(node);
    }
    cluster.gateways[0].kill();
    for process in cluster.brokers.iter_mut().chain(&mut cluster.gateways) {
        process.restart();
    }
    assert_eq!(cluster.wait_for_version("0.5").await, uuid);
    assert_whole(&cluster, &fixture).await;
    assert_replicas_move(&mut cluster, &fixture).await;
}

/// The layout is imported, and a broker that joins gets a partition with all its records.
async fn assert_replicas_move(cluster: &mut Cluster, fixture: &Fixture) {
    let map = cluster.wait_for_map("the imported layout", |_| true).await;
    assert_eq!([1, 2, 3].map(|partition| holders(&map, partition)), [[0, 1, 2], [1, 2, 0], [2, 0, 1]]);
    cluster.join(1).await;
    // A pause stops moves.
    assert_eq!(command(cluster, "resume").await.0, 0);
    cluster.changes_api(0).apply(&json!({"add": [3], "remove": [0]})).await;
    for partition in 1..=fixture.partitions {
        cluster.give(partition, 3).await;
    }
    assert_request_ids(cluster, fixture).await;
    let listed = cluster.client().list(ListQuery { page_size: 1000, ..Default::default() }).await.unwrap();
    assert_eq!(listed.records.len(), fixture.records().len());
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_2_0_opens_with_its_cluster_uuid() {
    let fixture = Fixture::of("0.2.0");
    let mut cluster = Cluster::start(fixture.spec()).await;
    assert_eq!(cluster.wait_for_version("0.5").await, fixture.answers["/cluster/v2/brokers"]["clusterUuid"]);
    assert_whole(&cluster, &fixture).await;
    assert_replicas_move(&mut cluster, &fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_3_0_opens_with_its_map_and_fence() {
    assert_map_and_fence("0.3.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_4_0_opens_with_its_map_and_fence() {
    assert_map_and_fence("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_5_0_opens_doubled_with_its_locks_and_renewals() {
    assert_locks_and_renewals("0.5.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_6_0_opens_doubled_with_its_locks_and_renewals() {
    assert_locks_and_renewals("0.6.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_7_0_opens_with_its_hand_made_priorities() {
    let cluster = assert_locks_and_renewals("0.7.0").await;
    let file: Value =
        std::fs::read_to_string(cluster.data_directory(0).join("map.json")).unwrap().parse().unwrap();
    assert_eq!(file["map"]["head"]["hand_ranked"], json!([2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_8_0_opens_doubled_with_its_locks_and_renewals() {
    assert_locks_and_renewals("0.8.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_9_0_opens_doubled_with_its_locks_and_renewals() {
    assert_locks_and_renewals("0.9.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_disks_restore_with_their_warnings() {
    for release in ["0.8.0", "0.9.0"] {
        let cluster = Cluster::start(Spec::new(1, 2)).await;
        cluster.wait_for_version("0.5").await;
        let file = fixtures().join(release).join("damaged-disk.jsonl");
        let (code, said) = command(&cluster, &format!("restore {}", file.display())).await;
        assert!(code == 0 && said.contains("partition 6 may lack writes"), "{release}: {said}");
        // Its later value was only in the WAL.
        let (_, value) = command(&cluster, "get r/016").await;
        assert!(value.contains("first 16;"), "{release}: {value}");
    }
}

async fn assert_locks_and_renewals(release: &str) -> Cluster {
    let (cluster, fixture) = assert_map_and_fence(release).await;
    assert!(
        !fixture.key_locks.is_empty() && !fixture.renewed.is_empty() && !fixture.revoked_tokens.is_empty()
    );
    assert_eq!(cluster.topology().await.partitions_count, fixture.partitions);
    let get = async |path: String| http(Method::GET, &cluster.api(&path)).await.unwrap().json();
    for KeyLock { key, revision, token } in &fixture.key_locks {
        assert_eq!(get(format!("/v2/elections/leader?key={key}")).await["token"], *token);
        let (url, held) = (cluster.api("/v2/elections/resign"), json!({"key": key, "revision": revision}));
        let resigned =
            send(Method::POST, &url, &[("content-type", "application/json")], held.to_string()).await;
        assert_eq!(resigned.unwrap().json()["wasHeld"], true, "{key}");
    }
    for prefix in &fixture.renewed {
        let page = get(format!("/v2/records?prefix={prefix}")).await;
        let left = |at: usize| page["records"][at]["expiresInMs"].as_u64().unwrap();
        assert!(left(0) > left(1), "the renewal under {prefix} is lost");
    }

    let url = format!("http://127.0.0.1:{}", cluster.ports.brokers[0].0);
    let mut credentials = CredentialsClient::new(Endpoint::from_shared(url).unwrap().connect_lazy());
    let request = CompareCredentialsRequest { summary: Some(Default::default()), revoked: Vec::new() };
    assert_eq!(credentials.compare(request).await.unwrap().into_inner().revoked, fixture.revoked_tokens);

    // A broker that cannot read its history begins another.
    let recorded = tempfile::tempdir().unwrap();
    unpack(&fixture.data_folders(), recorded.path());
    let [before, now] = [recorded.path().join("broker-0"), cluster.data_directory(0)].map(|directory| {
        let file: Value =
            std::fs::read_to_string(directory.join("watermarks.json")).unwrap().parse().unwrap();
        file["history"]["boots"][0]["id"].as_u64().unwrap()
    });
    assert_eq!(now, before);
    cluster
}

async fn assert_map_and_fence(release: &str) -> (Cluster, Fixture) {
    let fixture = Fixture::of(release);
    let cluster = Cluster::start(fixture.spec()).await;
    cluster.wait_for_version("0.5").await;
    cluster.wait_for_data_format(5).await;
    for name in ["identity.json", "layout.json", "map.json", "replicas.json"] {
        let json = std::fs::read_to_string(cluster.data_directory(2).join(name)).unwrap();
        assert!(json.contains("\"checksum\""), "{name}: {json}");
    }
    assert_whole(&cluster, &fixture).await;
    let moved = cluster.status_of(2).await.unwrap().replicas.swap_remove(1);
    assert!(moved.partition_id == 1 && moved.since > 0 && !moved.recovering && !moved.learner, "{moved:?}");
    let FencedWrite { key, fence } = fixture.fenced.as_ref().unwrap();
    let url = cluster.api(&format!("/v2/records/{key}"));
    let refused =
        send(Method::PUT, &url, &[("evenkeel-fence", fence.as_str())], "late".to_owned()).await.unwrap();
    assert!(refused.status == 412 && refused.text().contains("FENCED"), "{}", refused.text());
    (cluster, fixture)
}

/// Guards the fixtures themselves: without a tail, no WAL would be replayed.
#[tokio::test(flavor = "multi_thread")]
async fn fixtures_have_tables_blobs_and_a_wal_tail() {
    for release in RELEASES {
        let fixture = Fixture::of(release);
        let folder = tempfile::tempdir().unwrap();
        unpack(&fixture.data_folders(), folder.path());
        for node in 0..BROKERS {
            let state = folder.path().join(format!("broker-{node}/state"));
            assert!(std::fs::read_dir(state.join("tree/blobs")).unwrap().count() > 0, "{release}");
            let store = StateStore::open(state, StoreOptions::default()).unwrap();
            for partition in 1..=fixture.first_partitions() {
                let last = fixture.records_of(partition).iter().map(|record| record.position).max().unwrap();
                let in_tables = store.applied_at_open(partition);
                assert!((10..last).contains(&in_tables), "{release}: {in_tables} of {last} entries");
            }
        }
    }
}

fn stored_records(reader: &PartitionReader) -> Vec<Record> {
    reader
        .list_page(b"", b"", b"", usize::MAX, usize::MAX)
        .unwrap()
        .records
        .into_iter()
        .map(Into::into)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_of_every_release_install() {
    for release in RELEASES {
        let fixture = Fixture::of(release);
        assert_eq!(fixture.snapshots.len(), fixture.partitions as usize);
        let folder = tempfile::tempdir().unwrap();
        let store = StateStore::open(folder.path(), StoreOptions::default()).unwrap();
        for &RecordedSnapshot { partition, last_log_id: [term, node_id, index] } in &fixture.snapshots {
            let log_id = |index| raft::LogId::new(raft::CommittedLeaderId { term, node_id }, index);
            let (mut machine, reader) = store.partition(partition).unwrap();
            let stream = std::fs::read(fixture.folder.join(format!("snapshot-{partition}.bin"))).unwrap();
            let mut receiver = store.snapshot_receiver(partition).await.unwrap();
            receiver.push(stream.into()).await.unwrap();
            let meta = raft::SnapshotMeta { last_log_id: Some(log_id(index)), ..Default::default() };
            machine.install_snapshot(&meta, receiver.finish().await.unwrap()).await.unwrap();
            assert_eq!(stored_records(&reader), fixture.records_of(partition), "{release}");
            let deadlines = reader.deadlines(&Default::default(), u64::MAX, usize::MAX).unwrap();
            assert_eq!(
                deadlines.len(),
                fixture.expiring().filter(|of| **of == partition).count(),
                "{release}"
            );
            let split = reader.split();
            assert!(split.is_settled() && split.serves(fixture.doublings), "{release}: {split:?}");
            assert_eq!(split.origin.is_some(), partition > fixture.first_partitions(), "{release}");
            // Format 1 has no changes.
            if release != "0.1.0" {
                // A child begins in a later era.
                let first = Position(index - index % Refounding::INDEX_STEP);
                let kept = reader.changes(first, b"", usize::MAX, usize::MAX).unwrap().events;
                let recorded = fixture.changes.iter().filter(|change| change.0 == partition).cloned();
                let mut kept: Vec<Change> = kept.into_iter().map(Into::into).map(change_of).collect();
                kept.sort();
                assert_eq!(kept, recorded.collect::<Vec<_>>(), "{release}");
            }

            if fixture.record(&fixture.request.key).partition_id == partition {
                let entry = raft::Entry::new(log_id(index + 1), payload_of(fixture.repeated_put()));
                machine.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
                assert_eq!(*reader.applied().borrow(), index + 1);
                assert_eq!(
                    stored_records(&reader),
                    fixture.records_of(partition),
                    "{release}: applied twice"
                );
            }
        }
    }
}

fn payload_of(PutRequest { key, value, precondition, request_id }: PutRequest) -> raft::Payload {
    let put = BatchOperation { operation: Some(Operation::Put(BatchPut { key, value, precondition })) };
    let command = Command { request_id, operations: vec![put.into()], ..Default::default() };
    EntryPayload::Normal(evenkeel_raft_storage::Command(command.encode_to_vec().into()))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_every_release_restores() {
    let files = RELEASES.map(|release| (release, "backup.jsonl"));
    for (release, name) in files
        .into_iter()
        .chain(["0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"].map(|release| (release, "chain")))
    {
        let fixture = Fixture::of(release);
        let cluster = Cluster::start(Spec::new(1, 2)).await;
        let gateway = format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]);
        let backup = fixture.folder.join(name);
        let survivors = fixture.folder.join("survivors.jsonl");
        let mut words = vec!["restore", backup.to_str().unwrap(), &gateway];
        if name == "chain" && survivors.exists() {
            words.extend(["--survivors", survivors.to_str().unwrap()]);
        }
        let output = evenkeel(words).await;
        assert!(output.status.success(), "{release}: {output:?}");
        let restored = cluster.client().list(ListQuery { page_size: 1000, ..Default::default() }).await;
        let contents = |records: Vec<Record>| -> Vec<(Bytes, Bytes)> {
            records.into_iter().map(|record| (record.key, record.value)).collect()
        };
        assert_eq!(contents(restored.unwrap().records), contents(fixture.records()), "{release}");
        let listed = cluster
            .client()
            .list_with_ttls(ListQuery { page_size: 1000, ..Default::default() })
            .await
            .unwrap();
        assert_eq!(
            listed.records.iter().filter(|record| record.ttl_ms > 0).count(),
            fixture.expiring().count()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_written_against_0_8_0_runs() {
    let cluster = Cluster::start(Spec::new(3, 3)).await;
    let address = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let ran = tokio::time::timeout(WAIT_TIMEOUT, Box::pin(program_of_0_8_0::run(&address))).await;
    ran.expect("the program hangs").unwrap();
}

#[test]
fn every_fixture_is_tested() {
    let entries = std::fs::read_dir(fixtures()).unwrap().map(Result::unwrap);
    let recorded = entries.filter(|entry| entry.path().join("expected.json").exists());
    let mut releases: Vec<_> = recorded.map(|entry| entry.file_name()).collect();
    releases.sort();
    assert_eq!(releases, RELEASES);
}

#[test]
fn responses_may_only_gain_fields() {
    let expected = json!({"list": [{"a": 1, "b": null}]});
    for (found, wanted) in [
        (json!({"list": [{"a": 1, "b": null, "c": 3}], "more": 1}), None),
        (json!({"list": [{"a": 2, "b": null}]}), Some(".list[0].a is 2, not 1")),
        (json!({"list": [{"a": 1}]}), Some(".list[0].b is missing")),
        (json!({"list": []}), Some(r#".list is [], not [{"a":1,"b":null}]"#)),
    ] {
        assert_eq!(difference(&expected, &found).as_deref(), wanted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_of_0_6_0_gets_its_lost_writes() {
    let fixture = Fixture { folder: fixtures().join("0.6.0/recovered"), ..Fixture::of("0.6.0") };
    let cluster = Cluster::start(fixture.spec()).await;
    let restore = format!("restore {}/before-loss.jsonl", fixture.folder.display());
    let (code, said) = command(
        &cluster,
        &format!("{restore} --overwrite --survivors {}/survivors.jsonl", fixture.folder.display()),
    )
    .await;
    assert!(code == 1 && said.contains("before partition 1-2 lost data"), "{said}");
    let (code, said) = command(&cluster, &format!("{restore} --lost-writes")).await;
    // An application has changed one record since the recovery.
    assert!(code == 1 && said.contains("19 updated") && said.contains("stays closed"), "{said}");
    let client = cluster.client();
    client.identify_as_restore();
    for record in client.list(ListQuery::default()).await.unwrap().records {
        assert_eq!(record.value, if record.key == "r/0" { "since" } else { "lost" });
    }
}

#[tokio::test]
async fn the_disks_of_every_release_are_saved_as_its_own_backup_has_them() {
    let records = |file: &[u8]| {
        let lines =
            serde_json::Deserializer::from_slice(file).into_iter::<Value>().map(Result::unwrap).skip(1);
        lines.filter(|line| line["event"].is_null()).collect::<std::collections::HashSet<_>>()
    };
    for fixture in RELEASES.map(Fixture::of) {
        let folder = tempfile::tempdir().unwrap();
        unpack(&fixture.data_folders(), folder.path());
        let disk = folder.path().join("broker-0").display().to_string();
        let saved = evenkeel(["backup", "-", "--data-directory", &disk]).await;
        assert!(saved.status.success(), "{saved:?}");
        let (saved, expected) =
            (records(&saved.stdout), records(&std::fs::read(fixture.folder.join("backup.jsonl")).unwrap()));
        assert_eq!(saved.symmetric_difference(&expected).next(), None, "{:?}", fixture.folder);
    }
}
