//! A cluster of child processes on this machine, for `dev`, `demo` and `bench`.

mod child_process;
pub mod configuration;
pub mod follower_lags;
pub mod scheduling;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use evenkeel_admin::changes::follow::has_joined;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::output::note;
use evenkeel_admin::process::free_ports::free_ports;
use evenkeel_admin::process::pid_file;
use evenkeel_client::{Client, Options};
use evenkeel_protocol::v1::TopologyResponse;

use crate::local_cluster::child_process::{ChildProcess, CommandLine};
use crate::local_cluster::configuration::{broker_config, cluster_id, gateway_config};
use crate::local_cluster::scheduling::threads_among;

/// How often to ask for the topology while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time that a cluster gets to elect leaders. Each partition adds a little.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT_PER_PARTITION: Duration = Duration::from_millis(50);
/// Last lines of a log that explain why a process ended.
const LOG_LINES_SHOWN: usize = 3;
/// Tells a child to stop when its standard input ends.
const STOP_FLAG: &str = "--stop-with-stdin";
const HOST: &str = "127.0.0.1";
/// Linux's magic numbers of tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Where a cluster's processes listen, all on the loopback interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports {
    pub gateway: u16,
    pub api: u16,
    pub monitoring: u16,
    /// gRPC and monitoring port of each broker.
    pub brokers: Vec<(u16, u16)>,
}

impl Ports {
    /// Every port, with what it belongs to.
    pub fn all(&self) -> Vec<(u16, String)> {
        let gateway = [(self.gateway, "gRPC"), (self.api, "API"), (self.monitoring, "monitoring")];
        let gateway = gateway.into_iter().map(|(port, what)| (port, format!("the gateway's {what} port")));
        let brokers = self.brokers.iter().enumerate().flat_map(|(node, (grpc, monitoring))| {
            [
                (*grpc, format!("broker {node}'s gRPC port")),
                (*monitoring, format!("broker {node}'s monitoring port")),
            ]
        });
        gateway.chain(brokers).collect()
    }
}

/// Free ports for a gateway and this many brokers.
pub fn automatic_ports(brokers: u32) -> anyhow::Result<Ports> {
    let mut free = free_ports(3 + 2 * brokers as usize).context("choosing ports")?.into_iter();
    let mut next = || free.next().context("choosing ports");
    let (gateway, api, monitoring) = (next()?, next()?, next()?);
    let brokers = (0..brokers).map(|_| Ok((next()?, next()?))).collect::<anyhow::Result<_>>()?;
    Ok(Ports { gateway, api, monitoring, brokers })
}

/// The cluster to start.
#[derive(Clone, Debug)]
pub struct Plan {
    pub partitions: u32,
    pub replication_factor: u32,
    pub data_dir: PathBuf,
    pub ports: Ports,
    /// How many brokers the cluster begins with. Later ones join it.
    pub founders: usize,
    /// More sections for every broker's configuration file.
    pub broker_settings: String,
    /// The ports over which the last founder and the others reach each other, by node id. Empty for direct links.
    pub relays: Vec<u16>,
}

impl Plan {
    /// A cluster that begins with all brokers of `ports`.
    pub fn new(partitions: u32, replication_factor: u32, data_dir: PathBuf, ports: Ports) -> Self {
        let founders = ports.brokers.len();
        Self {
            partitions,
            replication_factor,
            data_dir,
            ports,
            founders,
            broker_settings: String::new(),
            relays: Vec::new(),
        }
    }

    pub fn broker_directory(&self, node: usize) -> PathBuf {
        self.data_dir.join(format!("broker-{node}"))
    }

    /// Running processes of the directory's cluster, whoever started them: `broker 1 (process 4711)`.
    pub fn running(&self) -> Vec<String> {
        let brokers = (0..self.ports.brokers.len()).map(|node| format!("broker {node}"));
        let with_id = |name: String| {
            let file = self.data_dir.join(format!("{}.pid", name.replace(' ', "-")));
            pid_file::running(&file).map(|id| format!("{name} (process {id})"))
        };
        std::iter::once("gateway".to_owned()).chain(brokers).filter_map(with_id).collect()
    }
}

/// One process of the cluster.
#[derive(Debug)]
pub struct Member {
    /// `gateway`, or `broker 1`.
    pub name: String,
    /// Addresses, each with what is served there: gRPC first, then HTTP.
    pub listens: Vec<(&'static str, String)>,
    /// Starts it again.
    pub command: CommandLine,
    pub log: PathBuf,
    pub process: ChildProcess,
}

impl Member {
    /// Starts it again, after it has ended.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.process = ChildProcess::start(&self.command, STOP_FLAG, &self.log)?;
        Ok(())
    }
}

