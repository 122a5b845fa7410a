//! The start of all brokers on data directories of 0.1.0, when it does not go smoothly.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use evenkeel_harness::{Cluster, preloaded, unpack};
use evenkeel_protocol::internal::v1::WatchStatusRequest;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use serde_json::Value;
use tonic::Code;
use tonic::transport::Endpoint;

use super::{ALL_RECORDS, BROKERS, Fixture, assert_answer, assert_whole};

/// Kills the process when it begins the sync that `CRASH_AT_SYNC` counts.
const CRASH_AT_SYNC: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>

static int sync_or_crash(const char *name, int fd) {
    static int syncs;
    if (__sync_add_and_fetch(&syncs, 1) >= atoi(getenv("CRASH_AT_SYNC"))) raise(SIGKILL);
    int (*real)(int) = dlsym(RTLD_NEXT, name);
    return real(fd);
}

int fsync(int fd) { return sync_or_crash("fsync", fd); }
int fdatasync(int fd) { return sync_or_crash("fdatasync", fd); }
"#;

/// How far the migration of a directory has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Begun,
    HasWatermarks,
    Raised,
}

fn stage_of(directory: &Path) -> Stage {
    let identity: Value = std::fs::read_to_string(directory.join("identity.json")).unwrap().parse().unwrap();
    match (identity["format"].as_u64().unwrap(), directory.join("watermarks.json").exists()) {
        (1, false) => Stage::Begun,
        (1, true) => Stage::HasWatermarks,
        (5, true) => Stage::Raised,
        other => panic!("format and watermarks: {other:?}"),
    }
}

/// Gives a stopped broker its directory as the fixture has it.
fn reset_directory(cluster: &Cluster, fixture: &Fixture, node: usize) {
    let directory = cluster.data_directory(node);
    let unpacked = tempfile::tempdir_in(directory.parent().unwrap()).unwrap();
    unpack(&fixture.data_folders(), unpacked.path());
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(unpacked.path().join(format!("broker-{node}")), directory).unwrap();
}

/// No process runs, and this release has never opened the directories.
async fn stopped_cluster(fixture: &Fixture) -> Cluster {
    let mut cluster = Cluster::start(fixture.spec()).await;
    cluster.gateways[0].kill();
    for node in 0..BROKERS {
        cluster.kill(node);
        reset_directory(&cluster, fixture, node);
    }
    cluster
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        if path.is_dir() { files(&path) } else { [(path.clone(), std::fs::read(path).unwrap())].into() }
    };
    paths.flat_map(read).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn crashes_during_the_migration_lose_nothing() {
    let fixture = Fixture::of("0.1.0");
    let mut cluster = stopped_cluster(&fixture).await;
    let library = preloaded(cluster.config_file(0).parent().unwrap(), "crash_at_sync", CRASH_AT_SYNC);
    // Each broker is left at another stage.
    let mut syncs = 1..100;
    for (node, stage) in [Stage::Begun, Stage::HasWatermarks, Stage::Raised].into_iter().enumerate() {
        loop {
            let sync = syncs.next().expect("the migration does not end");
            reset_directory(&cluster, &fixture, node);
            let broker = &mut cluster.brokers[node];
            let environment = broker.environment.clone();
            broker.environment.push(("LD_PRELOAD".into(), library.clone().into()));
            broker.environment.push(("CRASH_AT_SYNC".into(), sync.to_string().into()));
            broker.restart();
            assert_eq!(broker.ended().await.code(), None, "{}", broker.log_tail());
            broker.environment = environment;
            let reached = stage_of(&cluster.data_directory(node));
            assert!(reached <= stage, "sync {sync} is past {stage:?}");
            if reached == stage {
                break;
            }
        }
    }

    for process in cluster.brokers.iter_mut().chain(&mut cluster.gateways) {
        process.restart();
    }
    cluster.wait_for_version("0.5").await;
    cluster.wait_for_data_format(5).await;
    assert_whole(&cluster, &fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_of_0_1_0_that_comes_late_is_migrated_too() {
    let fixture = Fixture::of("0.1.0");
    let mut cluster = stopped_cluster(&fixture).await;
    cluster.restart(0);
    cluster.restart(1);
    cluster.gateways[0].restart();
    assert_answer(&cluster, &fixture, ALL_RECORDS).await;
    cluster.client().put("while/late", "written", None).await.unwrap();

    // If it still runs the old release, it is refused.
    let url = format!("http://127.0.0.1:{}", cluster.ports.brokers[0].0);
    let old = Endpoint::from_shared(url).unwrap().user_agent("evenkeel-wire/1-1").unwrap().connect_lazy();
    let refused = BrokerClient::new(old).watch_status(WatchStatusRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");

    cluster.restart(2);
    cluster.wait_for_version("0.5").await;
    cluster.wait_for_data_format(5).await;
    cluster.wait_until_caught_up(2).await;
    // Now no write succeeds without it.
    cluster.kill(0);
    let client = cluster.client();
    assert_eq!(client.put("while/late", "again", None).await.unwrap().version, 2);
    client.delete("while/late", None).await.unwrap();
    let listed = client.list(evenkeel_client::ListQuery { page_size: 1000, ..Default::default() }).await;
    let contents = |record: evenkeel_protocol::v1::Record| (record.key, record.value, record.version);
    assert!(
        listed.unwrap().records.into_iter().map(contents).eq(fixture.records().into_iter().map(contents))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_below_0_5_is_refused_before_the_disk_is_touched() {
    let fixture = Fixture::of("0.1.0");
    let mut cluster = stopped_cluster(&fixture).await;
    let before = files(&cluster.data_directory(0));
    let broker = &mut cluster.brokers[0];
    broker.set("cluster.version_max", "0.1");
    broker.restart();
    assert_eq!(broker.ended().await.code(), Some(2));
    assert!(broker.log().contains("stop all brokers, and start them without it"), "{}", broker.log_tail());
    assert!(files(&cluster.data_directory(0)) == before, "the directory has changed");
}
