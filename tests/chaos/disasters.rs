//! The table of losses that `disaster-recovery.md` has a procedure for.
//!
//! They would lose acknowledged writes, so one comes at the end of a round, after the last write and a backup. Then
//! the procedure must bring back every record.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_client::{Client, ListQuery};
use evenkeel_harness::{Process, holders, wait_until};
use evenkeel_protocol::v1::Consistency;
use futures::future::{LocalBoxFuture, join_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::time::sleep;

use super::caller::key_in;
use super::cluster::Cluster;
use super::remedies::{self, Losses};
use super::selection;
use super::shape::Shape;
use super::site::Site;
use super::workloads::ledger;

const BACKUP: &str = "last.jsonl.zst";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Empty founders that are not pinned bootstrap sooner.
const LATE: Duration = Duration::from_secs(20);
/// More entries than a recovery appends.
const LOST_WRITES: u32 = 50;
/// Enough for some to hash to each partition.
const COLOCATED_KEYS_PER_PARTITION: u32 = 6;

struct Disaster {
    name: &'static str,
    suits: fn(&Shape) -> bool,
    /// Causes the loss, and follows the procedure.
    strike: for<'a> fn(&'a mut Cluster) -> LocalBoxFuture<'a, ()>,
}

static DISASTERS: &[Disaster] = &[
    Disaster {
        name: "a majority of partition 1 loses its disks",
        suits: Shape::is_redundant,
        strike: |cluster| Box::pin(lose_majority(cluster)),
    },
    Disaster {
        name: "all replicas of partition 1 are lost",
        suits: |shape| shape.founders > shape.replication_factor,
        strike: |cluster| Box::pin(lose_partition(cluster)),
    },
    Disaster {
        name: "all disks are lost",
        suits: |_| true,
        strike: |cluster| Box::pin(lose_cluster(cluster)),
    },
    Disaster {
        name: "a majority is lost with writes that the survivors lack",
        suits: |shape| shape.is_redundant() && !shape.is_small(),
        strike: |cluster| Box::pin(lose_writes(cluster)),
    },
    Disaster {
        name: "most founders return empty, and the others late",
        suits: |shape| shape.founders == shape.replication_factor && !shape.is_small(),
        strike: |cluster| Box::pin(return_empty(cluster)),
    },
    Disaster {
        name: "a loss is accepted in steps, amid co-located writes",
        suits: |shape| shape.founders > shape.replication_factor,
        strike: |cluster| Box::pin(lose_amid_writes(cluster)),
    },
];

/// Returns how many disasters the cluster has survived.
pub async fn strike(cluster: &mut Cluster, seed: u64) -> u32 {
    let suitable = DISASTERS.iter().filter(|disaster| (disaster.suits)(&cluster.shape));
    let drawn = suitable.clone().choose(&mut StdRng::seed_from_u64(seed ^ 0xd15a)).unwrap();
    let wanted: Vec<_> =
        suitable.filter(|of| selection::is_aimed_at(of.name).unwrap_or(of.name == drawn.name)).collect();
    for disaster in &wanted {
        survive(cluster, disaster).await;
    }
    wanted.len() as u32
}

async fn survive(cluster: &mut Cluster, disaster: &Disaster) {
    println!("          at last, {}", disaster.name);
    let site = cluster.site.clone();
    let before = wait_until("the records", async || permanent_records(&site).await).await;
    site.cli(&format!("backup {BACKUP}")).await.output().unwrap();
    (disaster.strike)(cluster).await;
    std::fs::remove_file(site.folder.join(BACKUP)).unwrap();
    let after = wait_until("the records", async || permanent_records(&site).await).await;
    let differs = before.keys().chain(after.keys()).find(|key| before.get(*key) != after.get(*key));
    assert_eq!(differs, None, "of {} records before the loss, and {} after it", before.len(), after.len());
    wait_until("`evenkeel verify` to pass", async || site.cli("verify").await.output()).await;
}

/// The value of each listed record without a TTL. A get must find it too.
async fn permanent_records(site: &Site) -> Result<BTreeMap<Bytes, Bytes>, String> {
    let (client, mut records) = (site.client(), BTreeMap::new());
    let listed = site.list_all(ListQuery::default()).await?;
    let gets = listed.iter().map(|record| client.get_with_ttl(record.key.clone(), Consistency::Linearizable));
    for (listed, got) in listed.iter().zip(join_all(gets).await) {
        // One that has expired since the list is missing.
        if let Some(got) = got.map_err(|error| error.to_string())?.filter(|got| got.ttl_ms == 0) {
            assert_eq!(got.value, listed.value, "{:?}", listed.key);
            records.insert(got.key, got.value);
        }
    }
    Ok(records)
}

async fn lose_replicas(cluster: &mut Cluster, count: usize) {
    let brokers = holders(&cluster.map().await, 1);
    let brokers = || brokers.iter().take(count).map(|broker| *broker as usize);
    brokers().for_each(|broker| cluster.processes[broker].kill());
    brokers().for_each(|broker| cluster.disks[broker].empty());
    remedies::follow(cluster, Losses::Accepted).await;
    cluster.wait_until_healthy().await;
}

