//! A cluster of real processes in a temporary directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use evenkeel_client::{Client, Options};
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::{BrokerStatus, StepDownRequest, WatchStatusRequest};
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{Role, TopologyResponse};
use evenkeel_protocol::{v2, v3};
use flate2::read::GzDecoder;
use http::Method;
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use crate::config::{ClusterPorts, Spec};
use crate::http::{HttpResponse, http};
use crate::metrics::{PARTITIONS, Scrape};
use crate::ports::reserve_ports;
use crate::process::Process;
use crate::rebalance_api::{RebalanceApi, run_of};
use crate::secured::ADMIN;
use crate::slots::{Slot, slot};
use crate::small_disk::SmallDisk;
use crate::waiting::{WAIT_TIMEOUT, wait_until};

/// Running brokers and gateways. Dropping it kills them, and prints their logs if the test failed.
pub struct Cluster {
    pub spec: Spec,
    pub ports: ClusterPorts,
    pub brokers: Vec<Process>,
    pub gateways: Vec<Process>,
    /// One for each broker, if the spec asks for disks. They come after the processes, which must be gone
    /// first.
    pub disks: Vec<SmallDisk>,
    pub(crate) folder: TempDir,
    _slot: Slot,
}

impl Cluster {
    /// Starts every process, and waits until the gateways know a leader for every partition and the
    /// cluster's UUID.
    pub async fn start(spec: Spec) -> Self {
        let slot = slot().await;
        let (folder, disks, ports, brokers, gateways) = launch(&spec);
        let cluster = Self { spec, ports, brokers, gateways, disks, folder, _slot: slot };
        cluster.wait_until_started().await;
        for gateway in 0..cluster.gateways.len() {
            cluster.wait_for_gateway(gateway, "all brokers and all leaders", all_led).await;
            cluster.wait_for_gateway(gateway, "the cluster's UUID", |t| !t.cluster_uuid.is_empty()).await;
        }
        cluster
    }

    async fn wait_until_started(&self) {
        let of_brokers = self.ports.brokers.iter().map(|(_, port)| port);
        let ports = of_brokers.chain(self.ports.gateways.iter().map(|[.., port]| port));
        for (process, port) in self.brokers.iter().chain(&self.gateways).zip(ports) {
            wait_until(&format!("{} to listen", process.name), async || {
                let response = look(&self.spec, *port, "/actuator/health/startup").await?;
                if response.status.is_success() { Ok(()) } else { Err(response.text()) }
            })
            .await;
        }
    }

    /// Starts the cluster and makes sure that every preferred leader leads: on a busy machine another replica
    /// may have campaigned first, or may do so soon after.
    pub async fn start_balanced(spec: Spec) -> Self {
        let cluster = Self::start(spec).await;
        let gateways: Vec<Client> = (0..cluster.gateways.len()).map(|at| cluster.client_of(at)).collect();
        wait_until("every primary to lead", async || {
            for partition in &gateways[0].topology().await.map_err(|error| error.to_string())?.partitions {
                if partition.leader != partition.primary {
                    cluster.give(partition.partition_id, partition.primary.unwrap()).await;
                }
            }
            for gateway in &gateways {
                cluster.balance(gateway).await?;
            }
            Ok(())
        })
        .await;
        cluster
    }

