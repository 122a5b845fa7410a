//! `evenkeel dev`: a cluster on this machine, for as long as the command runs.

mod add_broker;
mod announcement;
mod prometheus;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::process::free_ports::is_free;
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_cluster::health::queries::all_led;
use evenkeel_protocol::v1::TopologyResponse;
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;

use crate::dev::add_broker::{AddBrokerArgs, Requests};
use crate::dev::announcement::{announcement, announcement_json, member_line};
use crate::local_cluster::configuration::joined_brokers;
use crate::local_cluster::{LocalCluster, Member, Plan, Ports, automatic_ports};

/// More would fit neither into the default port ranges nor on a machine.
const BROKERS_MAX: u32 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PortChoice {
    /// The ports of the options below
    Fixed,
    /// Any free ports, so that several clusters can run side by side
    Auto,
}

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    part: Option<Part>,
    /// Brokers to start
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(BROKERS_MAX)))]
    pub brokers: u32,
    /// Partitions that the cluster begins with
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    pub partitions: u32,
    /// Replicas of each partition
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub replication_factor: u32,
    /// Directory for data, configuration and logs; an existing cluster in it is reused [default: a new
    /// temporary one]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Where the processes listen
    #[arg(long, value_enum, default_value = "fixed")]
    pub ports: PortChoice,
    /// Gateway's gRPC port
    #[arg(long, default_value_t = 26500, value_name = "PORT")]
    pub gateway_port: u16,
    /// Gateway's HTTP API port
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    pub api_port: u16,
    /// Gateway's monitoring port
    #[arg(long, default_value_t = 9600, value_name = "PORT")]
    pub monitoring_port: u16,
    /// Broker 0's gRPC port; broker N uses this port + N
    #[arg(long, default_value_t = 26510, value_name = "PORT")]
    pub broker_port: u16,
    /// Broker 0's monitoring port; broker N uses this port + N
    #[arg(long, default_value_t = 9610, value_name = "PORT")]
    pub broker_monitoring_port: u16,
    /// Output format; json prints one object when the cluster is ready
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}

#[derive(Clone, Debug, Subcommand)]
enum Part {
    /// Make the running `evenkeel dev` start one more broker, and give it its share of the replicas
    AddBroker(AddBrokerArgs),
}

pub fn run(args: DevArgs, connection: &Connection) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(run_dev(args, connection))
}

async fn run_dev(args: DevArgs, connection: &Connection) -> Result<(), Failure> {
    if let Some(Part::AddBroker(args)) = args.part {
        return add_broker::run(args, connection).await;
    }
    let stop = stop_requested()?;
    tokio::pin!(stop);
    let plan = plan(&args)?;
    let mut cluster = LocalCluster::start(plan).map_err(|error| Failure::usage(format!("{error:#}")))?;
    prometheus::write(&cluster.plan)?;
    let client = cluster.client(1)?;
    let is_ready = |topology: &TopologyResponse| all_led(topology) && !topology.cluster_uuid.is_empty();
    let ready = cluster.wait_for(&client, "leaders of all partitions", |_| true, is_ready);
    let result = tokio::select! {
        ready = ready => ready,
        signal = &mut stop => {
            note(format_args!("{signal}: stopping"));
            return Ok(cluster.stop().await?);
        }
    };
    let (partitions, took) = match result {
        Ok((topology, took)) => (topology.partitions_count, took),
        Err(error) => {
            let code = configuration_exit_code(&cluster);
            cluster.stop().await?;
            return Err(Failure::new(code, format!("{error:#}")));
        }
    };
    let requests = Requests::listen(cluster.plan.ports.gateway);
    args.output.show(|| announcement(&cluster, partitions, took), || announcement_json(&cluster))?;
    supervise(&mut cluster, &args, &requests, stop).await;
    let again = stop_requested()?;
    tokio::select! {
        stopped = cluster.stop() => stopped?,
        // Whatever is still running is killed when the cluster is dropped.
        signal = again => return Err(Failure::new(1, format!("{signal} again: killed what was started here"))),
    }
    for member in cluster.plan.running() {
        note(format_args!("{member} was not started here and still runs"));
    }
    note(format_args!("stopped; the data stays in {}", cluster.plan.data_dir.display()));
    Ok(())
}