/// Every process of a cluster; dropping it kills them.
#[derive(Debug)]
pub struct LocalCluster {
    pub gateway: Member,
    /// By node id.
    pub brokers: Vec<Member>,
    pub plan: Plan,
}

/// Whether data written to this directory never reaches a disk.
fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|system| MEMORY_FILE_SYSTEMS.contains(&(system.f_type as u64)))
}

impl LocalCluster {
    /// Writes the configuration files and starts every process. `data_dir` must exist.
    pub fn start(plan: Plan) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("path of this program")?;
        let cluster_id = cluster_id(&plan)?;
        let running = plan.running();
        if !running.is_empty() {
            // A running process would end up with a configuration that names other addresses than its own.
            let (directory, running) = (plan.data_dir.display(), running.join(", "));
            bail!("{directory} has a running cluster: {running}; stop it, or choose another --data-dir");
        }
        if is_in_memory(&plan.data_dir) {
            let directory = plan.data_dir.display();
            note(format_args!(
                "{directory} is in memory, where fsync costs nothing: speeds measured here say nothing about a disk"
            ));
        }
        let threads = threads_among(plan.ports.brokers.len() + 1);
        let start = |node| start_broker(&plan, &program, &cluster_id, node);
        let brokers = (0..plan.ports.brokers.len()).map(start).collect::<anyhow::Result<_>>()?;
        let listens = vec![
            ("gRPC", address(plan.ports.gateway)),
            ("API", url(plan.ports.api)),
            ("monitoring", url(plan.ports.monitoring)),
        ];
        let config = gateway_config(&plan, threads);
        let gateway = start_member(&plan, &program, "gateway", "gateway".into(), &config, listens)?;
        Ok(Self { gateway, brokers, plan })
    }

    /// Starts one more broker, which joins the cluster and then waits to be added. Returns its node id.
    pub fn start_joiner(&mut self, ports: (u16, u16)) -> anyhow::Result<usize> {
        let (mut plan, node) = (self.plan.clone(), self.brokers.len());
        plan.ports.brokers.push(ports);
        self.brokers.push(start_broker(&plan, &self.gateway.command.program, &cluster_id(&plan)?, node)?);
        self.plan = plan;
        Ok(node)
    }

    /// Waits until the cluster has stored its map. Changes and pools work from then on.
    pub async fn until_mapped(&self) -> anyhow::Result<()> {
        let (api, began) = (self.api(), Instant::now());
        while let Err(failure) = api.map().await {
            if began.elapsed() > READY_TIMEOUT {
                bail!("the cluster has no map after {READY_TIMEOUT:?}: {failure}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts this many more brokers on free ports, and waits until they can be added. Returns their ids.
    pub async fn join_brokers(&mut self, count: u32) -> anyhow::Result<Vec<u64>> {
        let mut nodes = Vec::new();
        for ports in automatic_ports(count)?.brokers {
            nodes.push(self.start_joiner(ports)?);
        }
        for node in nodes.iter().copied() {
            let Member { process, log, .. } = &self.brokers[node];
            until_joined(&self.api(), node as u64, log, || process.exit_status().is_none()).await?;
        }
        Ok(nodes.into_iter().map(|node| node as u64).collect())
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.gateway).chain(&self.brokers)
    }

    /// Where the gateway serves gRPC.
    pub fn gateway_address(&self) -> String {
        address(self.plan.ports.gateway)
    }

    pub fn api_url(&self) -> String {
        url(self.plan.ports.api)
    }

    pub fn api(&self) -> ClusterApi {
        ClusterApi::new(Http::default(), vec![self.api_url()])
    }

    pub fn monitoring_url(&self) -> String {
        url(self.plan.ports.monitoring)
    }

    /// A client of this cluster, which may still be starting.
    pub fn client(&self, connections: usize) -> anyhow::Result<Client> {
        let mut options = Options::new([self.gateway_address()]);
        options.connections_per_gateway = connections;
        Ok(Client::new(options)?)
    }

    /// Waits until the topology satisfies `holds`, then returns it and how long that took. Fails if a process
    /// that should run has ended, or if time runs out. `what` names what is being waited for.
    pub async fn wait_for(
        &self,
        client: &Client,
        what: &str,
        must_run: impl Fn(&Member) -> bool,
        holds: impl Fn(&TopologyResponse) -> bool,
    ) -> anyhow::Result<(TopologyResponse, Duration)> {
        let timeout = READY_TIMEOUT + READY_TIMEOUT_PER_PARTITION * self.plan.partitions;
        self.wait_at_most(timeout, client, what, must_run, holds).await
    }

    /// As [`Self::wait_for`], for what takes longer with more data.
    pub async fn wait_at_most(
        &self,
        timeout: Duration,
        client: &Client,
        what: &str,
        must_run: impl Fn(&Member) -> bool,
        holds: impl Fn(&TopologyResponse) -> bool,
    ) -> anyhow::Result<(TopologyResponse, Duration)> {
        let began = Instant::now();
        let mut last = String::from("no response from the gateway");
        while began.elapsed() < timeout {
            for member in self.members().filter(|member| must_run(member)) {
                if let Some(status) = member.process.exit_status() {
                    let tail = log_tail(&member.log);
                    bail!("{} ended ({status}) while waiting for {what}: {tail}", member.name);
                }
            }
            match tokio::time::timeout(Duration::from_secs(2), client.topology()).await {
                Ok(Ok(topology)) if holds(&topology) => return Ok((topology, began.elapsed())),
                Ok(Ok(topology)) => last = leaders_summary(&topology),
                Ok(Err(error)) => last = error.to_string(),
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let logs = self.plan.data_dir.display();
        Err(anyhow!("timed out after {timeout:?} waiting for {what} ({last}); the logs are in {logs}"))
    }

    /// Restarts a broker that has ended.
    pub fn restart_broker(&mut self, node: usize) -> anyhow::Result<()> {
        let member = self.brokers.get_mut(node).ok_or_else(|| anyhow!("there is no broker {node}"))?;
        member.restart()
    }

    /// Stops the processes that were started here: the gateway first, so that no request meets a stopping
    /// broker.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.gateway.process.stop().await?;
        let stops = self.brokers.iter().map(|broker| broker.process.stop());
        futures::future::join_all(stops).await.into_iter().collect()
    }
}

/// Waits until a broker that was just started can be added. Fails if its process ends, or time runs out.
pub async fn until_joined(
    api: &ClusterApi,
    node: u64,
    log: &Path,
    runs: impl Fn() -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let last = match api.map().await {
            Ok(map) if has_joined(&map, node) => return Ok(()),
            Ok(_) => "the gateway does not know it".to_owned(),
            Err(failure) => failure.message,
        };
        if !runs() {
            bail!("broker {node} ended instead of joining: {}", log_tail(log));
        }
        if began.elapsed() > READY_TIMEOUT {
            bail!(
                "broker {node} has not joined after {READY_TIMEOUT:?} ({last}); its log is {}",
                log.display()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn leaders_summary(topology: &TopologyResponse) -> String {
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    format!("{led} of {} partitions have a leader", topology.partitions_count)
}

fn address(port: u16) -> String {
    format!("{HOST}:{port}")
}

fn url(port: u16) -> String {
    format!("http://{HOST}:{port}")
}

fn start_broker(plan: &Plan, program: &Path, cluster_id: &str, node: usize) -> anyhow::Result<Member> {
    let (grpc, monitoring) = plan.ports.brokers[node];
    let config = broker_config(plan, cluster_id, node, threads_among(plan.ports.brokers.len() + 1));
    let listens = vec![("gRPC", address(grpc)), ("monitoring", url(monitoring))];
    start_member(plan, program, "broker", format!("broker {node}"), &config, listens)
}

fn start_member(
    plan: &Plan,
    program: &Path,
    subcommand: &str,
    name: String,
    config: &str,
    listens: Vec<(&'static str, String)>,
) -> anyhow::Result<Member> {
    let path = |extension: &str| plan.data_dir.join(format!("{}.{extension}", name.replace(' ', "-")));
    let config_file = path("toml");
    std::fs::write(&config_file, config)
        .with_context(|| format!("cannot write {}", config_file.display()))?;
    let text = |path: PathBuf| path.display().to_string();
    let args =
        [subcommand.into(), "--config".into(), text(config_file), "--pid-file".into(), text(path("pid"))];
    let command = CommandLine { program: program.to_owned(), args: args.into() };
    let log = path("log");
    let process = ChildProcess::start(&command, STOP_FLAG, &log)?;
    Ok(Member { name, listens, command, log, process })
}

/// The last lines of a log, which usually name the cause.
pub fn log_tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    match lines.len() {
        0 => format!("its log {} is empty", log.display()),
        count => lines[count.saturating_sub(LOG_LINES_SHOWN)..].join("\n  "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_in_memory_directories() {
        // Device, mount point, type and so on.
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
        let in_memory =
            mounts.lines().find_map(|line| line.split(' ').nth(1).filter(|_| line.contains(" tmpfs ")));
        assert!(in_memory.is_none_or(|place| is_in_memory(Path::new(place))), "{in_memory:?}");
        assert!(!is_in_memory(Path::new("/proc")));
    }
}
