//! Five brokers and two gateways, each on its own host. Each broker has a small disk of its own.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use evenkeel_client::{Client, Options};
use evenkeel_harness::faulty_syncs::Syncs;
use evenkeel_harness::{ChangesApi, Process, Scrape, http, set, wait_until};
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::{BrokerListRequest, broker_list_response};
use evenkeel_protocol::v1::{Record, TopologyResponse};
use http::Method;
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::network::{End, Network, dead_owner, run};

pub const BROKERS: usize = 5;
/// The brokers that the cluster begins with; the others join. It is also the replication factor.
pub const FOUNDERS: usize = 3;
pub const GATEWAYS: usize = 2;
pub const PARTITIONS: u32 = 6;

const BROKER_PORT: u16 = 26501;
const GATEWAY_PORT: u16 = 26500;
const API_PORT: u16 = 8080;
const MONITORING_PORT: u16 = 9600;
/// Prefix of the directories of clusters. The id of the process that made them follows.
const FOLDER: &str = "evenkeel-chaos-";
/// Small enough to be filled quickly, large enough for a round.
const DISK_MIB: u64 = 512;
/// The file that fills a disk, so that nothing is left free.
const BALLAST: &str = "ballast";
/// Small, so that some segments are sealed.
const SEGMENT_BYTES_MAX: i64 = 1 << 20;
/// Half of a disk.
const FREE_BYTES_MIN: i64 = (DISK_MIB << 19) as i64;
/// As little as possible reaches the disk without a sync: the system takes its time, and a file's name may be
/// there before its content.
const EXT4_OPTIONS: &str = "loop,noatime,commit=300,noauto_da_alloc";
/// How long a single gateway may take to answer a call.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Dropping it kills the processes and removes the network and the disks. The logs of a failed test stay.
/// Networks and disks left behind by a killed run are removed by the next one.
pub struct Cluster {
    pub brokers: Vec<Process>,
    pub gateways: Vec<Process>,
    pub network: Network,
    disks: Vec<Disk>,
    folder: Option<TempDir>,
}

pub fn broker_host(broker: usize) -> usize {
    broker
}

pub fn gateway_host(gateway: usize) -> usize {
    BROKERS + gateway
}

/// What kind of disks the brokers have.
#[derive(Clone, Copy, Debug)]
pub enum Disks {
    /// In memory.
    Tmpfs,
    /// In image files; for [`Cluster::lose_power`].
    Ext4,
}

impl Disks {
    /// After how many entries a partition is snapshotted, and how many entries its log keeps.
    fn snapshot_after_and_kept(self) -> (i64, i64) {
        match self {
            Self::Tmpfs => (1_500, 300),
            // Each snapshot writes a table, and what has been purged from the log exists only there.
            Self::Ext4 => (100, 10),
        }
    }
}

/// A file system of fixed size; removed when dropped.
struct Disk {
    path: PathBuf,
    kind: &'static str,
    options: String,
    device: String,
}

impl Disk {
    fn make(path: PathBuf, disks: Disks) -> Result<Self, String> {
        std::fs::create_dir_all(&path).map_err(|error| error.to_string())?;
        let size = format!("{DISK_MIB}m");
        let (kind, options, device) = match disks {
            Disks::Tmpfs => ("tmpfs", format!("size={size}"), "evenkeel-chaos".to_owned()),
            Disks::Ext4 => {
                let image = path.with_extension("ext4").display().to_string();
                run(&["xfs_io", "-V"])?;
                run(&["mkfs.ext4", "-q", &image, &size])?;
                ("ext4", EXT4_OPTIONS.to_owned(), image)
            }
        };
        let disk = Self { path, kind, options, device };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        run(&["mount", "-t", self.kind, "-o", &self.options, &self.device, &self.path.display().to_string()])
    }

