//! Pools, locks, fences and mirrors, through the Rust client.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use evenkeel_client::v1::Consistency;
use evenkeel_client::{FencedClient, JoinOptions};
use evenkeel_harness::{Cluster, Spec, wait_until};

const POOL: &str = "work";
/// Long enough for a machine that is overloaded.
const LONG: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_fences_its_last_holder_and_a_mirror_follows() {
    let mut cluster = Cluster::start(Spec::new(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let client = cluster.client();
    client.put("job/old", "0", None).await.unwrap();
    let mut mirror = client.mirror("job/").await.unwrap();
    assert_eq!(mirror.records().len(), 1);

    let mut options = JoinOptions::new("nightly", 1, "first");
    options.timeout = Duration::from_secs(5);
    let first = client.lock_with(options).await.unwrap();
    first.put("job/result", "first", None).await.unwrap();
    let mut watch = client.watch_pool("nightly").await.unwrap();
    let mut options = JoinOptions::new("nightly", 1, "second");
    options.timeout = LONG;
    let waiter = client.clone();
    let second = tokio::spawn(async move { waiter.lock_with(options).await });
    while watch.next().await.unwrap().members.len() < 2 {}
    assert!(first.is_held() && !second.is_finished());

    cluster.gateways[0].kill();
    first.lost().await;
    assert!(!first.is_held());
    cluster.gateways[0].restart();
    let second = second.await.unwrap().unwrap();
    assert_eq!(second.get("job/result").await.unwrap().unwrap().value, "first");
    let refused = first.put("job/result", "late", None).await.unwrap_err();
    assert!(refused.is_fenced() && !refused.is_precondition_failed(), "{refused}");
    assert_eq!(client.get("job/result", Consistency::Linearizable).await.unwrap().unwrap().value, "first");

    second.put("job/result", "second", None).await.unwrap();
    assert!(second.delete("job/old", None).await.unwrap().existed);
    while mirror.get("job/old").is_some()
        || mirror.get("job/result").is_none_or(|found| found.value != "second")
    {
        tokio::time::timeout(LONG, mirror.changed()).await.unwrap().unwrap();
    }
    drop(second);
    let third =
        tokio::time::timeout(LONG / 2, client.lock("nightly")).await.expect("a drop releases the lock");
    third.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn loads_are_limited_and_only_begun_ones_are_unloaded() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    cluster.wait_for_version("0.5").await;
    let mut options = JoinOptions::new(POOL, 10, "slow");
    (options.timeout, options.loads_max) = (LONG, 3.try_into().unwrap());
    let (begun, unloaded) = (Arc::new(Mutex::new(BTreeSet::new())), Arc::new(Mutex::new(BTreeSet::new())));
    let (on_load, on_unload) = (begun.clone(), unloaded.clone());
    let load = move |shard: FencedClient| {
        let mut begun = on_load.lock().unwrap();
        begun.insert(shard.shard());
        let finishes = begun.len() <= 2;
        async move {
            if !finishes {
                std::future::pending::<()>().await;
            }
        }
    };
    let unload = move |shard: FencedClient, _| {
        on_unload.lock().unwrap().insert(shard.shard());
        async { true }
    };
    let member = cluster.client().join(options, load, unload).await.unwrap();
    let count = || begun.lock().unwrap().len();
    wait_until("five loads", async || if count() >= 5 { Ok(()) } else { Err(count().to_string()) }).await;

    let queued =
        member.owned().into_iter().find(|grant| !begun.lock().unwrap().contains(&grant.shard)).unwrap();
    member.release(queued);
    wait_until("the release", async || {
        if member.owned().contains(&queued) { Err(format!("{:?}", member.owned())) } else { Ok(()) }
    })
    .await;
    assert_eq!((count(), unloaded.lock().unwrap().len()), (5, 0));
    member.leave().await.unwrap();
    assert_eq!(*unloaded.lock().unwrap(), *begun.lock().unwrap());
}
