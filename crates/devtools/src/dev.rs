//! `evenkeel dev`: a cluster on this machine, for as long as the command runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::contexts::{self, Contexts};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::process::free_ports::is_free;
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_admin::topology::all_led;
use evenkeel_protocol::v1::TopologyResponse;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};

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
pub struct DevArgs {
    /// Brokers to start
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(BROKERS_MAX)))]
    pub brokers: u32,
    /// Partitions of the cluster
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

pub async fn run(args: DevArgs) -> Result<(), Failure> {
    let stop = stop_requested()?;
    tokio::pin!(stop);
    let plan = plan(&args)?;
    let cluster = LocalCluster::start(plan).map_err(|error| Failure::usage(format!("{error:#}")))?;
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
    let took = match result {
        Ok((_, took)) => took,
        Err(error) => {
            let code = configuration_exit_code(&cluster);
            cluster.stop().await?;
            return Err(Failure::new(code, format!("{error:#}")));
        }
    };
    args.output.show(|| announcement(&cluster, took), || announcement_json(&cluster))?;
    report_exits_until(&cluster, stop).await;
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

/// Reports each process that exits, until `stop` resolves with a signal's name.
async fn report_exits_until(cluster: &LocalCluster, mut stop: impl Future<Output = &'static str> + Unpin) {
    let mut exits: FuturesUnordered<_> =
        cluster.members().map(|member| async move { (member, member.process.ended().await) }).collect();
    loop {
        tokio::select! {
            signal = &mut stop => return note(format_args!("{signal}: stopping what was started here")),
            Some((member, status)) = exits.next() => {
                let how = status.map_or_else(|| "ended".to_owned(), |status| format!("ended ({status})"));
                let (name, pid, command) = (&member.name, member.process.pid(), member.command.shell());
                note(format_args!("{name} (pid {pid}) {how}; it stays down until you start it again:\n  {command}"));
            }
        }
    }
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
    let ports = match args.ports {
        PortChoice::Fixed => fixed_ports(args)?,
        PortChoice::Auto => automatic_ports(args.brokers)?,
    };
    let data_dir = match &args.data_dir {
        Some(directory) => create_directory(directory)?,
        None => {
            let directory = tempfile::Builder::new().prefix("evenkeel-dev-").tempdir();
            directory
                .map_err(|error| {
                    Failure::new(1, format!("temporary directory: {error}; give one with --data-dir"))
                })?
                .keep()
        }
    };
    Ok(Plan { partitions: args.partitions, replication_factor: args.replication_factor, data_dir, ports })
}

fn create_directory(directory: &Path) -> Result<PathBuf, Failure> {
    let created = std::fs::create_dir_all(directory).and_then(|()| directory.canonicalize());
    created.map_err(|error| {
        Failure::usage(format!("--data-dir {}: {error}; choose another directory", directory.display()))
    })
}

/// The ports given by the options, if all of them are free.
fn fixed_ports(args: &DevArgs) -> Result<Ports, Failure> {
    let shifted = |base: u16, option: &str| -> Result<Vec<u16>, Failure> {
        let ports =
            (0..args.brokers).map(|node| u16::try_from(node).ok().and_then(|node| base.checked_add(node)));
        ports.collect::<Option<_>>().ok_or_else(|| {
            Failure::usage(format!(
                "{option} {base}: {} brokers need ports beyond 65535; lower it",
                args.brokers
            ))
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

fn announcement(cluster: &LocalCluster, took: Duration) -> String {
    let plan = &cluster.plan;
    let mut lines = vec![
        format!(
            "evenkeel dev: {} brokers, {} partitions, replication factor {}",
            plan.ports.brokers.len(),
            plan.partitions,
            plan.replication_factor
        ),
        format!("data directory {}", plan.data_dir.display()),
        String::new(),
    ];
    for member in cluster.members() {
        let listens =
            member.listens.iter().map(|(what, where_)| format!("{what} {where_}")).collect::<Vec<_>>();
        lines.push(format!("  {:<10} pid {:<8} {}", member.name, member.process.pid(), listens.join("   ")));
    }
    lines.push(String::new());
    lines.push("A process that is killed stays down until you start it again:".into());
    for member in cluster.members() {
        lines.push(format!("  {:<10} {}", member.name, member.command.shell()));
    }
    lines.push(String::new());
    let place = [cluster.gateway_address(), cluster.api_url(), cluster.monitoring_url()];
    let contexts = contexts::file().and_then(|file| Contexts::read(&file));
    let has_context = contexts.is_ok_and(|contexts| contexts.current.is_some());
    lines.extend(export_lines(&place, &Connection::variables_set(), has_context));
    lines.push(format!(
        "ready after {:.1} s: all {} partitions have a leader; Ctrl-C stops what was started here",
        took.as_secs_f64(),
        plan.partitions
    ));
    lines.join("\n")
}

/// Shell commands that point the CLI at this cluster; empty if it is the default. Variables or a context may
/// still select another cluster.
fn export_lines(place: &[String; 3], variables: &[String], has_context: bool) -> Vec<String> {
    let is_default = *place == ["127.0.0.1:26500", "http://127.0.0.1:8080", "http://127.0.0.1:9600"];
    if is_default && variables.is_empty() && !has_context {
        return Vec::new();
    }
    let mut lines = vec!["The other commands find this cluster with:".to_owned()];
    if !variables.is_empty() {
        lines.push(format!("  unset {}", variables.join(" ")));
    }
    let [gateway, api, monitoring] = place;
    lines.push(format!(
        "  export EVENKEEL_GATEWAY={gateway} EVENKEEL_API={api} EVENKEEL_MONITORING={monitoring}"
    ));
    lines.push(String::new());
    lines
}

fn announcement_json(cluster: &LocalCluster) -> Value {
    let member = |member: &Member| {
        let mut object = json!({
            "pid": member.process.pid(),
            "log": member.log,
            "command": std::iter::once(member.command.program.display().to_string())
                .chain(member.command.args.iter().cloned())
                .collect::<Vec<_>>(),
        });
        for (what, where_) in &member.listens {
            object[what.to_lowercase()] = json!(where_);
        }
        object
    };
    let brokers = cluster.brokers.iter().enumerate().map(|(node, broker)| {
        let mut object = member(broker);
        object["nodeId"] = json!(node);
        object
    });
    json!({
        "dataDir": cluster.plan.data_dir,
        "gateway": member(&cluster.gateway),
        "brokers": brokers.collect::<Vec<_>>(),
    })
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
    fn exports_are_printed_unless_defaults_apply() {
        let exports = |port: u16, variables: &[&str], has_context| {
            let place =
                [format!("127.0.0.1:{port}"), "http://127.0.0.1:8080".into(), "http://127.0.0.1:9600".into()];
            let variables: Vec<String> = variables.iter().map(ToString::to_string).collect();
            export_lines(&place, &variables, has_context).join("\n")
        };
        assert_eq!(exports(26500, &[], false), "");
        for exports in [exports(1, &[], false), exports(26500, &[], true)] {
            assert!(
                exports.contains("  export EVENKEEL_GATEWAY=127.0.0.1:") && !exports.contains("unset"),
                "{exports}"
            );
        }
        let exports = exports(26500, &["EVENKEEL_CA", "EVENKEEL_CONTEXT"], false);
        assert!(exports.contains("  unset EVENKEEL_CA EVENKEEL_CONTEXT\n  export "), "{exports}");
    }

    #[test]
    fn automatic_ports_do_not_collide() {
        let ports = automatic_ports(5).unwrap().all();
        let distinct: std::collections::BTreeSet<u16> = ports.iter().map(|(port, _)| *port).collect();
        assert_eq!(distinct.len(), 13);
    }
}
