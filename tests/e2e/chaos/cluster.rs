//! The running machines of an installed cluster.

use std::path::PathBuf;
use std::sync::Arc;

use evenkeel_api::changes::Map;
use evenkeel_harness::faulty_syncs::Syncs;
use evenkeel_harness::{Process, wait_until};
use rustix::process::Signal;
use tempfile::TempDir;

use super::disk::{Disk, FileSystem};
use super::installation;
use super::network::{Network, dead_owner};
use super::shape::Shape;
use super::site::Site;

/// Prefix of the directories of clusters. The id of the process that made them follows.
const FOLDER: &str = "evenkeel-chaos-";
/// About what was written a moment ago.
const LAG_ENTRIES_MAX: u64 = 100;

/// Dropping it kills the processes and removes the disks. The logs of a failed test stay.
/// Disks left behind by a killed run are removed by the next one.
pub struct Cluster {
    pub shape: Shape,
    pub site: Site,
    /// By machine.
    pub processes: Vec<Process>,
    /// By broker.
    pub disks: Vec<Disk>,
    pub network: Arc<Network>,
    folder: Option<TempDir>,
}

impl Cluster {
    /// Installs and starts everything. An error says why this machine cannot run such a cluster.
    pub async fn start(shape: Shape, file_system: FileSystem, network: Arc<Network>) -> Result<Self, String> {
        remove_disks_left_behind();
        let prefix = format!("{FOLDER}{}-", std::process::id());
        let folder = tempfile::Builder::new().prefix(&prefix).tempdir().map_err(|e| e.to_string())?;
        let disk = |broker| Disk::make(installation::mount_point(folder.path(), broker), file_system);
        let disks = (0..shape.brokers()).map(disk).collect::<Result<_, _>>()?;
        installation::install(&shape, folder.path()).await;
        let process = |machine| {
            let mut process = installation::process(&shape, folder.path(), machine);
            process.launcher = network.on_machine(machine);
            Syncs::AreSlow.arm(&mut process, &Syncs::AreSlow.flag(folder.path(), machine));
            process
        };
        let processes = (0..shape.machines()).map(process).collect();
        let site = Site::open(shape, folder.path());
        let mut cluster = Self { shape, site, processes, disks, network, folder: Some(folder) };
        cluster.start_all();
        cluster.wait_until_healthy().await;
        wait_until("every broker to join", async || {
            let brokers = cluster.site.get::<Map>(0, "/cluster/v2/map").await?.brokers;
            if brokers.len() == shape.brokers() { Ok(()) } else { Err(format!("{brokers:?}")) }
        })
        .await;
        Ok(cluster)
    }

    /// Starts a machine's process, unless it runs.
    pub fn start_machine(&mut self, machine: usize) {
        if !self.processes[machine].is_running() {
            self.processes[machine].restart();
        }
    }

    pub fn start_all(&mut self) {
        (0..self.shape.machines()).for_each(|machine| self.start_machine(machine));
    }

    /// As systemd does it.
    pub async fn stop_machine(&mut self, machine: usize) {
        self.processes[machine].signal(Signal::TERM);
        self.processes[machine].ended().await;
    }

    /// While this file exists, the broker's syncs are slow.
    pub fn slow_disk_flag(&self, broker: usize) -> PathBuf {
        Syncs::AreSlow.flag(&self.site.folder, broker)
    }

    pub fn check_that_all_run(&mut self) {
        for process in &mut self.processes {
            assert!(process.is_running(), "{} has ended:\n{}", process.name, process.log_tail());
        }
    }

    pub fn check_that_none_logged_an_error(&self) {
        for process in &self.processes {
            let log = process.log();
            assert_eq!(
                log.lines().find(|line| line.contains("ERROR")),
                None,
                "in the log of {}",
                process.name
            );
        }
    }

    /// Waits until every gateway finds the cluster healthy. All processes must keep running.
    pub async fn wait_until_healthy(&mut self) {
        wait_until("a healthy cluster", async || {
            self.check_that_all_run();
            self.site.healthy_everywhere().await
        })
        .await;
    }

    /// Waits until no follower lags. A healthy cluster has no replica that is being rebuilt.
    pub async fn wait_until_caught_up(&self) {
        wait_until("every follower to catch up", async || {
            match self.site.healthy_at(0).await?.lag_entries_max {
                Some(..=LAG_ENTRIES_MAX) => Ok(()),
                lag => Err(format!("a lag of {lag:?} entries")),
            }
        })
        .await;
    }

    pub async fn map(&self) -> Map {
        wait_until("the cluster map", async || self.site.get(0, "/cluster/v2/map").await).await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.processes.iter().for_each(Process::print_log);
            if let Some(folder) = self.folder.take() {
                println!("the logs are in {}", folder.keep().display());
            }
        }
    }
}

/// Removes the disks of processes that no longer exist.
fn remove_disks_left_behind() {
    let Ok(folders) = std::fs::read_dir(std::env::temp_dir()) else { return };
    for folder in folders.flatten() {
        if dead_owner(&folder.file_name().to_string_lossy(), FOLDER).is_some() {
            let paths = (0..).map(|broker| installation::mount_point(&folder.path(), broker));
            paths.take_while(|path| path.exists()).for_each(|path| Disk::remove(&path));
        }
    }
}
