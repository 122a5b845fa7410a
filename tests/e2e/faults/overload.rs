//! Overload: excess requests are refused with typed errors, and memory stays bounded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use evenkeel_harness::{
    Cluster, Load, Process, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Spec, WAIT_TIMEOUT, wait_until,
};
use evenkeel_protocol::internal::v1::{BrokerWatchRequest, BrokerWatchResponse, broker_watch_response};
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{BatchOperation, BatchPut, PartitionPosition, PutRequest};
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::{self, WatchRequest};
use evenkeel_protocol::{PartitionId, partition_of};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

const MIB: f64 = 1048576.0;
/// A write with this many large values is a change too large for a usual message.
const PUTS: usize = 4;
const LARGE_VALUE_BYTES: usize = 1_000_000;

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// The most memory that the process has held so far.
fn most_mib(process: &Process) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid().as_raw_pid())).unwrap();
    let most = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB")).unwrap();
    most.trim().parse::<f64>().unwrap() / 1024.0
}

/// A cluster in which writes fail only from overload, however slow the disks are.
fn relaxed_spec(partitions: u32) -> Spec {
    let spec = Spec::new(3, partitions).broker("raft.lease", RELAXED_LEASE);
    spec.gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
}

/// Checks that every write is either acknowledged or refused as overload, with a time after which to retry.
/// Returns how many were acknowledged, and how many were refused for each reason.
async fn write_burst(cluster: &Cluster, writes: usize, value_bytes: usize) -> BTreeMap<String, usize> {
    let mut in_flight = JoinSet::new();
    let records = RecordsClient::new(cluster.channel(0));
    for number in 0..writes {
        let mut records = records.clone();
        in_flight.spawn(async move { records.put(put(format!("k{number}"), vec![b'x'; value_bytes])).await });
    }
    let mut outcomes = BTreeMap::new();
    while let Some(response) = in_flight.join_next().await {
        let outcome = match response.unwrap() {
            Ok(_) => "acknowledged".to_owned(),
            Err(status) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
                assert!(status.get_details_retry_info().is_some(), "{status:?}");
                reason_of(&status)
            }
        };
        *outcomes.entry(outcome).or_default() += 1;
    }
    outcomes
}

