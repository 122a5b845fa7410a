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
use rand::{Rng, SeedableRng};
use tokio::time::sleep;

use super::cluster::{BROKERS, Cluster};
use super::load::Load;
use super::round::{Findings, conclude, settle};
use super::scaling::Scaling;

/// At least this many power losses, however long they take.
const LOSSES_MIN: u32 = 4;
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

/// Runs for about this long. Panics if what clients saw cannot be explained, or if a broker does not start.
pub async fn run(mut cluster: Cluster, seed: u64, length: Duration) -> Findings {
    cluster.wait_until_healthy().await;
    let folder = tempfile::tempdir().unwrap();
    let late_syncs = preloaded(folder.path(), "late_syncs", LATE_SYNCS);
    for broker in &mut cluster.brokers {
        // Takes effect at its next start.
        broker.environment.push(("LD_PRELOAD".into(), late_syncs.clone().into()));
    }
    let load = Load::start(&cluster, format!("r{seed}"));
    let scaling = Scaling::start(&cluster, seed).await;
    let mut findings = Findings::default();
    let mut random = StdRng::seed_from_u64(seed);
    let began = Instant::now();
    while began.elapsed() < length || findings.faults < LOSSES_MIN {
        sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        let killed = random.random_bool(0.5).then(|| random.random_range(0..BROKERS));
        if let Some(broker) = killed {
            wait_for_table(&cluster.data_directory(broker)).await;
            // Otherwise a broker that has exited on its own since the last power loss would be restarted
            // unnoticed.
            cluster.check_that_all_run();
            cluster.brokers[broker].kill();
            cluster.restart_broker(broker);
            sleep(Duration::from_millis(random.random_range(STARTED_MS))).await;
        }
        let before = killed.map(|broker| format!(", soon after broker {broker} was killed and started"));
        println!("{:6.1} s  the power goes{}", began.elapsed().as_secs_f64(), before.unwrap_or_default());
        cluster.lose_power();
        findings.faults += 1;
        // Now and then the power fails again before the cluster has recovered.
        if random.random_bool(0.7) {
            settle(&mut cluster, &load).await;
        }
    }
    conclude(&mut cluster, load, scaling, &mut findings).await;
    findings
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
