//! Reads and listings.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::gateway_protocol::gateway_client::GatewayClient;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::{Consistency, GetRequest, ListRequest};
use http_body_util::Full;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::fake_cluster::{BROKERS, FakeCluster};
use crate::harness::{Harness, PATIENCE, error_info, http, put, until};

fn get(key: &Bytes, consistency: Consistency) -> GetRequest {
    GetRequest { key: key.clone(), consistency: consistency.into() }
}

#[tokio::test(start_paused = true)]
async fn reads_find_records_and_report_missing_ones() {
    let harness = Harness::start(3).await;
    let mut records = harness.records();
    let key = harness.key(2, 3);
    records.put(put(&key, "a")).await.unwrap();
    for consistency in [Consistency::Unspecified, Consistency::Linearizable, Consistency::Stale] {
        let found = records.get(get(&key, consistency)).await.unwrap().into_inner();
        assert_eq!((found.partition_id, found.record.unwrap().value), (2, Bytes::from_static(b"a")));
    }
    let absent = records.get(get(&Bytes::from_static(b"absent"), Consistency::Unspecified)).await.unwrap();
    assert!(absent.into_inner().record.is_none());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stale_reads_spread_over_replicas_and_others_go_to_the_leader() {
    const READS: u64 = 300;
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    for (consistency, spread) in [(Consistency::Linearizable, false), (Consistency::Stale, true)] {
        let before = harness.cluster.gets();
        for _ in 0..READS {
            harness.records().get(get(&key, consistency)).await.unwrap();
        }
        let after = harness.cluster.gets();
        let by_broker: Vec<u64> = after.iter().zip(before).map(|(after, before)| after - before).collect();
        assert_eq!(by_broker.iter().sum::<u64>(), READS, "{by_broker:?}");
        if spread {
            // Each gets a third. That one gets less than a sixth happens once in a thousand million million
            // runs.
            assert!(by_broker.iter().all(|reads| *reads > READS / 6), "{by_broker:?}");
        } else {
            assert_eq!(by_broker[0], READS, "{by_broker:?}");
        }
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_get_waits_for_its_stream_to_reopen() {
    let harness = Harness::start(3).await;
    let key = harness.key(2, 3);
    harness.records().put(put(&key, "a")).await.unwrap();
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        (0..BROKERS).for_each(|node| harness.cluster.break_streams(node));
        let found = harness.records().get(get(&key, consistency)).await.unwrap().into_inner();
        assert_eq!(found.record.unwrap().value, Bytes::from_static(b"a"));
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_record_beyond_what_this_gateway_lets_in_is_read_all_the_same() {
    const VALUE_BYTES: usize = 20 << 20;
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    harness.cluster.put(1, key.clone(), vec![0; VALUE_BYTES]);
    let mut records = harness.records().max_decoding_message_size(2 * VALUE_BYTES);
    let found = records.get(get(&key, Consistency::Linearizable)).await.unwrap().into_inner();
    assert_eq!(found.record.unwrap().value.len(), VALUE_BYTES);
    harness.stop().await;
}

/// Sends requests over a separate connection until one is refused, and takes none of the responses.
async fn leave_unread(harness: &Harness, request: &GetRequest) -> (Channel, Vec<http::Response<Body>>) {
    let message = request.encode_to_vec();
    let message = Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
    let mut narrow = harness.channel_with(|endpoint| {
        endpoint.initial_stream_window_size(1 << 10).initial_connection_window_size(1 << 16)
    });
    let mut unread = Vec::new();
    loop {
        let request = http::Request::post("/evenkeel.v1.Records/Get")
            .header("content-type", "application/grpc")
            .body(Body::new(Full::new(message.clone())))
            .unwrap();
        std::future::poll_fn(|cx| narrow.poll_ready(cx)).await.unwrap();
        let response = tokio::time::timeout(PATIENCE, narrow.call(request)).await.unwrap().unwrap();
        if let Some(status) = Status::from_header_map(response.headers()) {
            assert_eq!(error_info(&status).reason, "ANSWER_BYTES_FULL");
            return (narrow, unread);
        }
        unread.push(response);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_large_responses_are_bounded_per_connection() {
    const PARTITIONS: u32 = 100;
    const LARGE_BYTES: usize = 16 << 20;
    let harness = Harness::start(PARTITIONS).await;
    let [large, small] = [("large", LARGE_BYTES), ("small", 1)].map(|(key, bytes)| {
        harness.cluster.put(partition_of(key.as_bytes(), PARTITIONS).0, key, vec![0; bytes]);
        get(&Bytes::from_static(key.as_bytes()), Consistency::Linearizable)
    });
    // This record is small enough for a page, but not as JSON.
    harness.cluster.put(1, "zeros", vec![0; 3 << 20]);
    let over_http = ["/v2/records/large", "/v2/records?prefix=zeros"];
    let mut others = harness.records().max_decoding_message_size(2 * LARGE_BYTES);

    let mut unread = vec![leave_unread(&harness, &large).await];
    assert!(!unread[0].1.is_empty());
    others.get(large.clone()).await.unwrap();
    for path in over_http {
        assert_eq!(http("GET", harness.addresses.api, path).await.status, 200, "{path}");
    }

    while unread.last().is_some_and(|(_, responses)| !responses.is_empty()) {
        unread.push(leave_unread(&harness, &large).await);
    }
    let status = others.get(large.clone()).await.unwrap_err();
    assert_eq!(error_info(&status).reason, "ANSWER_BYTES_FULL");
    for path in over_http {
        assert_eq!(http("GET", harness.addresses.api, path).await.status, 429, "{path}");
    }
    others.get(small).await.unwrap();
    assert!(harness.topology().await.encoded_len() > 4 << 10, "the topology is no small response");
    drop(unread);
    until("a free budget", async || others.clone().get(large.clone()).await.is_ok()).await;
    harness.stop().await;
}

/// A gateway that has to read each partition by itself.
async fn without_list_streams(partitions: u32) -> Harness {
    let cluster = FakeCluster::start(partitions).await;
    cluster.refuse_list_streams();
    Harness::in_front_of(cluster, |_| ()).await
}

#[tokio::test(start_paused = true)]
async fn a_page_of_all_partitions_takes_little_more_from_them_than_it_holds() {
    const PARTITIONS: u32 = 100;
    const PAGE_RECORDS: u64 = 100;
    let harness = without_list_streams(PARTITIONS).await;
    for number in 0..PARTITIONS * 100 {
        harness.cluster.put(number % PARTITIONS + 1, format!("{number:05}"), "v");
    }
    let request = ListRequest { page_size: PAGE_RECORDS as i32, ..ListRequest::default() };
    let page = harness.records().list(request).await.unwrap().into_inner();
    let keys: Vec<_> = page.records.into_iter().map(|record| record.key).collect();
    assert_eq!(keys, (0..PAGE_RECORDS).map(|number| format!("{number:05}")).collect::<Vec<_>>());
    let listed = harness.cluster.listed();
    assert!(listed < 10 * PAGE_RECORDS, "{listed}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_page_of_large_records_takes_from_most_partitions_only_what_can_get_into_it() {
    const PARTITIONS: u32 = 40;
    let harness = without_list_streams(PARTITIONS).await;
    let value = Bytes::from(vec![0; 1 << 20]);
    for partition in 1..=PARTITIONS {
        harness.cluster.put(partition, format!("first-{partition:02}"), value.clone());
        harness.cluster.put(partition, format!("last-{:02}", PARTITIONS - partition), value.clone());
    }
    // Eight partitions are asked at once. Two responses exceed a page, and nine partitions have been asked by
    // then; the others send only what precedes the first of those records.
    for (prefix, key, listed_max) in [("first-", "first-01", 9), ("last-", "last-00", 40)] {
        let before = harness.cluster.listed();
        let request = ListRequest { prefix: prefix.into(), ..ListRequest::default() };
        let page = harness.records().list(request).await.unwrap().into_inner();
        let keys: Vec<_> = page.records.into_iter().map(|record| record.key).collect();
        assert_eq!((keys, page.next_page_token.is_empty()), (vec![Bytes::from(key)], false));
        let listed = harness.cluster.listed() - before;
        assert!(listed <= listed_max, "{prefix}: {listed}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_the_next_leader_and_a_stale_one_does_not() {
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    harness.records().put(put(&key, "a")).await.unwrap();
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let stale = harness.records().get(get(&key, Consistency::Stale)).await.unwrap().into_inner();
    assert!(stale.record.is_some());

    let (mut records, request) = (harness.records(), get(&key, Consistency::Linearizable));
    let waiting = tokio::spawn(async move { records.get(request).await });
    tokio::task::yield_now().await;
    harness.cluster.set_leader(1, Some(1));
    let found = tokio::time::timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap();
    assert!(found.into_inner().record.is_some());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_without_a_leader_ends_at_its_deadline() {
    let harness = Harness::with_options(1, |o| o.routing.park_timeout = Duration::from_millis(100)).await;
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let key = harness.key(1, 1);
    let status = harness.records().get(get(&key, Consistency::Unspecified)).await.unwrap_err();
    assert_eq!((status.code(), error_info(&status).reason.as_str()), (Code::Unavailable, "NO_LEADER"));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn listing_pages_through_all_partitions_in_key_order() {
    let harness = Harness::start(3).await;
    let mut records = harness.records();
    let mut expected: Vec<String> = (0..25).map(|i| format!("order-{i}")).collect();
    for key in &expected {
        records.put(put(&Bytes::from(key.clone()), "v")).await.unwrap();
    }
    records.put(put(&Bytes::from_static(b"unrelated"), "v")).await.unwrap();
    expected.sort();

    let mut request =
        ListRequest { prefix: Bytes::from_static(b"order-"), page_size: 4, ..ListRequest::default() };
    let mut listed = Vec::new();
    let mut pages = 0;
    loop {
        let page = records.list(request.clone()).await.unwrap().into_inner();
        listed.extend(page.records.into_iter().map(|r| String::from_utf8(r.key.to_vec()).unwrap()));
        pages += 1;
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    assert_eq!((listed, pages), (expected, 7));

    let of_one = ListRequest { partition_id: 2, ..ListRequest::default() };
    let of_one = records.list(of_one).await.unwrap().into_inner();
    assert!(!of_one.records.is_empty() && of_one.records.iter().all(|r| r.partition_id == 2));

    let table = [
        (ListRequest { partition_id: 4, ..ListRequest::default() }, Code::NotFound, "UNKNOWN_PARTITION"),
        (ListRequest { page_size: -1, ..ListRequest::default() }, Code::InvalidArgument, "BAD_PAGE_SIZE"),
        (
            ListRequest { page_token: Bytes::from_static(b"?"), ..ListRequest::default() },
            Code::InvalidArgument,
            "BAD_PAGE_TOKEN",
        ),
    ];
    for (request, code, reason) in table {
        let status = records.list(request).await.unwrap_err();
        assert_eq!((status.code(), error_info(&status).reason.as_str()), (code, reason));
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn existing_zeebe_clients_read_the_topology() {
    let harness = Harness::start(4).await;
    let mut client = GatewayClient::new(harness.channel.clone());
    let request = evenkeel_protocol::gateway_protocol::TopologyRequest {};
    let topology = client.topology(request).await.unwrap().into_inner();
    assert_eq!((topology.cluster_size, topology.partitions_count, topology.replication_factor), (3, 4, 3));
    let leaders: Vec<(i32, Vec<i32>)> = topology
        .brokers
        .iter()
        .map(|b| (b.node_id, b.partitions.iter().filter(|p| p.role == 0).map(|p| p.partition_id).collect()))
        .collect();
    assert_eq!(leaders, [(0, vec![1, 4]), (1, vec![2]), (2, vec![3])]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_page_asks_each_broker_once_and_follows_a_leader_that_has_moved() {
    let harness = Harness::start(6).await;
    (1..=6).for_each(|partition| harness.cluster.put(partition, partition.to_string(), "v"));
    let list = async || {
        let page = harness.records().list(ListRequest::default()).await.unwrap().into_inner();
        let keys: Vec<_> = page.records.into_iter().map(|record| record.key).collect();
        assert_eq!((keys.concat(), page.positions.len()), (b"123456".to_vec(), 6));
        let mut asked = harness.cluster.take_merged_lists();
        asked.sort();
        asked
    };
    until("the streams to open", async || list().await == [[1, 4], [2, 5], [3, 6]]).await;
    let before = harness.cluster.listed();
    list().await;
    assert_eq!(harness.cluster.listed() - before, 6, "no partition is read twice");
    harness.cluster.set_leader(4, Some(1));
    until("the new leader", async || list().await == [vec![1], vec![2, 4, 5], vec![3, 6]]).await;
    harness.stop().await;
}