fn reason_of(status: &Status) -> String {
    status.get_details_error_info().unwrap_or_else(|| panic!("{status:?}")).reason
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_broker_sheds_and_retries_succeed() {
    let cluster = Cluster::start(relaxed_spec(1).broker("limits.in_flight_writes_max", 4)).await;
    let outcomes = write_burst(&cluster, 500, 1000).await;
    assert!(outcomes["BROKER_OVERLOADED"] > 0 && outcomes["acknowledged"] >= 4, "{outcomes:?}");
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
    let client = cluster.client();
    let load = Load::with_retries(&client, 32);
    load.progress(200).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_without_quorum_starves_no_others() {
    const WRITERS: usize = 16;
    let layout: [&[&str]; 2] = [&["0=3", "3=2", "4=1"], &["0=3", "1=2", "2=1"]];
    let spec = Spec::new(5, 2).fixed(&layout).broker("limits.in_flight_writes_max", 4);
    let mut cluster = Cluster::start_balanced(spec).await;
    let key_of = |partition| {
        let mut keys = (0..).map(|number| format!("k{number}"));
        keys.find(|key| partition_of(key.as_bytes(), 2) == PartitionId(partition)).unwrap()
    };
    let (client, written) = (cluster.client(), Arc::new(AtomicUsize::new(0)));
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let (client, written, key) = (client.clone(), written.clone(), key_of(1));
        writers.spawn(async move {
            loop {
                let put = client.put(key.clone(), "v", None).await;
                written.fetch_add(usize::from(put.is_ok()), Ordering::Relaxed);
            }
        });
    }
    wait_until("the writers to be at work", async || {
        let written = written.load(Ordering::Relaxed);
        if written >= 100 { Ok(()) } else { Err(written.to_string()) }
    })
    .await;
    // What is in flight now will not be answered, and uses up the whole budget.
    cluster.kill(3);
    cluster.kill(4);
    wait_until("the other partition to take writes", async || {
        client.put(key_of(2), "v", None).await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_writes_keep_memory_bounded() {
    const MEMORY_BYTES_MAX: i64 = 512 << 20;
    let cluster = Cluster::start(Spec::new(3, 3).gateway("limits.memory_bytes_max", MEMORY_BYTES_MAX)).await;
    // Without leaders nothing is answered, so all writes would be held.
    for broker in &cluster.brokers {
        rustix::process::kill_process(broker.pid(), rustix::process::Signal::STOP).unwrap();
    }
    let mut in_flight = JoinSet::new();
    let value = Bytes::from(vec![b'x'; 900_000]);
    for number in 0..1_500 {
        let mut records = RecordsClient::new(cluster.channel(0));
        let write = put(format!("k{number}"), value.clone());
        in_flight.spawn(async move { records.put(write).await });
    }
    let mut refused = 0;
    wait_until("many writes to be refused for their bytes", async || {
        while let Some(joined) = in_flight.try_join_next() {
            let code = joined.unwrap().map_err(|status| status.code());
            refused += usize::from(code.is_err_and(|code| code == Code::ResourceExhausted));
        }
        if refused >= 300 { Ok(()) } else { Err(format!("{refused}")) }
    })
    .await;
    // Not from its metrics: a request could wait here, behind all those writes, until the gateway hangs up.
    let most = most_mib(&cluster.gateways[0]);
    println!("while 1.3 GB of writes were offered, the gateway held {most:.0} MiB at most");
    for broker in &cluster.brokers {
        rustix::process::kill_process(broker.pid(), rustix::process::Signal::CONT).unwrap();
    }
    assert!(most * MIB < MEMORY_BYTES_MAX as f64, "{most} MiB at most");
    in_flight.abort_all();
    let client = cluster.client();
    wait_until("writes to be acknowledged again", async || {
        client.put("k", "v", None).await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_watchers_of_a_large_change_keep_memory_bounded() {
    // A gigabyte for all of them, where gateway and leader have a budget of 256 MiB. The change is larger
    // than any usual message: those have their own budget, and the last watchers would get it as one.
    const WATCHES: usize = 250;
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let mut watch = cluster.watch(WatchRequest::default()).await.unwrap();
        assert!(watch.message().await.unwrap().unwrap().events.is_empty());
        watches.push(watch);
    }
    let processes = [("gateway", &cluster.gateways[0]), ("leader", &cluster.brokers[0])];
    let before = processes.map(|(_, process)| most_mib(process));
    cluster.client().batch(puts(1, 1, LARGE_VALUE_BYTES)).await.unwrap();
    let mut readers = JoinSet::new();
    for mut watch in watches {
        readers.spawn(async move {
            while watch.message().await.unwrap().unwrap().events.is_empty() {}
            watch
        });
    }
    let read = tokio::time::timeout(WAIT_TIMEOUT, readers.join_all());
    let _watches = read.await.expect("all watchers to have the change");
    for ((name, process), before) in processes.into_iter().zip(before) {
        let most = most_mib(process);
        println!("{name}: {before:.0} MiB before, {most:.0} at most");
        // A change is there twice while it is encoded.
        assert!(most - before < 600.0, "{name}: {before} MiB before, {most} at most");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_watchers_keep_memory_bounded() {
    const WATCHES: usize = 400;
    const WRITES: usize = 400;
    let cluster = Cluster::start(Spec::new(1, 1).gateway("limits.slow_watcher_timeout", "10m")).await;
    let client = cluster.client();
    for _ in 0..WRITES {
        client.batch(puts(1, 1, 4_000)).await.unwrap();
    }
    let processes = [("gateway", &cluster.gateways[0]), ("leader", &cluster.brokers[0])];
    let before = processes.map(|(_, process)| most_mib(process));
    let next = async |watch: &mut Streaming<WatchResponse>| {
        tokio::time::timeout(WAIT_TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap().events.len()
    };
    let watch = async || {
        let url = format!("http://127.0.0.1:{}", cluster.ports.gateways[0][0]);
        // A small window, so that what is not read stays in the gateway.
        let endpoint = Endpoint::from_shared(url).unwrap().initial_stream_window_size(16 << 10);
        let after = vec![PartitionPosition { partition_id: 1, position: 0 }];
        let request = WatchRequest { after, ..Default::default() };
        v3::records_client::RecordsClient::new(endpoint.connect_lazy())
            .watch(request)
            .await
            .unwrap()
            .into_inner()
    };
    let mut hanging = Vec::new();
    for _ in 0..WATCHES {
        let mut watch = watch().await;
        // Each comes while there are few, and reads until it has been sent as much at once as it ever will be.
        let (mut earlier, mut events) = (0, 0);
        while events == 0 || events > earlier {
            (earlier, events) = (events, next(&mut watch).await);
        }
        hanging.push(watch);
    }
    let (mut reading, mut events) = (watch().await, 0);
    while events < WRITES * PUTS {
        events += next(&mut reading).await;
    }
    for ((name, process), before) in processes.into_iter().zip(before) {
        let most = most_mib(process);
        println!("{name}: {before:.0} MiB before, {most:.0} at most");
        assert!(most - before < 250.0, "{name}: {before} MiB before, {most} at most");
    }
}

/// The puts of one write to this partition.
fn puts(partition: u32, partitions: u32, value_bytes: usize) -> Vec<BatchOperation> {
    let keys = (0..).map(|number| format!("k{number}"));
    let keys = keys.filter(|key| partition_of(key.as_bytes(), partitions) == PartitionId(partition));
    let put = |key: String| {
        let value = vec![b'x'; value_bytes].into();
        Operation::Put(BatchPut { key: key.into(), value, precondition: None })
    };
    keys.take(PUTS).map(|key| BatchOperation { operation: Some(put(key)) }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watchers_do_not_block_another_gateway() {
    const PARTITIONS: u32 = 5;
    // These watchers do not read. Their gateway has a budget for about one large change for each of them.
    const HANGING: usize = 30;
    let spec = Spec::new(1, PARTITIONS).gateways(2).gateway("limits.memory_bytes_max", 2i64 << 30);
    let cluster = Cluster::start(spec.gateway("limits.slow_watcher_timeout", "10m")).await;
    let watch = async |gateway| {
        let after = (1..=PARTITIONS).map(|partition_id| PartitionPosition { partition_id, position: 0 });
        let request = WatchRequest { after: after.collect(), ..Default::default() };
        v3::records_client::RecordsClient::new(cluster.channel(gateway))
            .watch(request)
            .await
            .unwrap()
            .into_inner()
    };
    let mut hanging = Vec::new();
    for _ in 0..HANGING {
        hanging.push(watch(0).await);
    }
    let (mut reading, client) = (watch(1).await, cluster.client_of(1));
    let mut write_and_read = async |partition: u32, value_bytes: usize| {
        client.batch(puts(partition, PARTITIONS, value_bytes)).await.unwrap();
        let read = async { while reading.message().await.unwrap().unwrap().events.is_empty() {} };
        tokio::time::timeout(WAIT_TIMEOUT, read).await.expect("whoever reads to have the change");
    };
    write_and_read(1, LARGE_VALUE_BYTES).await;
    // These fill up what may wait for a watcher that does not read: the leader's streams to such watchers
    // stay open, and are not read.
    for partition in 1..=PARTITIONS {
        write_and_read(partition, 1).await;
    }
    for partition in (2..=PARTITIONS).chain(2..=PARTITIONS) {
        write_and_read(partition, LARGE_VALUE_BYTES).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_changes_are_sent_to_gateways_with_budget() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    client.batch(puts(1, 1, LARGE_VALUE_BYTES)).await.unwrap();
    let watch = async |room_bytes| {
        let request =
            BrokerWatchRequest { partition_id: 1, after_position: Some(0), room_bytes, ..Default::default() };
        cluster.broker_service(0).watch(request).await.unwrap().into_inner()
    };
    // The number of changes in the next message, and how large those after it are; `None` at the end.
    let next = async |changes: &mut Streaming<BrokerWatchResponse>| {
        let message = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await.unwrap().unwrap()?;
        match message.result.unwrap() {
            broker_watch_response::Result::Changes(changes) => {
                Some((changes.events.len(), message.next_bytes))
            }
            other => panic!("{other:?}"),
        }
    };
    let mut without_room = watch(0).await;
    let (events, bytes) = next(&mut without_room).await.unwrap();
    assert!(events == 0 && bytes > (PUTS * LARGE_VALUE_BYTES) as u64, "{events} events, then {bytes} bytes");
    assert_eq!(next(&mut without_room).await, None);
    let mut with_room = watch(bytes).await;
    assert_eq!(next(&mut with_room).await, Some((PUTS, 0)));
    assert_eq!(next(&mut with_room).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_watcher_is_cut_off_and_can_resume() {
    const WRITES: u64 = 400;
    const VALUE_BYTES: usize = 64 << 10;
    let cluster = Cluster::start(Spec::new(3, 1).gateway("limits.slow_watcher_timeout", "300ms")).await;
    let client = cluster.client();
    let watch = async |after| {
        let after = vec![PartitionPosition { partition_id: 1, position: after }];
        let request = WatchRequest { prefix: "w-".into(), after, ..Default::default() };
        cluster.watch(request).await.unwrap()
    };
    let mut slow = watch(0).await;
    for number in 0..WRITES {
        client.put(format!("w-{number}"), vec![b'x'; VALUE_BYTES], None).await.unwrap();
    }
    // The changes that a watcher may resume from are kept for long, so only the error shows that this one was
    // cut.
    let mut versions_seen = 0;
    let mut position = 0;
    let cut = loop {
        match tokio::time::timeout(WAIT_TIMEOUT, slow.message()).await.unwrap() {
            Ok(Some(changes)) => {
                versions_seen += changes.events.len() as u64;
                position = changes.position;
            }
            Ok(None) => panic!("the watch ended without an error"),
            Err(status) => break status,
        }
    };
    assert_eq!((cut.code(), reason_of(&cut).as_str()), (Code::ResourceExhausted, "SLOW_WATCHER"));
    assert!(versions_seen < WRITES, "nothing was held back");
    let memory =
        cluster.scrape_gateway(0).await.unwrap().value("process_resident_memory_bytes", &[]).unwrap();
    println!(
        "{versions_seen} of {WRITES} changes were on their way; the gateway holds {:.0} MiB",
        memory / MIB
    );

    let mut resumed = watch(position).await;
    while versions_seen < WRITES {
        let changes = match tokio::time::timeout(WAIT_TIMEOUT, resumed.message()).await.unwrap() {
            Ok(changes) => changes.unwrap(),
            // This one reads, but on a busy machine not always in time.
            Err(status) => {
                assert_eq!(reason_of(&status), "SLOW_WATCHER");
                resumed = watch(position).await;
                continue;
            }
        };
        position = changes.position;
        for record in changes.events.iter().filter_map(|event| event.record.as_ref()) {
            assert_eq!(record.key, format!("w-{versions_seen}"), "a gap, or a change that came twice");
            versions_seen += 1;
        }
    }
}
