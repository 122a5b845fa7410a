//! The table of losses that `disaster-recovery.md` and `special-recoveries.md` have a procedure for.
//!
//! They would lose acknowledged writes, so one comes at the end of a round, after the workloads and a backup. Then the
//! commands of the procedure must bring back every write that some disk or backup still held.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use evenkeel_harness::{Process, holders, wait_until};
use evenkeel_protocol::v1::Consistency;
use futures::future::{LocalBoxFuture, join_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::time::sleep;

use super::caller::key_in;
use super::cluster::Cluster;
use super::recovery::{FILE, PAGE, Recovery, SPECIAL_PAGE, commands, delete, put, with_value};
use super::remedies::{self, Losses};
use super::selection;
use super::shape::Shape;
use super::workloads::ledger;

const LOST_MAJORITY: &str = "Recover from the loss of a majority";
const LOST_PARTITION: &str = "Recover a lost partition";
const SERVING_PARTITIONS: &str = "Save the partitions that serve";
const START_OVER: &str = "Start over";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the founders that have data stay down.
const LATE: Duration = Duration::from_secs(20);
/// More entries than a recovery appends.
const LOST_WRITES: u32 = 50;
/// Enough for some to hash to each partition.
const COLOCATED_KEYS_PER_PARTITION: u32 = 6;

struct Disaster {
    name: &'static str,
    suits: fn(&Shape) -> bool,
    /// Causes the loss, and follows the procedure.
    strike: for<'a> fn(&'a mut Cluster, &'a mut Recovery) -> LocalBoxFuture<'a, ()>,
}

static DISASTERS: &[Disaster] = &[
    Disaster {
        name: "a majority of partition 1 loses its disks, with survivors ahead of the backup",
        suits: Shape::is_redundant,
        strike: |cluster, recovery| Box::pin(lose_majority(cluster, recovery)),
    },
    Disaster {
        name: "all replicas of partition 1 are lost",
        suits: |shape| shape.founders > shape.replication_factor,
        strike: |cluster, recovery| Box::pin(lose_partition(cluster, recovery)),
    },
    Disaster {
        name: "all disks are lost after a mistake, and the restore is interrupted",
        suits: |_| true,
        strike: |cluster, recovery| Box::pin(lose_cluster(cluster, recovery)),
    },
    Disaster {
        name: "a majority is lost with writes that the survivors lack, behind the backup",
        suits: |shape| shape.is_redundant() && !shape.is_small(),
        strike: |cluster, recovery| Box::pin(lose_writes(cluster, recovery)),
    },
    Disaster {
        name: "most founders return empty, and the others late",
        suits: |shape| shape.founders == shape.replication_factor && !shape.is_small(),
        strike: |cluster, _| Box::pin(return_empty(cluster)),
    },
    Disaster {
        name: "a loss is accepted in steps, amid co-located writes",
        suits: |shape| shape.founders > shape.replication_factor,
        strike: |cluster, recovery| Box::pin(lose_amid_writes(cluster, recovery)),
    },
    Disaster {
        name: "all disks are lost, and the only backup is a file",
        suits: |shape| !shape.is_small(),
        strike: |cluster, recovery| Box::pin(lose_cluster_with_file(cluster, recovery)),
    },
    Disaster {
        name: "the surviving partitions are saved, and the cluster is given up",
        suits: |shape| shape.replication_factor == 1,
        strike: |cluster, recovery| Box::pin(give_up_cluster(cluster, recovery)),
    },
    Disaster {
        name: "most machines are gone, and the surviving disks are saved",
        suits: Shape::is_redundant,
        strike: |cluster, recovery| Box::pin(save_disks(cluster, recovery)),
    },
    Disaster {
        name: "a mistake is undone with an outdated backup, and then with the right one",
        suits: |_| true,
        strike: |cluster, recovery| Box::pin(undo_mistake(cluster, recovery)),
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
    let mut recovery = Recovery::begin(&site).await;
    (disaster.strike)(cluster, &mut recovery).await;
    recovery.check().await;
    wait_until("`evenkeel verify` to pass", async || site.cli("verify").await.output()).await;
}

async fn lose_replicas(cluster: &mut Cluster, count: usize) {
    let brokers = holders(&cluster.map().await, 1);
    let brokers = || brokers.iter().take(count).map(|broker| *broker as usize);
    brokers().for_each(|broker| cluster.processes[broker].kill());
    brokers().for_each(|broker| cluster.disks[broker].empty());
    remedies::follow(cluster, Losses::Accepted).await;
    cluster.wait_until_healthy().await;
}

/// The survivors have every write, also those since the backup.
async fn lose_majority(cluster: &mut Cluster, recovery: &mut Recovery) {
    recovery.write_everywhere().await;
    wait_until("every replica to have them", async || cluster.site.cli("verify").await.output()).await;
    lose_replicas(cluster, cluster.shape.replication_factor / 2 + 1).await;
    recovery.fire_schedules(7).await;
    recovery.restore_as_in(LOST_MAJORITY).await;
}

async fn lose_partition(cluster: &mut Cluster, recovery: &Recovery) {
    lose_replicas(cluster, cluster.shape.replication_factor).await;
    recovery.fire_schedules(1).await;
    recovery.restore_as_in(LOST_PARTITION).await;
}

/// The founders become a new, empty cluster.
async fn start_over(cluster: &mut Cluster) {
    cluster.processes.iter_mut().for_each(Process::kill);
    let id = format!("restored-{}", rand::random::<u32>());
    for founder in 0..cluster.shape.founders {
        cluster.disks[founder].empty();
        cluster.processes[founder].set("cluster.id", &id);
        cluster.start_machine(founder);
    }
    cluster.site.cli("health --wait-healthy").await.output().unwrap();
}

/// The page's restore, with its flag once for each of these saved disks.
fn restore_with(disks: &[String]) -> String {
    let example = commands(PAGE, START_OVER, "restore ").remove(0);
    let (restore, _disk) = example.split_once(" --survivors ").unwrap();
    [&[restore.to_owned()], disks].concat().join(" --survivors ")
}

/// The newest backup has a mistake, so the operator asks for the one before it.
async fn lose_cluster(cluster: &mut Cluster, recovery: &Recovery) {
    recovery.run("delete --prefix last/ --yes").await;
    recovery.fire_schedules(7).await;
    start_over(cluster).await;
    let restore = restore_with(&[]);
    recovery.fire_schedules(1).await;
    recovery.interrupt(&format!("{restore} --until {}", recovery.backed_up_at)).await;
    recovery.fire_schedules(1).await;
    recovery.continue_restore().await;
}

async fn lose_cluster_with_file(cluster: &mut Cluster, recovery: &Recovery) {
    start_over(cluster).await;
    recovery.fire_schedules(1).await;
    recovery.run(&with_value(&restore_with(&[]), "restore", FILE)).await;
}

/// The partitions on other brokers than that of partition 1 are newer than the backup.
async fn give_up_cluster(cluster: &mut Cluster, recovery: &mut Recovery) {
    let map = cluster.map().await;
    let lost = holders(&map, 1);
    let surviving: Vec<u32> =
        (1..=cluster.shape.last_partitions()).filter(|id| holders(&map, *id) != lost).collect();
    recovery.write(surviving.iter().copied()).await;
    lost.iter().for_each(|broker| cluster.processes[*broker as usize].kill());
    let named = surviving.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let save = commands(SPECIAL_PAGE, SERVING_PARTITIONS, "backup ").remove(0);
    recovery.run(&with_value(&save, "--partition", &named)).await;
    start_over(cluster).await;
    recovery.fire_schedules(1).await;
    recovery.interrupt(&commands(SPECIAL_PAGE, SERVING_PARTITIONS, "restore ")[0]).await;
    recovery.continue_restore().await;
}

/// As many disks survive as have each partition once, and they are newer than the backup. Another one has lagged behind
/// that backup. Each is saved by itself, and the restore is interrupted.
async fn save_disks(cluster: &mut Cluster, recovery: &mut Recovery) {
    let map = cluster.map().await;
    let lagging = holders(&map, 1)[0];
    cluster.processes[lagging as usize].kill();
    recovery.write_everywhere().await;
    recovery.back_up().await;
    let save = commands(PAGE, START_OVER, "backup ").remove(0);
    let save_as = |cluster: &Cluster, broker: u64, file: &str| {
        let directory = cluster.disks[broker as usize].data_directory().display().to_string();
        with_value(&with_value(&save, "backup", file), "--data-directory", &directory)
    };
    let mut files = vec!["last/lagging.jsonl.zst".to_owned()];
    recovery.run(&save_as(cluster, lagging, &files[0])).await;
    cluster.start_machine(lagging as usize);
    recovery.write_everywhere().await;
    wait_until("every replica to have them", async || cluster.site.cli("verify").await.output()).await;
    let brokers: BTreeSet<u64> =
        (1..=cluster.shape.last_partitions()).filter_map(|id| holders(&map, id).last().copied()).collect();
    cluster.processes.iter_mut().for_each(Process::kill);
    for broker in brokers {
        let file = format!("last/disk-{broker}.jsonl.zst");
        recovery.run(&save_as(cluster, broker, &file)).await;
        files.push(file);
    }
    start_over(cluster).await;
    recovery.fire_schedules(1).await;
    recovery.interrupt(&restore_with(&files)).await;
    recovery.continue_restore().await;
}

async fn undo_mistake(cluster: &Cluster, recovery: &mut Recovery) {
    let site = &cluster.site;
    std::fs::copy(site.folder.join(FILE), site.folder.join("last/outdated")).unwrap();
    recovery.write_everywhere().await;
    recovery.back_up().await;
    let until = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    recovery.run("delete --prefix last/ --yes").await;
    let undo = commands(PAGE, "Undo a mistake", "restore ").remove(0);
    let undo = with_value(&undo.replace("'10m ago'", &until), "--prefix", "last/");
    let refused = site.cli(&with_value(&undo, "restore", "last/outdated")).await;
    assert!(
        refused.stderr.starts_with("cluster ") && refused.stderr.contains("writes in between"),
        "{refused}"
    );
    // With frequent snapshots, the log may have lost the time of the mistake.
    let undone = site.cli(&undo).await;
    if undone.code != Some(0) {
        assert!(undone.stderr.contains("cannot tell"), "{undone}");
        recovery.run(remedies::command_in(&undone.stderr).unwrap()).await;
    }
}

/// A backup has some of those writes. The positions of the others are not used again.
async fn lose_writes(cluster: &mut Cluster, recovery: &mut Recovery) {
    let (client, key) = (cluster.site.client(), key_in(1, "lost"));
    // It writes before the lost writes are restored.
    client.identify_as_restore();
    let brokers: Vec<usize> = holders(&cluster.map().await, 1).iter().map(|id| *id as usize).collect();
    let (majority, survivors) = brokers.split_at(brokers.len() / 2 + 1);
    survivors.iter().for_each(|broker| cluster.processes[*broker].kill());
    recovery.write_everywhere().await;
    recovery.back_up().await;
    let mut lost = 0;
    for _ in 0..LOST_WRITES {
        lost = put(&client, &key, "0").await;
    }
    majority.iter().for_each(|broker| cluster.processes[*broker].kill());
    majority.iter().for_each(|broker| cluster.disks[*broker].empty());
    cluster.start_all();
    remedies::follow(cluster, Losses::Accepted).await;
    let next = put(&client, &key, "0").await;
    assert!(next > lost, "position {next} is used again: writes up to {lost} were acknowledged");
    delete(&client, &key).await;
    recovery.fire_schedules(1).await;
    recovery.restore_as_in(LOST_MAJORITY).await;
}

/// They must not begin again as an empty cluster.
async fn return_empty(cluster: &mut Cluster) {
    const KEY: &str = "stored";
    put(&cluster.site.client(), KEY, "0").await;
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
    wait_until("the lost writes to be given up", async || {
        let exit = cluster.site.cli("restore --abandon").await;
        match exit.to_string().split_once("as they are with ") {
            Some((_, way_on)) => cluster.site.cli(remedies::command_in(way_on).unwrap()).await.output(),
            None => exit.output(),
        }
    })
    .await;
    delete(&cluster.site.client(), KEY).await;
}

/// The gateways restart, so that they too have to learn the rules of co-location again.
async fn lose_amid_writes(cluster: &mut Cluster, recovery: &Recovery) {
    let (brokers, client) = (holders(&cluster.map().await, 1), cluster.site.client());
    cluster.processes.iter_mut().for_each(Process::kill);
    brokers.iter().for_each(|broker| cluster.disks[*broker as usize].empty());
    cluster.start_all();
    let (site, mut acknowledged) = (cluster.site.clone(), Vec::new());
    let write = async {
        for (round, machine) in (0..site.shape.machines()).cycle().enumerate() {
            let client = &site.client_of(machine);
            client.identify_as_restore();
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
    recovery.restore_as_in(LOST_PARTITION).await;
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
