//! What clients get while disks or links hold up a partition: writes, reads and watches.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_protocol::internal::v1::broker_watch_response::Result as Watch;
use evenkeel_protocol::internal::v1::refused::Reason;
use futures::stream::iter;

use super::*;
use crate::service::admission::READS_MAX;

#[tokio::test(start_paused = true)]
async fn concurrent_large_writes_are_pipelined() {
    let cluster = Cluster::with(3, long_lease).await;
    let sync = Duration::from_millis(100);
    cluster.slow_disks(0..3, sync);
    let put = BatchPut { key: "k".into(), value: vec![0; 1 << 20].into(), precondition: None, ttl_ms: None };
    let command: Bytes = command(Operation::Put(put)).encode_to_vec().into();
    let frame = |tag| pb::WriteFrame {
        writes: vec![pb::Write { bulk: false, tag, partition_id: PARTITION, command: command.clone() }],
    };
    let asked = iter((1..=8).map(frame).collect::<Vec<_>>()).chain(pending());
    let mut responses = BrokerClient::new(cluster.channel(0)).write(asked).await.unwrap().into_inner();
    let (began, mut completed) = (Instant::now(), 0);
    while completed < 8 {
        completed += responses.message().await.unwrap().unwrap().results.len();
    }
    assert!(began.elapsed() < sync * 4, "{:?} for what two syncs write", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_write_completes_if_a_follower_accepted_it_before_filling_up() {
    let cluster = Cluster::with(3, |options| options.data.free_bytes_min = 1 << 20).await;
    cluster.cut_off(2);
    cluster.slow_disks([1], Duration::from_secs(1));
    let first = timeout(Duration::from_secs(5), cluster.write(0));
    let refused = async {
        sleep(Duration::from_millis(100)).await;
        cluster.brokers[1].space.send_modify(|space| space.free_bytes = 0);
        sleep(Duration::from_millis(500)).await;
        cluster.write(0).await;
        std::future::pending().await
    };
    tokio::select! {
        response = first => assert!(matches!(response, Ok(write_result::Result::Outcome(_))), "{response:?}"),
        () = refused => unreachable!("it goes on for as long as it is awaited"),
    }
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_a_lagging_follower_without_blaming_a_disk() {
    for other_is_full in [false, true] {
        let cluster = Cluster::with(3, |options| options.data.free_bytes_min = 1 << 20).await;
        let is_down = Arc::new(AtomicBool::new(true));
        let down = is_down.clone();
        cluster.cut(move |from, to| down.load(Ordering::Relaxed) && [from, to].contains(&1));
        let large =
            BatchPut { key: "k".into(), value: vec![0; 4 << 20].into(), precondition: None, ttl_ms: None };
        for _ in 0..13 {
            cluster.write_command(0, &command(Operation::Put(large.clone()))).await;
        }
        // Sending them takes 27 s.
        cluster.network.0.lock().bytes_per_ms.set(2_000).unwrap();
        is_down.store(false, Ordering::Relaxed);
        if other_is_full {
            cluster.brokers[2].space.send_modify(|space| space.free_bytes = 0);
            sleep(Duration::from_secs(1)).await;
        } else {
            cluster.cut_off(2);
        }
        let given_up = cluster.write(0).await;
        assert!(matches!(given_up, write_result::Result::Refused(_)), "{given_up:?}");
        let next = cluster.write(0).await;
        assert!(matches!(next, write_result::Result::NotLeader(_)), "{next:?}");
        let taken = async { while !matches!(cluster.write(0).await, write_result::Result::Outcome(_)) {} };
        timeout(Duration::from_secs(60), taken).await.expect("it has caught up");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_names_the_full_follower() {
    let cluster = Cluster::with(3, |options| options.data.free_bytes_min = 1 << 20).await;
    cluster.cut_off(2);
    cluster.brokers[1].space.send_modify(|space| space.free_bytes = 0);
    sleep(Duration::from_secs(1)).await;
    cluster.write(0).await;
    let next = cluster.write(0).await;
    let write_result::Result::Refused(refused) = &next else { panic!("{next:?}") };
    assert_eq!(refused.reason(), Reason::DiskFull, "{next:?}");
    assert!(refused.detail.contains("the disk of broker 1 is full"), "{next:?}");
}

#[tokio::test(start_paused = true)]
async fn only_lease_reads_succeed_while_no_follower_responds() {
    for lease_reads in [true, false] {
        let cluster = Cluster::with(3, |options| options.raft.lease_reads = lease_reads).await;
        cluster.write(0).await;
        assert!(matches!(cluster.read(0).await, Some(Get::Found(_))));
        cluster.stall_links();
        let read = async {
            sleep(Duration::from_millis(10)).await;
            timeout(Duration::from_millis(100), cluster.read(0)).await
        };
        tokio::select! {
            read = read => assert_eq!(matches!(read, Ok(Some(Get::Found(_)))), lease_reads, "{read:?}"),
            response = cluster.write(0) => unreachable!("nobody else has saved it: {response:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_watches_take_no_read_permits() {
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    cluster.stall_links();
    let read = async {
        sleep(Duration::from_millis(10)).await;
        let mut broker = BrokerClient::new(cluster.channel(0));
        for _ in 0..READS_MAX {
            let mut broker = broker.clone();
            let watch = pb::BrokerWatchRequest { partition_id: PARTITION, ..Default::default() };
            tokio::spawn(async move { broker.watch(watch).await });
        }
        sleep(Duration::from_millis(50)).await;
        let get = pb::BrokerGetRequest {
            partition_id: PARTITION,
            key: "k".into(),
            stale: true,
            value_bytes_max: 0,
        };
        broker.get(get).await.unwrap().into_inner().result
    };
    tokio::select! {
        read = read => assert!(matches!(read, Some(Get::Found(_))), "{read:?}"),
        response = cluster.write(0) => unreachable!("nobody else has saved it: {response:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn cached_records_are_read_without_a_permit() {
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    cluster.stall_links();
    let read = async {
        sleep(Duration::from_millis(10)).await;
        let get = |stale| pb::TaggedGet {
            tag: u64::from(stale),
            get: Some(pb::BrokerGetRequest {
                partition_id: PARTITION,
                key: "k".into(),
                stale,
                value_bytes_max: 0,
            }),
            wait_ms: 10_000,
            ..Default::default()
        };
        let frames = [vec![get(false); READS_MAX], vec![get(true)]]
            .map(|gets| pb::GetFrame { gets, piggybacked: None });
        let responses = BrokerClient::new(cluster.channel(0)).gets(iter(frames).chain(pending())).await;
        let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
        response.responses.into_iter().map(|get| (get.tag, get.response.unwrap().result)).next()
    };
    tokio::select! {
        read = read => assert!(matches!(read, Some((1, Some(Get::Found(_))))), "{read:?}"),
        response = cluster.write(0) => unreachable!("nobody else has saved it: {response:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_leaves_out_a_value_above_its_limit() {
    let cluster = Cluster::start(3).await;
    let put = BatchPut { key: "k".into(), value: "abc".into(), precondition: None, ttl_ms: None };
    cluster.write_command(0, &command(Operation::Put(put))).await;
    for (value_bytes_max, is_sent) in [(0, true), (2, false), (3, true)] {
        let get =
            pb::BrokerGetRequest { partition_id: PARTITION, key: "k".into(), stale: false, value_bytes_max };
        let get = pb::TaggedGet { get: Some(get), wait_ms: 10_000, ..Default::default() };
        let frames = iter([pb::GetFrame { gets: vec![get], piggybacked: None }]).chain(pending());
        let responses = BrokerClient::new(cluster.channel(0)).gets(frames).await;
        let mut frame = responses.unwrap().into_inner().message().await.unwrap().unwrap();
        let Some(Get::Found(found)) = frame.responses.remove(0).response.unwrap().result else { panic!() };
        assert_eq!((found.record.is_some(), found.is_too_large), (is_sent, !is_sent), "{value_bytes_max}");
    }
}

#[tokio::test(start_paused = true)]
async fn piggybacked_votes_confirm_a_read_only_with_the_leaders_vote_and_the_peers_process() {
    let changes: [fn(&mut pb::PiggybackedVotes); 5] = [
        |_| {},
        |piggybacked| piggybacked.votes[0].term += 1,
        |piggybacked| piggybacked.votes.clear(),
        |piggybacked| piggybacked.process ^= 1,
        |piggybacked| piggybacked.node_id = 0,
    ];
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    // No vote check gets a response.
    cluster.stall_links();
    let votes = cluster.brokers[1].observer.lock().clone().unwrap().votes;
    let frames = changes.into_iter().zip(0..).map(|(change, tag)| {
        let mut piggybacked = votes(&[PARTITION].into()).unwrap();
        change(&mut piggybacked);
        let get = pb::BrokerGetRequest {
            partition_id: PARTITION,
            key: "k".into(),
            stale: false,
            value_bytes_max: 0,
        };
        let get = pb::TaggedGet { tag, get: Some(get), wait_ms: 60_000, ..Default::default() };
        pb::GetFrame { gets: vec![get], piggybacked: Some(piggybacked) }
    });
    let frames = iter(frames.collect::<Vec<_>>()).chain(pending());
    let mut responses = BrokerClient::new(cluster.channel(0)).gets(frames).await.unwrap().into_inner();
    let mut found = BTreeMap::new();
    while found.len() < changes.len() {
        for get in responses.message().await.unwrap().unwrap().responses {
            found.insert(get.tag, matches!(get.response.unwrap().result, Some(Get::Found(_))));
        }
    }
    assert_eq!(found.into_values().collect::<Vec<_>>(), [true, false, false, false, false]);
}

#[tokio::test(start_paused = true)]
async fn each_list_of_a_frame_gets_its_own_page() {
    let cluster = Cluster::start(3).await;
    // The large one ends the lists that share a view.
    for (key, bytes) in [("a", 1), ("b", 200 << 10), ("c", 1)] {
        let put = BatchPut { key: key.into(), value: vec![0; bytes].into(), ..Default::default() };
        cluster.write_command(0, &command(Operation::Put(put))).await;
    }
    // Every fifth is for a partition that does not exist. There are more than the broker has places for.
    let prefix_of = |tag: u64| (tag % 5 < 4).then_some(["a", "b", "c"][tag as usize % 3]);
    let list = |tag| pb::MergedList {
        tag,
        range: Some(pb::BrokerListRequest {
            prefix: prefix_of(tag).unwrap_or_default().into(),
            limit: 10,
            bytes_max: 1 << 20,
            stale: tag % 7 == 0,
            ..Default::default()
        }),
        partitions: vec![pb::ListedPartition {
            partition_id: prefix_of(tag).map_or(99, |_| PARTITION),
            doublings: 0,
        }],
        ..Default::default()
    };
    let frame = pb::ListFrame { lists: (0..100).map(list).collect(), piggybacked: None };
    let mut pages = BrokerClient::new(cluster.channel(0)).lists(iter([frame])).await.unwrap().into_inner();
    let mut keys = BTreeMap::new();
    while let Some(pb::MergedPage { tag, page, .. }) = pages.message().await.unwrap() {
        let records = page.unwrap_or_default().records;
        assert!(keys.insert(tag, records.into_iter().map(|record| record.key).collect()).is_none());
    }
    let expected = (0..100).map(|tag| (tag, Vec::from_iter(prefix_of(tag).map(Bytes::from))));
    assert_eq!(keys, expected.collect());
}

#[tokio::test(start_paused = true)]
async fn a_watch_without_credit_blocks_no_other_and_misses_nothing() {
    use pb::tagged_watch::{Action, Close};
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    let (requests, sent) = futures::channel::mpsc::unbounded();
    let send = |tag, credit_bytes, action| {
        requests.unbounded_send(pb::TaggedWatch { tag, credit_bytes, action }).unwrap();
    };
    let mut responses = BrokerClient::new(cluster.channel(0)).watches(sent).await.unwrap().into_inner();
    // The positions of each watch's events, until the stream is quiet.
    let mut reported = [0; 3];
    let mut received = async || {
        let mut positions: [Vec<u64>; 3] = Default::default();
        while let Ok(tagged) = timeout(Duration::from_secs(1), responses.message()).await {
            let pb::TaggedWatchResponse { tag, response } = tagged.unwrap().unwrap();
            let Some(Watch::Changes(changes)) = pb::BrokerWatchResponse::decode(response).unwrap().result
            else {
                continue;
            };
            let before = std::mem::replace(&mut reported[tag as usize], changes.position);
            for record in changes.events.into_iter().filter_map(|event| event.record) {
                assert!(record.position > before, "progress overtook an event");
                positions[tag as usize].push(record.position);
            }
        }
        positions
    };
    let watch = pb::BrokerWatchRequest { partition_id: PARTITION, ..Default::default() };
    for (tag, credit) in [(0, 1), (1, 1 << 20), (2, 1 << 20)] {
        send(tag, credit, Some(Action::Open(watch.clone())));
    }
    received().await;
    send(2, 0, Some(Action::Close(Close {})));
    for _ in 0..3 {
        // Progress is due meanwhile.
        sleep(Duration::from_secs(3)).await;
        cluster.write(0).await;
    }
    let [slow, fast, closed] = received().await;
    assert_eq!((slow.len(), fast.len(), closed.len()), (0, 3, 0));
    send(0, 1 << 20, None);
    assert_eq!(received().await, [fast, vec![], vec![]]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_ends_its_watches() {
    let cluster = Cluster::start(3).await;
    // With few retained changes, all watchers get a position after each.
    for _ in 0..20 {
        cluster.write(0).await;
    }
    let prefix = "nobody writes this".into();
    let watch = pb::BrokerWatchRequest { partition_id: PARTITION, prefix, ..Default::default() };
    let mut changes = BrokerClient::new(cluster.channel(0)).watch(watch).await.unwrap().into_inner();
    let mut next = async || changes.message().await.unwrap().unwrap().result.unwrap();
    let Watch::Changes(first) = next().await else { panic!("it leads") };
    let mut position = first.position;
    cluster.write(0).await;
    // Its watchers still reach it.
    cluster.cut(|from, to| from.min(to) == 0 && from.max(to) < 3);
    let end = async {
        loop {
            match next().await {
                Watch::Changes(changes) => position = changes.position,
                end => break end,
            }
        }
    };
    let end = timeout(Duration::from_secs(60), end).await.expect("the watch ends");
    assert!(matches!(end, Watch::NotLeader(pb::NotLeader { leader: None, .. })), "{end:?}");
    assert!(position > first.position, "the next leader may not keep what was written since");
}

#[tokio::test(start_paused = true)]
async fn reads_do_not_wait_for_the_followers_disks() {
    let cluster = Cluster::start(3).await;
    cluster.slow_disks([1, 2], Duration::from_millis(400));
    cluster.keep_busy(0, 1, &put());
    sleep(Duration::from_secs(2)).await;
    for _ in 0..20 {
        let read = timeout(Duration::from_millis(20), cluster.read(0)).await;
        assert!(matches!(read, Ok(Some(Get::Found(_)))), "{read:?}");
        sleep(Duration::from_millis(37)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_follower_delays_no_read() {
    for lost in [1, 2] {
        let cluster = Cluster::start(3).await;
        cluster.write(0).await;
        sleep(Duration::from_millis(300)).await;
        cluster.cut_off(lost);
        for _ in 0..3 {
            let read = timeout(Duration::from_millis(9), cluster.read(0)).await;
            assert!(matches!(read, Ok(Some(Get::Found(_)))), "broker {lost}: {read:?}");
        }
    }
}
