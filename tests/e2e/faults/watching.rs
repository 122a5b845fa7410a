//! Watches: every change once and in order, whatever happens to the leaders.

use evenkeel_client::WatchQuery;
use evenkeel_harness::{Cluster, Load, Spec, WAIT_TIMEOUT, leaders, wait_until};
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_protocol::v3::WatchRequest;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_watch_survives_failover_of_a_busy_partition() {
    const KEPT: u32 = 1_000;
    let mut cluster =
        Cluster::start_balanced(Spec::new(3, 1).broker("data.changes_retained_max", KEPT)).await;
    let client = cluster.client();
    let request = WatchRequest { prefix: "rare-".into(), ..Default::default() };
    let mut changes = cluster.watch(request).await.unwrap();
    let mut next = async || {
        let next = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await;
        next.expect("word of the partition").unwrap().unwrap()
    };
    let begin = next().await.position;
    let load = Load::with_retries(&client, 8);
    // By then nothing is kept from the position where the watch began.
    while next().await.position < begin + u64::from(2 * KEPT) {}
    load.stop().await.assert_no_failures();
    let led = cluster.wait_for("a leader", |view| leaders(view).contains_key(&1)).await;
    cluster.kill(usize::try_from(leaders(&led)[&1]).unwrap());
    let written = client.put("rare-1", "v", None).await.unwrap();
    let change = loop {
        if let Some(event) = next().await.events.pop() {
            break event.record.unwrap();
        }
    };
    assert_eq!((change.position, &change.key[..]), (written.position, &b"rare-1"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_position_reports_the_first_retained() {
    let cluster = Cluster::start(Spec::new(1, 1).broker("data.changes_retained_max", 10)).await;
    let client = cluster.client();
    let mut last = 0;
    for i in 0..40 {
        last = client.put("k", i.to_string(), None).await.unwrap().position;
    }
    let query = |after| WatchQuery { after: [(1, after)].into(), ..Default::default() };
    let error = match client.watch(query(1)).await {
        Ok(mut watch) => watch.next().await.unwrap_err(),
        Err(error) => error,
    };
    let refusal = error.refusal().unwrap();
    assert_eq!(refusal.code, Code::OutOfRange);
    // The other way round, whatever is written in between would be missed.
    assert!(refusal.message.contains("list the records again and watch from there"), "{error}");
    let first: u64 = refusal.metadata["first_available_position"].parse().unwrap();
    assert!((last - 10..=last).contains(&first), "{first} of {last}");

    let mut watch = client.watch(query(first - 1)).await.unwrap();
    let mut positions = Vec::new();
    wait_until("the changes that are kept", async || {
        let changes = watch.next().await.map_err(|error| error.to_string())?;
        positions.extend(changes.events.iter().map(|event| event.record.as_ref().unwrap().position));
        if positions.last() == Some(&last) { Ok(()) } else { Err(format!("{positions:?}")) }
    })
    .await;
    assert_eq!(positions, (first..=last).collect::<Vec<_>>());

    // Without a position, a watch gets what is written after it was opened.
    let mut watch = client.watch(WatchQuery::default()).await.unwrap();
    let written = client.put("k", "now", None).await.unwrap().position;
    let changes = watch.next().await.unwrap();
    assert_eq!(changes.events.first().unwrap().record.as_ref().unwrap().position, written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_future_position_is_refused() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    let last = client.put("k", "v", None).await.unwrap().position;
    let query = |after| WatchQuery { after: [(1, after)].into(), ..Default::default() };
    let error = client.watch(query(last + 1_000)).await.unwrap().next().await.unwrap_err();
    let refusal = error.refusal().unwrap();
    assert_eq!((refusal.code, refusal.reason.as_str()), (Code::OutOfRange, "POSITION_NOT_AVAILABLE"));
    assert!(refusal.message.contains("from another cluster"), "{error}");
    // The refusal says how to continue.
    let first: u64 = refusal.metadata["first_available_position"].parse().unwrap();
    let changes = client.watch(query(first - 1)).await.unwrap().next().await.unwrap();
    assert_eq!(changes.events[0].record.as_ref().unwrap().position, last);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_watch_replays_nothing_after_a_restart() {
    let mut cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    let writes = (0..500).map(|i| client.put(format!("old-{i}"), "v", None));
    let written = futures::future::try_join_all(writes).await.unwrap();
    let last = written.iter().map(|written| written.position).max().unwrap();
    // The broker reapplies what it had not flushed to its state database.
    cluster.kill(0);
    cluster.restart(0);
    // A watch that resumes where it was gets no error about its position either.
    let resumed = vec![PartitionPosition { partition_id: 1, position: last }];
    let watch = async |after: Vec<PartitionPosition>| {
        let request = WatchRequest { after, ..Default::default() };
        let first = async { cluster.watch(request).await?.message().await };
        match first.await {
            // A request that a recovering cluster refuses: the gateway is isolated until its broker is back.
            Err(status) if status.code() == Code::Unavailable => Err(status.to_string()),
            first => Ok(first.unwrap().unwrap()),
        }
    };
    let both = async || tokio::try_join!(watch(Vec::new()), watch(resumed.clone()));
    for first in <[_; 2]>::from(wait_until("watches", both).await) {
        assert!(first.events.is_empty() && first.position >= last, "{last}: {first:?}");
    }
}