/// Starts brokers on request and reports each process that exits, until `stop` resolves with a signal's name.
async fn supervise(
    cluster: &mut LocalCluster,
    args: &DevArgs,
    requests: &Requests,
    mut stop: impl Future<Output = &'static str> + Unpin,
) {
    let mut exits: FuturesUnordered<_> = cluster.members().map(exit_report).collect();
    loop {
        tokio::select! {
            signal = &mut stop => return note(format_args!("{signal}: stopping what was started here")),
            Some(report) = exits.next() => note(report),
            request = requests.next() => {
                let started = joiner_ports(args, cluster.brokers.len()).and_then(|ports| cluster.start_joiner(ports));
                if let Ok(node) = started {
                    note(format_args!("started broker {node}:\n{}", member_line(&cluster.brokers[node])));
                    prometheus::write(&cluster.plan).unwrap_or_else(|error| note(format_args!("warning: {error:#}")));
                    exits.push(exit_report(&cluster.brokers[node]));
                }
                request.respond(cluster, started).await;
            }
        }
    }
}

/// Resolves when the process has ended, with what to say about it.
fn exit_report(member: &Member) -> impl Future<Output = String> + use<> {
    let (name, pid, command) = (member.name.clone(), member.process.pid(), member.command.shell());
    let ended = member.process.ended();
    async move {
        let how = ended.await.map_or_else(|| "ended".to_owned(), |status| format!("ended ({status})"));
        format!("{name} (pid {pid}) {how}; it stays down until you start it again:\n  {command}")
    }
}

/// The gRPC and monitoring port of a broker that is added.
fn joiner_ports(args: &DevArgs, node: usize) -> anyhow::Result<(u16, u16)> {
    anyhow::ensure!(node < BROKERS_MAX as usize, "`evenkeel dev` runs at most {BROKERS_MAX} brokers");
    if args.ports == PortChoice::Auto {
        return Ok(automatic_ports(1)?.brokers[0]);
    }
    let port = |base: u16, option: &str| {
        let port = base.checked_add(node as u16).filter(|port| is_free(*port));
        port.ok_or_else(|| {
            let port = usize::from(base) + node;
            anyhow::anyhow!(
                "port {port} is not free for broker {node}; free it, or restart with another {option}"
            )
        })
    };
    Ok((
        port(args.broker_port, "--broker-port")?,
        port(args.broker_monitoring_port, "--broker-monitoring-port")?,
    ))
}

/// 2 if a process rejected its configuration, which it reports with the same exit code.
fn configuration_exit_code(cluster: &LocalCluster) -> u8 {
    let codes = cluster.members().filter_map(|member| member.process.exit_status()?.code());
    if codes.into_iter().any(|code| code == i32::from(evenkeel_admin::failure::EXIT_USAGE)) { 2 } else { 1 }
}

/// Decides what to start, after checking that it can start.
pub fn plan(args: &DevArgs) -> Result<Plan, Failure> {
    if args.replication_factor > args.brokers {
        return Err(Failure::usage(format!(
            "--replication-factor {}: there are only {} brokers; lower it or raise --brokers",
            args.replication_factor, args.brokers
        )));
    }
    let joined = args.data_dir.as_ref().map_or(0, |directory| joined_brokers(directory, args.brokers));
    let ports = match args.ports {
        PortChoice::Fixed => fixed_ports(args, args.brokers + joined)?,
        PortChoice::Auto => automatic_ports(args.brokers + joined)?,
    };
    let data_dir = match &args.data_dir {
        Some(directory) => create_directory(directory)?,
        None => {
            let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
            let directory = tempfile::Builder::new().prefix("evenkeel-dev-").permissions(private).tempdir();
            directory
                .map_err(|error| {
                    Failure::new(1, format!("temporary directory: {error}; give one with --data-dir"))
                })?
                .keep()
        }
    };
    Ok(Plan {
        founders: args.brokers as usize,
        ..Plan::new(args.partitions, args.replication_factor, data_dir, ports)
    })
}