    /// Kills the broker, and a moment later stops all writes to its disk.
    ///
    /// The broker must die first: a sync that overlaps ext4's shutdown may report success for data that is
    /// lost, and the broker would acknowledge it. xfs_io is started beforehand, so that the shutdown follows
    /// quickly enough to interrupt syncs in flight.
    fn lose_power(&self, broker: &mut Process) {
        let mut command = Command::new("stdbuf");
        command.args(["-oL", "xfs_io", "-x"]).arg(&self.path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut xfs_io = command.spawn().unwrap();
        let mut input = xfs_io.stdin.take().unwrap();
        // The response shows that it is ready.
        input.write_all(b"print\n").unwrap();
        BufReader::new(xfs_io.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        broker.signal(Signal::KILL);
        input.write_all(b"shutdown\n").unwrap();
        drop(input);
        assert!(xfs_io.wait().unwrap().success(), "cannot shut {} down", self.path.display());
        broker.kill();
    }

    /// Drops everything that had not been written.
    fn mount_again(&self) {
        run(&["umount", &self.path.display().to_string()]).unwrap();
        self.mount().unwrap();
    }

    fn path_in(folder: &Path, broker: usize) -> PathBuf {
        folder.join(format!("disk-{broker}"))
    }

    fn remove(path: &Path) {
        let _ = run(&["umount", "--lazy", &path.display().to_string()]);
        let _ = std::fs::remove_file(path.with_extension("ext4"));
    }

    /// Removes the disks of processes that no longer exist.
    fn remove_left_behind() {
        let Ok(folders) = std::fs::read_dir(std::env::temp_dir()) else { return };
        for folder in folders.flatten() {
            if dead_owner(&folder.file_name().to_string_lossy(), FOLDER).is_some() {
                (0..BROKERS).for_each(|broker| Self::remove(&Self::path_in(&folder.path(), broker)));
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        Self::remove(&self.path);
    }
}

impl Cluster {
    /// Starts everything. An error says why this machine cannot run such a cluster.
    pub fn start(kind: Disks) -> Result<Self, String> {
        Disk::remove_left_behind();
        let prefix = format!("{FOLDER}{}-", std::process::id());
        let folder = tempfile::Builder::new().prefix(&prefix).tempdir().map_err(|e| e.to_string())?;
        let network = Network::make(BROKERS + GATEWAYS)?;
        let mut disks = Vec::new();
        for broker in 0..BROKERS {
            disks.push(Disk::make(Disk::path_in(folder.path(), broker), kind)?);
        }
        let brokers = (0..BROKERS).map(|broker| {
            let config = broker_config(&network, broker, &disks[broker].path, kind);
            launch(
                &network,
                broker_host(broker),
                "broker",
                &format!("broker-{broker}"),
                &config,
                folder.path(),
            )
        });
        let brokers = brokers.collect();
        let gateways = (0..GATEWAYS).map(|gateway| {
            let config = gateway_config(&network, gateway);
            let name = format!("gateway-{gateway}");
            launch(&network, gateway_host(gateway), "gateway", &name, &config, folder.path())
        });
        let gateways = gateways.collect();
        Ok(Self { brokers, gateways, network, disks, folder: Some(folder) })
    }

    // ---- addresses and clients

    fn gateway_address(&self, gateway: usize) -> String {
        format!("{}:{GATEWAY_PORT}", self.network.address(End::Host(gateway_host(gateway))))
    }

    /// A client of both gateways, with its own connections.
    pub fn client(&self) -> Client {
        Client::new(Options::new((0..GATEWAYS).map(|gateway| self.gateway_address(gateway)))).unwrap()
    }

    /// A client of one gateway.
    pub fn client_of(&self, gateway: usize) -> Client {
        let mut options = Options::new([self.gateway_address(gateway)]);
        options.call_timeout = RESPONSE_TIMEOUT;
        Client::new(options).unwrap()
    }

    /// The URL of a gateway's HTTP API.
    pub fn api(&self, gateway: usize) -> String {
        format!("http://{}:{API_PORT}", self.network.address(End::Host(gateway_host(gateway))))
    }

    pub fn changes_api(&self, gateway: usize) -> ChangesApi {
        ChangesApi { base: self.api(gateway) }
    }

    fn actuator(&self, broker: usize, path: &str) -> String {
        let address = self.network.address(End::Host(broker_host(broker)));
        format!("http://{address}:{MONITORING_PORT}/actuator/{path}")
    }

    /// A broker's own service.
    fn broker_service(&self, broker: usize) -> BrokerClient<Channel> {
        let url = format!("http://{}:{BROKER_PORT}", self.network.address(End::Host(broker_host(broker))));
        BrokerClient::new(Endpoint::from_shared(url).unwrap().connect_lazy())
    }

    // ---- observing

    pub fn check_that_all_run(&mut self) {
        for process in self.brokers.iter_mut().chain(&mut self.gateways) {
            assert!(process.is_running(), "{} has ended:\n{}", process.name, process.log_tail());
        }
    }

    /// Waits until every gateway sees all members, and a leader for every partition. All processes must keep
    /// running.
    pub async fn wait_until_healthy(&mut self) {
        for gateway in 0..GATEWAYS {
            let client = self.client_of(gateway);
            wait_until(&format!("all brokers and leaders at gateway {gateway}"), async || {
                self.check_that_all_run();
                let topology = client.topology().await.map_err(|error| error.to_string())?;
                let led = topology.partitions.iter().filter(|p| p.leader.is_some()).count();
                let reachable = topology.brokers.iter().filter(|b| b.reachable).count();
                match (led, reachable) == (PARTITIONS as usize, topology.brokers.len().max(FOUNDERS)) {
                    true => Ok(()),
                    false => Err(format!("{led} partitions led, {reachable} brokers reachable")),
                }
            })
            .await;
        }
    }

    /// Waits until no broker is rebuilding a replica, and no follower lags by more than what was written a
    /// moment ago.
    pub async fn wait_until_caught_up(&self) {
        const LAG_ENTRIES_MAX: u64 = 100;
        for broker in 0..BROKERS {
            let url = self.actuator(broker, "prometheus");
            wait_until(&format!("broker {broker} to have rebuilt its replicas"), async || {
                let scrape = Scrape::parse(&http(Method::GET, &url).await?.text());
                match scrape.sum("evenkeel_replica_rebuilding", &[]) {
                    0.0 => Ok(()),
                    left => Err(format!("{left} are not")),
                }
            })
            .await;
        }
        let client = self.client();
        wait_until("every follower to catch up", async || {
            let topology = client.topology().await.map_err(|error| error.to_string())?;
            let lags: Vec<_> = topology
                .brokers
                .iter()
                .flat_map(|b| &b.replicas)
                .map(|replica| replica.lag_entries)
                .collect();
            match lags.iter().all(|lag| lag.is_some_and(|lag| lag <= LAG_ENTRIES_MAX)) {
                true if !lags.is_empty() => Ok(()),
                _ => Err(format!("lags {lags:?}")),
            }
        })
        .await;
    }

    /// Whether a broker reports that its replicas run and that its disk has space.
    pub async fn is_serving(&self, broker: usize) -> bool {
        let health = http(Method::GET, &self.actuator(broker, "health")).await;
        let metrics = http(Method::GET, &self.actuator(broker, "prometheus")).await;
        health.is_ok_and(|reply| reply.status.is_success())
            && metrics
                .is_ok_and(|reply| Scrape::parse(&reply.text()).sum("evenkeel_data_disk_full", &[]) == 0.0)
    }

    pub async fn topology(&self) -> Result<TopologyResponse, String> {
        self.client().topology().await.map_err(|error| error.to_string())
    }

    /// The records that each of these brokers has of a partition, in key order.
    pub async fn replicas(&self, partition_id: u32, brokers: &[u64]) -> Result<Vec<Vec<Record>>, String> {
        let mut replicas = Vec::new();
        for &broker in brokers {
            let mut service = self.broker_service(broker as usize).max_decoding_message_size(64 << 20);
            let mut records: Vec<Record> = Vec::new();
            loop {
                let after_key = records.last().map(|record| record.key.clone()).unwrap_or_default();
                let request = BrokerListRequest {
                    partition_id,
                    after_key,
                    limit: 1_000,
                    bytes_max: 4 << 20,
                    stale: true,
                    ..Default::default()
                };
                let page =
                    service.list(request).await.map_err(|status| status.to_string())?.into_inner().result;
                let Some(broker_list_response::Result::Page(page)) = page else {
                    return Err(format!("broker {broker}: {page:?}"));
                };
                records.extend(page.records.into_iter().map(Record::from));
                if !page.more {
                    break;
                }
            }
            replicas.push(records);
        }
        Ok(replicas)
    }

    // ---- faults

    pub fn restart_broker(&mut self, broker: usize) {
        if !self.brokers[broker].is_running() {
            self.brokers[broker].restart();
        }
    }

    pub async fn stop(process: &mut Process) {
        process.signal(Signal::TERM);
        process.ended().await;
    }

    /// Cuts the power of all brokers at about the same moment, and starts them again with only what had been
    /// synced to their disks.
    pub fn lose_power(&mut self) {
        self.check_that_all_run();
        std::thread::scope(|scope| {
            for (disk, broker) in self.disks.iter().zip(&mut self.brokers) {
                scope.spawn(move || disk.lose_power(broker));
            }
        });
        self.disks.iter().for_each(Disk::mount_again);
        self.brokers.iter_mut().for_each(Process::restart);
    }

    /// Fills a broker's disk completely.
    pub fn fill_disk(&self, broker: usize) {
        let mut ballast = std::fs::File::create(self.disks[broker].path.join(BALLAST)).unwrap();
        let mut chunk = vec![0xee; 1 << 20];
        while !chunk.is_empty() {
            if ballast.write_all(&chunk).is_err() {
                chunk.truncate(chunk.len() / 2);
            }
        }
    }

    /// While this file exists, the broker's syncs are slow.
    pub fn slow_disk_flag(&self, broker: usize) -> PathBuf {
        Syncs::AreSlow.flag(self.config_file(broker).parent().unwrap(), broker_host(broker))
    }

    pub fn free_disk(&self, broker: usize) {
        let _ = std::fs::remove_file(self.disks[broker].path.join(BALLAST));
    }

    pub fn config_file(&self, broker: usize) -> PathBuf {
        let folder = self.folder.as_ref().map_or(Path::new("."), TempDir::path);
        folder.join(format!("broker-{broker}.toml"))
    }

    pub fn data_directory(&self, broker: usize) -> PathBuf {
        self.disks[broker].path.join("data")
    }

    /// Keeps the logs and configurations of a failed round, and returns where they are.
    pub fn keep_logs(&mut self) -> Option<PathBuf> {
        self.folder.take().map(TempDir::keep)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.brokers.iter().chain(&self.gateways) {
                process.print_log();
            }
            if let Some(folder) = self.keep_logs() {
                println!("the logs are in {}", folder.display());
            }
        }
    }
}

fn launch(
    network: &Network,
    host: usize,
    command: &str,
    name: &str,
    config: &toml::Table,
    folder: &Path,
) -> Process {
    let file = folder.join(format!("{name}.toml"));
    std::fs::write(&file, config.to_string()).unwrap();
    let args = [command.as_ref(), "--config".as_ref(), file.as_os_str(), "--stop-with-stdin".as_ref()];
    let mut process = Process::new(name, args, &folder.join(format!("{name}.log")));
    process.launcher = network.on_host(host);
    Syncs::AreSlow.arm(&mut process, &Syncs::AreSlow.flag(folder, host));
    process.restart();
    process
}

fn contact_points(network: &Network) -> Vec<String> {
    let contact =
        |broker| format!("{broker}={}:{BROKER_PORT}", network.address(End::Host(broker_host(broker))));
    (0..FOUNDERS).map(contact).collect()
}

fn broker_config(network: &Network, broker: usize, disk: &Path, kind: Disks) -> toml::Table {
    let (snapshot_after, kept) = kind.snapshot_after_and_kept();
    let mut config = toml::Table::new();
    set(&mut config, "cluster.node_id", i64::try_from(broker).unwrap());
    if broker < FOUNDERS {
        set(&mut config, "cluster.id", "chaos");
        set(&mut config, "cluster.brokers", contact_points(network));
        set(&mut config, "cluster.partitions", i64::from(PARTITIONS));
        set(&mut config, "cluster.replication_factor", i64::try_from(FOUNDERS).unwrap());
    } else {
        let contact = network.address(End::Host(broker_host(broker % FOUNDERS)));
        set(&mut config, "cluster.join", vec![format!("{contact}:{BROKER_PORT}")]);
    }
    set(&mut config, "network.host", network.address(End::Host(broker_host(broker))).to_string());
    // Only the test uses this network.
    set(&mut config, "network.insecure", true);
    set(&mut config, "network.port", i64::from(BROKER_PORT));
    set(&mut config, "network.monitoring_port", i64::from(MONITORING_PORT));
    set(&mut config, "data.directory", disk.join("data").display().to_string());
    set(&mut config, "data.segment_bytes_max", SEGMENT_BYTES_MAX);
    set(&mut config, "data.free_bytes_min", FREE_BYTES_MIN);
    set(&mut config, "raft.snapshot_after_entries", snapshot_after);
    set(&mut config, "raft.log_entries_kept", kept);
    config
}

fn gateway_config(network: &Network, gateway: usize) -> toml::Table {
    let mut config = toml::Table::new();
    set(&mut config, "cluster.brokers", contact_points(network));
    set(&mut config, "network.host", network.address(End::Host(gateway_host(gateway))).to_string());
    // Only the test uses this network.
    set(&mut config, "network.insecure", true);
    set(&mut config, "network.port", i64::from(GATEWAY_PORT));
    set(&mut config, "network.api_port", i64::from(API_PORT));
    set(&mut config, "network.monitoring_port", i64::from(MONITORING_PORT));
    config
}