/// The survivors have every record.
async fn lose_majority(cluster: &mut Cluster) {
    lose_replicas(cluster, cluster.shape.replication_factor / 2 + 1).await;
}

async fn lose_partition(cluster: &mut Cluster) {
    lose_replicas(cluster, cluster.shape.replication_factor).await;
    refill(cluster).await;
}

async fn refill(cluster: &mut Cluster) {
    cluster.site.cli(&format!("restore {BACKUP} --keep-existing")).await.output().unwrap();
    // The restore has taken its mark back.
    cluster.wait_until_healthy().await;
}

/// The founders become a new cluster.
async fn lose_cluster(cluster: &mut Cluster) {
    cluster.processes.iter_mut().for_each(Process::kill);
    for founder in 0..cluster.shape.founders {
        cluster.disks[founder].empty();
        cluster.processes[founder].set("cluster.id", "restored");
        cluster.start_machine(founder);
    }
    for line in ["health --wait-healthy".to_owned(), format!("restore {BACKUP}")] {
        cluster.site.cli(&line).await.output().unwrap();
    }
}

/// Returns the write's position.
async fn put(client: &Client, key: &str) -> u64 {
    let put = async || client.put(key.to_owned(), "0", None).await.map_err(|error| error.to_string());
    wait_until(key, put).await.position
}

async fn delete(client: &Client, key: &str) {
    wait_until(key, async || client.delete(key.to_owned(), None).await.map_err(|error| error.to_string()))
        .await;
}

/// Their positions are not used again.
async fn lose_writes(cluster: &mut Cluster) {
    let (client, key) = (cluster.site.client(), key_in(1, "lost"));
    let brokers: Vec<usize> = holders(&cluster.map().await, 1).iter().map(|id| *id as usize).collect();
    let (majority, survivors) = brokers.split_at(brokers.len() / 2 + 1);
    survivors.iter().for_each(|broker| cluster.processes[*broker].kill());
    let mut lost = 0;
    for _ in 0..LOST_WRITES {
        lost = put(&client, &key).await;
    }
    majority.iter().for_each(|broker| cluster.processes[*broker].kill());
    majority.iter().for_each(|broker| cluster.disks[*broker].empty());
    cluster.start_all();
    remedies::follow(cluster, Losses::Accepted).await;
    let next = put(&client, &key).await;
    assert!(next > lost, "position {next} is used again: writes up to {lost} were acknowledged");
    delete(&client, &key).await;
}

/// They must not begin again as an empty cluster.
async fn return_empty(cluster: &mut Cluster) {
    const KEY: &str = "stored";
    put(&cluster.site.client(), KEY).await;
    cluster.processes.iter_mut().for_each(Process::kill);
    for founder in 0..=cluster.shape.founders / 2 {
        cluster.disks[founder].empty();
        cluster.start_machine(founder);
    }
    let began = Instant::now();
    while began.elapsed() < LATE {
        sleep(POLL_INTERVAL).await;
        let read = cluster.site.client_of(0).get(KEY, Consistency::Linearizable).await;
        assert!(!matches!(read, Ok(None)), "the cluster has begun again: a stored record does not exist");
    }
    cluster.start_all();
    remedies::follow(cluster, Losses::Accepted).await;
    delete(&cluster.site.client(), KEY).await;
}

/// The gateways restart, so that they too have to learn the rules of co-location again.
async fn lose_amid_writes(cluster: &mut Cluster) {
    let (brokers, client) = (holders(&cluster.map().await, 1), cluster.site.client());
    cluster.processes.iter_mut().for_each(Process::kill);
    brokers.iter().for_each(|broker| cluster.disks[*broker as usize].empty());
    cluster.start_all();
    let (site, mut acknowledged) = (cluster.site.clone(), Vec::new());
    let write = async {
        for (round, machine) in (0..site.shape.machines()).cycle().enumerate() {
            let client = &site.client_of(machine);
            let books = 0..COLOCATED_KEYS_PER_PARTITION * site.shape.last_partitions();
            let keys = books.map(|book| format!("{}late-{book}/{round}", ledger::PREFIX));
            let puts = keys.map(|key| async move { client.put(key.clone(), "0", None).await.map(|_| key) });
            acknowledged.extend(join_all(puts).await.into_iter().flatten());
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = remedies::follow(cluster, Losses::AcceptedInSteps) => {}
        () = write => unreachable!(),
    }
    cluster.wait_until_healthy().await;
    refill(cluster).await;
    for key in &acknowledged {
        let get = async || {
            client.get(key.clone(), Consistency::Linearizable).await.map_err(|error| error.to_string())
        };
        assert!(
            wait_until(key, get).await.is_some(),
            "{key} was acknowledged after the loss, and cannot be read"
        );
    }
    println!("          {} writes were acknowledged meanwhile", acknowledged.len());
    site.cli(&format!("delete --prefix {}late- --yes", ledger::PREFIX)).await.output().unwrap();
}
