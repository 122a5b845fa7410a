//! The table of losses that `disaster-recovery.md` has a procedure for.
//!
//! They would lose acknowledged writes, so one comes at the end of a round, after the last write and a backup. Then
//! the procedure must bring back every record.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_client::ListQuery;
use evenkeel_harness::{Process, holders, wait_until};
use evenkeel_protocol::v1::Consistency;
use futures::future::{LocalBoxFuture, join_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::cluster::Cluster;
use super::remedies::{self, Losses};
use super::shape::Shape;
use super::site::Site;

const BACKUP: &str = "last.jsonl.zst";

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
];

pub async fn strike(cluster: &mut Cluster, seed: u64) {
    let suitable = DISASTERS.iter().filter(|disaster| (disaster.suits)(&cluster.shape));
    let disaster = suitable.choose(&mut StdRng::seed_from_u64(seed ^ 0xd15a)).unwrap();
    println!("          at last, {}", disaster.name);
    let site = cluster.site.clone();
    let before = wait_until("the records", async || permanent_records(&site).await).await;
    site.cli(&format!("backup {BACKUP}")).await.output().unwrap();
    (disaster.strike)(cluster).await;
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
