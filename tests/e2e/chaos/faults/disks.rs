//! Faults of disks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_harness::{Process, holders, wait_until};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::Draw;
use crate::chaos::cluster::Cluster;
use crate::chaos::installation::config_file;
use crate::chaos::network::run;
use crate::chaos::remedies::{self, Losses, command_in};

/// Bytes at the start of a segment that are left alone: they say which file it is, not what it holds.
const SEGMENT_HEADER_BYTES: usize = 64;
/// Long enough for a failover and some writes.
const WRITING: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reverted {
    Directory,
    /// As if a copy had missed the end of the WAL.
    Wal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    Sealed,
    Active,
}

/// The broker must go on by itself once there is space.
pub async fn fill(cluster: &mut Cluster, draw: Draw) {
    cluster.disks[draw.broker].fill();
    sleep(draw.lasts).await;
    remedies::follow(cluster, Losses::Refused).await;
    // Health does not cover a broker that is no member.
    cluster.disks[draw.broker].free();
}

pub async fn slow_down(cluster: &Cluster, draw: Draw) {
    std::fs::write(cluster.slow_disk_flag(draw.broker), "").unwrap();
    sleep(draw.lasts).await;
    std::fs::remove_file(cluster.slow_disk_flag(draw.broker)).unwrap();
}

pub async fn empty(cluster: &mut Cluster, draw: Draw) {
    cluster.processes[draw.broker].kill();
    cluster.disks[draw.broker].empty();
    sleep(draw.lasts).await;
    remedies::follow(cluster, Losses::Refused).await;
}

/// The broker works on for a while after the copy is made, so that it forgets what it has acknowledged.
pub async fn revert(cluster: &mut Cluster, Draw { broker, lasts, .. }: Draw) {
    let (data, copy) = (cluster.disks[broker].data_directory(), cluster.site.folder.join("old-copy"));
    let [data, copy] = [data, copy].map(|path| path.display().to_string());
    cluster.stop_machine(broker).await;
    run(&["cp", "--archive", &data, &copy]).unwrap();
    cluster.start_machine(broker);
    cluster.wait_until_healthy().await;
    sleep(lasts).await;
    cluster.processes[broker].kill();
    cluster.disks[broker].empty();
    run(&["mv", &copy, &data]).unwrap();
    cluster.start_machine(broker);
}

/// For a while, the only majority of partition 1 is the copy and the replicas that have missed the last writes.
pub async fn revert_among_laggards(cluster: &mut Cluster, draw: Draw, reverted: Reverted) {
    let mut brokers: Vec<usize> = holders(&cluster.map().await, 1).iter().map(|id| *id as usize).collect();
    brokers.shuffle(&mut StdRng::seed_from_u64(draw.seed));
    let victim = brokers.pop().unwrap();
    let (laggards, newest) = brokers.split_at(brokers.len() / 2);
    let mut data = cluster.disks[victim].data_directory();
    data.extend((reverted == Reverted::Wal).then_some("log"));
    let [data, copy] = [data, cluster.site.folder.join("old-copy")].map(|path| path.display().to_string());
    cluster.stop_machine(victim).await;
    run(&["cp", "--archive", &data, &copy]).unwrap();
    cluster.start_machine(victim);
    cluster.wait_until_healthy().await;
    sleep(WRITING).await;
    laggards.iter().for_each(|broker| cluster.processes[*broker].kill());
    sleep(WRITING).await;
    cluster.processes.iter_mut().for_each(Process::kill);
    std::fs::remove_dir_all(&data).unwrap();
    run(&["mv", &copy, &data]).unwrap();
    for machine in (0..cluster.shape.machines()).filter(|machine| !newest.contains(machine)) {
        cluster.start_machine(machine);
    }
    if reverted == Reverted::Wal {
        cluster.processes[victim].expect_exit();
    }
    sleep(draw.lasts).await;
    // A broker may also refuse an incomplete copy.
    if reverted == Reverted::Wal && !cluster.processes[victim].is_running() {
        cluster.disks[victim].empty();
    }
    cluster.start_all();
}

/// The WAL's segments, the active one last.
fn segments(data: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data.join("log")).unwrap();
    let mut segments: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|ending| ending == "log"));
    segments.sort();
    segments
}

/// Kills a broker, flips a bit in a segment, and checks that the broker refuses to start and names the file.
/// Then it either follows the advice in the refusal, so that the damaged data is fetched from the other
/// brokers, or it puts the bit back. A segment's last write is left alone: damage to it cannot be told from a
/// torn write.
pub async fn flip_bit(cluster: &mut Cluster, Draw { broker, seed, .. }: Draw, choice: Segment) {
    let mut random = StdRng::seed_from_u64(seed);
    let rebuilds = random.random_bool(0.5) && cluster.shape.is_redundant();
    cluster.processes[broker].kill();
    let segments = segments(&cluster.disks[broker].data_directory());
    let (active, sealed) = segments.split_last().unwrap();
    let segment = sealed.choose(&mut random).filter(|_| choice == Segment::Sealed).unwrap_or(active);
    let intact = std::fs::read(segment).unwrap();
    let Some(end) = evenkeel_raft_storage::last_write(&intact).filter(|end| *end > SEGMENT_HEADER_BYTES)
    else {
        return cluster.start_machine(broker);
    };
    let at = random.random_range(SEGMENT_HEADER_BYTES..end);
    let mut damaged = intact.clone();
    damaged[at] ^= 1 << random.random_range(0..8);
    std::fs::write(segment, &damaged).unwrap();

    let process = &mut cluster.processes[broker];
    let logged_before = process.log().len();
    println!("          byte {at} of {}", segment.display());
    process.restart();
    process.ended().await;
    let refusal = process.log().split_off(logged_before);
    let name = segment.file_name().unwrap().to_string_lossy();
    assert!(refusal.contains(&*name) && refusal.contains("corrupt"), "the broker said:\n{refusal}");
    match refusal.lines().rev().find_map(command_in) {
        Some(command) if rebuilds => rebuild(cluster, &command.replace("FILE", &config_file(broker))).await,
        _ => std::fs::write(segment, &intact).unwrap(),
    }
    cluster.start_machine(broker);
}

async fn rebuild(cluster: &Cluster, command: &str) {
    wait_until(command, async || {
        let exit = cluster.site.cli(command).await;
        // It refuses while another replica, such as one that is being moved, has yet to catch up.
        assert!(exit.code == Some(0) || exit.stderr.contains("recovered now"), "{exit}");
        if exit.code == Some(0) { Ok(()) } else { Err(exit.to_string()) }
    })
    .await;
    println!("          after `{command}`");
}
