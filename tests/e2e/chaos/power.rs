//! The power of all brokers fails at about the same moment, again and again. Each broker has its data on its
//! own file system, which stays as it is at that moment: what was not synced is lost, even if somebody has
//! read it since.
//!
//! Now and then one broker is killed shortly before that and started again. It finds what was written, synced
//! or not, and must not rely on it.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use evenkeel_harness::preloaded;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::disk::Disk;
use super::findings::Findings;
use super::round::Round;

/// Each snapshot writes a table, and what has been purged from the log exists only there.
pub const SNAPSHOT_AFTER_ENTRIES: u32 = 100;
/// At least this many power losses, however long they take.
const LOSSES_MIN: u32 = 3;
/// Pause between two power losses, from when the cluster has recovered, or from the first of the two.
const PAUSE_MS: Range<u64> = 100..2_000;
/// Time between the restart of a killed broker and the power loss.
const STARTED_MS: Range<u64> = 0..1_000;
/// How long to wait for a new table: a broker with nothing to do writes none.
const TABLE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Delays syncs of files and directories, so that a fault often hits a broker between a change and its sync.
/// WAL batches are synced with another function, fdatasync.
const LATE_SYNCS: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

int fsync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fsync");
    usleep(random() % 100000);
    return real(fd);
}
"#;

/// Runs for about this long. Panics if a guarantee is broken, or if a broker does not start.
pub async fn run(mut cluster: Cluster, seed: u64, length: Duration) -> Findings {
    let late_syncs = preloaded(&cluster.site.folder, "late_syncs", LATE_SYNCS);
    for process in &mut cluster.processes {
        // Takes effect at its next start. A drill still needs the library that slows the disk.
        for (_, libraries) in process.environment.iter_mut().filter(|(name, _)| name == "LD_PRELOAD") {
            libraries.push(":");
            libraries.push(&late_syncs);
        }
    }
    let mut round = Round::begin(cluster, seed).await;
    round.start_operator();
    let mut random = StdRng::seed_from_u64(seed);
    while round.elapsed() < length || round.findings.faults < LOSSES_MIN {
        round.begin_doubling().await;
        sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        let cluster = &mut round.cluster;
        let killed = random.random_bool(0.5).then(|| random.random_range(0..cluster.shape.brokers()));
        if let Some(broker) = killed {
            wait_for_table(&cluster.disks[broker].data_directory()).await;
            // Otherwise a broker that has exited on its own since the last power loss would be restarted
            // unnoticed.
            cluster.check_that_all_run();
            cluster.processes[broker].kill();
            cluster.start_machine(broker);
            sleep(Duration::from_millis(random.random_range(STARTED_MS))).await;
        }
        let before = killed.map(|broker| format!(", soon after broker {broker} was killed and started"));
        round.log(format_args!("the power goes{}", before.unwrap_or_default()));
        lose_power(&mut round.cluster);
        round.findings.faults += 1;
        // Now and then the power fails again before the cluster has recovered.
        if random.random_bool(0.7) {
            round.settle().await;
        }
    }
    round.conclude().await.1
}

/// Cuts the power of all brokers at about the same moment, and starts them again with only what had been synced to
/// their disks.
fn lose_power(cluster: &mut Cluster) {
    cluster.check_that_all_run();
    std::thread::scope(|scope| {
        for (disk, broker) in cluster.disks.iter().zip(&mut cluster.processes) {
            scope.spawn(move || disk.lose_power(broker));
        }
    });
    cluster.disks.iter().for_each(Disk::mount_again);
    cluster.start_all();
}

/// Waits until a broker has a new manifest, which it is about to sync; but not for long.
async fn wait_for_table(data: &Path) {
    let list = data.join("state/tree/current");
    let file = || std::fs::metadata(&list).unwrap().ino();
    let (before, began) = (file(), Instant::now());
    while file() == before && began.elapsed() < TABLE_WAIT_MAX {
        sleep(Duration::from_millis(1)).await;
    }
}