fn create_directory(directory: &Path) -> Result<PathBuf, Failure> {
    let created = std::fs::create_dir_all(directory).and_then(|()| directory.canonicalize());
    created.map_err(|error| {
        Failure::usage(format!("--data-dir {}: {error}; choose another directory", directory.display()))
    })
}

/// The ports given by the options, if all of them are free.
fn fixed_ports(args: &DevArgs, brokers: u32) -> Result<Ports, Failure> {
    let shifted = |base: u16, option: &str| -> Result<Vec<u16>, Failure> {
        let ports = (0..brokers).map(|node| u16::try_from(node).ok().and_then(|node| base.checked_add(node)));
        ports.collect::<Option<_>>().ok_or_else(|| {
            Failure::usage(format!("{option} {base}: {brokers} brokers need ports beyond 65535; lower it"))
        })
    };
    let grpc = shifted(args.broker_port, "--broker-port")?;
    let monitoring = shifted(args.broker_monitoring_port, "--broker-monitoring-port")?;
    let ports = Ports {
        gateway: args.gateway_port,
        api: args.api_port,
        monitoring: args.monitoring_port,
        brokers: grpc.into_iter().zip(monitoring).collect(),
    };
    let all = ports.all();
    for (i, (port, whose)) in all.iter().enumerate() {
        if *port == 0 {
            return Err(Failure::usage(format!("port 0 for {whose}; use --ports auto for any free ports")));
        }
        if let Some((_, other)) = all[..i].iter().find(|(earlier, _)| earlier == port) {
            return Err(Failure::usage(format!(
                "port {port} is both {other} and {whose}; give each its own"
            )));
        }
        if !is_free(*port) {
            return Err(Failure::usage(format!(
                "port {port} ({whose}) is taken; stop what listens there, or run `evenkeel dev --ports auto`"
            )));
        }
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        dev: DevArgs,
    }

    fn args(words: &[&str]) -> DevArgs {
        Cli::parse_from(std::iter::once("dev").chain(words.iter().copied())).dev
    }

    #[test]
    fn invalid_clusters_are_rejected() {
        let table: [(&[&str], &str); 4] = [
            (&["--replication-factor", "4"], "--replication-factor 4: there are only 3 brokers; lower it"),
            (&["--broker-port", "65534"], "--broker-port 65534: 3 brokers need ports beyond 65535"),
            (
                &["--api-port", "9600"],
                "port 9600 is both the gateway's API port and the gateway's monitoring port",
            ),
            (&["--gateway-port", "0"], "port 0 for the gateway's gRPC port; use --ports auto"),
        ];
        for (words, expected) in table {
            let failure = plan(&args(words)).unwrap_err();
            assert_eq!(failure.code, 2);
            // Another cluster may hold a default port on this machine, which is reported first.
            assert!(
                failure.message.starts_with(expected) || failure.message.contains("is taken"),
                "{failure}"
            );
        }
    }

    #[test]
    fn a_taken_port_is_named_with_its_owner() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let failure = plan(&args(&["--gateway-port", &port])).unwrap_err();
        assert!(failure.message.contains("(the gateway's gRPC port) is taken"), "{failure}");
    }

    #[test]
    fn automatic_ports_do_not_collide() {
        let ports = automatic_ports(5).unwrap().all();
        let distinct: std::collections::BTreeSet<u16> = ports.iter().map(|(port, _)| *port).collect();
        assert_eq!(distinct.len(), 13);
    }
}