    pub fn data_directory(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("broker-{node}"))
    }

    pub fn config_file(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("broker-{node}.toml"))
    }

    // ---- addresses and clients

    /// A client of every gateway.
    pub fn client(&self) -> Client {
        let gateways = self.ports.gateways.iter().map(|[grpc, ..]| format!("127.0.0.1:{grpc}"));
        self.client_with(Options::new(gateways))
    }

    /// A client of one gateway, with its retries.
    pub fn client_of(&self, gateway: usize) -> Client {
        self.client_with(Options::new([format!("127.0.0.1:{}", self.ports.gateways[gateway][0])]))
    }

    fn client_with(&self, mut options: Options) -> Client {
        options.call_timeout = WAIT_TIMEOUT;
        if let Some(secured) = &self.spec.secured {
            options.tls = Some(secured.tls(None));
            options.token = Some(secured.token(ADMIN));
        }
        Client::new(options).unwrap()
    }

    fn scheme(&self) -> &'static str {
        if self.spec.secured.is_some() { "https" } else { "http" }
    }

    pub fn channel(&self, gateway: usize) -> Channel {
        Endpoint::from_shared(format!("http://127.0.0.1:{}", self.ports.gateways[gateway][0]))
            .unwrap()
            .connect_lazy()
    }

    /// The bare service, without a client's retries: every response is the gateway's own.
    pub fn records(&self) -> RecordsClient<Channel> {
        RecordsClient::new(self.channel(0))
    }

    /// A bare watch on the first gateway, which no client resumes or filters.
    pub async fn watch(&self, request: v3::WatchRequest) -> Result<Streaming<v2::WatchResponse>, Status> {
        Ok(v3::records_client::RecordsClient::new(self.channel(0)).watch(request).await?.into_inner())
    }

    /// A broker's own service, reached directly and not through a gateway.
    pub fn broker_service(&self, node: usize) -> BrokerClient<Channel> {
        let url = format!("http://127.0.0.1:{}", self.ports.brokers[node].0);
        BrokerClient::new(Endpoint::from_shared(url).unwrap().connect_lazy())
    }

    pub fn api(&self, path: &str) -> String {
        format!("{}://127.0.0.1:{}{path}", self.scheme(), self.ports.gateways[0][1])
    }

    pub fn monitoring(&self, path: &str) -> String {
        format!("{}://127.0.0.1:{}{path}", self.scheme(), self.ports.gateways[0][2])
    }

    /// The rebalance API of one gateway.
    pub fn rebalance_api(&self, gateway: usize) -> RebalanceApi {
        RebalanceApi { base: format!("http://127.0.0.1:{}", self.ports.gateways[gateway][1]) }
    }

    pub async fn rebalance(&self) -> HttpResponse {
        http(Method::POST, &self.monitoring("/actuator/rebalance")).await.unwrap()
    }

    /// Asks for rebalances until every preferred leader leads. This brings a cluster into a known state, even
    /// if elections interfere. It does not test a run.
    pub async fn rebalance_until_balanced(&self) -> TopologyResponse {
        let gateway = self.client_of(0);
        wait_until("the balance to come back on demand", async || {
            if let Some(id) = run_of(&self.rebalance().await) {
                self.rebalance_api(0).finished(id).await;
            }
            self.balance(&gateway).await
        })
        .await
    }

    // ---- observing

    pub async fn scrape_broker(&self, node: usize) -> Result<Scrape, String> {
        scrape(&self.spec, self.ports.brokers[node].1).await
    }

    pub async fn scrape_gateway(&self, gateway: usize) -> Result<Scrape, String> {
        scrape(&self.spec, self.ports.gateways[gateway][2]).await
    }

    /// What a broker itself reports. Without TLS only.
    pub async fn status_of(&self, node: usize) -> Result<BrokerStatus, String> {
        let statuses = self.broker_service(node).watch_status(WatchStatusRequest::default()).await;
        let first = statuses.map_err(|status| status.to_string())?.into_inner().message().await;
        first.map_err(|status| status.to_string())?.ok_or_else(|| "no status".to_owned())
    }

    pub async fn topology(&self) -> TopologyResponse {
        self.client_of(0).topology().await.unwrap()
    }

    /// Waits until the cluster has a UUID and this cluster version, and returns the UUID.
    pub async fn wait_for_version(&self, version: &str) -> String {
        wait_until(&format!("a cluster UUID and cluster version {version}"), async || {
            let response = look(&self.spec, self.ports.gateways[0][1], "/cluster/v2/brokers").await?.json();
            let uuid = response["clusterUuid"].as_str().filter(|_| response["clusterVersion"] == version);
            uuid.map(str::to_owned).ok_or_else(|| response.to_string())
        })
        .await
    }

    /// Waits until the `identity.json` of every broker states this format.
    pub async fn wait_for_data_format(&self, format: u64) {
        for node in 0..self.brokers.len() {
            wait_until(&format!("the data folder of broker {node} to have format {format}"), async || {
                let identity = std::fs::read(self.data_directory(node).join("identity.json")).unwrap();
                let identity: serde_json::Value = serde_json::from_slice(&identity).unwrap();
                if identity["format"] == format { Ok(()) } else { Err(identity.to_string()) }
            })
            .await;
        }
    }

    /// Waits until this holds as the first gateway sees the cluster.
    pub async fn wait_for(&self, what: &str, holds: impl Fn(&TopologyResponse) -> bool) -> TopologyResponse {
        self.wait_for_gateway(0, what, holds).await
    }

    /// Waits until this holds as the given gateway sees the cluster.
    pub async fn wait_for_gateway(
        &self,
        gateway: usize,
        what: &str,
        holds: impl Fn(&TopologyResponse) -> bool,
    ) -> TopologyResponse {
        let client = self.client_of(gateway);
        wait_until(what, async || {
            let topology = client.topology().await.map_err(|error| error.to_string())?;
            if holds(&topology) { Ok(topology) } else { Err(in_words(&topology)) }
        })
        .await
    }

    /// Waits until every preferred leader leads and every follower has heard from it: a replica that has
    /// never heard from a leader waits longer for one than others do.
    pub async fn wait_until_balanced(&self) -> TopologyResponse {
        let gateway = self.client_of(0);
        wait_until("every leader on its primary", async || self.balance(&gateway).await).await
    }

    /// What [`Cluster::wait_until_balanced`] waits for, as this gateway sees it now.
    async fn balance(&self, gateway: &Client) -> Result<TopologyResponse, String> {
        let topology = gateway.topology().await.map_err(|error| error.to_string())?;
        if !all_led(&topology) || topology.partitions.iter().any(|p| p.leader != p.primary) {
            return Err(in_words(&topology));
        }
        for broker in &topology.brokers {
            let node = usize::try_from(broker.node_id).unwrap();
            let committed =
                self.scrape_broker(node).await?.values("atomix_partition_raft_commit_index", &PARTITIONS);
            let heard = committed.iter().filter(|index| **index >= 1.0).count();
            if heard != broker.replicas.len() {
                return Err(format!("broker {node} has yet to hear some of its leaders: {committed:?}"));
            }
        }
        Ok(topology)
    }

    /// Waits until all partitions are led, none of them by this broker, and the gateway knows that it is
    /// down.
    pub async fn wait_until_failed_over(&self, node: u64) -> TopologyResponse {
        self.wait_for(&format!("leaders elsewhere than on broker {node}"), |topology| {
            let led_elsewhere = |leader: Option<u64>| leader.is_some_and(|leader| leader != node);
            let down = topology.brokers.iter().any(|b| b.node_id == node && !b.reachable);
            down && topology.partitions_count > 0
                && topology.partitions.iter().all(|p| led_elsewhere(p.leader))
        })
        .await
    }

    /// Largest `atomix_non_replicated_entries` that any reachable broker reports for this follower.
    pub async fn lag_of(&self, follower: usize) -> Result<f64, String> {
        let mut lag: f64 = 0.0;
        for node in (0..self.brokers.len()).filter(|node| *node != follower) {
            let scrape = self.scrape_broker(node).await?;
            let labels = [("follower", &*follower.to_string())];
            lag = scrape.values("atomix_non_replicated_entries", &labels).into_iter().fold(lag, f64::max);
        }
        Ok(lag)
    }

    /// Waits until the leaders have purged entries that a down broker needs, so that it will get snapshots.
    /// Skips leaders that know no position of it.
    pub async fn wait_until_snapshot_needed(&self, follower: usize) {
        wait_until(&format!("nobody to know how many bytes broker {follower} lacks"), async || {
            let labels = [PARTITIONS[0], ("follower", &*follower.to_string())];
            let mut lags: Vec<f64> = Vec::new();
            for node in (0..self.brokers.len()).filter(|node| *node != follower) {
                lags.extend(self.scrape_broker(node).await?.values("evenkeel_non_replicated_bytes", &labels));
            }
            let unknown = lags.iter().filter(|bytes| bytes.is_infinite()).count();
            if unknown == self.spec.partitions as usize { Ok(()) } else { Err(format!("{lags:?}")) }
        })
        .await;
    }

    /// Waits until a restarted broker is back and has everything that its leaders had at that time. Later
    /// writes may be on their way for as long as somebody writes.
    pub async fn wait_until_caught_up(&self, follower: usize) {
        let node = follower as u64;
        // Before that, the gateway may not have noticed that the broker was down.
        wait_until(&format!("broker {follower} to answer"), async || self.scrape_broker(follower).await)
            .await;
        self.wait_for(&format!("broker {follower} to be back"), |topology| {
            topology.brokers.iter().any(|b| b.node_id == node && b.reachable)
        })
        .await;
        // For each partition, the last entry that its leader had when it was first asked.
        let mut goals = BTreeMap::new();
        wait_until(&format!("broker {follower} to have every entry"), async || {
            for node in (0..self.brokers.len()).filter(|node| *node != follower) {
                let scrape = self.scrape_broker(node).await?;
                for partition in 0..=self.spec.partitions {
                    let of_partition = ("partition", &*partition.to_string());
                    let to_follower = ("follower", &*follower.to_string());
                    let lag = scrape.sum("atomix_non_replicated_entries", &[of_partition, to_follower]);
                    let last = scrape.sum("atomix_partition_raft_append_index", &[of_partition]);
                    if lag.is_nan() || lag > 0.0 && last - lag < *goals.entry(partition).or_insert(last) {
                        return Err(format!("it lacks {lag} entries of partition {partition}"));
                    }
                }
            }
            Ok(())
        })
        .await;
    }

    // ---- faults

    pub fn kill(&mut self, node: usize) {
        self.brokers[node].kill();
    }

    /// Kills a broker, and deletes its data directory.
    pub fn lose_disk(&mut self, node: usize) {
        self.kill(node);
        std::fs::remove_dir_all(self.data_directory(node)).unwrap();
    }

    /// Stops a broker gracefully: it first transfers its leaders.
    pub async fn stop(&mut self, node: usize) {
        self.brokers[node].signal(Signal::TERM);
        let status = self.brokers[node].ended().await;
        assert!(status.success(), "broker {node}: {status}");
    }

    pub fn restart(&mut self, node: usize) {
        self.brokers[node].restart();
    }

    /// Kills a broker and brings it back. Others then lead everything that it led.
    pub async fn lose_and_return(&mut self, node: usize) {
        self.kill(node);
        self.wait_until_failed_over(node as u64).await;
        self.restart(node);
        self.wait_until_caught_up(node).await;
    }

    /// The same with a broker that is asked to stop, so that nobody waits for its lease to run out.
    pub async fn stop_and_return(&mut self, node: usize) {
        self.stop(node).await;
        self.wait_until_failed_over(node as u64).await;
        self.restart(node);
        self.wait_until_caught_up(node).await;
    }

    /// Makes a partition's leader transfer leadership to this broker, which need not be the preferred leader,
    /// and waits until all gateways see it.
    pub async fn give(&self, partition: u32, to: u64) {
        wait_until(&format!("broker {to} to lead partition {partition}"), async || {
            let led = leaders(&self.topology().await).get(&partition).copied();
            let leader = led.ok_or("it has no leader")?;
            if !self.brokers[usize::try_from(leader).unwrap()].is_available() {
                return Err(format!("the gateway still takes broker {leader} for the leader"));
            }
            if leader != to {
                let ask =
                    StepDownRequest { partition_id: partition, candidates: vec![to], ..Default::default() };
                let mut service = self.broker_service(usize::try_from(leader).unwrap());
                let response = service.step_down(ask).await.map_err(|status| status.to_string())?;
                return Err(response.into_inner().detail);
            }
            // The gateway's view may be from before a restart.
            let own = self.status_of(usize::try_from(to).unwrap()).await?;
            if !own
                .replicas
                .iter()
                .any(|replica| replica.partition_id == partition && replica.role() == Role::Leader)
            {
                return Err("only the gateway says so".to_owned());
            }
            for gateway in 1..self.gateways.len() {
                let seen = self.client_of(gateway).topology().await.map_err(|error| error.to_string())?;
                if leaders(&seen).get(&partition) != Some(&to) {
                    return Err(format!("gateway {gateway} does not see it yet"));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Pauses a broker wherever it is. Once this returns, the broker does nothing more.
    pub fn pause(&mut self, node: usize) {
        self.brokers[node].signal(Signal::STOP);
        self.brokers[node].wait_until_stopped();
    }

    pub fn resume(&mut self, node: usize) {
        self.brokers[node].signal(Signal::CONT);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.brokers.iter().chain(&self.gateways) {
                process.print_log();
            }
        }
    }
}

/// The leader of each partition.
pub fn leaders(topology: &TopologyResponse) -> BTreeMap<u32, u64> {
    topology.partitions.iter().filter_map(|p| Some((p.partition_id, p.leader?))).collect()
}

/// The leader and the term of each partition. They are the same again only if no leadership changed in
/// between.
pub fn terms(topology: &TopologyResponse) -> BTreeMap<u32, (Option<u64>, u64)> {
    topology.partitions.iter().map(|p| (p.partition_id, (p.leader, p.term))).collect()
}

/// How many partitions each broker leads, by node id.
pub fn leads_per_broker(topology: &TopologyResponse) -> Vec<usize> {
    let led = |node| topology.partitions.iter().filter(|p| p.leader == Some(node)).count();
    topology.brokers.iter().map(|broker| led(broker.node_id)).collect()
}

/// Whether all brokers are reachable and all partitions are led.
pub fn all_led(topology: &TopologyResponse) -> bool {
    topology.partitions_count > 0
        && topology.partitions.len() == topology.partitions_count as usize
        && topology.brokers.len() == topology.cluster_size as usize
        && topology.brokers.iter().all(|broker| broker.reachable)
        && topology.partitions.iter().all(|partition| partition.leader.is_some())
}

fn in_words(topology: &TopologyResponse) -> String {
    let brokers = topology.brokers.iter().map(|b| (b.node_id, b.reachable)).collect::<Vec<_>>();
    let partitions = topology.partitions.iter().map(|p| (p.partition_id, p.leader, p.primary, p.term));
    format!(
        "{} of {} partitions; brokers and whether reachable {brokers:?}; (partition, leader, primary, term) {:?}",
        topology.partitions.len(),
        topology.partitions_count,
        partitions.collect::<Vec<_>>()
    )
}

/// Unpacks a `.tar.gz` into a directory.
pub fn unpack(archive: &Path, folder: &Path) {
    let file = File::open(archive).unwrap_or_else(|error| panic!("{}: {error}", archive.display()));
    tar::Archive::new(GzDecoder::new(file)).unpack(folder).unwrap();
}

fn launch(spec: &Spec) -> (TempDir, Vec<SmallDisk>, ClusterPorts, Vec<Process>, Vec<Process>) {
    let folder = tempfile::Builder::new().prefix("evenkeel-story-").tempdir().unwrap();
    let disks = match spec.disk_bytes {
        Some(bytes) => {
            let folders = (0..spec.brokers).map(|node| folder.path().join(format!("broker-{node}")));
            folders.map(|folder| SmallDisk::make(folder, bytes)).collect()
        }
        None => Vec::new(),
    };
    if let Some(archive) = &spec.data_folders {
        unpack(archive, folder.path());
    }
    let ports = ClusterPorts {
        brokers: (0..spec.brokers).map(|_| reserve_ports().into()).collect(),
        gateways: (0..spec.gateways).map(|_| reserve_ports()).collect(),
    };
    let start = |command, name, config| start_process(spec, folder.path(), command, name, &config);
    let brokers = (0..spec.brokers).map(|node| {
        let data = folder.path().join(format!("broker-{node}"));
        start("broker", format!("broker-{node}"), spec.broker_config(node, &ports, &data))
    });
    let brokers = brokers.collect();
    let gateways = (0..spec.gateways)
        .map(|index| start("gateway", format!("gateway-{index}"), spec.gateway_config(index, &ports)))
        .collect();
    (folder, disks, ports, brokers, gateways)
}

pub(crate) fn start_process(
    spec: &Spec,
    folder: &Path,
    command: &str,
    name: String,
    config: &toml::Table,
) -> Process {
    let file = folder.join(format!("{name}.toml"));
    std::fs::write(&file, config.to_string()).unwrap();
    let args = [command.as_ref(), "--config".as_ref(), file.as_os_str(), "--stop-with-stdin".as_ref()];
    let log = folder.join(format!("{name}.log"));
    let mut process = Process::new(name, args, &log);
    process.binary.clone_from(&spec.binary);
    process.restart();
    process
}

pub(crate) async fn look(spec: &Spec, port: u16, path: &str) -> Result<HttpResponse, String> {
    match &spec.secured {
        None => http(Method::GET, &format!("http://127.0.0.1:{port}{path}")).await,
        Some(secured) => {
            secured.http_as(ADMIN, Method::GET, &format!("https://127.0.0.1:{port}{path}")).await
        }
    }
}

async fn scrape(spec: &Spec, port: u16) -> Result<Scrape, String> {
    let response = look(spec, port, "/actuator/prometheus").await?;
    if !response.status.is_success() {
        return Err(format!("scraping answers {}", response.status));
    }
    Ok(Scrape::parse(&response.text()))
}
